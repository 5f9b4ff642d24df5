//! The volumes that keep the paths which an image declares as `VOLUME`, and the host paths of mounts.
//!
//! The node keeps each such path in a named volume and reports it. The leader then mounts the volume
//! in the slot's later tasks.

use super::protocol::delivery::clean_path;
use super::service::{ContainerSpec, Labels, Mount, MountKind};
use super::task::Task;
use crate::data_name::DataName;
use crate::label;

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

/// Whether a path in a container is meant for caches, logs or temporary files. A directory such as
/// `/var/lib/db/log` is not, because it may hold a write-ahead log.
#[must_use]
pub fn is_disposable(path: &str) -> bool {
    const TREES: [&str; 5] = ["/run", "/tmp", "/var/log", "/var/run", "/var/tmp"];
    TREES.iter().any(|tree| std::path::Path::new(path).starts_with(tree))
        || path.split('/').any(|name| matches!(name, "cache" | ".cache"))
}

impl Task {
    /// The mount that keeps a path which the image declares, unless the task has one at that path.
    /// Outside a stack, a disposable path is not kept, so that it does not pin the service.
    #[must_use]
    pub fn image_mount(&self, path: &str) -> Option<Mount> {
        let (target, mounts) = (clean_path(path), &self.spec.container.mounts);
        let is_valid = target != "/" && target.split('/').all(|part| part != "..");
        let is_dropped = is_disposable(&target) && !label::STACK.is_set(&self.service_labels);
        if !is_valid || is_dropped || mounts.iter().any(|it| clean_path(&it.target) == target) {
            return None;
        }
        let name = path_volume_name(self.service_name.as_str(), &target, self.slot);
        let mut labels = Labels::new();
        label::IMAGE_PATH.set(&mut labels, &target);
        label::STACK.copy(&self.service_labels, &mut labels);
        let kind = MountKind::Volume { name, labels, no_copy: false, subpath: String::new() };
        Some(Mount::new(target, false, kind))
    }
}

impl Mount {
    /// The host path that the mount uses, in the form of [`crate::deployment::DataPlan::binds`].
    #[must_use]
    pub fn host_path(&self) -> Option<DataName> {
        let path = match &self.kind {
            MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } => source,
            MountKind::Volume { .. } => self.driver_options.get("device")?,
            MountKind::Tmpfs { .. } => return None,
        };
        path.starts_with('/').then(|| DataName::new(clean_path(path)))
    }

    /// Whether the task writes to NFS or a similar volume, and the user allows no second writer.
    #[must_use]
    pub fn writes_to_server(&self) -> bool {
        let MountKind::Volume { labels, .. } = &self.kind else { return false };
        !self.read_only
            && crate::volume::is_on_server(&self.driver_options)
            && label::SHAREABLE.get(labels) != Some(true)
    }

    /// Whether this is the mount of [`Task::image_mount`].
    #[must_use]
    pub fn keeps_image_path(&self) -> bool {
        matches!(&self.kind, MountKind::Volume { labels, .. } if label::IMAGE_PATH.is_set(labels))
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
    fn only_caches_logs_and_temporary_files_are_disposable() {
        for path in ["/cache", "/var/cache/nginx", "/root/.cache", "/tmp", "/var/log/app"] {
            assert!(is_disposable(path), "{path}");
        }
        for path in ["/data", "/var/lib/db/log", "/runner", "/var/lib/cachet"] {
            assert!(!is_disposable(path), "{path}");
        }
    }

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
