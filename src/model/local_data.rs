//! How a service of a stack declares the data that it keeps on a node, besides its named volumes.
//!
//! The declarations are service labels, so that adding them restarts no task and an older manager
//! stores them. The paths that an image declares as `VOLUME` need none: the node keeps each in a
//! named volume and reports it, and the leader then mounts it in the slot's later tasks.

use super::protocol::delivery::clean_path;
use super::service::{ContainerSpec, Labels, Mount, MountKind};
use super::task::Task;

/// Docker's label for the stack that an object belongs to.
pub const LABEL_NAMESPACE: &str = "com.docker.stack.namespace";

/// Docker's label for a service's image as the file names it.
pub const LABEL_IMAGE: &str = "com.docker.stack.image";

/// The service label with the ID of the node to which a deploy pinned the service by a constraint.
/// A deploy does that only below feature level 7.
pub const LABEL_PINNED_NODE: &str = "skep.stack.node";

/// The service label with the ID of the node on which `compose up` wants the service to start. The
/// scheduler prefers that node while no data decides.
pub const LABEL_PREFERRED_NODE: &str = "skep.data.node";

/// The service label of a single replica without data that follows its project. It counts the moves of
/// the project, each of which takes the replica to its preferred node.
pub const LABEL_MOVES: &str = "skep.data.moves";

/// The volume label with the path that the image declares, on a volume that keeps that path.
pub const LABEL_IMAGE_PATH: &str = "skep.image-volume";

/// The label in [`Task::service_labels`] that says whether the node keeps the image's volumes.
pub const LABEL_KEEPS_IMAGE_VOLUMES: &str = "skep.keep-image-volumes";

const PREFIX_BIND: &str = "skep.data.bind.";
const PREFIX_GROUP: &str = "skep.data.group.";
const PREFIX_CONSTRAINT: &str = "skep.data.constraint.";

/// The labels `skep.data.*` of a service. Each list item is a label with a number as its suffix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLabels {
    /// The host paths that the service claims: sources of bind mounts, and devices of volumes with
    /// `o=bind`. They have no repeated or trailing slash.
    pub binds: Vec<String>,
    /// The volume names and host paths of all services that must run on the same node. The first of
    /// these services is placed before the others exist.
    pub group: Vec<String>,
    /// The constraints of those services.
    pub constraints: Vec<String>,
}

impl DataLabels {
    #[must_use]
    pub fn read(labels: &Labels) -> Self {
        let list = |prefix: &str| {
            let items = labels.iter().filter(|(key, _)| key.starts_with(prefix));
            items.map(|(_, value)| value.clone()).collect()
        };
        Self {
            binds: list(PREFIX_BIND),
            group: list(PREFIX_GROUP),
            constraints: list(PREFIX_CONSTRAINT),
        }
    }

    /// Adds the labels to those of a service that has none of them.
    pub fn write(&self, labels: &mut Labels) {
        for (prefix, items) in [
            (PREFIX_BIND, &self.binds),
            (PREFIX_GROUP, &self.group),
            (PREFIX_CONSTRAINT, &self.constraints),
        ] {
            let numbered = items.iter().enumerate();
            labels.extend(numbered.map(|(at, item)| (format!("{prefix}{at}"), item.clone())));
        }
    }
}

/// Whether two volume names or host paths refer to some of the same files.
#[must_use]
pub fn overlaps(a: &str, b: &str) -> bool {
    contains(a, b) || contains(b, a)
}

/// Whether the volume name or host path `outer` refers to all files of `inner`.
#[must_use]
pub fn contains(outer: &str, inner: &str) -> bool {
    inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The name of the volume that keeps `path` for a slot. `slot` may be a template. Different paths
/// get different names, and existing volumes depend on this encoding.
#[must_use]
pub fn path_volume_name(service: &str, path: &str, slot: impl std::fmt::Display) -> String {
    let encode = |byte: u8| match byte {
        b'/' => "-".to_owned(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!(".{byte:02x}"),
    };
    let path: String = path.trim_matches('/').bytes().map(encode).collect();
    format!("{service}_{path}_{slot}")
}

/// The path and the slot for which [`path_volume_name`] gives the service this name.
#[must_use]
pub fn parse_volume_name(name: &str, service: &str) -> Option<(String, u64)> {
    let (encoded, slot) = name.strip_prefix(service)?.strip_prefix('_')?.rsplit_once('_')?;
    let (mut path, mut rest) = (vec![b'/'], encoded.bytes());
    while let Some(byte) = rest.next() {
        let mut digit = || char::from(rest.next()?).to_digit(16);
        path.push(match byte {
            b'-' => b'/',
            b'.' => u8::try_from(digit()? * 16 + digit()?).ok()?,
            _ => byte,
        });
    }
    let (path, slot) = (String::from_utf8(path).ok()?, slot.parse().ok()?);
    (path_volume_name(service, &path, slot) == name).then_some((path, slot))
}

impl Task {
    /// Whether the node keeps the paths that the image declares as `VOLUME` in named volumes. The
    /// task of an older leader has no label, and counts as a single replica if it is the first.
    #[must_use]
    pub fn keeps_image_volumes(&self) -> bool {
        let labels = &self.service_labels;
        let is_first = || self.slot == 1 && labels.contains_key(LABEL_NAMESPACE);
        labels.get(LABEL_KEEPS_IMAGE_VOLUMES).map_or_else(is_first, |it| it == "true")
    }

    /// The mount that keeps a path which the image declares, unless the task has one at that path.
    #[must_use]
    pub fn image_mount(&self, path: &str) -> Option<Mount> {
        let (target, mounts) = (clean_path(path), &self.spec.container.mounts);
        let is_valid = target != "/" && target.split('/').all(|part| part != "..");
        if !is_valid || mounts.iter().any(|it| clean_path(&it.target) == target) {
            return None;
        }
        let name = path_volume_name(self.service_name.as_str(), &target, self.slot);
        let mut labels = Labels::from([(LABEL_IMAGE_PATH.to_owned(), target.clone())]);
        let stack = self.service_labels.get_key_value(LABEL_NAMESPACE);
        labels.extend(stack.map(|(key, value)| (key.clone(), value.clone())));
        let kind = MountKind::Volume { name, labels, no_copy: false, subpath: String::new() };
        Some(Mount::new(target, false, kind))
    }
}

impl Mount {
    /// The host path that the mount uses, in the form of [`DataLabels::binds`].
    #[must_use]
    pub fn host_path(&self) -> Option<String> {
        let path = match &self.kind {
            MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } => source,
            MountKind::Volume { .. } => self.driver_options.get("device")?,
            MountKind::Tmpfs { .. } => return None,
        };
        path.starts_with('/').then(|| clean_path(path))
    }

    /// Whether this is the mount of [`Task::image_mount`].
    #[must_use]
    pub fn keeps_image_path(&self) -> bool {
        matches!(&self.kind, MountKind::Volume { labels, .. } if labels.contains_key(LABEL_IMAGE_PATH))
    }
}

impl ContainerSpec {
    /// Whether the specs differ at most in the mounts of [`Task::image_mount`].
    #[must_use]
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        if !self.mounts.iter().chain(&other.mounts).any(Mount::keeps_image_path) {
            return self == other;
        }
        let [a, b] = [self, other].map(|spec| {
            let mut spec = spec.clone();
            spec.mounts.retain(|it| !it.keeps_image_path());
            spec
        });
        a == b
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_name_gives_its_path_back() {
        for path in ["/data", "/var/lib/my-db_2.0", "/dätä"] {
            let name = path_volume_name("s_db", path, 3);
            assert_eq!(parse_volume_name(&name, "s_db"), Some((path.to_owned(), 3)));
        }
        for name in ["s_db_data", "s_db_x_data_1", "s_db2_data_1", "s_db_a.2_1", "s_db_data_01"] {
            assert_eq!(parse_volume_name(name, "s_db"), None, "{name}");
        }
    }
}
