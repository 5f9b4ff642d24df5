//! Reaps exited children. It uses libc and plain signal numbers, because nix cannot represent
//! real-time signals and loses a child that one of them killed.

use nix::errno::Errno;
use nix::libc;
use nix::unistd::Pid;

/// How a child exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Exited normally with this status.
    Exited(u8),
    /// Killed by this signal.
    Killed(u8),
}

impl End {
    /// Decodes a wait status. `None` if the child has only stopped.
    fn of(status: i32) -> Option<Self> {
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
pub(super) fn next() -> Option<(Pid, End)> {
    loop {
        let mut status = 0;
        // SAFETY: waitpid writes one integer, to a place that outlives the call.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
        match Errno::result(pid) {
            Ok(0) => return None,
            Ok(pid) => {
                if let Some(end) = End::of(status) {
                    return Some((Pid::from_raw(pid), end));
                }
            }
            Err(Errno::EINTR) => {}
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn wait_status_decodes_any_signal() {
        let end = |script: &str| {
            let status = Command::new("sh").args(["-c", script]).status().unwrap();
            End::of(status.into_raw()).unwrap()
        };
        assert_eq!(end("exit 7"), End::Exited(7));
        assert_eq!((end("kill -9 $$"), End::Killed(9).code()), (End::Killed(9), 137));
        assert_eq!((end("kill -40 $$"), End::Killed(40).code()), (End::Killed(40), 168));
        assert_eq!(End::of(0x137f), None, "a stopped child has not exited");
    }
}
