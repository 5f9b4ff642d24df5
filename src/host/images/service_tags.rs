//! Tags the images that a node pulls for services, which are pinned as `NAME:TAG@DIGEST`.

use super::error::Result;
use super::store::{ImageStore, State};
use crate::model::image::digest::Digest;
use crate::model::image::reference::Reference;

impl ImageStore {
    /// Gives the image `id` the tag of the pinned `reference`. The tag never moves backwards: it
    /// must be unused, or belong to a pulled image with an earlier creation time. A copy of a loaded
    /// image gets no tag, because only the user decides what such a tag resolves to.
    pub(crate) fn tag_pulled(&self, reference: &Reference, id: Digest) -> Result<()> {
        let (Some(_), Some(root)) = (reference.tag(), reference.digest()) else { return Ok(()) };
        let tag = reference.clone().without_digest().canonical();
        let mut state = self.inner.state.lock();
        let created = |id| state.images.get(&id)?.created.parse::<jiff::Timestamp>().ok();
        let is_replaceable = |old: &Digest| {
            state.is_from_registry(*old)
                && created(*old).zip(created(id)).is_some_and(|(old, new)| old < new)
        };
        if !state.is_from_registry(id) || !state.names.get(&tag).is_none_or(is_replaceable) {
            return Ok(());
        }
        let (mut roots, mut names) = (state.roots.clone(), state.names.clone());
        roots.by_tag.insert(tag.clone(), root);
        names.insert(tag, id);
        self.inner.save_roots(&mut state, roots)?;
        self.inner.save_names(&mut state, names)
    }
}

impl State {
    /// Whether the image exists and was pulled, but never loaded.
    pub(super) fn is_from_registry(&self, id: Digest) -> bool {
        let mut roots = self.roots.by_digest.values().filter(|root| root.id == id).peekable();
        roots.peek().is_some() && roots.all(|root| !root.is_loaded())
    }
}
