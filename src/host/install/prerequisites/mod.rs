//! Checks the host's prerequisites for running a daemon, and suggests fixes.
//!
//! Where possible, features are probed with the daemon's own calls and rules in temporary
//! namespaces, which is more reliable than reading the kernel configuration. The checks do not
//! change the host.

mod memory;
mod page_size;

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use skep_base::error_chain;
use skep_base::units::human_size;
use skep_model::host_network::{IPV4_CHECK, no_ipv4};

use crate::data::defect::Defect;
use crate::install::systemd;
use crate::net::probe::{self, ProbeResults};
use crate::net::{NftError, address};
use crate::runtime::RuntimeError;
use crate::runtime::cgroup::Cgroups;
use crate::runtime::preflight::{runc_version, try_overlay};

/// The oldest kernel that has all required system calls.
const KERNEL_VERSION_MIN: (u32, u32) = (5, 10);

/// Free space thresholds: too little for any image, and enough for only a few.
const DISK_BYTES_MIN: u64 = 64 << 20;
const DISK_BYTES_LOW: u64 = 1 << 30;

/// The ports that a swarm node listens on, and their purposes.
const PORTS: [(&str, u16, &str); 3] =
    [("tcp", 2377, "managers"), ("udp", 7946, "gossip"), ("tcp", 7947, "published ports")];

/// Permanent locations for the binary, unlike a build directory.
const INSTALL_DIRS: [&str; 4] = ["/usr", "/opt", "/bin", "/sbin"];

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The daemon works, but some feature does not.
    Warning,
    /// The daemon cannot work.
    Failed,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check.
    pub name: String,
    pub verdict: Verdict,
    /// What was found, or how to fix it.
    pub detail: String,
}

impl Finding {
    fn new(check: &str, verdict: Verdict, detail: impl Into<String>) -> Self {
        Self { name: check.to_owned(), verdict, detail: detail.into() }
    }

    fn from_result<T: Display, E: std::error::Error>(check: &str, result: Result<T, E>) -> Self {
        match result {
            Ok(detail) => Self::new(check, Verdict::Passed, detail.to_string()),
            Err(error) => Self::new(check, Verdict::Failed, error_chain::format(&error)),
        }
    }
}

/// Runs all checks for a daemon with this data root, which need not exist yet. `with_ports` enables
/// the port checks, which fail while a daemon is running. Requires root.
#[must_use]
pub fn run_checks(data_root: &Path, with_ports: bool) -> Vec<Finding> {
    let names = nix::sys::utsname::uname();
    let release = names.map(|names| names.release().to_string_lossy().into_owned());
    let mut findings = vec![check_kernel(&release.unwrap_or_default())];
    findings.extend(check_data_root(data_root));
    check_cgroups(&mut findings);
    check_runc(&mut findings);
    findings.extend(check_apparmor());
    findings.extend(page_size::check());
    match probe::probe_kernel(data_root) {
        Ok(ProbeResults { veth, rules, redirection }) => {
            findings.push(Finding::from_result("veth", veth.map(|()| "")));
            let redirection = redirection.err().filter(|_| rules.is_ok());
            findings.push(check_nftables(rules));
            findings.extend(redirection.map(|error| {
                let detail = format!(
                    "published ports of services on a network may not answer (modprobe nft_nat, or \
                     listen on 0.0.0.0 and do not publish UDP with source=gateway): {error}"
                );
                Finding::new("published ports", Verdict::Warning, detail)
            }));
        }
        Err(error) => {
            findings.push(Finding::from_result::<&str, _>("network namespaces", Err(error)))
        }
    }
    if address::is_ipv6_only() {
        findings.push(Finding::new(IPV4_CHECK, Verdict::Warning, no_ipv4().to_string()));
    }
    // systemd starts the daemon from this exact path on every boot.
    if systemd::is_booted() {
        findings.extend(std::env::current_exe().ok().map(|exe| check_program(&exe)));
    } else if Path::new(OPENRC_RUNNING).exists() && !Path::new(OPENRC_BOOT_LINK).exists() {
        let detail =
            "OpenRC will not start skep at boot: see 'Without systemd' in 'skep help install'";
        findings.push(Finding::new("start at boot", Verdict::Warning, detail));
    }
    if with_ports {
        findings.extend(PORTS.map(check_port));
    }
    findings
}

/// Exists on a host that OpenRC has booted.
const OPENRC_RUNNING: &str = "/run/openrc/softlevel";
const OPENRC_BOOT_LINK: &str = "/etc/runlevels/default/skep";

fn check_program(exe: &Path) -> Finding {
    let path = exe.display();
    if INSTALL_DIRS.iter().any(|directory| exe.starts_with(directory)) {
        return Finding::new("program", Verdict::Passed, path.to_string());
    }
    let detail = format!(
        "systemd will start {path} at boot, but it may be deleted: install it first (sudo install \
         {path} /usr/local/bin/skep)"
    );
    Finding::new("program", Verdict::Warning, detail)
}

/// The rows `disk` and `overlayfs`.
fn check_data_root(data_root: &Path) -> [Finding; 2] {
    let directory = data_root.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    let is_node = data_root.join("node/identity").exists();
    let mut findings = [check_disk(directory), check_overlay(directory)];
    if is_node {
        findings.iter_mut().for_each(downgrade_disk_failure);
    }
    let Some(defect) = Defect::of_data_root(data_root) else { return findings };
    // A new node has nothing to rescue.
    let problem = match defect {
        Defect::ReadOnly if !is_node => defect.with_relocation(data_root),
        _ => defect.in_data_root(data_root),
    };
    let [disk, overlay] = &mut findings;
    if defect.blocks_tasks() {
        *disk = Finding::new("disk", Verdict::Failed, problem.to_string());
        *overlay = Finding::new("overlayfs", Verdict::Warning, "not tested on this data root");
    } else if disk.verdict != Verdict::Failed {
        *disk = Finding::new("disk", Verdict::Warning, problem.to_string());
    }
    findings
}

/// Downgrades disk failures to warnings. An existing node must start on a full disk, so that it can
/// be used to free space.
fn downgrade_disk_failure(finding: &mut Finding) {
    if finding.verdict == Verdict::Failed && matches!(&*finding.name, "disk" | "overlayfs") {
        finding.verdict = Verdict::Warning;
    }
}

fn check_kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|it| it.parse().ok());
    let (major, minor) = KERNEL_VERSION_MIN;
    match (numbers.next(), numbers.next()) {
        (Some(a), Some(b)) if (a, b) >= KERNEL_VERSION_MIN => {
            Finding::new("kernel", Verdict::Passed, release)
        }
        _ => {
            let detail = format!("{release} is too old: {major}.{minor} or newer is needed");
            Finding::new("kernel", Verdict::Failed, detail)
        }
    }
}

fn check_disk(directory: &Path) -> Finding {
    let path = directory.display();
    let mount = match statvfs(directory) {
        Ok(mount) => mount,
        Err(error) => return Finding::from_result::<&str, _>("disk", Err(error)),
    };
    #[allow(clippy::useless_conversion, reason = "they are 32 bits wide on some targets")]
    let bytes =
        u64::from(mount.blocks_available()).saturating_mul(u64::from(mount.fragment_size()));
    let free = format!("{} free on {path}", human_size(bytes));
    if bytes < DISK_BYTES_MIN {
        Finding::new("disk", Verdict::Failed, format!("{free}: free up space"))
    } else if bytes < DISK_BYTES_LOW {
        Finding::new("disk", Verdict::Warning, format!("{free}: few images fit"))
    } else {
        Finding::new("disk", Verdict::Passed, free)
    }
}

fn check_overlay(directory: &Path) -> Finding {
    let result = try_overlay(directory);
    let is_unsupported = |source: &io::Error| source.raw_os_error() == Some(Errno::ENODEV as i32);
    if matches!(&result, Err(RuntimeError::File(error)) if is_unsupported(&error.source)) {
        let detail = "not supported by the kernel (run: modprobe overlay, or build it with CONFIG_OVERLAY_FS)";
        return Finding::new("overlayfs", Verdict::Failed, detail);
    }
    Finding::from_result("overlayfs", result.map(|()| format!("on {}", directory.display())))
}

fn check_nftables(result: Result<(), NftError>) -> Finding {
    let mut finding = Finding::from_result("nftables", result.map(|()| ""));
    // This is nft's error on a kernel without nf_tables.
    if finding.detail.contains("cache initialization failed") {
        finding.detail += " (run: modprobe nf_tables, or build the kernel with CONFIG_NF_TABLES)";
    }
    finding
}

fn check_cgroups(findings: &mut Vec<Finding>) {
    let detected = match Cgroups::detect("/") {
        Ok(detected) => detected,
        Err(error) => return findings.push(Finding::from_result::<&str, _>("cgroups", Err(error))),
    };
    findings.push(Finding::new(
        "cgroups",
        Verdict::Passed,
        format!("{:?}", detected.version()).to_lowercase(),
    ));
    findings.push(if detected.has("memory") {
        Finding::new("cgroup memory", Verdict::Passed, "")
    } else {
        Finding::new("cgroup memory", Verdict::Warning, memory_warning())
    });
}

/// The warning for a kernel without the memory controller.
pub fn memory_warning() -> String {
    format!("memory limits have no effect: {}", memory::advice(Path::new("/")))
}

fn check_runc(findings: &mut Vec<Finding>) {
    let version = runc_version();
    let vulnerability = version.as_ref().ok().and_then(crate::runtime::runc::RuncVersion::warning);
    findings.push(match vulnerability {
        Some(warning) => Finding::new("runc", Verdict::Warning, warning),
        None => Finding::from_result("runc", version.map(|version| version.text)),
    });
}

fn check_apparmor() -> Option<Finding> {
    Some(match crate::runtime::apparmor::check()? {
        Ok(profile) => Finding::new("apparmor", Verdict::Passed, format!("profile {profile}")),
        Err(warning) => Finding::new("apparmor", Verdict::Warning, warning),
    })
}

fn check_port((kind, number, purpose): (&str, u16, &str)) -> Finding {
    let address = (Ipv4Addr::UNSPECIFIED, number);
    let free = match kind {
        "udp" => UdpSocket::bind(address).map(drop),
        _ => TcpListener::bind(address).map(drop),
    };
    let name = format!("port {number}/{kind}");
    match free {
        Ok(()) => Finding::new(&name, Verdict::Passed, format!("free, for {purpose}")),
        Err(error) => {
            let ss_command = if kind == "udp" { "ss -lunp" } else { "ss -ltnp" };
            let detail = format!(
                "needed for {purpose}: {error} (find the process: {ss_command} sport = {number})"
            );
            Finding::new(&name, Verdict::Failed, detail)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_kernel_is_refused() {
        for (release, verdict) in [
            ("6.1.0-18-arm64", Verdict::Passed),
            ("5.10.0", Verdict::Passed),
            ("6.6.31+rpt-rpi-v8", Verdict::Passed),
            ("5.9.16", Verdict::Failed),
            ("4.19.118-v7l+", Verdict::Failed),
            ("", Verdict::Failed),
        ] {
            assert_eq!(check_kernel(release).verdict, verdict, "{release}");
        }
    }

    #[test]
    fn full_disk_does_not_block_an_existing_node() {
        for (check, verdict) in [
            ("disk", Verdict::Warning),
            ("overlayfs", Verdict::Warning),
            ("kernel", Verdict::Failed),
        ] {
            let mut finding = Finding::new(check, Verdict::Failed, "");
            downgrade_disk_failure(&mut finding);
            assert_eq!(finding.verdict, verdict, "{check}");
        }
    }

    #[test]
    fn port_in_use_fails_the_check() {
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = taken.local_addr().unwrap().port();
        let finding = check_port(("tcp", number, "tests"));
        assert_eq!(finding.verdict, Verdict::Failed);
        assert!(finding.detail.contains("needed for tests"), "{}", finding.detail);
        drop(taken);
        assert_eq!(check_port(("tcp", number, "tests")).verdict, Verdict::Passed);
    }

    #[test]
    fn binary_outside_a_system_directory_warns() {
        assert_eq!(check_program(Path::new("/usr/local/bin/skep")).verdict, Verdict::Passed);
        let finding = check_program(Path::new("/home/pi/skep/target/release/skep"));
        assert_eq!(finding.verdict, Verdict::Warning);
        assert!(finding.detail.ends_with("skep /usr/local/bin/skep)"), "{}", finding.detail);
    }

    #[test]
    fn read_only_disk_is_reported() {
        let finding = check_disk(Path::new("/sys"));
        assert_ne!(finding.verdict, Verdict::Passed, "{}", finding.detail);
    }
}
