//! `skep shim probe`: runs one health probe in a container, without runc.
//!
//! Four processes take part:
//! 1. The supervisor stays on the host, and exits with the probe's status.
//! 2. Its child joins the container's cgroups and namespaces and drops its privileges. `setns` does
//!    not move the caller into a PID namespace, so the container cannot see this process.
//! 3. That child forks the reaper as a second child of the supervisor, and exits.
//! 4. The reaper forks the probe, and reaps the processes that the probe orphans.
//!
//! Invariants:
//! - From their first instruction, the reaper and the probe have only the container's privileges,
//!   root directory and pipes. The AppArmor profile applies from `execve` on, as with runc.
//! - No process has a copy of the daemon's memory or environment.
//! - `/proc/PID/exe` refers to a detached mount that is read-only and `noexec`, so a probe cannot
//!   execute or overwrite the host's binary. Until `execve` the processes are not dumpable either.
//!
//! A probe whose program or interpreter is `/proc/self/exe` therefore fails with `Permission
//! denied`. A container needs `SYS_PTRACE` to read the binary while a probe starts.

mod privileges;
mod program;
mod reaper;

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{ForkResult, Pid, Uid, fchown};
use skep_base::probe_protocol::{ProbeRequest, STARTED, VERSION};

use super::reap::{self, ChildExit};

/// The exit status if the probe's program cannot be started, as with `runc exec`.
const START_FAILED: u8 = 255;

/// The exit status if the container cannot be entered. The daemon then uses runc.
const SETUP_FAILED: u8 = 1;

/// Why the probe did not run.
#[derive(Debug)]
enum Failure {
    /// Entering the container failed.
    Setup(String),
    /// The container has no such program or working directory. This is the probe's result.
    Start(String),
}

/// Converts an error to a [`Failure::Setup`].
fn setup_error<E: std::fmt::Display>(operation: &str) -> impl Fn(E) -> Failure {
    move |err| Failure::Setup(format!("cannot {operation}: {err}"))
}

/// Runs the subcommand. Every one of the four processes returns from here, unless it executes the
/// probe's program.
pub(super) fn run(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let result = match args.next() {
        Some(version) if version == VERSION => supervise(),
        _ => Err(Failure::Setup("the skep binary has changed: restart the daemon".to_owned())),
    };
    let (message, code) = match result {
        Ok(code) => return ExitCode::from(code),
        Err(Failure::Setup(message)) => (message, SETUP_FAILED),
        Err(Failure::Start(message)) => (message, START_FAILED),
    };
    if writeln!(io::stderr(), "{message}").is_err() {
        // The exit status still reports the failure.
    }
    ExitCode::from(code)
}

/// Receives the request, forks the process that enters the container, and waits for the probe.
fn supervise() -> Result<u8, Failure> {
    // The kernel has named the process after the descriptor from which it was executed.
    nix::sys::prctl::set_name(c"skep").map_err(setup_error("set the process name"))?;
    super::close_inherited().map_err(setup_error("close inherited descriptors"))?;
    let mut control = take_control_socket().map_err(setup_error("replace standard input"))?;
    let fds =
        super::child::receive_fds(&control).map_err(setup_error("receive the descriptors"))?;
    let Ok([container, exe_mount]) = <[OwnedFd; 2]>::try_from(fds) else {
        return Err(Failure::Setup("the daemon did not send two descriptors".to_owned()));
    };
    forbid_execution(exe_mount)
        .map_err(setup_error("set noexec on the mount of the skep binary"))?;
    let mut bytes = Vec::new();
    control.read_to_end(&mut bytes).map_err(setup_error("receive the request"))?;
    let request = postcard::from_bytes(&bytes).map_err(setup_error("decode the request"))?;
    nix::sys::prctl::set_dumpable(false).map_err(setup_error("clear the dumpable flag"))?;
    let (mut status_reader, status_writer) = io::pipe().map_err(setup_error("create a pipe"))?;
    // SAFETY: the process is single-threaded, so the child can continue normally.
    let child = match unsafe { nix::unistd::fork() }.map_err(setup_error("fork"))? {
        ForkResult::Parent { child } => child,
        ForkResult::Child => {
            drop((control, status_reader));
            return enter_and_fork(&request, container, status_writer);
        }
    };
    drop(status_writer);
    let entered = reap::wait(child).map_err(setup_error("wait for the child"))?;
    match entered {
        ChildExit::Exited(0 | START_FAILED) => {}
        // The child has printed the reason.
        ChildExit::Exited(code) => return Ok(code),
        ChildExit::Killed(signal) => {
            return Err(Failure::Setup(format!("signal {signal} killed the probe's shim")));
        }
    }
    if control.write_all(&[STARTED]).is_err() {
        // The daemon has exited. The next daemon kills the probe.
    }
    if entered == ChildExit::Exited(START_FAILED) {
        return Ok(START_FAILED);
    }
    let mut status = [0];
    if status_reader.read_exact(&mut status).is_ok() {
        return Ok(status[0]);
    }
    reap::wait(Pid::from_raw(-1)).map(ChildExit::code).map_err(setup_error("wait for the probe"))
}

/// Moves the control socket away from standard input, which becomes an empty pipe. The host's
/// `/dev/null` would let a container change that file's owner and mode.
fn take_control_socket() -> nix::Result<UnixStream> {
    let (empty, _) = nix::unistd::pipe()?;
    super::take_stdin(&empty).map(UnixStream::from)
}

/// Sets `noexec` on the mount from which this process runs; existing mappings keep working. Once
/// the last descriptor of a detached mount is closed, its flags can no longer be changed.
fn forbid_execution(mount: OwnedFd) -> nix::Result<()> {
    // `struct mount_attr`: flags to set, flags to clear, propagation, user namespace.
    let attributes: [u64; 4] = [libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOEXEC, 0, 0, 0];
    // SAFETY: the kernel reads the empty path and a structure of the given size.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    Errno::result(result).map(drop)
}

/// Enters the container, drops privileges and forks the reaper.
fn enter_and_fork(
    request: &ProbeRequest,
    container: OwnedFd,
    status: io::PipeWriter,
) -> Result<u8, Failure> {
    reset_inherited_state(request).map_err(setup_error("prepare the process"))?;
    std::fs::write("/proc/self/oom_score_adj", request.oom_score_adj.to_string())
        .map_err(setup_error("set oom_score_adj"))?;
    for file in &request.cgroup_files {
        std::fs::write(file, "0").map_err(setup_error(&format!("write {}", file.display())))?;
    }
    // This needs the host's /proc. The container could have replaced its own.
    if let Some(profile) = &request.apparmor_profile {
        privileges::set_apparmor_profile(profile)
            .map_err(setup_error("set the AppArmor profile"))?;
    }
    setns(container, CloneFlags::from_bits_retain(request.namespaces))
        .map_err(setup_error("join the container's namespaces"))?;
    change_directory(&request.cwd)?;
    let env = program::environment(&request.env, request.uid);
    privileges::restrict(request)?;
    // A sibling does not need this process as its parent, which would count against the
    // container's process limit.
    let flags = libc::CLONE_PARENT | libc::SIGCHLD;
    // SAFETY: without a new stack the call acts as fork, and the process is single-threaded. The
    // other arguments are zero, so their order, which depends on the architecture, is irrelevant.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) };
    if Errno::result(pid).map_err(setup_error("fork in the container"))? != 0 {
        return Ok(0);
    }
    reaper::run(&request.argv, &env, status)
}

/// Replaces the daemon's signal state, umask and open file limit with those of a new container.
fn reset_inherited_state(request: &ProbeRequest) -> nix::Result<()> {
    super::reset_signals();
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
    umask(Mode::from_bits_truncate(0o022));
    super::lower_nofile_limit()?;
    // Lets the probe open /dev/stdout and the like.
    let owner = Some(Uid::from_raw(request.uid));
    fchown(io::stdin(), owner, None)?;
    fchown(io::stdout(), owner, None)?;
    fchown(io::stderr(), owner, None)
}

/// Changes to the working directory. The container may have replaced it with a link through
/// `/proc` to a directory outside its root, for which `getcwd` fails.
fn change_directory(cwd: &Path) -> Result<(), Failure> {
    let failure = |reason: &str| {
        Failure::Start(format!("cannot change to the working directory {cwd:?}: {reason}"))
    };
    nix::unistd::chdir(cwd).map_err(|errno| match errno {
        // Only the container's user may enter it, as on NFS with root_squash. runc handles that.
        Errno::EACCES | Errno::EPERM => {
            setup_error("change to the working directory as root")(errno)
        }
        errno => failure(errno.desc()),
    })?;
    match nix::unistd::getcwd() {
        Ok(path) if path.is_absolute() => Ok(()),
        Ok(_) | Err(_) => Err(failure("it is outside the container's root")),
    }
}
