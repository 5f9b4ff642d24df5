//! Reaps exited children. It uses libc and plain signal numbers, because nix cannot represent
//! real-time signals and loses a child that one of them killed.

use nix::errno::Errno;
use nix::libc;
use nix::unistd::Pid;

/// How a child exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildExit {
    /// Exited normally with this status.
    Exited(u8),
    /// Killed by this signal.
    Killed(u8),
}

impl ChildExit {
    /// Decodes a wait status. `None` if the child has only stopped.
    fn from_wait_status(status: i32) -> Option<Self> {
        let byte = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
        if libc::WIFEXITED(status) {
            Some(Self::Exited(byte(libc::WEXITSTATUS(status))))
        } else {
            libc::WIFSIGNALED(status).then(|| Self::Killed(byte(libc::WTERMSIG(status))))
        }
    }

    /// The exit status, or 128 + the signal number, as in a shell.
    pub(super) const fn code(self) -> u8 {
        match self {
            Self::Exited(status) => status,
            Self::Killed(signal) => 128 + signal,
        }
    }
}

/// Reaps one exited child, if there is any.
pub(super) fn reap_one() -> Option<(Pid, ChildExit)> {
    loop {
        let mut status = 0;
        // SAFETY: waitpid writes one integer, to a place that outlives the call.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
        match Errno::result(pid) {
            Ok(0) => return None,
            Ok(pid) => {
                if let Some(exit) = ChildExit::from_wait_status(status) {
                    return Some((Pid::from_raw(pid), exit));
                }
            }
            Err(Errno::EINTR) => {}
            Err(_) => return None,
        }
    }
}

/// Waits for a child to exit and reaps it. The pid -1 selects any child.
pub(super) fn wait(child: Pid) -> nix::Result<ChildExit> {
    let mut status = 0;
    // SAFETY: waitpid writes one integer, to a place that outlives the call.
    Errno::result(unsafe { libc::waitpid(child.as_raw(), &raw mut status, 0) })?;
    ChildExit::from_wait_status(status).ok_or(Errno::EINVAL)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn wait_status_decodes_any_signal() {
        let exit = |script: &str| {
            let status = Command::new("sh").args(["-c", script]).status().unwrap();
            ChildExit::from_wait_status(status.into_raw()).unwrap()
        };
        assert_eq!(exit("exit 7"), ChildExit::Exited(7));
        assert_eq!((exit("kill -9 $$"), ChildExit::Killed(9).code()), (ChildExit::Killed(9), 137));
        assert_eq!(
            (exit("kill -40 $$"), ChildExit::Killed(40).code()),
            (ChildExit::Killed(40), 168)
        );
        assert_eq!(ChildExit::from_wait_status(0x137f), None, "a stopped child has not exited");
    }
}
