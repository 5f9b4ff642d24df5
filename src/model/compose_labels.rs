//! Sets and reads the labels with which Docker Compose marks a project's services and containers.
//!
//! They name the project and the service. What skep does with a service depends on its
//! [`super::kind`], which no label changes.

use std::ops::RangeInclusive;

use super::service::Labels;
use crate::label;

/// On containers: the replica's number. The API derives it from the slot.
pub(crate) const CONTAINER_NUMBER: &str = "com.docker.compose.container-number";

/// On containers: the directory of the first file.
pub(crate) const WORKING_DIR: &str = "com.docker.compose.project.working_dir";

/// On containers: [`COMPOSE_VERSION`].
pub(crate) const VERSION: &str = "com.docker.compose.version";

/// The release of Docker Compose whose behaviour skep follows.
pub const COMPOSE_VERSION: &str = "5.5.1";

/// Marks the labels as those of the service `key` of a Compose project, or of its container.
pub fn mark(labels: &mut Labels, project: &str, key: &str, is_one_off: bool) {
    label::PROJECT.set(labels, project);
    label::SERVICE.set(labels, key);
    label::ONE_OFF.set(labels, label::OneOff(is_one_off));
}

/// The names of the project and the service.
#[must_use]
pub fn project_and_service(labels: &Labels) -> Option<(&str, &str)> {
    label::PROJECT.get(labels).zip(label::SERVICE.get(labels))
}

/// Whether all labels of [`mark`] are set. Some stack files set the first two themselves, to group
/// containers in a dashboard.
#[must_use]
pub fn has_compose_labels(labels: &Labels) -> bool {
    project_and_service(labels).is_some() && label::ONE_OFF.is_set(labels)
}

/// Parses `PORT[-PORT][/PROTOCOL]`.
#[must_use]
pub fn parse_ports(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}
