//! Stores a release that a manager has sent, and installs it in a process that outlives the daemon.
//!
//! The log of that process is also a lock. The process inherits it as its standard error, so the
//! next daemon can see whether the installation is still running, and why it has failed.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use skep_model::engine::upgrade::{ARCHIVE_SUFFIX, FILE_BYTES_MAX, PACKAGE_SUFFIX};
use skep_model::image::digest::Digest;
use skep_os::child;
use skep_os::tree::remove_tree;

use super::start;
use skep_layer::HashingReader;

/// The staging directory in the data root, and the log in the exec root.
pub(super) const DIR: &str = "upgrade";
pub(super) const LOG: &str = "upgrade.log";

/// The files in the staging directory.
const BINARY: &str = "skep";
const PACKAGE: &str = "skep.deb";

/// Timeout for unpacking, checking or installing a file on a slow SD card.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// How often a lock is tried, a second apart. A status request holds the log's lock for a moment,
/// and automatic updates hold dpkg's for longer.
const LOG_ATTEMPTS_MAX: u32 = 3;
const DPKG_ATTEMPTS_MAX: u32 = 60;

/// The staging area of one daemon.
#[derive(Debug)]
pub struct Staging<'a> {
    /// The installed binary.
    pub program: &'a Path,
    pub socket: &'a Path,
    pub data_root: &'a Path,
    pub exec_root: &'a Path,
}

/// A release file as a manager announces it.
#[derive(Clone, Copy, Debug)]
pub struct ReleaseFile<'a> {
    pub name: &'a str,
    pub digest: Digest,
    /// The digest of the binary in the file.
    pub binary: Digest,
}

impl Staging<'_> {
    /// The errors of the last installation, or `None` while the staging area is in use.
    pub fn last_error(&self) -> Option<String> {
        let path = self.exec_root.join(LOG);
        let Ok(log) = File::open(&path) else { return Some(String::new()) };
        log.try_lock_shared().ok()?;
        let has_errors = log.metadata().is_ok_and(|it| it.len() > 0);
        Some(if has_errors { start::tail(&path, 0) } else { String::new() })
    }

    /// Stores a release file, and checks that its binary could replace the installed one.
    pub fn stage(&self, file: ReleaseFile<'_>, body: &mut dyn Read) -> Result<(), String> {
        let _lock = self.lock()?;
        self.remove()?;
        let staged = self.unpack(file, body).and_then(|()| {
            verify(&self.data_root.join(DIR).join(BINARY), file.binary)?;
            run(self.upgrade_command(Command::new(self.program)).arg("--dry-run"))
        });
        staged.or_else(|error| self.remove().and(Err(error)))
    }

    /// Starts to install the staged binary. A manager with autolock needs its `unlock_key`.
    pub fn start(&self, binary: Digest, unlock_key: &str) -> Result<(), String> {
        let log = self.lock()?;
        verify(&self.data_root.join(DIR).join(BINARY), binary)?;
        let spawn = || {
            let (input, mut writer) = io::pipe()?;
            writeln!(writer, "{unlock_key}")?;
            log.set_len(0)?;
            let mut command = self.upgrade_command(start::detached_command(self.program));
            let mut child = command.stdin(input).stdout(Stdio::null()).stderr(log).spawn()?;
            // Reaps a process that fails before it has stopped this daemon.
            thread::Builder::new().name("upgrade".to_owned()).spawn(move || child.wait())
        };
        spawn().map(drop).map_err(|error| format!("cannot start the upgrade: {error}"))
    }

    /// Removes the staged release, unless it is being installed.
    pub fn discard(&self) -> Result<(), String> {
        let _lock = self.lock()?;
        self.remove()
    }

    fn remove(&self) -> Result<(), String> {
        remove(self.data_root)
    }

    fn lock(&self) -> Result<File, String> {
        let path = self.exec_root.join(LOG);
        let failed = |error| format!("cannot lock {}: {error}", path.display());
        let log = OpenOptions::new().create(true).append(true).open(&path).map_err(failed)?;
        for _ in 0..LOG_ATTEMPTS_MAX {
            match log.try_lock() {
                Ok(()) => return Ok(log),
                Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_secs(1)),
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
        }
        Err("another upgrade is in progress: wait until it ends".to_owned())
    }

    /// Writes the file, and extracts its binary as [`BINARY`].
    fn unpack(&self, file: ReleaseFile<'_>, body: &mut dyn Read) -> Result<(), String> {
        let dir = self.data_root.join(DIR);
        let is_package = file.name.ends_with(PACKAGE_SUFFIX);
        let path = dir.join(if is_package { PACKAGE } else { "download" });
        let failed = |error| format!("cannot store the release in {}: {error}", dir.display());
        let mut output = fs::create_dir(&dir).and_then(|()| File::create(&path)).map_err(failed)?;
        if io::copy(&mut body.take(FILE_BYTES_MAX + 1), &mut output).map_err(failed)?
            > FILE_BYTES_MAX
        {
            return Err(format!("the release file is larger than {FILE_BYTES_MAX} bytes"));
        }
        verify(&path, file.digest)?;
        if is_package {
            run(Command::new("dpkg-deb").arg("--extract").arg(&path).arg(&dir))?;
            fs::rename(dir.join("usr/bin/skep"), dir.join(BINARY)).map_err(failed)
        } else if file.name.ends_with(ARCHIVE_SUFFIX) {
            run(Command::new("tar")
                .args(["--strip-components=1", "-xzf"])
                .arg(&path)
                .current_dir(&dir))
        } else {
            fs::rename(&path, dir.join(BINARY)).map_err(failed)
        }
    }

    fn upgrade_command(&self, mut command: Command) -> Command {
        command.arg("-H").arg(format!("unix://{}", self.socket.display()));
        command.args(["upgrade", "--staged", "--data-root"]).arg(self.data_root);
        command.arg(self.data_root.join(DIR).join(BINARY));
        command
    }
}

/// Installs the staged package, if there is one, and removes the staging directory. The daemon must
/// already run the package's binary: dpkg cannot roll back.
///
/// # Errors
/// If dpkg fails.
pub fn finish(data_root: &Path) -> Result<(), String> {
    let package = data_root.join(DIR).join(PACKAGE);
    if package.exists() {
        install_package(&package).map_err(|error| {
            format!("the new daemon runs, but dpkg could not install its package: {error}")
        })?;
    }
    remove(data_root)
}

fn install_package(package: &Path) -> Result<(), String> {
    let mut dpkg = Command::new("dpkg");
    dpkg.arg("--install").arg(package).env("SKEP_NO_RESTART", "1");
    dpkg.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    for _ in 1..DPKG_ATTEMPTS_MAX {
        let output = child::run(&mut dpkg, b"", COMMAND_TIMEOUT).map_err(|it| it.to_string())?;
        // dpkg exits with 2 if its database is locked.
        if output.status.code() != Some(2) {
            return to_result(&output);
        }
        thread::sleep(Duration::from_secs(1));
    }
    run(&mut dpkg)
}

fn remove(data_root: &Path) -> Result<(), String> {
    let dir = data_root.join(DIR);
    remove_tree(&dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = child::run(command, b"", COMMAND_TIMEOUT);
    to_result(
        &output.map_err(|it| format!("cannot run {}: {it}", command.get_program().display()))?,
    )
}

fn to_result(output: &std::process::Output) -> Result<(), String> {
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        "" => Err(format!("a command has failed with {}", output.status)),
        error => Err(error.to_owned()),
    }
}

pub fn digest_of_file(path: &Path) -> Result<Digest, String> {
    let digest = File::open(path).map(HashingReader::new).and_then(|mut reader| {
        io::copy(&mut reader, &mut io::sink())?;
        Ok(reader.finish().0)
    });
    digest.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn verify(path: &Path, expected: Digest) -> Result<(), String> {
    if digest_of_file(path)? == expected {
        return Ok(());
    }
    Err(format!("{} does not match the release's checksum", path.display()))
}
