//! Takes skep off a machine that is in no swarm any more: daemon, units, state and program.
//!
//! Only what skep makes is removed from its folders; a folder that holds something else stays with it.
//! Other daemons on the machine keep what they need: their folders, and the program where it is theirs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};

use super::disk::lock;
use super::installed::{self, InstalledError, Running};
use super::net::{Net, NetConfig};
use super::systemd::SystemdError;
use super::tree::remove_tree;
use super::upgrade::leftovers;
use super::{cgroup_home, mount_table, start, systemd};
use crate::base::chain;

/// In each folder that was a data root; last of all removed, so that a removal that failed can be repeated.
const LOCK: &str = "lock";

/// What is in a data root and in an exec root.
const DATA: [&str; 7] = ["images", "node", "raft", "sealed", "tasks", "volumes", LOCK];
const EXEC: [&str; 18] = [
    "api.sock",
    "boot-id",
    "daemon.log",
    "daemon.log.1",
    "lease",
    "lock",
    "net",
    "netns",
    "proxy.lock",
    "proxy.log",
    "proxy.log.1",
    "proxy.sock",
    "runc",
    "secrets",
    "services",
    "skep.sock",
    "tasks",
    "volumes",
];

/// Where `cross/install.sh` puts the binary and its completion scripts.
const LOCAL_BINARY: &str = "/usr/local/bin/skep";
const LOCAL_COMPLETIONS: [&str; 3] = [
    "/usr/local/share/bash-completion/completions/skep",
    "/usr/local/share/zsh/site-functions/_skep",
    "/etc/fish/completions/skep.fish",
];

/// What may go wrong.
#[derive(Debug, thiserror::Error)]
pub enum UninstallError {
    /// The daemon.
    #[error(transparent)]
    Daemon(#[from] InstalledError),
    /// The unit of one that does not run.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// A file or folder.
    #[error("cannot remove {path}", path = .path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
}

/// What [`uninstall`] did with the binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binary {
    /// Deleted.
    Removed,
    /// Kept, because another daemon runs it.
    InUse,
    /// Kept, because the package manager owns it.
    Packaged,
}

/// Removes the daemon, its data and the binary. May be repeated after a failure.
///
/// # Errors
/// What cannot be removed.
pub fn uninstall(
    data_root: &Path,
    exec_root: &Path,
    program: &Path,
    daemon: Option<&Running>,
) -> Result<Binary, UninstallError> {
    match daemon {
        Some(daemon) => daemon.remove()?,
        // Its unit may wait for the next boot.
        None => {
            systemd::remove_installed(&start::unit_name(Some(data_root)))?;
            if data_root.join("node/identity").exists() {
                take_off_network(data_root);
            }
        }
    }
    // That of one that does not run is a guess, and may be another's.
    if lock::holder_of(exec_root).is_none() && !installed::has_left_something(exec_root) {
        empty(exec_root, &EXEC)?;
    }
    cgroup_home::remove(data_root);
    // A folder that was named by mistake may have images and volumes of its owner's.
    if data_root.join(LOCK).exists() {
        empty(data_root, &DATA)?;
    }
    if installed::is_needed(program) {
        return Ok(Binary::InUse);
    }
    let remove = |file: &Path| gone(file, fs::remove_file(file));
    leftovers(program).iter().try_for_each(|file| remove(file))?;
    if installed::is_packaged(program) {
        return Ok(Binary::Packaged);
    }
    if program == Path::new(LOCAL_BINARY) {
        LOCAL_COMPLETIONS.iter().map(Path::new).try_for_each(remove)?;
    }
    remove(program)?;
    Ok(Binary::Removed)
}

/// Removes the packet rules and links of a daemon that has not ended in order. Without `nft` nobody can;
/// they go with the next start of the machine. Its exec root may not be known: tasks that run, which alone
/// need that, there are none.
fn take_off_network(data_root: &Path) {
    let config = NetConfig {
        data_root: data_root.to_owned(),
        exec_root: data_root.join("node"),
        allow_transit: false,
    };
    if let Err(err) = Net::open(config).and_then(|net| net.teardown_all()) {
        log::warn!("{}", chain::text(&err));
    }
}

fn empty(root: &Path, names: &[&str]) -> Result<(), UninstallError> {
    for name in names {
        let path = root.join(name);
        let removed = detach_below(root, name).and_then(|()| remove_tree(&path));
        gone(&path, removed)?;
    }
    if let Err(error) = fs::remove_dir(root)
        && error.kind() != io::ErrorKind::NotFound
    {
        log::debug!("{} stays: {error}", root.display());
    }
    Ok(())
}

/// Detaches what is mounted at this folder of a root and below: root file systems and namespaces of tasks whose
/// daemon could not clean up, and whatever a user has mounted there, which keeps what it holds. A link is only
/// removed: what it leads to is elsewhere.
fn detach_below(root: &Path, name: &str) -> io::Result<()> {
    let folder = match fs::canonicalize(root) {
        Ok(root) => root.join(name),
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(err) => return Err(err),
    };
    if fs::symlink_metadata(&folder).is_ok_and(|it| it.is_symlink()) {
        return Ok(());
    }
    // The last one hides those before it.
    for point in mount_table::mounted()?.iter().rev().filter(|it| it.starts_with(&folder)) {
        umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    Ok(())
}

fn gone(path: &Path, removed: io::Result<()>) -> Result<(), UninstallError> {
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(UninstallError::File { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_that_was_a_data_root_is_emptied() {
        let dir = std::env::temp_dir().join(format!("skep-uninstall-{}", std::process::id()));
        let (data, program) = (dir.join("data"), dir.join("skep"));
        let remove = || {
            fs::create_dir_all(data.join("images/of-mine")).unwrap();
            fs::write(&program, "").unwrap();
            fs::write(dir.join("skep.before-upgrade"), "").unwrap();
            let binary = uninstall(&data, &dir.join("exec"), &program, None).unwrap();
            assert_eq!(binary, Binary::Removed);
            assert!(!program.exists() && !dir.join("skep.before-upgrade").exists());
        };
        remove();
        assert!(data.join("images/of-mine").exists(), "it was never skep's");
        fs::write(data.join(LOCK), "1\n").unwrap();
        remove();
        assert!(!data.exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
