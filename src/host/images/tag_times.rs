//! Records when the user has set a tag with `image tag`.
//!
//! A deploy prefers the newest image under a tag. It takes this time as the image's date, so that a
//! tag on an older image rolls a service back.

use skep_model::image::reference::Reference;

use super::error::Result;
use super::record::{self, StoredTagTimes};
use super::store::{ImageStore, State};

const FILE: &str = "tag-times";

impl ImageStore {
    /// In Unix seconds. `None` if a pull or a load has set the tag.
    pub fn tag_time(&self, tag: &Reference) -> Option<i64> {
        self.tag_times(&self.inner.state.lock()).0.get(&tag.canonical()).map(|it| it.1)
    }

    pub fn set_tag_time(&self, tag: &Reference, time: i64) -> Result<()> {
        let (state, tag) = (self.inner.state.lock(), tag.canonical());
        let mut times = self.tag_times(&state);
        times.0.extend(state.names.get(&tag).map(|id| (tag, (*id, time))));
        record::write(&self.inner.root.join(FILE), &times)
    }

    /// The entries whose tags have not moved since. A damaged file counts as empty.
    fn tag_times(&self, state: &State) -> StoredTagTimes {
        let stored = record::read(&self.inner.root.join(FILE));
        let mut times: StoredTagTimes = stored.ok().flatten().unwrap_or_default();
        times.0.retain(|tag, (id, _)| state.names.get(tag) == Some(id));
        times
    }
}
