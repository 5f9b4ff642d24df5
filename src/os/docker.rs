//! Detects a Docker engine that starts at boot.

use std::path::Path;

/// The links with which systemd and OpenRC start a Docker engine at boot.
const BOOT_LINKS: [&str; 4] = [
    "/etc/systemd/system/sockets.target.wants/docker.socket",
    "/etc/systemd/system/multi-user.target.wants/docker.service",
    "/etc/systemd/system/multi-user.target.wants/snap.docker.dockerd.service",
    "/etc/runlevels/default/docker",
];

/// The link that enables Docker, if there is one.
pub fn boot_link() -> Option<&'static str> {
    BOOT_LINKS.into_iter().find(|link| is_enabled(Path::new(link)))
}

/// Whether `link` leads to a service that is installed and not masked.
fn is_enabled(link: &Path) -> bool {
    let unit = Path::new("/etc/systemd/system").join(link.file_name().unwrap_or_default());
    let is_masked = std::fs::read_link(unit).is_ok_and(|target| target == Path::new("/dev/null"));
    link.exists() && !is_masked
}
