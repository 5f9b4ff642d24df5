//! Finds the device nodes that a container receives.
//!
//! A directory stands for the devices that it has when the task is created.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use skep_base::io_error::if_exists;
use skep_model::service::{ContainerSpec, Device};
use skep_os::device_events::is_host_device;

use super::bundle::DeviceNode;
use super::error::{IoContext, RuntimeError};

/// Device nodes of one container. A task with more is rejected.
const DEVICES_MAX: usize = 16_384;

/// runc creates these for the container's own terminals.
const TERMINALS: [&str; 2] = ["/dev/console", "/dev/ptmx"];

/// The nodes for `--device`, followed by all others in `/dev` if the container is privileged.
pub(super) fn find(spec: &ContainerSpec) -> Result<Vec<DeviceNode>, RuntimeError> {
    let mut nodes = Vec::new();
    for device in &spec.devices {
        add_requested(device, &mut nodes)?;
    }
    if spec.options.privileged {
        let mut all = Vec::new();
        DeviceScan { access: "rwm", follow_links: false }.walk(
            Path::new("/dev"),
            "/dev",
            &mut all,
        )?;
        all.retain(|node| nodes.iter().all(|requested| requested.path != node.path));
        nodes.extend(all);
    }
    Ok(nodes)
}

/// The paths of the devices that a `--device` path stands for now.
pub(super) fn list(source: &str) -> Vec<String> {
    let (scan, mut nodes) = (DeviceScan { access: "", follow_links: true }, Vec::new());
    match fs::metadata(source) {
        Ok(meta) if meta.is_dir() => {
            let walked = scan.walk(Path::new(source), source.trim_end_matches('/'), &mut nodes);
            log_err_chain!(debug, walked, "cannot list all devices in {source}");
        }
        Ok(meta) => nodes.extend(scan.node(source.to_owned(), &meta)),
        Err(_) => {}
    }
    nodes.into_iter().map(|node| node.path).collect()
}

/// Whether a `--device` path does not exist, or is a directory without devices.
#[must_use]
pub fn is_device_missing(source: &str) -> bool {
    match fs::metadata(source) {
        Ok(meta) => meta.is_dir() && list(source).is_empty(),
        Err(err) => err.kind() == ErrorKind::NotFound,
    }
}

/// A symbolic link stands for its target, and a directory for all devices below it.
fn add_requested(device: &Device, nodes: &mut Vec<DeviceNode>) -> Result<(), RuntimeError> {
    let access = if device.permissions.is_empty() { "rwm" } else { &device.permissions };
    if !access.bytes().all(|byte| matches!(byte, b'r' | b'w' | b'm')) {
        return Err(RuntimeError::Spec(format!("invalid device mode: {access}")));
    }
    let source = &device.path_on_host;
    let target =
        if device.path_in_container.is_empty() { source } else { &device.path_in_container };
    if !target.starts_with('/') || target.split('/').any(|part| part == "..") {
        return Err(RuntimeError::Spec(format!("invalid device path in container: {target}")));
    }
    let failed = |reason: &str| {
        RuntimeError::Spec(format!(
            "error gathering device information while adding custom device {source:?}: {reason}"
        ))
    };
    let meta = fs::metadata(source).map_err(|err| match err.kind() {
        ErrorKind::NotFound => RuntimeError::NoDevice { path: source.clone() },
        _ => failed(&err.to_string()),
    })?;
    let (search, before) = (DeviceScan { access, follow_links: true }, nodes.len());
    if meta.is_dir() {
        search.walk(Path::new(source), target.trim_end_matches('/'), nodes)?;
    } else {
        nodes.extend(search.node(target.clone(), &meta));
    }
    if nodes.len() == before { Err(failed("not a device node")) } else { Ok(()) }
}

struct DeviceScan<'a> {
    access: &'a str,
    /// Includes links to devices, as in `/dev/serial/by-id`. Links to directories never count.
    follow_links: bool,
}

impl DeviceScan<'_> {
    /// Adds the devices below `dir`. Skips those that are unplugged during the walk.
    fn walk(
        &self,
        dir: &Path,
        target: &str,
        out: &mut Vec<DeviceNode>,
    ) -> Result<(), RuntimeError> {
        let Some(entries) = if_exists(fs::read_dir(dir)).context("list", dir)? else {
            return Ok(());
        };
        for entry in entries.flatten().filter(is_host_device) {
            let target = format!("{target}/{}", entry.file_name().to_string_lossy());
            let Ok(meta) = entry.metadata() else { continue };
            if meta.is_dir() {
                self.walk(&entry.path(), &target, out)?;
            } else if !TERMINALS.contains(&target.as_str()) {
                let follow = meta.is_symlink() && self.follow_links;
                let meta = if follow { fs::metadata(entry.path()).ok() } else { Some(meta) };
                out.extend(meta.and_then(|meta| self.node(target, &meta)));
            }
            if out.len() > DEVICES_MAX {
                return Err(RuntimeError::Spec(format!(
                    "more than {DEVICES_MAX} devices: pass only those that the container needs"
                )));
            }
        }
        Ok(())
    }

    fn node(&self, path: String, meta: &Metadata) -> Option<DeviceNode> {
        let kind = meta.file_type();
        (kind.is_char_device() || kind.is_block_device()).then(|| DeviceNode {
            path,
            kind: if kind.is_char_device() { 'c' } else { 'b' },
            major: nix::sys::stat::major(meta.rdev()),
            minor: nix::sys::stat::minor(meta.rdev()),
            mode: meta.mode() & 0o7777,
            uid: meta.uid(),
            gid: meta.gid(),
            access: self.access.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_requested_device_must_be_a_device_node() {
        let find = |path: &str, permissions: &str| {
            let (path_on_host, permissions) = (path.to_owned(), permissions.to_owned());
            let device = Device { path_on_host, path_in_container: String::new(), permissions };
            find(&ContainerSpec { devices: vec![device], ..ContainerSpec::default() })
        };
        let nodes = find("/dev/null", "rw").unwrap();
        assert_eq!((nodes[0].kind, nodes[0].major, nodes[0].minor), ('c', 1, 3));
        assert_eq!((nodes[0].path.as_str(), nodes[0].access.as_str()), ("/dev/null", "rw"));
        for (path, permissions) in [("/dev/nope", ""), ("/etc/passwd", ""), ("/dev/null", "x")] {
            assert!(find(path, permissions).is_err(), "{path}");
        }
    }
}
