//! Removes superseded images, and others under disk pressure, as `logic::image_gc` decides.
//!
//! There is no timer. The image store calls the collector before and after a pull or load, and on
//! the writing thread when a write would use the reserve. That write then continues, so even a load
//! from a stream needs no second attempt.
//!
//! Without a manager's response within 12 seconds, the collector removes images only if a write
//! would otherwise fail. The size of a load or of an unpacked layer is not known in advance, so it
//! may remove every unused image and the write may still fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::sync::Mutex;
use skep_host::images::{InUse, Trigger};
use skep_logic::image_gc::{self, Kept, Plan, Situation, TaskUse};
use skep_model::event::{Event, Kind, Scope};
use skep_model::host_error::ErrorKind;
use skep_model::image::collection::{ImageNames, ImageUses, LocalImage};
use skep_model::image::digest::Digest;
use skep_model::image::report::Removed;

use super::engine::membership::Membership;
use super::handle::{Handle, Shared, SwarmState};
use super::host::Host;
use super::storage::records;

/// An unchanged warning is logged at most this often, since a task retries its pull.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// When the last warning was logged, and the images that it listed.
type LastWarning = Option<(Instant, BTreeMap<Kept, usize>)>;

/// One collection.
struct Collection<'a> {
    host: &'a Host,
    handle: &'a Handle,
}

/// Makes the image store call the collector.
pub(super) fn install(host: &Arc<Host>, shared: &Arc<Shared>) {
    // Both own the store, which owns the callback.
    let (weak_host, shared) = (Arc::downgrade(host), Arc::downgrade(shared));
    // The lock lets one collection for space run at a time.
    let last_warning = Mutex::new(None);
    host.images.set_collector(Box::new(move |trigger| {
        let (Some(host), Some(shared)) = (weak_host.upgrade(), shared.upgrade()) else { return };
        let collection = Collection { host: &host, handle: &Handle::new(shared) };
        let result = match trigger {
            Trigger::Space(blocked_write) => {
                collection.free_space(blocked_write, &mut last_warning.lock())
            }
            Trigger::NewImage => collection.remove_superseded(),
        };
        if let Err(error) = result {
            log::warn!("cannot collect unused images: {}", error_chain::format(&*error));
        }
    }));
}

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

impl Collection<'_> {
    /// Without a manager's response, it leaves the images to the next call.
    fn remove_superseded(&self) -> Result<()> {
        let find = || -> Result<Vec<ImageNames>> {
            let task_uses = image_gc::task_uses(&records::task_images(&self.host.data)?);
            let images = self.host.images.local_images();
            Ok(image_gc::superseded(&images, &task_uses)
                .into_iter()
                .map(|it| it.names.clone())
                .collect())
        };
        let candidates = find()?;
        let rpc = self.handle.rpc().ok().filter(|_| !candidates.is_empty());
        let Some(Ok(uses)) = rpc.map(|it| it.query_image_uses(candidates.clone())) else {
            return Ok(());
        };
        // An image may have been tagged or used in the meantime.
        for image in find()?.iter().filter(|it| candidates.contains(it)) {
            if !uses.referenced.contains(&image.id) {
                self.remove_image(image.id, "a later one has replaced it")?;
            }
        }
        Ok(())
    }

    fn free_space(&self, blocked_write: Option<u64>, last_warning: &mut LastWarning) -> Result<()> {
        let store = &self.host.images;
        if blocked_write.is_some() {
            store.remove_orphans()?;
            store.remove_partial_downloads()?;
        }
        let disk = store.disk_space()?;
        let is_needed = match blocked_write {
            // Another thread's collection may have freed enough.
            Some(bytes) => disk.free < disk.reserve.saturating_add(bytes),
            None => image_gc::is_under_pressure(disk),
        };
        if !is_needed {
            return Ok(());
        }
        let mut images = store.local_images();
        let task_uses = image_gc::task_uses(&records::task_images(&self.host.data)?);
        let cluster_uses = self.ask_manager(&images, &task_uses);
        // The response says nothing about an image that was loaded, tagged or used in the meantime.
        let current = store.local_images();
        for image in &mut images {
            let is_unchanged = |it: &LocalImage| it.names == image.names && it.idle >= image.idle;
            image.is_pinned |= !current.iter().any(is_unchanged);
        }
        let plan = image_gc::plan(&Situation {
            disk,
            blocked_write,
            images: &images,
            task_uses: &task_uses,
            cluster_uses: cluster_uses.as_ref().ok(),
        });
        let has_removed = self.remove(&plan)?;
        let Some(warning) = image_gc::warning(store.disk_space()?) else { return Ok(()) };
        let is_recent =
            |(at, kept): &(Instant, _)| at.elapsed() < WARNING_INTERVAL && *kept == plan.kept;
        if has_removed || !last_warning.as_ref().is_some_and(is_recent) {
            let kept = plan.kept.iter().map(|(why, count)| format!("{count} {}", why.as_str()));
            let mut kept = kept.collect::<Vec<_>>().join(", ");
            if kept.is_empty() {
                kept.push_str("none");
            }
            let cause = cluster_uses.err().map(|it| format!(" ({it})")).unwrap_or_default();
            log::warn!("{warning}. No more images can be removed; kept: {kept}{cause}");
            *last_warning = Some((Instant::now(), plan.kept));
        }
        Ok(())
    }

    fn ask_manager(
        &self,
        images: &[LocalImage],
        task_uses: &BTreeMap<Digest, TaskUse>,
    ) -> Result<ImageUses> {
        let is_unused = |image: &&LocalImage| {
            !image.is_pinned && task_uses.get(&image.names.id) != Some(&TaskUse::Active)
        };
        let names: Vec<_> = images.iter().filter(is_unused).map(|it| it.names.clone()).collect();
        let has_no_services = self.handle.swarm() == SwarmState::Inactive && task_uses.is_empty();
        if names.is_empty() || has_no_services {
            return Ok(ImageUses::default());
        }
        Ok(self.handle.rpc()?.query_image_uses(names)?)
    }

    /// Carries out the plan. Returns whether it removed an image.
    fn remove(&self, plan: &Plan) -> Result<bool> {
        let (store, mut has_removed) = (&self.host.images, false);
        if !plan.remove.is_empty() {
            store.remove_orphans()?;
        }
        for id in &plan.remove {
            if store.disk_space()?.free >= plan.target {
                break;
            }
            has_removed |= self.remove_image(*id, "disk space is low")?;
        }
        Ok(has_removed)
    }

    /// Returns false if the image is gone or in use.
    fn remove_image(&self, id: Digest, reason: &str) -> Result<bool> {
        // A task may have started since the decision. An unreadable record keeps the image.
        let in_use = || {
            records::images_in_use(&self.host.data, TaskUse::Active)
                .unwrap_or_else(|_| InUse::from([(id, String::new())]))
        };
        let removed = match self.host.images.remove(&id.to_string(), true, &in_use) {
            Err(it) if matches!(it.kind(), ErrorKind::Conflict | ErrorKind::NotFound) => {
                return Ok(false);
            }
            removed => removed?,
        };
        let name = match removed.into_iter().next() {
            Some(Removed::Untagged(name)) => name,
            Some(Removed::Deleted(_)) | None => id.short(),
        };
        log::info!("removed the unused image {name} because {reason}");
        let event = Event::new(Kind::Image, Scope::Local, "delete", &id).with("name", &name);
        self.host.event_log.publish([event]);
        Ok(true)
    }
}
