//! Writes images as an OCI layout in a tar stream, with Docker's `manifest.json` next to
//! `index.json`.
//!
//! Layers are rebuilt from their files, and so are not compressed. An image whose layers were not
//! compressed keeps its documents, and its index may list platforms that the archive lacks. Any other
//! image gets new documents. The archive also has its original ones, with which `load` restores its
//! digest.
//!
//! **Invariant:** a damaged blob never arrives complete: its last block is sent only after its
//! digest has been checked. The files that list the images come last.
//!
//! A name without a tag saves all tags of its repository, and an ID or digest saves the image
//! unnamed. With `oci-archive:`, skopeo finds only OCI manifests by name, not those in Docker's
//! format. `skep/hello` cannot be saved, because every node builds its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use skep_archive::{Kind, header};
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;

use super::blobs::COPY_BYTES;
use super::error::{ImageError, Result};
use super::layout::{ANNOTATION_NAME, ANNOTATION_ORIGINAL, ANNOTATION_REF, DockerEntry};
use super::manifest::{self, Descriptor, Document};
use super::recipes::{open_recipe, rebuild};
use super::record::StoredImage;
use super::staging::blob_name;
use super::store::{ImageStore, Inner, Pins, State, not_found};
use super::variants::Variant;
use skep_layer::{Compression, digest_of, finish_digest};

const OCI_LAYOUT: &[u8] = br#"{"imageLayoutVersion":"1.0.0"}"#;
const DIRECTORIES: [&str; 2] = ["blobs/", "blobs/sha256/"];

/// An archive that is ready to be written. Its blobs are not removed while it exists.
pub struct SavedArchive {
    inner: Arc<Inner>,
    pins: Pins,
    /// The source and the size of each blob.
    blobs: BTreeMap<Digest, (Source, u64)>,
    /// Generated files by path. They sort as blobs, `index.json`, `manifest.json`, `oci-layout`.
    documents: BTreeMap<String, Vec<u8>>,
    ids: Vec<Digest>,
}

impl_debug!(SavedArchive { ids, .. });

#[derive(Clone, Copy)]
enum Source {
    Blob,
    Layer,
}

/// A document as the store has it, and the one that describes the archive's layers.
#[derive(Clone)]
struct Versions {
    original: Descriptor,
    saved: Descriptor,
}

/// An image that the user named.
struct Selected {
    /// For error messages.
    name: String,
    image: Arc<StoredImage>,
    root: Option<Digest>,
    tags: BTreeSet<String>,
}

impl ImageStore {
    /// Prepares an archive of the named images. A repository without a tag stands for all its tags.
    /// `platforms` selects platforms; if it is empty, all stored ones are included.
    ///
    /// # Errors
    /// An image or a platform is not stored, or a document is damaged.
    pub fn save(&self, names: &[&str], platforms: &[Platform]) -> Result<SavedArchive> {
        let mut archive = SavedArchive {
            inner: self.inner.clone(),
            pins: self.inner.pin([]),
            blobs: BTreeMap::new(),
            documents: BTreeMap::new(),
            ids: Vec::new(),
        };
        let selection = select(&self.inner.state.lock(), names)?;
        let (mut index, mut docker) = (Vec::new(), Vec::new());
        for selected in &selection {
            let (Versions { original, saved: mut root }, blobs) =
                archive.add_image(selected, platforms)?;
            if original.digest != root.digest {
                root.annotations
                    .insert(ANNOTATION_ORIGINAL.to_owned(), original.digest.to_string());
            }
            let mut tags = Vec::new();
            for tag in &selected.tags {
                let familiar = Reference::parse(tag)?.to_string();
                let annotations = [(ANNOTATION_NAME, tag), (ANNOTATION_REF, &familiar)];
                let annotations = annotations.map(|(key, value)| (key.to_owned(), value.clone()));
                index.push_mut(root.clone()).annotations.extend(annotations);
                tags.push(familiar);
            }
            if tags.is_empty() {
                index.push(root);
            }
            let mut files = blobs.iter().map(blob_name);
            let config = files.next().unwrap_or_default();
            let repo_tags = Some(tags).filter(|tags| !tags.is_empty());
            docker.push(DockerEntry { config, repo_tags, layers: files.collect() });
            archive.ids.push(selected.image.id);
        }
        let docker = serde_json::to_vec(&docker);
        let docker = docker.map_err(|e| ImageError::manifest("manifest.json", e))?;
        archive.documents.insert("index.json".to_owned(), manifest::index_json(&index));
        archive.documents.insert("manifest.json".to_owned(), docker);
        archive.documents.insert("oci-layout".to_owned(), OCI_LAYOUT.to_vec());
        Ok(archive)
    }
}

/// Resolves the names, and merges those of the same image.
fn select(state: &State, names: &[&str]) -> Result<Vec<Selected>> {
    let mut selection: Vec<Selected> = Vec::new();
    for name in names.iter().flat_map(|name| expand_repository(state, name)) {
        let reference = Reference::parse(&name).ok().map(Reference::with_default_tag);
        if reference.as_ref().is_some_and(Reference::is_hello) {
            return Err(built_in_error());
        }
        let id = state.find(&name)?;
        let tag = reference.filter(|it| it.digest().is_none()).map(|it| it.canonical());
        let tag = tag.filter(|tag| state.names.contains_key(tag));
        let root = state.root_of(&name, id);
        match selection.iter_mut().find(|it| it.image.id == id && it.root == root) {
            Some(selected) => selected.tags.extend(tag),
            None => {
                let image = state.images.get(&id).ok_or_else(|| not_found(&name))?.clone();
                selection.push(Selected { name, image, root, tags: tag.into_iter().collect() });
            }
        }
    }
    Ok(selection)
}

/// All tags of `name` if it is a repository that has any, otherwise `name` itself.
fn expand_repository(state: &State, name: &str) -> Vec<String> {
    let bare = Reference::parse(name).ok().filter(|it| it.tag().is_none() && it.digest().is_none());
    let Some(prefix) = bare.map(|it| format!("{}:", it.name())) else {
        return vec![name.to_owned()];
    };
    let tags = state.names.keys().filter(|tag| tag.starts_with(&prefix));
    let tags: Vec<_> =
        tags.filter_map(|tag| Some(Reference::parse(tag).ok()?.to_string())).collect();
    if tags.is_empty() { vec![name.to_owned()] } else { tags }
}

fn built_in_error() -> ImageError {
    let reason = "cannot save the built-in image skep/hello: every node builds it from its binary";
    ImageError::Conflict(reason.to_owned())
}

impl SavedArchive {
    /// The IDs of the images.
    #[must_use]
    pub fn ids(&self) -> &[Digest] {
        &self.ids
    }

    /// One image's new manifest may be another's stored one.
    fn documents(&self) -> impl Iterator<Item = (&String, &Vec<u8>)> {
        let stored = BTreeSet::from_iter(self.blobs.keys().map(blob_name));
        self.documents.iter().filter(move |(path, _)| !stored.contains(*path))
    }

    /// The size of the tar stream.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let blobs = self.blobs.iter().map(|(digest, (_, size))| (blob_name(digest), *size));
        let documents = self.documents().map(|(path, it)| (path.clone(), it.len() as u64));
        let directories = DIRECTORIES.map(|path| (path.to_owned(), 0));
        let entry_bytes = |(path, size): (String, u64)| {
            let framing =
                header::plain(Kind::Regular, &path, size).len() + header::padding(size).len();
            framing as u64 + size
        };
        let entries: u64 = blobs.chain(documents).chain(directories).map(entry_bytes).sum();
        entries + header::trailer().len() as u64
    }

    /// Writes the tar stream.
    ///
    /// # Errors
    /// `out` fails, or a blob cannot be read or is damaged. In the latter cases the error wraps an
    /// [`ImageError`].
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        for path in DIRECTORIES {
            out.write_all(&header::plain(Kind::Directory, path, 0))?;
        }
        for (digest, (source, size)) in &self.blobs {
            out.write_all(&header::plain(Kind::Regular, &blob_name(digest), *size))?;
            self.write_blob(digest, *source, *size, out)?;
            out.write_all(&header::padding(*size))?;
        }
        for (path, bytes) in self.documents() {
            let size = bytes.len() as u64;
            out.write_all(&header::plain(Kind::Regular, path, size))?;
            out.write_all(bytes)?;
            out.write_all(&header::padding(size))?;
        }
        out.write_all(&header::trailer())?;
        out.flush()
    }

    fn write_blob(
        &self,
        digest: &Digest,
        source: Source,
        size: u64,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let path = match source {
            Source::Blob => self.inner.blob_path(digest),
            Source::Layer => self.inner.layer_directory(digest),
        };
        let read_error = |e| io::Error::other(ImageError::io("read", &path, e));
        let mut file: Box<dyn Read> = match source {
            Source::Blob => Box::new(File::open(&path).map_err(read_error)?),
            Source::Layer => Box::new(rebuild(&path).map_err(io::Error::other)?),
        };
        let (mut context, mut buffer) = (Context::new(&SHA256), vec![0; COPY_BYTES]);
        let mut remaining = size;
        loop {
            let count = usize::try_from(remaining).map_or(COPY_BYTES, |it| it.min(COPY_BYTES));
            let block = &mut buffer[..count];
            file.read_exact(block).map_err(read_error)?;
            context.update(block);
            remaining -= count as u64;
            if remaining > 0 {
                out.write_all(block)?;
            } else if finish_digest(context.clone()) == *digest {
                return out.write_all(block);
            } else {
                let reason = "its bytes do not match its digest".to_owned();
                return Err(io::Error::other(ImageError::Damaged { path: path.clone(), reason }));
            }
        }
    }

    /// Adds an image's blobs. Returns its root, and the blobs of the platform to list in `manifest.json`.
    fn add_image(
        &mut self,
        selected: &Selected,
        platforms: &[Platform],
    ) -> Result<(Versions, Vec<Digest>)> {
        let (root, mut variants) = self.stored_variants(selected)?;
        let is_match = |wanted: &Platform, it: &Variant| wanted.rank(&it.platform) == Some(0);
        if let Some(missing) = platforms.iter().find(|p| !variants.iter().any(|it| is_match(p, it)))
        {
            let stored: Vec<_> = variants.iter().map(|it| it.platform.to_string()).collect();
            let (name, requested) = (selected.name.clone(), missing.to_string());
            return Err(ImageError::PlatformMismatch {
                name,
                requested,
                actual: stored.join(", "),
            });
        }
        variants.retain(|variant| {
            platforms.is_empty() || platforms.iter().any(|p| is_match(p, variant))
        });
        let added = variants.iter().map(|variant| self.add_variant(variant));
        let (entries, mut blobs): (Vec<_>, Vec<_>) = added.collect::<Result<_>>()?;
        let without_platform = |it: &Descriptor| Descriptor { platform: None, ..it.clone() };
        let original = match &entries[..] {
            _ if platforms.is_empty() => self.add_document(root)?,
            [only] => without_platform(&only.original),
            _ => self.add_index(&entries, |it| &it.original),
        };
        let saved = match &entries[..] {
            _ if entries.iter().all(|it| it.saved == it.original) => original.clone(),
            [only] if only.original.digest == original.digest => without_platform(&only.saved),
            _ => self.add_index(&entries, |it| &it.saved),
        };
        let local = variants.iter().position(|it| it.id() == Some(selected.image.id));
        Ok((Versions { original, saved }, blobs.swap_remove(local.unwrap_or(0))))
    }

    /// Adds one platform. Also returns its configuration and its layers, as the archive has them.
    fn add_variant(&mut self, variant: &Variant) -> Result<(Versions, Vec<Digest>)> {
        let platform = Some(variant.platform.clone());
        let original = Descriptor { platform, ..self.add_document(variant.manifest)? };
        let (bytes, what) = (self.inner.read_blob(&variant.manifest)?, "manifest");
        let Document::Image(mut manifest) =
            manifest::read_document(&bytes, what, self.inner.limits())?
        else {
            return Err(ImageError::manifest(what, "it is an index"));
        };
        self.add_blob(manifest.config.digest)?;
        manifest::CONFIG_TYPE.clone_into(&mut manifest.config.media_type);
        for (layer, diff_id) in manifest.layers.iter_mut().zip(&variant.diff_ids) {
            *layer = self.add_layer(layer, *diff_id)?;
        }
        let blobs = Vec::from_iter(manifest.blobs().map(|blob| blob.digest));
        let mut saved = original.clone();
        if blobs != variant.blobs {
            let generated = self.add_generated(manifest::MANIFEST_TYPE, manifest.to_json());
            saved = Descriptor { platform: saved.platform, ..generated };
        }
        Ok((Versions { original, saved }, blobs))
    }

    /// Adds the layer's blob if the store still has it, and else its tar stream.
    fn add_layer(&mut self, blob: &Descriptor, diff_id: Digest) -> Result<Descriptor> {
        if self.inner.has_blob(&blob.digest) {
            self.add_blob(blob.digest)?;
            let compression = match blob.media_type.as_str() {
                _ if blob.digest == diff_id => Compression::None,
                media_type if media_type.ends_with("zstd") => Compression::Zstd,
                _ => Compression::Gzip,
            };
            return Ok(Descriptor::new(compression.media_type(), blob.digest, blob.size));
        }
        let size = open_recipe(&self.inner.layer_directory(&diff_id))?.0.totals.tar_bytes;
        self.blobs.insert(diff_id, (Source::Layer, size));
        Ok(Descriptor::new(Compression::None.media_type(), diff_id, size))
    }

    /// Pins the image, and returns its root and at least one complete platform. Falls back to the
    /// manifest if the index is not stored, as for images that earlier releases pulled.
    fn stored_variants(&mut self, selected: &Selected) -> Result<(Digest, Vec<Variant>)> {
        let image = &selected.image;
        let manifest = image.manifest.ok_or_else(built_in_error)?;
        for root in selected.root.into_iter().chain([manifest]) {
            self.pins.add([root]);
            let mut variants = self.inner.read_variants(root);
            self.pins.add(variants.iter().flat_map(Variant::digests));
            variants.retain(|variant| self.inner.is_complete(variant));
            if variants.iter().any(|variant| variant.id() == Some(image.id)) {
                return Ok((root, variants));
            }
        }
        // Earlier releases did not download a layer that they had in another compression.
        Err(ImageError::Conflict(format!(
            "cannot save {}: some of its layers are stored only unpacked; pull or load it again",
            selected.name
        )))
    }

    fn add_blob(&mut self, digest: Digest) -> Result<()> {
        let path = self.inner.blob_path(&digest);
        let size = path.metadata().map_err(|e| ImageError::io("read", &path, e))?.len();
        self.blobs.insert(digest, (Source::Blob, size));
        Ok(())
    }

    /// Adds a stored manifest or index, and describes it.
    fn add_document(&mut self, digest: Digest) -> Result<Descriptor> {
        self.add_blob(digest)?;
        let bytes = self.inner.read_blob(&digest)?;
        Ok(Descriptor::new(&manifest::media_type_of(&bytes), digest, bytes.len() as u64))
    }

    /// Adds a new index of these platforms, and describes it.
    fn add_index(
        &mut self,
        entries: &[Versions],
        select: fn(&Versions) -> &Descriptor,
    ) -> Descriptor {
        let entries = Vec::from_iter(entries.iter().map(select).cloned());
        self.add_generated(manifest::INDEX_TYPE, manifest::index_json(&entries))
    }

    fn add_generated(&mut self, media_type: &str, bytes: Vec<u8>) -> Descriptor {
        let descriptor = Descriptor::new(media_type, digest_of(&bytes), bytes.len() as u64);
        self.documents.insert(blob_name(&descriptor.digest), bytes);
        descriptor
    }
}
