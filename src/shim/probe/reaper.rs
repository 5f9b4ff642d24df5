//! The parent of a probe in the container's PID namespace.
//!
//! The kernel passes an orphan only to a subreaper in the orphan's own namespace, or else to the
//! container's first process, which often reaps nothing.
//!
//! The reaper exits with the probe's status once it has no children. If some outlive the probe, it
//! first sends that status to the supervisor, and the daemon then kills them.

use std::io::{self, PipeWriter};

use nix::errno::Errno;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{ForkResult, Pid};

use super::{Failure, program, setup_error};
use crate::reap;

/// Runs the probe and returns its exit status. The probe's process returns only with an error.
pub(super) fn run(argv: &[String], env: &[String], status: PipeWriter) -> Result<u8, Failure> {
    // On a timeout, the daemon kills the supervisor's process group.
    nix::unistd::setsid().map_err(setup_error("start a session"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(setup_error("become a subreaper"))?;
    // SAFETY: the process is single-threaded, so the child can continue normally.
    let forked = unsafe { nix::unistd::fork() }.map_err(setup_error("fork the probe"))?;
    let ForkResult::Parent { child } = forked else {
        drop(status);
        let Err(message) = program::execute(argv, env);
        return Err(Failure::Start(message));
    };
    nix::unistd::dup2_stdout(status).map_err(setup_error("replace standard output"))?;
    let code = reap::wait(child).map_err(setup_error("wait for the probe"))?.code();
    while reap::reap_one().is_some() {}
    if waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG) != Err(Errno::ECHILD) {
        // After a timeout the supervisor is gone, and the write must not end this process.
        let blocked = nix::sys::signal::SigSet::all().thread_block();
        if blocked.and_then(|()| nix::unistd::write(io::stdout(), &[code])).is_err() {
            // Nothing waits for the status.
        }
        while reap::wait(Pid::from_raw(-1)).is_ok() {}
    }
    Ok(code)
}
