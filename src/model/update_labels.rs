//! The service labels in which `compose update` keeps its state.
//!
//! A write that changes only these labels runs no job again, and keeps the rollback target.

use std::collections::BTreeSet;

use super::engine::task::Platform;
use super::image::digest::Digest;
use super::service::Labels;
use crate::label;

pub(crate) const PREFIX: &str = "skep.update.";

const DISABLED: &str = "skep.update.disabled";
const FAILED_IMAGE: &str = "skep.update.failed-image";

/// Digests, separated by commas.
const FAILED_MANIFESTS: &str = "skep.update.failed-manifests";

/// The most failed manifests that a service remembers. A further one replaces the oldest.
const FAILED_MANIFESTS_MAX: usize = 16;

/// A JSON list.
const PREVIOUS_PLATFORMS: &str = "skep.update.previous-platforms";

/// `STANDBY_ID=TIME,` for each restore point.
const RESTORE_POINTS: &str = "skep.update.restore-points";

/// Ends a value of [`UpdateLabels::point_request`] that asks for an ordinary round. Its restore point
/// does not displace those from before an update or a restore.
pub const PLAIN_ROUND_SUFFIX: &str = "-plain";

/// The time of a restore point, by the ID of its standby.
pub type RestorePoints = Labels;

/// What an unfinished revision has done to a service. While a service has this label, the leader keeps
/// its spec from before the revision as the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionStep {
    /// A rollback removes the service.
    pub is_added: bool,
    /// The service is stopped, and a success removes it.
    pub is_dropped: bool,
    /// The new definition may have run on data that has not been restored since.
    pub has_migrated: bool,
    /// That run has followed the restore points of `--restore-data`.
    pub restores_data: bool,
}

impl RevisionStep {
    const WORDS: [&str; 4] = ["added", "dropped", "migrated", "restores-data"];

    fn parse(text: &str) -> Self {
        let [is_added, is_dropped, has_migrated, restores_data] =
            Self::WORDS.map(|word| text.split(',').any(|it| it == word));
        Self { is_added, is_dropped, has_migrated, restores_data }
    }

    fn to_text(self) -> String {
        let flags = [self.is_added, self.is_dropped, self.has_migrated, self.restores_data];
        let set = Self::WORDS.into_iter().zip(flags).filter(|(_, is_set)| *is_set);
        set.fold("written".to_owned(), |text, (word, _)| format!("{text},{word}"))
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpdateLabels {
    /// The file has `pull_policy: never`, so the service is not updated.
    pub is_disabled: bool,
    /// The last image with which the service has failed.
    pub failed_image: Option<String>,
    /// The manifests that its nodes ran of that image and of earlier failed ones, oldest first.
    pub failed_manifests: Vec<Digest>,
    /// Until an update is finished: the image from before it. Nodes keep that image.
    pub previous_image: Option<String>,
    pub previous_platforms: Vec<Platform>,
    /// Until an update is finished: the state of the data before it.
    pub restore_points: RestorePoints,
    /// A new value requests a restore point from the standbys of the service's data.
    pub point_request: Option<String>,
    pub revision_step: Option<RevisionStep>,
}

impl UpdateLabels {
    #[must_use]
    pub fn read(labels: &Labels) -> Self {
        let text = |key| labels.get(key).map_or("", String::as_str);
        let points = text(RESTORE_POINTS).split(',').filter_map(|it| it.split_once('='));
        Self {
            is_disabled: labels.contains_key(DISABLED),
            failed_image: labels.get(FAILED_IMAGE).cloned(),
            failed_manifests: text(FAILED_MANIFESTS).split(',').flat_map(str::parse).collect(),
            previous_image: label::PREVIOUS_IMAGE.get(labels).map(str::to_owned),
            previous_platforms: serde_json::from_str(text(PREVIOUS_PLATFORMS)).unwrap_or_default(),
            restore_points: points.map(|(id, time)| (id.to_owned(), time.to_owned())).collect(),
            point_request: label::POINT_REQUEST.get(labels).map(str::to_owned),
            revision_step: label::REVISION_STEP.get(labels).map(RevisionStep::parse),
        }
    }

    pub fn edit(labels: &mut Labels, change: impl FnOnce(&mut Self)) {
        let mut state = Self::read(labels);
        change(&mut state);
        let platforms = serde_json::to_string(&state.previous_platforms).ok();
        let points = state.restore_points.iter().map(|(id, time)| format!("{id}={time},"));
        let surplus = state.failed_manifests.len().saturating_sub(FAILED_MANIFESTS_MAX);
        let manifests =
            Vec::from_iter(state.failed_manifests[surplus..].iter().map(Digest::to_string));
        let has_manifests = state.failed_image.is_some() && !manifests.is_empty();
        for (key, value) in [
            (FAILED_MANIFESTS, has_manifests.then(|| manifests.join(","))),
            (DISABLED, state.is_disabled.then(|| "true".to_owned())),
            (FAILED_IMAGE, state.failed_image),
            (PREVIOUS_PLATFORMS, platforms.filter(|_| state.previous_image.is_some())),
            (label::PREVIOUS_IMAGE.name, state.previous_image),
            (RESTORE_POINTS, Some(points.collect()).filter(|it: &String| !it.is_empty())),
            (label::POINT_REQUEST.name, state.point_request),
            (label::REVISION_STEP.name, state.revision_step.map(RevisionStep::to_text)),
        ] {
            labels.remove(key);
            labels.extend(value.map(|it| (key.to_owned(), it)));
        }
    }

    /// Whether an update has changed the image, and has neither succeeded nor been rolled back.
    #[must_use]
    pub const fn is_unfinished(&self) -> bool {
        self.previous_image.is_some()
    }

    /// Whether the service has failed with this image, or with one that has one of these manifests.
    #[must_use]
    pub fn has_failed_with(&self, image: &str, manifests: &BTreeSet<Digest>) -> bool {
        self.failed_image.as_ref().is_some_and(|failed| {
            failed == image || self.failed_manifests.iter().any(|it| manifests.contains(it))
        })
    }

    pub fn finish(&mut self) {
        (self.previous_image, self.restore_points, self.revision_step) = Default::default();
    }
}

impl super::engine::service::ServiceSpec {
    #[must_use]
    pub fn update_labels(&self) -> UpdateLabels {
        UpdateLabels::read(&self.labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_step_of_a_revision_has_fixed_words() {
        let all = "written,added,dropped,migrated,restores-data";
        for text in ["written", "written,added", "written,migrated", all] {
            assert_eq!(RevisionStep::parse(text).to_text(), text);
        }
        let step = RevisionStep::parse("written,dropped,migrated");
        assert_eq!(step, RevisionStep { is_dropped: true, has_migrated: true, ..<_>::default() });
    }

    #[test]
    fn the_released_labels_decode_and_encode_unchanged() {
        let released = [
            ("disabled", "true"),
            ("failed-image", "app:1@sha256:2"),
            ("previous-image", "app:1@sha256:1"),
            ("previous-platforms", r#"[{"Architecture":"arm64","OS":"linux"}]"#),
            ("restore-points", "3=2026-01-02T03:04:05Z,7=2026-01-02T03:04:06Z,"),
            ("point-request", "17"),
        ];
        let labels =
            Labels::from(released.map(|(key, it)| (format!("{PREFIX}{key}"), it.to_owned())));
        let (state, mut written) = (UpdateLabels::read(&labels), Labels::new());
        assert_eq!(state.restore_points["7"], "2026-01-02T03:04:06Z");
        assert_eq!(state.previous_platforms[0].architecture, "arm64");
        UpdateLabels::edit(&mut written, |it| *it = state);
        assert_eq!(written, labels);
        UpdateLabels::edit(&mut written, UpdateLabels::finish);
        assert_eq!(
            Vec::from_iter(written.keys()),
            [DISABLED, FAILED_IMAGE, label::POINT_REQUEST.name]
        );
    }
}
