//! A timeout for calls on file systems that may hang, such as NFS without its server.
//!
//! The kernel cannot cancel such a call, so it runs on its own thread and the caller stops waiting.
//! Calls on one path run one at a time, which limits the hung threads to one for each path.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, PoisonError, mpsc};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;

use super::error::{DataError, IoContext};

/// How long a call may take before it counts as hung.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The paths with a call in progress, and the deadline of each call.
static RUNNING: Mutex<BTreeMap<PathBuf, Instant>> = Mutex::new(BTreeMap::new());
static FINISHED: Condvar = Condvar::new();

/// Runs `call`, which accesses `path`. `description` names the file system of `name` in the error.
pub(super) fn run<T: Send + 'static>(
    path: &Path,
    name: &DataName,
    description: &str,
    call: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    run_within(TIMEOUT, path, call)?.ok_or_else(|| {
        DataError::Unavailable(
            Problem::new(format!("{description} does not respond: check its server or disk"))
                .about(name),
        )
    })
}

/// Like [`run`], for a host path that the user has named.
pub(crate) fn access<T: Send + 'static>(
    name: &DataName,
    call: impl FnOnce(&Path) -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    let path = PathBuf::from(name.as_str());
    run(&path.clone(), name, &format!("the file system of {name}"), move || call(&path))
}

/// Blocks until the file system of `path` responds. Unlike stat, it is never answered from a cache.
pub(super) fn probe(path: &Path) -> nix::Result<()> {
    match nix::sys::statvfs::statvfs(path) {
        // A file system that cannot report its size has still responded.
        Ok(_) | Err(Errno::EOVERFLOW | Errno::ENOSYS) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// Returns `None` if this call times out, or if an earlier one on the path has and still runs.
fn run_within<T: Send + 'static>(
    timeout: Duration,
    path: &Path,
    call: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<Option<T>, DataError> {
    let Some(guard) = PathGuard::acquire(path, timeout) else { return Ok(None) };
    let (sender, result) = mpsc::sync_channel(1);
    let work = move || {
        let result = call();
        drop(guard);
        if let Err(mpsc::SendError(Err(err))) = sender.send(result) {
            log::warn!("{}", err.full_text());
        }
    };
    let thread = std::thread::Builder::new().name("mount".to_owned()).spawn(work);
    thread.context("start a thread to access", path)?;
    result.recv_timeout(timeout).ok().transpose()
}

/// The exclusive right to access a path.
struct PathGuard(PathBuf);

impl PathGuard {
    fn acquire(path: &Path, timeout: Duration) -> Option<Self> {
        let mut running = RUNNING.lock();
        while let Some(deadline) = running.get(path) {
            let remaining = deadline.checked_duration_since(Instant::now())?;
            running =
                FINISHED.wait_timeout(running, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
        running.insert(path.to_owned(), Instant::now() + timeout);
        Some(Self(path.to_owned()))
    }
}

impl Drop for PathGuard {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
        FINISHED.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_call_times_out_and_blocks_only_its_own_path() {
        let (hung, long) = (Path::new("/fs-timeout/hung"), Duration::from_secs(60));
        let (release, released) = mpsc::channel::<()>();
        let hang = move || Ok(released.recv());
        assert_eq!(run_within(Duration::from_millis(10), hung, hang).unwrap(), None);
        assert_eq!(run_within(long, hung, || Ok(1)).unwrap(), None, "no second thread starts");
        assert_eq!(run_within(long, Path::new("/fs-timeout/other"), || Ok(2)).unwrap(), Some(2));
        drop(release);
        drop(FINISHED.wait_while(RUNNING.lock(), |running| running.contains_key(hung)).unwrap());
        assert_eq!(run_within(long, hung, || Ok(3)).unwrap(), Some(3));
    }
}
