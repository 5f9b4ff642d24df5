//! Checks the host's prerequisites for running a daemon, and suggests fixes.
//!
//! Where possible, features are probed with the daemon's own calls and rules in temporary
//! namespaces, which is more reliable than reading the kernel configuration. The checks do not
//! change the host.

mod memory;

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::statvfs::{FsFlags, statvfs};

use crate::base::chain;
use crate::base::units::human_size;
use crate::host::install::systemd;
use crate::host::net::NftError;
use crate::host::net::trial::{self, Trial};
use crate::host::runtime::RuntimeError;
use crate::host::runtime::cgroup::Cgroups;
use crate::host::runtime::trial::{runc_version, try_overlay};

/// The oldest kernel that has all required system calls.
const KERNEL_OLDEST: (u32, u32) = (5, 10);

/// Free space thresholds: too little for any image, and enough for only a few.
const DISK_BYTES_MIN: u64 = 64 << 20;
const DISK_BYTES_POOR: u64 = 1 << 30;

/// The ports that a swarm node listens on, and their purposes.
const PORTS: [(&str, u16, &str); 3] =
    [("tcp", 2377, "managers"), ("udp", 7946, "gossip"), ("tcp", 7947, "published ports")];

/// Permanent locations for the binary, unlike a build directory.
const PROGRAMS: [&str; 4] = ["/usr", "/opt", "/bin", "/sbin"];

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Good,
    /// The daemon works, but some feature does not.
    Poor,
    /// The daemon cannot work.
    Missing,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check.
    pub what: String,
    pub verdict: Verdict,
    /// What was found, or how to fix it.
    pub detail: String,
}

impl Finding {
    fn new(what: &str, verdict: Verdict, detail: impl Into<String>) -> Self {
        Self { what: what.to_owned(), verdict, detail: detail.into() }
    }

    fn of<T: Display, E: std::error::Error>(what: &str, found: Result<T, E>) -> Self {
        match found {
            Ok(detail) => Self::new(what, Verdict::Good, detail.to_string()),
            Err(error) => Self::new(what, Verdict::Missing, chain::text(&error)),
        }
    }
}

/// Runs all checks for a daemon with this data root, which need not exist yet. `with_ports` enables
/// the port checks, which fail while a daemon is running. Requires root.
#[must_use]
pub fn look(data_root: &Path, with_ports: bool) -> Vec<Finding> {
    let place = data_root.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    let names = nix::sys::utsname::uname();
    let release = names.map(|names| names.release().to_string_lossy().into_owned());
    let mut found = vec![kernel(&release.unwrap_or_default()), disk(place), overlay(place)];
    if data_root.join("node/identity").exists() {
        found.iter_mut().for_each(bear);
    }
    cgroups(&mut found);
    runc(&mut found);
    match trial::try_out(data_root) {
        Ok(Trial { veth, rules, redirection }) => {
            found.push(Finding::of("veth", veth.map(|()| "")));
            let redirection = redirection.err().filter(|_| rules.is_ok());
            found.push(nftables(rules));
            found.extend(redirection.map(|error| {
                let detail = format!(
                    "published ports of services on a network may not answer (modprobe nft_nat, or \
                     listen on 0.0.0.0 and publish UDP with source=client): {error}"
                );
                Finding::new("published ports", Verdict::Poor, detail)
            }));
        }
        Err(error) => found.push(Finding::of::<&str, _>("network namespaces", Err(error))),
    }
    // systemd starts the daemon from this exact path on every boot.
    if systemd::is_booted() {
        found.extend(std::env::current_exe().ok().map(|exe| program(&exe)));
    }
    if with_ports {
        found.extend(PORTS.map(port));
    }
    found
}

fn program(exe: &Path) -> Finding {
    let shown = exe.display();
    if PROGRAMS.iter().any(|place| exe.starts_with(place)) {
        return Finding::new("program", Verdict::Good, shown.to_string());
    }
    let detail = format!(
        "systemd will start {shown} at boot, but it may be deleted: install it first (sudo install \
         {shown} /usr/local/bin/skep)"
    );
    Finding::new("program", Verdict::Poor, detail)
}

/// Downgrades disk failures to warnings. An existing node must start on a full disk, so that it can
/// be used to free space.
fn bear(found: &mut Finding) {
    if found.verdict == Verdict::Missing && matches!(&*found.what, "disk" | "overlayfs") {
        found.verdict = Verdict::Poor;
    }
}

fn kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|it| it.parse().ok());
    let (major, minor) = KERNEL_OLDEST;
    match (numbers.next(), numbers.next()) {
        (Some(a), Some(b)) if (a, b) >= KERNEL_OLDEST => {
            Finding::new("kernel", Verdict::Good, release)
        }
        _ => {
            let detail = format!("{release} is too old: {major}.{minor} or newer is needed");
            Finding::new("kernel", Verdict::Missing, detail)
        }
    }
}

fn disk(place: &Path) -> Finding {
    let shown = place.display();
    let mount = match statvfs(place) {
        Ok(mount) => mount,
        Err(error) => return Finding::of::<&str, _>("disk", Err(error)),
    };
    if mount.flags().contains(FsFlags::ST_RDONLY) {
        return Finding::new("disk", Verdict::Missing, format!("{shown} is read-only"));
    }
    #[allow(clippy::useless_conversion, reason = "they are 32 bits wide on some targets")]
    let bytes =
        u64::from(mount.blocks_available()).saturating_mul(u64::from(mount.fragment_size()));
    let free = format!("{} free on {shown}", human_size(bytes));
    if bytes < DISK_BYTES_MIN {
        Finding::new("disk", Verdict::Missing, format!("{free}: free up space"))
    } else if bytes < DISK_BYTES_POOR {
        Finding::new("disk", Verdict::Poor, format!("{free}: few images fit"))
    } else {
        Finding::new("disk", Verdict::Good, free)
    }
}

fn overlay(place: &Path) -> Finding {
    let tried = try_overlay(place);
    let is_unknown = |source: &io::Error| source.raw_os_error() == Some(Errno::ENODEV as i32);
    if matches!(&tried, Err(RuntimeError::File { source, .. }) if is_unknown(source)) {
        let detail =
            "not supported by the kernel (run: modprobe overlay, or build it with CONFIG_OVERLAY_FS)";
        return Finding::new("overlayfs", Verdict::Missing, detail);
    }
    Finding::of("overlayfs", tried.map(|()| format!("on {}", place.display())))
}

fn nftables(tried: Result<(), NftError>) -> Finding {
    let mut found = Finding::of("nftables", tried.map(|()| ""));
    // This is nft's error on a kernel without nf_tables.
    if found.detail.contains("cache initialization failed") {
        found.detail += " (run: modprobe nf_tables, or build the kernel with CONFIG_NF_TABLES)";
    }
    found
}

fn cgroups(found: &mut Vec<Finding>) {
    let cgroups = match Cgroups::detect("/") {
        Ok(cgroups) => cgroups,
        Err(error) => return found.push(Finding::of::<&str, _>("cgroups", Err(error))),
    };
    found.push(Finding::new(
        "cgroups",
        Verdict::Good,
        format!("{:?}", cgroups.version()).to_lowercase(),
    ));
    found.push(if cgroups.has("memory") {
        Finding::new("cgroup memory", Verdict::Good, "")
    } else {
        let advice = memory::advice(Path::new("/"));
        Finding::new(
            "cgroup memory",
            Verdict::Poor,
            format!("memory limits have no effect: {advice}"),
        )
    });
}

fn runc(found: &mut Vec<Finding>) {
    let version = runc_version();
    let hole = version.as_ref().ok().and_then(crate::host::runtime::runc::RuncVersion::warning);
    found.push(match hole {
        Some(warning) => Finding::new("runc", Verdict::Poor, warning),
        None => Finding::of("runc", version.map(|version| version.text)),
    });
}

fn port((kind, number, what): (&str, u16, &str)) -> Finding {
    let at = (Ipv4Addr::UNSPECIFIED, number);
    let free = match kind {
        "udp" => UdpSocket::bind(at).map(drop),
        _ => TcpListener::bind(at).map(drop),
    };
    let name = format!("port {number}/{kind}");
    match free {
        Ok(()) => Finding::new(&name, Verdict::Good, format!("free, for {what}")),
        Err(error) => {
            let see = if kind == "udp" { "ss -lunp" } else { "ss -ltnp" };
            let detail = format!("needed for {what}: {error} (find the process: {see} sport = {number})");
            Finding::new(&name, Verdict::Missing, detail)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_kernel_is_refused() {
        for (release, verdict) in [
            ("6.1.0-18-arm64", Verdict::Good),
            ("5.10.0", Verdict::Good),
            ("6.6.31+rpt-rpi-v8", Verdict::Good),
            ("5.9.16", Verdict::Missing),
            ("4.19.118-v7l+", Verdict::Missing),
            ("", Verdict::Missing),
        ] {
            assert_eq!(kernel(release).verdict, verdict, "{release}");
        }
    }

    #[test]
    fn full_disk_does_not_block_an_existing_node() {
        for (what, verdict) in
            [("disk", Verdict::Poor), ("overlayfs", Verdict::Poor), ("kernel", Verdict::Missing)]
        {
            let mut found = Finding::new(what, Verdict::Missing, "");
            bear(&mut found);
            assert_eq!(found.verdict, verdict, "{what}");
        }
    }

    #[test]
    fn port_in_use_fails_the_check() {
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = taken.local_addr().unwrap().port();
        let found = port(("tcp", number, "tests"));
        assert_eq!(found.verdict, Verdict::Missing);
        assert!(found.detail.contains("needed for tests"), "{}", found.detail);
        drop(taken);
        assert_eq!(port(("tcp", number, "tests")).verdict, Verdict::Good);
    }

    #[test]
    fn binary_outside_a_system_directory_warns() {
        assert_eq!(program(Path::new("/usr/local/bin/skep")).verdict, Verdict::Good);
        let found = program(Path::new("/home/pi/skep/target/release/skep"));
        assert_eq!(found.verdict, Verdict::Poor);
        assert!(found.detail.ends_with("skep /usr/local/bin/skep)"), "{}", found.detail);
    }

    #[test]
    fn read_only_disk_is_reported() {
        let found = disk(Path::new("/sys"));
        assert_ne!(found.verdict, Verdict::Good, "{}", found.detail);
    }
}
