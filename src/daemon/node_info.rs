//! Collects information about the host for the node's description.

use std::collections::BTreeSet;
use std::fs::FileType;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Once;

use nix::sys::sysinfo::sysinfo;
use nix::sys::utsname::uname;
use skep_base::encoding::FEATURE_LEVEL;
use skep_host::data::DataStore;
use skep_host::net::{reachable_subnets, reload_name_servers};
use skep_host::runtime::Runtime;
use skep_logic::manager::wire::DESCRIPTION_BYTES_MAX;
use skep_model::node::{DEVICES_MAX, NodeDescription, Platform};
use skep_model::volume::{NODE_VOLUMES_MAX, NodeVolume};
use skep_os::device_events::is_host_device;
use skep_os::hostname;

use crate::options::Options;

/// Static information about the host and the daemon.
#[derive(Clone, Debug, Default)]
pub struct HostInfo {
    pub description: NodeDescription,
    /// Kernel release.
    pub kernel: String,
    /// `PRETTY_NAME` of the operating system.
    pub os: String,
    /// `uname -m`.
    pub machine: String,
    /// Version of runc.
    pub runc: String,
    /// `1` or `2`.
    pub cgroup_version: String,
    /// The limits that this kernel cannot enforce: cgroup controllers, and `swap`.
    pub unsupported_limits: Vec<&'static str>,
    pub data_root: String,
}

impl HostInfo {
    /// Whether the kernel enforces limits of this kind.
    pub fn can_limit(&self, kind: &str) -> bool {
        !self.unsupported_limits.contains(&kind)
    }
}

/// Search depth below `/dev`, enough for `/dev/bus/usb/001/002`.
const DEVICE_DEPTH_MAX: usize = 4;

/// Size limit for the reported device paths. The leader rejects oversized descriptions.
const DEVICES_BYTES_MAX: usize = DESCRIPTION_BYTES_MAX / 2;

/// The most bytes that volumes take in a description.
const VOLUMES_BYTES_MAX: usize = DESCRIPTION_BYTES_MAX * 7 / 16;

/// The encoded size of a volume without its name and path: their lengths, a flag and the stamp.
const VOLUME_HEAD_BYTES: usize = 15;

/// The encoding overhead of a path.
const PATH_HEAD_BYTES: usize = 2;

/// Reads the host information at startup.
pub(super) fn read(options: &Options, runtime: &Runtime) -> HostInfo {
    let (kernel, machine) = match uname() {
        Ok(names) => (
            names.release().to_string_lossy().into_owned(),
            names.machine().to_string_lossy().into_owned(),
        ),
        Err(_) => (String::new(), std::env::consts::ARCH.to_owned()),
    };
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory = sysinfo().map_or(0, |info| info.ram_total());
    let engine_labels = options
        .label
        .iter()
        .map(|label| label.split_once('=').unwrap_or((label, "")))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    let cgroups = runtime.cgroups();
    let missing = ["memory", "cpu", "cpuset", "pids"].into_iter().filter(|it| !cgroups.has(it));
    HostInfo {
        unsupported_limits: missing.chain((!cgroups.has_swap()).then_some("swap")).collect(),
        description: NodeDescription {
            hostname: hostname::read(),
            platform: platform(&machine),
            nano_cpus: u64::try_from(cpus).unwrap_or(1).saturating_mul(1_000_000_000),
            memory_bytes: memory,
            // Already validated at startup.
            generic: options.generic_resources().unwrap_or_default(),
            engine_labels,
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            devices: devices(Path::new("/dev")),
            routes: Vec::new(),
            feature_level: Some(FEATURE_LEVEL),
            volumes: None,
            outbound_only: None,
            removed_copies: Vec::new(),
            binds: Vec::new(),
            provisional: None,
        },
        kernel,
        os: os_name(),
        machine,
        runc: runtime.runc_version().to_owned(),
        cgroup_version: if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            "2"
        } else {
            "1"
        }
        .to_owned(),
        data_root: options.data_root.display().to_string(),
    }
}

/// The node's description with its current name, routes, devices and volumes.
pub(super) fn current_description(
    description: &NodeDescription,
    data_store: &DataStore,
) -> NodeDescription {
    reload_name_servers();
    cached_description(description, data_store)
}

/// Like [`current_description`], but reads no disk.
pub(super) fn cached_description(
    base: &NodeDescription,
    data_store: &DataStore,
) -> NodeDescription {
    let routes = reachable_subnets().unwrap_or_else(|err| {
        log_chain!(warn, err, "cannot read the host's routes");
        base.routes.clone()
    });
    let volumes = bounded_volumes(data_store.volumes().index().named());
    let (devices, removed_copies) =
        (devices(Path::new("/dev")), data_store.volumes().removed_copies());
    // Bind sources get the room that the volumes leave. One that is left out only has to exist.
    let mut bytes: usize = volumes.iter().flatten().map(encoded_bytes).sum();
    let mut binds = data_store.volumes().index().binds();
    binds.truncate(NODE_VOLUMES_MAX);
    binds.retain(|it| {
        bytes += encoded_bytes(it) + size_of_val(&it.inode);
        bytes <= VOLUMES_BYTES_MAX
    });
    let hostname = hostname::read();
    NodeDescription { hostname, routes, devices, volumes, binds, removed_copies, ..base.clone() }
}

fn encoded_bytes(volume: &NodeVolume) -> usize {
    volume.name.as_str().len() + volume.image_path.len() + VOLUME_HEAD_BYTES
}

/// The first [`NODE_VOLUMES_MAX`] volumes. Returns `None` if their names are too long, because a
/// manager would take a shorter list for complete.
fn bounded_volumes(mut volumes: Vec<NodeVolume>) -> Option<Vec<NodeVolume>> {
    static WARNED: Once = Once::new();
    let count = volumes.len();
    volumes.truncate(NODE_VOLUMES_MAX);
    let bytes: usize = volumes.iter().map(encoded_bytes).sum();
    let fits = bytes <= VOLUMES_BYTES_MAX;
    if !fits || count > NODE_VOLUMES_MAX {
        WARNED.call_once(|| {
            log::warn!(
                "cannot report all {count} named volumes of this node to the managers: remove \
                 unused ones with 'skep volume prune --all'"
            );
        });
    }
    fits.then_some(volumes)
}

/// Paths of devices and of the directories that contain them.
#[derive(Default)]
struct Devices {
    paths: BTreeSet<String>,
    /// Symlinks to devices, as in `/dev/serial/by-id`. Omitted first if the list is too long.
    links: BTreeSet<String>,
}

/// Lists the devices below `root` and the directories that contain them, sorted and truncated to
/// the reporting limits. Skips unreadable entries and non-UTF-8 paths.
fn devices(root: &Path) -> Vec<String> {
    static DEVICES_WARNED: Once = Once::new();
    let mut all = Devices::default();
    all.walk(root, DEVICE_DEPTH_MAX);
    let (reported, omitted) = all.bounded();
    if let Some(first) = omitted.first() {
        DEVICES_WARNED.call_once(|| {
            log::warn!(
                "too many devices to report: services may not find {} of them, such as {first}",
                omitted.len()
            );
        });
    }
    reported
}

impl Devices {
    /// Splits the paths into those that fit the limits, sorted, and the rest.
    fn bounded(self) -> (Vec<String>, Vec<String>) {
        let (mut reported, mut omitted) = (Vec::new(), Vec::new());
        let mut remaining = DEVICES_BYTES_MAX;
        for path in self.paths.into_iter().chain(self.links) {
            let bytes = path.len() + PATH_HEAD_BYTES;
            if reported.len() < DEVICES_MAX && bytes <= remaining {
                remaining -= bytes;
                reported.push(path);
            } else {
                omitted.push(path);
            }
        }
        reported.sort();
        (reported, omitted)
    }

    /// Collects the devices in `dir` and below. Returns whether it found any.
    fn walk(&mut self, dir: &Path, depth: usize) -> bool {
        let Ok(entries) = std::fs::read_dir(dir) else { return false };
        let mut any = false;
        for entry in entries.flatten() {
            let (path, kind) = (entry.path(), entry.file_type());
            let (Some(text), Ok(kind)) = (path.to_str(), kind) else { continue };
            if !is_host_device(&entry) {
                continue;
            }
            let has_device = if kind.is_dir() {
                depth > 1 && self.walk(&path, depth - 1)
            } else if kind.is_symlink() {
                path.metadata().is_ok_and(|target| is_device(target.file_type()))
            } else {
                is_device(kind)
            };
            if has_device {
                any = true;
                let set = if kind.is_symlink() { &mut self.links } else { &mut self.paths };
                set.insert(text.to_owned());
            }
        }
        any
    }
}

fn is_device(kind: FileType) -> bool {
    kind.is_char_device() || kind.is_block_device()
}

/// Maps `uname -m` output to Docker's platform names, as used for image selection.
#[must_use]
pub(crate) fn platform(machine: &str) -> Platform {
    let skep_model::image::platform::Platform { os, architecture, variant } =
        skep_model::image::platform::Platform::for_binary(std::env::consts::ARCH, machine);
    Platform { os, arch: architecture, variant }
}

fn os_name() -> String {
    std::fs::read_to_string("/etc/os-release")
        .ok()
        .and_then(|text| {
            text.lines()
                .find_map(|line| line.strip_prefix("PRETTY_NAME="))
                .map(|name| name.trim_matches('"').to_owned())
        })
        .unwrap_or_else(|| "Linux".to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use skep_logic::manager::wire;

    use super::*;

    #[test]
    fn devices_and_their_directories_are_listed_sorted() {
        let found = devices(Path::new("/dev"));
        assert!(found.contains(&"/dev/null".to_owned()), "{found:?}");
        assert!(!found.iter().any(|path| path.starts_with("/dev/pts")), "{found:?}");
        assert!(found.is_sorted() && found.len() <= DEVICES_MAX);
        assert!(devices(Path::new("/proc/self/fdinfo")).is_empty());
        let mut all = Devices::default();
        assert!(all.walk(Path::new("/"), 2), "/dev contains devices");
        assert!(all.paths.contains("/dev") && all.paths.contains("/dev/null"));
        assert!(!Devices::default().walk(Path::new("/"), 1), "they are too deep");
    }

    /// Models `/dev/serial/by-id`, which gives stable names to USB devices whose numbers change.
    #[test]
    fn symlinks_to_devices_are_listed() {
        let dir = std::env::temp_dir().join(format!("skep-links-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("by-id")).unwrap();
        for (name, target) in [("stick", "/dev/null"), ("gone", "/dev/nothing"), ("etc", "/etc")] {
            std::os::unix::fs::symlink(target, dir.join("by-id").join(name)).unwrap();
        }
        // A world-writable directory like `/dev/shm`, where any user can create any number of
        // links.
        let open = dir.join("open");
        std::fs::create_dir(&open).unwrap();
        std::os::unix::fs::symlink("/dev/null", open.join("stick")).unwrap();
        std::fs::set_permissions(&open, PermissionsExt::from_mode(0o1777)).unwrap();
        let found = devices(&dir);
        std::fs::remove_dir_all(&dir).unwrap();
        let path = |name: &str| dir.join(name).display().to_string();
        assert_eq!(found, [path("by-id"), path("by-id/stick")]);
    }

    #[test]
    fn symlinks_are_omitted_first_when_over_the_limit() {
        let found: BTreeSet<String> = (0..99).map(|n| format!("/dev/x/tty{n}")).collect();
        let links = (0..300).map(|n| format!("/dev/by-id/{n:0250}")).collect();
        let (reported, omitted) = Devices { paths: found.clone(), links }.bounded();
        assert!(found.iter().all(|path| reported.contains(path)) && reported.len() > found.len());
        assert_eq!(reported.len() + omitted.len(), 399);
        let description = NodeDescription { devices: reported, ..NodeDescription::default() };
        assert!(wire::encode_description(&description, FEATURE_LEVEL).is_ok());
    }

    #[test]
    fn the_volume_list_is_bounded() {
        let volumes = |count: usize, width: usize| -> Vec<NodeVolume> {
            (0..count)
                .map(|n| NodeVolume {
                    name: format!("{n:0width$}").into(),
                    local: true,
                    ..<_>::default()
                })
                .collect()
        };
        assert_eq!(bounded_volumes(Vec::new()), Some(Vec::new()));
        assert_eq!(bounded_volumes(volumes(600, 40)), Some(volumes(NODE_VOLUMES_MAX, 40)));
        assert_eq!(bounded_volumes(volumes(200, 250)), None);
    }

    #[test]
    fn platform_names_match_docker() {
        assert_eq!(platform("armv6l").variant, "v6");
        assert_eq!(platform("x86_64").arch, "amd64");
        assert_eq!(platform("riscv64").arch, "riscv64");
    }
}
