//! Replaces the daemon's binary while containers and connections keep running. Rolls back if the
//! new binary does not become ready.
//!
//! The binary is replaced by an atomic rename. The old one is kept as `NAME.before-upgrade` until
//! the new one is ready. After a power cut, `skep.service` finds that file without [`MARKER_PATH`] and
//! restores it.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::encoding::{OLDEST_LEVEL, OLDEST_RELEASE};
use skep_base::io_error::ignore_not_found;
use skep_os::child::{self, ChildError};
use skep_os::file_system::FileSystem;

use crate::data::defect::Defect;
use crate::install::installed::{InstalledError, RunningDaemon};
use crate::install::systemd;

/// Tells the unit, which hardcodes this path, that an upgrade is in progress. Does not survive a
/// reboot. The upgrading process holds a lock on it.
const MARKER_PATH: &str = "/run/skep-upgrade";

/// Suffixes of the old and new binary during an upgrade, used for nothing else. The unit hardcodes
/// the first.
const OLD_SUFFIX: &str = ".before-upgrade";
const NEW_SUFFIX: &str = ".upgrade";

/// Timeout for querying a binary's version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes skep print the highest feature level that it supports, or the level that a data root needs.
pub const LEVEL_FLAG: &str = "--feature-level";

/// The start of the output of `--version`.
const VERSION_PREFIX: &str = "skep version ";

/// Why an upgrade was rejected or rolled back.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// A file operation failed.
    #[error("cannot {operation} {path}", path = .path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    /// The file is not skep, or is built for another architecture.
    #[error("{path} is not a skep binary for this host: {reason}", path = .path.display())]
    NotSkep { path: PathBuf, reason: String },
    /// The binary could not share a cluster with this release.
    #[error(
        "skep {0} is too old to replace this release, so nothing was changed: install \
         {OLDEST_RELEASE} or later"
    )]
    Unsupported(String),
    /// The binary cannot read this node's data.
    #[error(
        "skep {version} supports only feature level {supported}, but this node has data of level \
         {needed}: the rollback window has ended. Install a newer release"
    )]
    TooOld {
        /// The binary's version.
        version: String,
        /// The highest level that it supports.
        supported: u32,
        /// The level of the data.
        needed: u32,
    },
    /// The binary does not accept the daemon's configuration file.
    #[error("skep {version} cannot use the configuration file, so nothing was changed: {reason}")]
    Config { version: String, reason: String },
    /// Signals could not be blocked for the critical section.
    #[error("cannot block signals")]
    Signals(#[source] io::Error),
    /// The new binary did not become ready and was rolled back.
    #[error("skep {new} did not become ready; rolled back to skep {old}")]
    RolledBack { new: String, old: String, source: InstalledError },
    /// Neither the new nor the restored binary became ready.
    #[error("skep {new} did not become ready; skep {old} was restored but does not start either")]
    RollbackFailed { new: String, old: String, source: InstalledError },
}

/// The versions before and after.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgraded {
    pub old: String,
    pub new: String,
}

/// What a new binary must do to be accepted.
#[derive(Clone, Copy, Default)]
pub struct Requirements<'a> {
    /// The feature level of the node's data.
    pub data_level: u32,
    /// The daemon's arguments, if its configuration file has settings.
    pub config_args: Option<&'a [String]>,
    /// Waits until a restarted daemon has rejoined its swarm, if a manager upgrades this node.
    pub rejoin: Option<&'a dyn Fn() -> Result<(), String>>,
}

impl_debug!(Requirements<'_> { data_level, .. });

/// Why the root file system allows no upgrade of `program`. If only the program were in memory, a
/// reboot would bring back a release that may no longer read the data root.
#[must_use]
pub fn root_obstacle(program: &Path, data_root: &Path) -> Option<&'static str> {
    let keeps_data = || FileSystem::of(data_root).is_ok_and(|it| !it.is_in_memory);
    match Defect::of_data(program)? {
        Defect::ReadOnly => Some("its program is on a read-only root, and needs a new disk image"),
        Defect::InMemory | Defect::Overlay => keeps_data().then_some(
            "its root is in memory, so a reboot would undo the upgrade, and it needs a new disk image",
        ),
    }
}

/// Makes the checks of [`upgrade`] without replacing `program`.
///
/// # Errors
/// If [`upgrade`] would reject `file`.
pub fn check(
    file: &Path,
    program: &Path,
    required: Requirements<'_>,
) -> Result<Upgraded, UpgradeError> {
    let _marker = systemd::is_booted().then(UpgradeMarker::set).transpose()?;
    let staged = with_suffix(program, NEW_SUFFIX);
    let versions = prepare(file, program, &staged, required);
    remove(&staged).and(versions)
}

/// Replaces `program` with `file` and restarts the daemon if it is running.
///
/// # Errors
/// If `file` is not a skep binary for this host, does not meet the requirements, or does not become
/// ready.
pub fn upgrade(
    file: &Path,
    program: &Path,
    daemon: Option<&RunningDaemon>,
    required: Requirements<'_>,
) -> Result<Upgraded, UpgradeError> {
    let (staged, old) = (with_suffix(program, NEW_SUFFIX), with_suffix(program, OLD_SUFFIX));
    // Set even if no daemon is running, because systemd may start one at any time.
    let _marker = systemd::is_booted().then(UpgradeMarker::set).transpose()?;
    let prepared = prepare(file, program, &staged, required).and_then(|versions| {
        remove(&old)?;
        fs::hard_link(program, &old).map_err(failed("back up", program))?;
        Ok(versions)
    });
    let Upgraded { new, old: old_version } = match prepared {
        Ok(versions) => versions,
        Err(error) => {
            // Free the disk space, but return the original error.
            log_err_chain!(warn, remove(&staged));
            return Err(error);
        }
    };
    block_termination_signals()?;
    rename_durably(&staged, program)?;
    let restart = || {
        daemon.map_or(Ok(()), RunningDaemon::restart)?;
        required.rejoin.map_or(Ok(()), |rejoin| rejoin().map_err(InstalledError::Disconnected))
    };
    if let Err(source) = restart() {
        rename_durably(&old, program)?;
        return Err(match restart() {
            // If neither release can rejoin, the network is the likely cause.
            Ok(()) | Err(InstalledError::Disconnected(_)) => {
                UpgradeError::RolledBack { new, old: old_version, source }
            }
            Err(source) => UpgradeError::RollbackFailed { new, old: old_version, source },
        });
    }
    remove(&old)?;
    // If the old binary reappeared, the next boot would roll back the upgrade.
    sync_parent_dir(program).map_err(failed("sync the directory of", program))?;
    Ok(Upgraded { old: old_version, new })
}

/// Called once the daemon is ready. Removes the old binary left by a killed upgrade, which the next
/// boot would otherwise restore.
pub fn clean_up_interrupted() {
    let Ok(program) = std::env::current_exe() else { return };
    let old = with_suffix(&program, OLD_SUFFIX);
    let is_in_progress =
        || File::open(MARKER_PATH).is_ok_and(|marker| marker.try_lock_shared().is_err());
    if !systemd::is_booted() || !old.exists() || is_in_progress() {
        return;
    }
    let removed = remove(&old).and_then(|()| {
        // If the old binary reappeared, the next boot would roll back the upgrade.
        sync_parent_dir(&program).map_err(failed("sync the directory of", &program))?;
        remove(Path::new(MARKER_PATH))
    });
    log_err_chain!(warn, removed);
}

/// Guard that locks [`MARKER_PATH`] and removes it on drop.
struct UpgradeMarker(#[expect(dead_code, reason = "only holds the lock")] File);

impl UpgradeMarker {
    fn set() -> Result<Self, UpgradeError> {
        loop {
            let created =
                File::create(MARKER_PATH).and_then(|marker| marker.lock().map(|()| Self(marker)));
            let marker = created.map_err(failed("write", Path::new(MARKER_PATH)))?;
            // Another upgrade may have removed the file while this one waited for the lock.
            if Path::new(MARKER_PATH).exists() {
                return Ok(marker);
            }
        }
    }
}

impl Drop for UpgradeMarker {
    fn drop(&mut self) {
        log_err_chain!(warn, remove(Path::new(MARKER_PATH)));
    }
}

/// Copies the new binary to `staged` and checks it.
fn prepare(
    file: &Path,
    program: &Path,
    staged: &Path,
    required: Requirements<'_>,
) -> Result<Upgraded, UpgradeError> {
    let Requirements { data_level: needed, config_args, .. } = required;
    copy(file, staged)?;
    let (new, old) = (version(staged, file)?, version(program, program)?);
    let supported = supported_level(staged);
    if supported < OLDEST_LEVEL {
        return Err(UpgradeError::Unsupported(new));
    }
    if supported < needed {
        return Err(UpgradeError::TooOld { version: new, supported, needed });
    }
    if let Some(Err(reason)) = config_args.map(|args| validate_config(staged, args)) {
        return Err(UpgradeError::Config { version: new, reason });
    }
    Ok(Upgraded { old, new })
}

/// Lets a binary check the configuration of a daemon with these arguments.
fn validate_config(program: &Path, args: &[String]) -> Result<(), String> {
    let output =
        child::run(Command::new(program).args(args).arg("--validate"), b"", VERSION_TIMEOUT)
            .map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

/// Blocks termination signals. From here on only this process can roll back, so a hangup or Ctrl-C
/// must not kill it.
fn block_termination_signals() -> Result<(), UpgradeError> {
    let signals: SigSet = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM].into_iter().collect();
    signals.thread_block().map_err(|errno| UpgradeError::Signals(errno.into()))
}

/// The files that an interrupted upgrade may leave next to a binary.
pub(crate) fn leftovers(program: &Path) -> [PathBuf; 2] {
    [NEW_SUFFIX, OLD_SUFFIX].map(|suffix| with_suffix(program, suffix))
}

fn with_suffix(program: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(program);
    name.push(suffix);
    name.into()
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> UpgradeError {
    let path = path.to_owned();
    move |source| UpgradeError::File { operation, path, source }
}

/// Copies a file, makes it executable for all and syncs it.
fn copy(from: &Path, to: &Path) -> Result<(), UpgradeError> {
    let mut source = File::open(from).map_err(failed("open", from))?;
    remove(to)?;
    let mut options = OpenOptions::new();
    let copied = options.write(true).create_new(true).mode(0o755).open(to).and_then(|mut file| {
        io::copy(&mut source, &mut file)?;
        file.sync_all()
    });
    copied.map_err(failed("write", to))
}

/// Renames and syncs the directory.
fn rename_durably(from: &Path, to: &Path) -> Result<(), UpgradeError> {
    fs::rename(from, to).and_then(|()| sync_parent_dir(to)).map_err(failed("replace", to))
}

fn sync_parent_dir(file: &Path) -> io::Result<()> {
    skep_os::disk::sync_dir(file.parent().unwrap_or(Path::new("/")))
}

fn remove(path: &Path) -> Result<(), UpgradeError> {
    ignore_not_found(fs::remove_file(path)).map_err(failed("remove", path))
}

/// Queries a binary's version. `name` is the path shown in errors.
fn version(program: &Path, name: &Path) -> Result<String, UpgradeError> {
    let not_skep = |reason| UpgradeError::NotSkep { path: name.to_owned(), reason };
    let output = match child::run(Command::new(program).arg("--version"), b"", VERSION_TIMEOUT) {
        Ok(output) => output,
        Err(ChildError::Io(error)) => return Err(not_skep(error.to_string())),
        Err(error @ ChildError::Timeout(_)) => return Err(not_skep(error.to_string())),
    };
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.trim().strip_prefix(VERSION_PREFIX).filter(|_| output.status.success());
    version
        .map(str::to_owned)
        .ok_or_else(|| not_skep("it does not print a skep version".to_owned()))
}

/// The highest feature level that a binary supports. Releases of level 1 reject the flag.
fn supported_level(program: &Path) -> u32 {
    let output = child::run(Command::new(program).arg(LEVEL_FLAG), b"", VERSION_TIMEOUT).ok();
    let level = output.and_then(|it| String::from_utf8_lossy(&it.stdout).trim().parse().ok());
    level.unwrap_or(BASE_LEVEL)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn program(path: &Path, output: &str) {
        program_at_level(path, output, OLDEST_LEVEL);
    }

    fn program_at_level(path: &Path, output: &str, level: u32) {
        let script = format!("[ $1 = {LEVEL_FLAG} ] && echo {level} || echo {output}");
        fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Retries on ETXTBSY, which occurs if another test forks while the file is open for writing.
    fn upgrade_with_retry(file: &Path, program: &Path) -> Result<Upgraded, UpgradeError> {
        loop {
            match upgrade(file, program, None, Requirements::default()) {
                Err(error) if error.to_string().contains("Text file busy") => {}
                done => return done,
            }
        }
    }

    #[test]
    fn binary_is_replaced_atomically_and_only_by_skep() {
        let dir = std::env::temp_dir().join(format!("skep-upgrade-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (installed, new, other) = (dir.join("skep"), dir.join("download"), dir.join("other"));
        program(&installed, "skep version 1");
        program(&other, "something else");
        let error = upgrade_with_retry(&other, &installed).unwrap_err().to_string();
        assert!(error.contains("other is not a skep binary for this host"), "{error}");
        fs::write(&other, b"\x7fELF\x02\x01\x01 of another machine").unwrap();
        assert!(matches!(
            upgrade_with_retry(&other, &installed),
            Err(UpgradeError::NotSkep { .. })
        ));
        assert!(upgrade_with_retry(&dir.join("none"), &installed).is_err());
        // A directory opens but cannot be read, which simulates a failing or full disk.
        assert!(
            upgrade_with_retry(&dir, &installed)
                .unwrap_err()
                .to_string()
                .starts_with("cannot write")
        );
        program_at_level(&other, "skep version 0.9.0", OLDEST_LEVEL - 1);
        let error = upgrade_with_retry(&other, &installed).unwrap_err().to_string();
        assert!(error.contains("0.9.0 is too old") && error.contains("install 0.10.0"), "{error}");
        assert!(!dir.join("skep.upgrade").exists(), "a partial copy was left behind");
        assert!(fs::read_to_string(&installed).unwrap().contains("version 1"));
        program(&new, "skep version 2");
        // The download need not be executable.
        fs::set_permissions(&new, fs::Permissions::from_mode(0o644)).unwrap();
        let done = upgrade_with_retry(&new, &installed).unwrap();
        assert_eq!((done.old.as_str(), done.new.as_str()), ("1", "2"));
        assert!(fs::read_to_string(&installed).unwrap().contains("version 2"));
        let mut remaining: Vec<_> =
            fs::read_dir(&dir).unwrap().map(|it| it.unwrap().file_name()).collect();
        remaining.sort();
        assert_eq!(remaining, ["download", "other", "skep"]);
        fs::remove_dir_all(&dir).unwrap();
    }
}
