//! Uninstalls skep from a host that has left its swarm: daemon, units, state and binary.
//!
//! Removes only entries that skep creates, so a directory with other content stays. Other daemons
//! on the host keep their directories, and the binary if they use it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use skep_base::io_error;
use skep_base::io_error::if_exists;
use skep_os::disk::lock;
use skep_os::mount_table;
use skep_os::tree::remove_tree;

use crate::cgroup_home;
use crate::install::installed::{self, InstalledError, RunningDaemon};
use crate::install::staging;
use crate::install::start;
use crate::install::systemd;
use crate::install::systemd::SystemdError;
use crate::install::upgrade::leftovers;
use crate::net::{Net, NetConfig};

/// Marks a directory as a data root. Removed last, so that a failed uninstall can be retried.
const LOCK: &str = "lock";

/// The entries of a data root and of an exec root.
const DATA_ROOT_ENTRIES: [&str; 10] = [
    super::DIRECT_UPGRADE_FILE,
    "containers",
    "images",
    "node",
    "raft",
    "sealed",
    "tasks",
    staging::DIR,
    "volumes",
    LOCK,
];
const EXEC_ROOT_ENTRIES: [&str; 26] = [
    "all.sock",
    "allro.sock",
    "api.sock",
    "boot-id",
    "daemon.log",
    "daemon.log.1",
    "floating-ip.warning",
    "lease",
    "lock",
    "net",
    "netns",
    "peer.sock",
    "proxy.lock",
    "proxy.log",
    "proxy.log.1",
    "proxy.sock",
    "ro.sock",
    "runc",
    "seccomp",
    "secrets",
    "services",
    "skep.sock",
    "task.sock",
    "tasks",
    staging::LOG,
    "volumes",
];

/// Where `cross/install.sh` puts the binary and its completion scripts.
const LOCAL_BINARY: &str = "/usr/local/bin/skep";
const LOCAL_COMPLETIONS: [&str; 3] = [
    "/usr/local/share/bash-completion/completions/skep",
    "/usr/local/share/zsh/site-functions/_skep",
    "/etc/fish/completions/skep.fish",
];

/// Why the uninstall failed.
#[derive(Debug, thiserror::Error)]
pub enum UninstallError {
    /// The running daemon could not be removed.
    #[error(transparent)]
    Daemon(#[from] InstalledError),
    /// The unit of a stopped daemon could not be removed.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    #[error("cannot remove {path}", path = .path.display())]
    File { path: PathBuf, source: io::Error },
}

/// What [`uninstall`] did with the binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BinaryOutcome {
    /// Deleted.
    Removed,
    /// Kept, because another daemon runs it.
    InUse,
    /// Kept, because the package manager owns it.
    Packaged,
}

/// Removes the daemon, its data and the binary. May be repeated after a failure.
pub fn uninstall(
    data_root: &Path,
    exec_root: &Path,
    program: &Path,
    daemon: Option<&RunningDaemon>,
) -> Result<BinaryOutcome, UninstallError> {
    match daemon {
        Some(daemon) => daemon.remove()?,
        // A unit may still be enabled for the next boot.
        None => {
            systemd::remove_installed(&start::unit_name(Some(data_root)))?;
            // The data root of the default unit may come from the configuration file.
            if systemd::uses_data_root(&start::unit_name(None), data_root) {
                systemd::remove_installed(&start::unit_name(None))?;
            }
            if data_root.join("node/identity").exists() {
                teardown_network(data_root);
            }
        }
    }
    // The exec root of a stopped daemon is a guess and may belong to another daemon.
    if lock::holder_of(exec_root).is_none() && !installed::has_leftover_processes(exec_root) {
        remove_entries(exec_root, &EXEC_ROOT_ENTRIES)?;
    }
    cgroup_home::remove(data_root);
    // A directory named by mistake may contain unrelated `images` and `volumes`.
    if data_root.join(LOCK).exists() {
        remove_entries(data_root, &DATA_ROOT_ENTRIES)?;
    }
    if installed::is_needed(program) {
        return Ok(BinaryOutcome::InUse);
    }
    let remove = |file: &Path| ignore_not_found(file, fs::remove_file(file));
    leftovers(program).iter().try_for_each(|file| remove(file))?;
    if installed::is_packaged(program) {
        return Ok(BinaryOutcome::Packaged);
    }
    if program == Path::new(LOCAL_BINARY) {
        LOCAL_COMPLETIONS.iter().map(Path::new).try_for_each(remove)?;
    }
    remove(program)?;
    Ok(BinaryOutcome::Removed)
}

/// Removes the firewall rules and interfaces of a daemon that did not shut down cleanly. Without
/// `nft`, they remain until the next reboot. The exec root may be unknown, but only running tasks
/// need it and there are none.
fn teardown_network(data_root: &Path) {
    let config = NetConfig {
        data_root: data_root.to_owned(),
        exec_root: data_root.join("node"),
        allow_transit: false,
    };
    log_err_chain!(warn, Net::open(config).and_then(|net| net.teardown_all()));
}

fn remove_entries(root: &Path, names: &[&str]) -> Result<(), UninstallError> {
    for name in names {
        let path = root.join(name);
        let removed = detach_below(root, name).and_then(|()| remove_tree(&path));
        ignore_not_found(&path, removed)?;
    }
    let removed = io_error::ignore_not_found(fs::remove_dir(root));
    log_err!(debug, removed, "cannot remove {}", root.display());
    Ok(())
}

/// Detaches all mounts at or below `root/name`: leftover root file systems and namespaces of tasks,
/// and user mounts, whose content is thereby preserved. Does not follow a symlink.
fn detach_below(root: &Path, name: &str) -> io::Result<()> {
    let Some(root) = if_exists(fs::canonicalize(root))? else { return Ok(()) };
    let directory = root.join(name);
    if fs::symlink_metadata(&directory).is_ok_and(|it| it.is_symlink()) {
        return Ok(());
    }
    // Unmount in reverse order, because later mounts hide earlier ones.
    for point in mount_table::mounted()?.iter().rev().filter(|it| it.starts_with(&directory)) {
        umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    Ok(())
}

fn ignore_not_found(path: &Path, removed: io::Result<()>) -> Result<(), UninstallError> {
    io_error::ignore_not_found(removed)
        .map_err(|source| UninstallError::File { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_data_root_is_emptied() {
        let dir = std::env::temp_dir().join(format!("skep-uninstall-{}", std::process::id()));
        let (data, program) = (dir.join("data"), dir.join("skep"));
        let remove = || {
            fs::create_dir_all(data.join("images/of-mine")).unwrap();
            fs::write(&program, "").unwrap();
            fs::write(dir.join("skep.before-upgrade"), "").unwrap();
            let binary = uninstall(&data, &dir.join("exec"), &program, None).unwrap();
            assert_eq!(binary, BinaryOutcome::Removed);
            assert!(!program.exists() && !dir.join("skep.before-upgrade").exists());
        };
        remove();
        assert!(data.join("images/of-mine").exists(), "unrelated files are preserved");
        fs::write(data.join(LOCK), "1\n").unwrap();
        remove();
        assert!(!data.exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
