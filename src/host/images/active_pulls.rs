//! The progress of the pulls that this node runs for tasks. It exists only in memory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_model::engine::task::PullStatus;
use skep_model::image::report::PullEvent;

use super::store::ImageStore;

/// The running pulls, by the image name in the task's spec. The executor runs one pull per name.
pub(super) type ActivePulls = BTreeMap<String, PullState>;

/// A pull that has neither downloaded nor extracted a byte for this long is reported.
const STALL_TIME: Duration = Duration::from_secs(120);

/// The sum of one pull's events.
#[derive(Debug, Default)]
pub(super) struct PullState {
    /// The layers that this node lacks. The limit on an image's layers bounds their number.
    layers: BTreeMap<String, Layer>,
    /// The latest status of a download, or a later status of the whole pull.
    phase: String,
    /// When the bytes last grew, and their sum. A retry begins below that.
    progress: Option<(Instant, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Layer {
    size: u64,
    downloaded: u64,
    extracted: u64,
}

/// Publishes the progress of one pull until it is dropped.
#[derive(Debug)]
pub struct PullTracker<'a> {
    store: &'a ImageStore,
    image: &'a str,
}

impl ImageStore {
    pub fn track_pull<'a>(&'a self, image: &'a str) -> PullTracker<'a> {
        self.inner.active_pulls.lock().entry(image.to_owned()).or_default().watch(Instant::now());
        PullTracker { store: self, image }
    }

    /// The images of the tracked pulls that hang.
    pub fn stalled_pulls(&self) -> Vec<String> {
        let (pulls, now) = (self.inner.active_pulls.lock(), Instant::now());
        pulls.iter().filter(|it| it.1.is_stalled(now)).map(|it| it.0.clone()).collect()
    }

    /// The progress of the tracked pulls that have reported any, by image name.
    pub fn active_pulls(&self) -> BTreeMap<String, PullStatus> {
        let pulls = self.inner.active_pulls.lock();
        let started = pulls.iter().filter(|(_, state)| !state.phase.is_empty());
        started.map(|(image, state)| (image.clone(), state.status())).collect()
    }
}

impl PullTracker<'_> {
    pub fn record(&self, event: PullEvent) {
        let mut pulls = self.store.inner.active_pulls.lock();
        let state = pulls.entry(self.image.to_owned()).or_default();
        state.apply(event);
        state.watch(Instant::now());
    }
}

impl Drop for PullTracker<'_> {
    fn drop(&mut self) {
        self.store.inner.active_pulls.lock().remove(self.image);
    }
}

impl PullState {
    fn apply(&mut self, event: PullEvent) {
        let PullEvent { id, status, progress } = event;
        let Some(id) = id else {
            if !status.starts_with("Digest: ") && !status.starts_with("Status: ") {
                self.phase = status;
            }
            return;
        };
        if let Some((done, size)) = progress {
            let layer = self.layers.entry(id).or_default();
            layer.size = size;
            match status.as_str() {
                "Pulling fs layer" => {}
                "Extracting" => layer.extracted = done,
                _ => (layer.downloaded, self.phase) = (done, status),
            }
        } else if let Some(layer) = self.layers.get_mut(&id) {
            // A pull drops events with byte counts when its queue is full, but never these.
            match status.as_str() {
                "Download complete" => layer.downloaded = layer.size,
                "Pull complete" | "Already exists" => {
                    (layer.downloaded, layer.extracted) = (layer.size, layer.size);
                }
                _ => {}
            }
        }
        if self.phase.is_empty() && !self.layers.is_empty() {
            "Downloading".clone_into(&mut self.phase);
        }
    }

    fn watch(&mut self, now: Instant) {
        let counts = self.layers.values().flat_map(|it| [it.downloaded, it.extracted]);
        let bytes = counts.fold(0, u64::saturating_add);
        if self.progress.is_none_or(|(_, before)| bytes > before) {
            self.progress = Some((now, bytes));
        }
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.progress.is_some_and(|(since, _)| now >= since + STALL_TIME)
    }

    fn status(&self) -> PullStatus {
        let sum =
            |field: fn(&Layer) -> u64| self.layers.values().map(field).fold(0, u64::saturating_add);
        let (current, total) = (sum(|layer| layer.downloaded), sum(|layer| layer.size));
        if total > 0 && current >= total {
            let current = sum(|layer| layer.extracted);
            return PullStatus { phase: "extracting".to_owned(), current, total };
        }
        let mut phase = self.phase.clone();
        if let Some(initial) = phase.get_mut(..1) {
            initial.make_ascii_lowercase();
        }
        PullStatus { phase, current, total }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_stalls_unless_its_bytes_grow() {
        let (mut state, start) = (PullState::default(), Instant::now());
        // Each row continues the previous one.
        for (secs, downloaded, is_stalled) in
            [(0, 0, false), (119, 0, false), (120, 0, true), (130, 50, false), (250, 20, true)]
        {
            let (id, now) = (Some("a".to_owned()), start + Duration::from_secs(secs));
            let status = "Downloading".to_owned();
            state.apply(PullEvent { id, status, progress: Some((downloaded, 100)) });
            state.watch(now);
            assert_eq!(state.is_stalled(now), is_stalled, "after {secs} s");
        }
    }

    #[test]
    fn events_add_up_to_one_status() {
        let mut state = PullState::default();
        for (id, status, progress, expected) in [
            ("", "Waiting for pi2 to pull the image", None, "waiting for pi2 to pull the image"),
            ("v1", "Pulling from web", None, "waiting for pi2 to pull the image"),
            ("a", "Already exists", None, "waiting for pi2 to pull the image"),
            ("b", "Downloading", Some((100, 600)), "downloading 100B/600B"),
            ("c", "Pulling fs layer", Some((0, 300)), "downloading 100B/900B"),
            ("b", "Extracting", Some((50, 600)), "downloading 100B/900B"),
            ("c", "Downloading from pi2", Some((200, 300)), "downloading from pi2 300B/900B"),
            ("c", "Pull complete", None, "downloading from pi2 400B/900B"),
            ("b", "Download complete", None, "extracting 350B/900B"),
            ("b", "Pull complete", None, "extracting 900B/900B"),
            ("", "Digest: sha256:0", None, "extracting 900B/900B"),
        ] {
            let id = (!id.is_empty()).then(|| id.to_owned());
            state.apply(PullEvent { id, status: status.to_owned(), progress });
            assert_eq!(state.status().to_string(), expected, "after {status}");
        }
    }
}
