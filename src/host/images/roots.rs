//! Maps root digests and tags to images, and records where each image came from.
//!
//! Services are pinned to a root digest. Several roots can share one record, for example two
//! indexes that differ only in another platform. A root and the blobs that it references are kept
//! until its record is removed.
//!
//! The state file `roots` is written before the record and the names, and is not rewritten on
//! removal. Earlier releases ignore it. At startup, stale entries are therefore dropped, and missing
//! ones are derived from the names and records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use log::{error, warn};
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;

use super::error::Result;
use super::record::{self, Origin, StoredImage, StoredRoot, StoredRoots};
use super::store::{Inner, State};
use super::variants::Variant;

/// An index, or a manifest without an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Root {
    /// The record that this node uses for it.
    pub(super) id: Digest,
    pub(super) origin: Origin,
    /// Cached from the stored documents. Empty if the root document is not stored.
    pub(super) variants: Arc<[Variant]>,
}

impl Root {
    /// Whether no registry is known to have the image.
    pub(super) fn is_loaded(&self) -> bool {
        self.origin != Origin::Registry
    }

    /// Whether the image `id` is one of this root's platforms.
    fn includes(&self, id: Digest) -> bool {
        self.id == id || self.variants.iter().any(|variant| variant.id() == Some(id))
    }
}

/// All roots of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Roots {
    pub(super) by_digest: BTreeMap<Digest, Root>,
    /// Canonical tag to root. An entry counts only while it agrees with the names.
    pub(super) by_tag: BTreeMap<String, Digest>,
}

impl Roots {
    pub(super) fn to_stored(&self) -> StoredRoots {
        let entries = self.by_digest.iter();
        let entries =
            entries.map(|(root, it)| (*root, StoredRoot { id: it.id, origin: it.origin }));
        StoredRoots { roots: entries.collect(), tags: self.by_tag.clone() }
    }

    /// Whether `digest` is the root of a loaded image.
    pub(super) fn is_loaded(&self, digest: &Digest) -> bool {
        self.by_digest.get(digest).is_some_and(Root::is_loaded)
    }

    /// Whether `name` is a digest name that `load` added. With one, a command finds the image by the
    /// reference of a pinned service. They are not listed, because clients treat an image with one as pulled.
    pub(super) fn is_hidden(&self, name: &Reference) -> bool {
        let root = name.digest().and_then(|digest| self.by_digest.get(&digest));
        root.is_some_and(|root| root.origin == Origin::Archive)
    }

    /// The blobs that garbage collection must keep for the roots.
    pub(super) fn blobs(&self) -> impl Iterator<Item = Digest> + '_ {
        let variants = self.by_digest.values().flat_map(|root| root.variants.iter());
        self.by_digest.keys().copied().chain(variants.flat_map(Variant::digests))
    }

    /// The root of a canonical tag that names the image `id`.
    pub(super) fn of_tag(&self, tag: &str, id: Digest) -> Option<Digest> {
        let digest = *self.by_tag.get(tag)?;
        self.by_digest.get(&digest)?.includes(id).then_some(digest)
    }
}

impl State {
    /// The root that `name` refers to, given that it resolves to the image `id`. For an image ID,
    /// the root of a tag is preferred.
    pub(super) fn root_of(&self, name: &str, id: Digest) -> Option<Digest> {
        let roots = &self.roots;
        let named = Reference::parse(name).ok().and_then(|reference| match reference.digest() {
            Some(digest) => roots.by_digest.contains_key(&digest).then_some(digest),
            None => roots.of_tag(&reference.with_default_tag().canonical(), id),
        });
        let mut names = self.names.iter().filter(|(_, named)| **named == id);
        named
            .or_else(|| names.find_map(|(tag, _)| roots.of_tag(tag, id)))
            .or_else(|| roots.by_digest.iter().find(|(_, it)| it.id == id).map(|(root, _)| *root))
    }

    /// The image that a task on `host` runs for the root `digest`. `None` if no stored platform
    /// fits and the caller should fetch the right one.
    pub(super) fn find_root(&self, digest: &Digest, host: &Platform) -> Option<Digest> {
        let root = self.roots.by_digest.get(digest)?;
        let fitting = root.variants.iter().filter_map(|variant| {
            let id = variant.id().filter(|id| self.images.contains_key(id))?;
            Some((host.rank(&variant.platform)?, id))
        });
        if let Some((_, id)) = fitting.min_by_key(|(rank, id)| (*rank, *id != root.id)) {
            return Some(id);
        }
        let stored = &self.images.get(&root.id)?.platform;
        let fits = |platform: &Platform| host.rank(platform).is_some();
        let is_foreign = !fits(stored) && root.variants.iter().any(|it| fits(&it.platform));
        (!is_foreign && !host.blocks(stored)).then_some(root.id)
    }
}

impl Inner {
    /// Adds or updates the root `digest`, and points the tags among `names` at it.
    pub(super) fn add_root(
        &self,
        state: &mut State,
        digest: Digest,
        StoredRoot { id, origin }: StoredRoot,
        names: &[String],
    ) -> Result<()> {
        let mut roots = state.roots.clone();
        let previous = roots.by_digest.get(&digest).map(|root| root.origin);
        // Digest names that were listed before stay listed.
        let origin = match (previous, origin) {
            (Some(Origin::Registry | Origin::Peer), Origin::Archive) => Origin::Peer,
            _ => origin,
        };
        let variants = self.read_variants(digest).into();
        roots.by_digest.insert(digest, Root { id, origin, variants });
        roots.by_tag.retain(|tag, _| state.names.contains_key(tag));
        let tags = names.iter().filter(|name| !name.contains('@'));
        roots.by_tag.extend(tags.map(|tag| (tag.clone(), digest)));
        self.save_roots(state, roots)
    }

    /// Call before removing the record `id`. A root of it that a tag still refers to, through the
    /// record of another platform, moves to that record.
    pub(super) fn reassign_roots(&self, state: &mut State, id: Digest) -> Result<()> {
        let mut roots = state.roots.clone();
        for (tag, other) in state.names.iter().filter(|(_, other)| **other != id) {
            let root = roots.of_tag(tag, *other).and_then(|root| roots.by_digest.get_mut(&root));
            if let Some(root) = root.filter(|root| root.id == id) {
                root.id = *other;
            }
        }
        self.save_roots(state, roots)
    }

    pub(super) fn save_roots(&self, state: &mut State, roots: Roots) -> Result<()> {
        if roots == state.roots {
            return Ok(());
        }
        record::write_with_backup(&self.root.join("roots"), &roots.to_stored())?;
        state.roots = roots;
        Ok(())
    }

    /// Reads the state file and reconciles it with the records and names.
    pub(super) fn read_roots(
        &self,
        images: &BTreeMap<Digest, Arc<StoredImage>>,
        names: &BTreeMap<String, Digest>,
    ) -> Roots {
        let (stored, default_origin) = self.read_roots_file();
        let mut roots = Roots { by_digest: BTreeMap::new(), by_tag: stored.tags };
        let add = |roots: &mut Roots, digest: Digest, id: Digest, origin: Origin| {
            let read = || Root { id, origin, variants: self.read_variants(digest).into() };
            roots.by_digest.entry(digest).or_insert_with(read);
        };
        for (digest, root) in stored.roots.iter().filter(|(_, it)| images.contains_key(&it.id)) {
            add(&mut roots, *digest, root.id, root.origin);
        }
        let parsed =
            names.iter().filter_map(|(name, id)| Some((Reference::parse(name).ok()?, *id)));
        let (pinned, tags): (Vec<_>, Vec<_>) = parsed.partition(|(it, _)| it.digest().is_some());
        for (digest, id) in pinned.iter().filter_map(|(name, id)| Some((name.digest()?, *id))) {
            add(&mut roots, digest, id, default_origin);
        }
        // Earlier releases gave every pulled image a digest name, and no loaded image.
        for (tag, id) in tags {
            if roots.of_tag(&tag.canonical(), id).is_some() {
                continue;
            }
            let pulled = pinned.iter().find(|(name, it)| *it == id && name.name() == tag.name());
            let digest = pulled.and_then(|(name, _)| name.digest());
            if let Some(digest) = digest.or_else(|| images.get(&id)?.manifest) {
                add(&mut roots, digest, id, Origin::Archive);
                roots.by_tag.insert(tag.canonical(), digest);
            }
        }
        let ids = |root: &Root| -> Vec<Digest> {
            root.variants.iter().filter_map(Variant::id).chain([root.id]).collect()
        };
        let covered: BTreeSet<Digest> = roots.by_digest.values().flat_map(ids).collect();
        for image in images.values().filter(|image| !covered.contains(&image.id)) {
            if let Some(manifest) = image.manifest {
                add(&mut roots, manifest, image.id, Origin::Archive);
            }
        }
        roots
    }

    /// Also returns the origin of digest names that the file does not list. After corruption they
    /// count as loaded, so that the last copy of an image is not collected.
    fn read_roots_file(&self) -> (StoredRoots, Origin) {
        let path = self.root.join("roots");
        match record::read_with_backup::<StoredRoots>(&path) {
            Ok(None) => (StoredRoots::default(), Origin::Registry),
            Ok(Some((stored, None))) => (stored, Origin::Registry),
            Ok(Some((stored, Some(reason)))) => {
                warn!("{reason}: using the previous version");
                (stored, Origin::Peer)
            }
            Err(e) => {
                let (path, reason) = (path.display(), e.corruption_reason());
                error!("{path} is damaged ({reason}): treating all images as loaded");
                (StoredRoots::default(), Origin::Peer)
            }
        }
    }
}
