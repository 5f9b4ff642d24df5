//! Tags the images that a node pulls for services, which are pinned as `NAME:TAG@DIGEST`.

use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;

use super::error::Result;
use super::store::{ImageStore, Inner, State};

impl ImageStore {
    /// Gives the image `id` the tag of the pinned `reference`. The tag never moves backwards: it
    /// must be unused, or belong to a pulled image with an earlier creation time. A copy of a loaded
    /// image gets no tag, because only the user decides what such a tag resolves to.
    pub fn tag_pulled(&self, reference: &Reference, id: Digest) -> Result<()> {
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
        self.inner.set_pulled_tag(&mut state, tag, Some((root, id)))
    }

    /// Moves the tag of the pinned `reference` to its image, also backwards. A node that lacks the
    /// image drops the tag. The tag of another loaded image is dropped only with `includes_loaded`.
    pub fn follow_pin(&self, reference: &Reference, includes_loaded: bool) -> Result<()> {
        let (Some(_), Some(root)) = (reference.tag(), reference.digest()) else { return Ok(()) };
        let tag = reference.clone().without_digest().canonical();
        let mut state = self.inner.state.lock();
        let id = state.find_root(&root, &self.inner.platform);
        let is_kept =
            |old: &Digest| !state.is_from_registry(*old) && (!includes_loaded || Some(*old) == id);
        if state.names.get(&tag).is_some_and(is_kept) {
            return Ok(());
        }
        let id = id.filter(|it| state.is_from_registry(*it));
        self.inner.set_pulled_tag(&mut state, tag, id.map(|id| (root, id)))
    }
}

impl Inner {
    /// `target` is the root and the ID of the image.
    fn set_pulled_tag(
        &self,
        state: &mut State,
        tag: String,
        target: Option<(Digest, Digest)>,
    ) -> Result<()> {
        let (mut roots, mut names) = (state.roots.clone(), state.names.clone());
        names.remove(&tag);
        if let Some((root, id)) = target {
            state.requested.remove(&id);
            roots.by_tag.insert(tag.clone(), root);
            names.insert(tag, id);
        }
        self.save_roots(state, roots)?;
        self.save_names(state, names)
    }
}

impl State {
    /// Whether the image exists and was pulled, but never loaded.
    pub(super) fn is_from_registry(&self, id: Digest) -> bool {
        let mut roots = self.roots.by_digest.values().filter(|root| root.id == id).peekable();
        roots.peek().is_some() && roots.all(|root| !root.is_loaded())
    }
}
