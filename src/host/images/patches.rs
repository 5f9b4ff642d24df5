//! Reports the stored layers to a client, and sends layers to other nodes as patches.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use skep_layer::{Base, Sample, stream};
use skep_model::image::digest::Digest;

use super::error::{ImageError, Result};
use super::recipes::{LayerFiles, open_recipe};
use super::store::{ImageStore, Inner, not_found};

impl ImageStore {
    /// The diff ID of each of `digests` that is a stored layer or one of its blobs.
    ///
    /// If one of `digests` is the ID of a stored image, the user loads that image again. Its layers
    /// are then verified, and the damaged ones are left out, so that the load repairs them.
    #[must_use]
    pub fn known_layers(&self, digests: &BTreeSet<Digest>) -> BTreeMap<Digest, Digest> {
        let (diff_ids, mut reloaded) = (self.inner.diff_ids_by_blob(), BTreeSet::new());
        let state = self.inner.state.lock();
        for variant in state.roots.by_digest.values().flat_map(|root| root.variants.iter()) {
            if variant.id().is_some_and(|id| digests.contains(&id)) {
                reloaded.extend(variant.diff_ids.iter().copied());
            }
        }
        drop(state);
        let is_usable = |diff_id: &Digest| {
            self.inner.has_recipe(diff_id)
                && (!reloaded.contains(diff_id) || self.inner.is_intact(diff_id))
        };
        let layers = digests.iter().map(|it| (*it, *diff_ids.get(it).unwrap_or(it)));
        layers.filter(|(_, diff_id)| is_usable(diff_id)).collect()
    }

    /// The stored layer that is most like the new layer `diff_id`, with the keys of its files.
    #[must_use]
    pub fn describe_base(
        &self,
        diff_id: Digest,
        mut sample: Vec<(Vec<u8>, u64)>,
    ) -> Option<(Digest, Vec<u64>)> {
        sample.truncate(Sample::FILES_MAX);
        let sample = &Sample(sample);
        let (base, _) = self.inner.choose_base(diff_id, sample, &self.inner.recent_layers())?;
        let files = open_recipe(&self.inner.layer_directory(&base)).ok()?.0.files().ok()?;
        Some((base, files.iter().map(Base::key).collect()))
    }

    /// Writes a layer of the image `root` from `offset` of its tar stream on. It is a patch against
    /// the most similar of `bases` that this node has too.
    ///
    /// # Errors
    /// The layer does not belong to that image, is not stored or is damaged, or `output` fails.
    pub fn send_layer(
        &self,
        (root, diff_id): (Digest, Digest),
        bases: &[Digest],
        offset: u64,
        output: &mut dyn Write,
    ) -> Result<()> {
        let inner = &self.inner;
        let _pins = inner.pin([diff_id]);
        let is_part = inner.variants_of(&root).iter().any(|it| it.diff_ids.contains(&diff_id));
        if !is_part || !inner.has_recipe(&diff_id) {
            return Err(not_found(&format!("layer {diff_id} of {root}")));
        }
        let directory = inner.layer_directory(&diff_id);
        let (recipe, files) = open_recipe(&directory)?;
        let send = || -> io::Result<()> {
            let sample = Sample::of(&recipe.files()?);
            let chosen = inner.choose_base(diff_id, &sample, bases);
            let _pins = inner.pin(chosen.iter().map(|(base, _)| *base));
            let base = chosen.as_ref().and_then(|(base, content)| {
                let listed = open_recipe(&inner.layer_directory(base)).ok()?.0.files().ok()?;
                Some((*base, Base::from_files(listed, content)))
            });
            stream::send((recipe, &files), base, offset, output)
        };
        send().map_err(|e| ImageError::io("send", &directory, e))
    }
}

impl Inner {
    fn choose_base(
        &self,
        diff_id: Digest,
        sample: &Sample,
        candidates: &[Digest],
    ) -> Option<(Digest, LayerFiles)> {
        let usable = candidates.iter().filter(|it| **it != diff_id && self.has_recipe(it));
        let open = |it: &Digest| Some((*it, LayerFiles::open_in(&self.layer_directory(it)).ok()?));
        sample.best_base(usable.filter_map(open))
    }
}
