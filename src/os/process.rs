//! Process helpers: pidfds, which are immune to PID reuse, the open file limit and core dumps.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The kernel's default hard limit on open files.
const FILES_HARD_DEFAULT: u64 = 4096;

/// Opens a descriptor that becomes readable when the process exits (`pidfd_open(2)`).
///
/// # Errors
/// When there is no such process or the kernel is older than 5.3.
pub fn pidfd(pid: u32) -> io::Result<OwnedFd> {
    let pid = libc::pid_t::try_from(pid).map_err(io::Error::other)?;
    // SAFETY: the call takes two plain integers and touches no memory of this process.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    let fd = libc::c_int::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the kernel just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Raises the soft limit on open files to the hard limit, because the daemon holds several for each
/// container, client and log reader. Shims reset the limit for containers.
pub fn raise_nofile_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

/// The hard limit on open files, or the kernel's default if it cannot be read.
#[must_use]
pub fn nofile_hard_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(FILES_HARD_DEFAULT, |(_, hard)| hard)
}

/// Sets the soft limit on core dumps to 0. Containers, `exec` processes and health checks inherit
/// it, unless their service has its own limit. The hard limit stays, so that an entrypoint with
/// `ulimit -c` does not fail.
///
/// # Errors
/// If a seccomp filter forbids the call.
pub fn clear_core_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_CORE)?;
    setrlimit(Resource::RLIMIT_CORE, 0, hard)
}

/// Prevents a core dump of this process and of its forks, because their memory may hold secrets.
///
/// A core limit of 0 would not do: the kernel ignores it if `core_pattern` is a pipe. `execve`
/// resets this flag, so runc and containers are not affected.
///
/// # Errors
/// If a seccomp filter forbids the call.
pub fn disable_core_dumps() -> nix::Result<()> {
    nix::sys::prctl::set_dumpable(false)
}
