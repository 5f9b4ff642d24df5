//! Finds and runs the host's firewall programs. They inherit the calling thread's network
//! namespace.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use skep_os::child;

/// Directories searched after `PATH`, which may be unset for a daemon.
const SEARCH_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];

/// A program is killed after this time. `firewall-cmd` waits while firewalld starts or reloads.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An error running a firewall program.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    #[error("{0} is not installed")]
    Missing(&'static str),
    #[error("{path} failed: {detail}", path = .path.display())]
    Failed {
        path: PathBuf,
        /// The first line of its stderr, or the reason why it did not run.
        detail: String,
    },
}

pub(super) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SEARCH_DIRS.iter().map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
}

/// Runs a program and returns its stdout.
pub(super) fn run(path: &Path, args: &[&str]) -> Result<String, ProgramError> {
    let failed = |detail| ProgramError::Failed { path: path.to_owned(), detail };
    let output = child::run(Command::new(path).args(args).current_dir("/"), &[], TIMEOUT)
        .map_err(|err| failed(err.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(failed(stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)))
}
