//! Distinguishes host paths with an application's data from those that belong to the node.

use std::path::Path;

/// Every node has its own version of these paths and of everything below them.
const SYSTEM_TREES: [&str; 24] = [
    "/boot",
    "/dev",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/etc/timezone",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/bin",
    "/usr/lib",
    "/usr/share/zoneinfo",
    "/usr/src",
    "/var/lib/dbus",
    "/var/log/journal",
    "/var/run",
];

/// System directories below which applications also keep data.
const SYSTEM_DIRECTORIES: [&str; 6] = ["/", "/etc", "/tmp", "/usr", "/var", "/var/log"];

/// Desktop systems mount removable disks here.
const REMOVABLE_MEDIA: &str = "/run/media";

/// The extensions of files that users write and programs read.
const CONFIGURATION_EXTENSIONS: &str =
    "cfg cnf conf d env html ini js php properties py sh toml yaml yml";

/// The extensions of files that programs also write.
const DATA_EXTENSIONS: &str = "crt db json key pem sql txt xml";

/// Whether a path has the name of a configuration file, or of a directory such as `conf.d`.
#[must_use]
pub fn is_configuration_file(path: &str) -> bool {
    has_extension(path, CONFIGURATION_EXTENSIONS)
        || path.ends_with("/Caddyfile")
        || path.ends_with("/Corefile")
}

/// Whether a path is evidently meant to be a file.
#[must_use]
pub fn is_file_name(path: &str) -> bool {
    (is_configuration_file(path) && !has_extension(path, "d"))
        || has_extension(path, DATA_EXTENSIONS)
}

fn has_extension(path: &str, list: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| list.split(' ').any(|it| it == extension))
}

/// Whether a bind source may hold an application's data, judged by its name: it is not a template,
/// a socket or a system path.
#[must_use]
pub fn may_hold_data(source: &str) -> bool {
    let path = Path::new(source);
    let is_system = SYSTEM_DIRECTORIES.iter().any(|it| path == Path::new(it))
        || (SYSTEM_TREES.iter().any(|it| path.starts_with(it))
            && !path.starts_with(REMOVABLE_MEDIA));
    !is_system && !source.contains("{{") && !source.ends_with(".sock")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_paths_hold_no_data() {
        for path in ["/srv/a", "/etc/pihole", "/usr/local/a", "/run/media/pi/a", "/library"] {
            assert!(may_hold_data(path), "{path}");
        }
        for path in ["/", "/etc/", "/etc/localtime", "/dev/sda", "/srv/a.sock", "/a/{{.Node.ID}}"] {
            assert!(!may_hold_data(path), "{path}");
        }
    }
}
