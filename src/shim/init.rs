//! The minimal PID 1 for containers with `--init`. It starts the real program, forwards signals and
//! reaps orphans. It runs inside the container as `/sbin/docker-init` and opens no files.
//!
//! Signals are plain numbers here, because nix cannot represent real-time signals.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::process::{Command, ExitCode};

use nix::errno::Errno;
use nix::libc;
use nix::unistd::Pid;
use skep_base::exec_protocol::FLAG_EXIT;

use super::container::errno;
use super::reap;

/// The shell's exit codes for "not found" and "not executable".
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// Fault signals stay unblocked, so that they still kill this process.
const FAULTS: [i32; 5] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGABRT];

/// The kernel's signal set, with signal 1 in the lowest bit. The C library's set omits some
/// signals.
type Signals = u64;

/// Runs `docker-init -- PROGRAM ARGS…`. `args` excludes the program name.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut args = args.into_iter().peekable();
    if args.peek().is_some_and(|flag| flag == FLAG_EXIT) {
        return ExitCode::SUCCESS;
    }
    let mut argv = args.skip_while(|arg| arg == "--");
    let Some(program) = argv.next() else { return ExitCode::from(NOT_FOUND) };
    let signals = FAULTS.iter().fold(Signals::MAX, |all, fault| all & !(1 << (fault - 1)));
    if block(signals).is_err() {
        return ExitCode::FAILURE;
    }
    let mut command = Command::new(&program);
    command.args(argv);
    super::unblock_signals(&mut command);
    let child = match command.spawn() {
        Ok(child) => Pid::from_raw(i32::try_from(child.id()).unwrap_or(0)),
        Err(err) => return fail(exec_failure(&program, errno(&err))),
    };
    loop {
        match wait(signals) {
            Ok(libc::SIGCHLD) => {
                if let Some(code) = reap_all(child) {
                    return ExitCode::from(code);
                }
            }
            Ok(signal) => forward_signal(child, signal),
            Err(_) => {}
        }
    }
}

/// Prints the message and returns the exit code.
pub(super) fn fail((message, code): (String, u8)) -> ExitCode {
    if std::io::stderr().write_all(message.as_bytes()).is_err() {
        // The exit code still reports the failure.
    }
    ExitCode::from(code)
}

/// The error message, in the wording of Docker's init, and the exit code for a failed exec.
pub(super) fn exec_failure(program: &OsStr, err: Errno) -> (String, u8) {
    let code = match err {
        Errno::ENOENT => NOT_FOUND,
        Errno::EACCES => NOT_EXECUTABLE,
        _ => 1,
    };
    (format!("exec {} failed: {}\n", program.display(), err.desc()), code)
}

fn block(signals: Signals) -> nix::Result<()> {
    // SAFETY: the kernel reads one set of the given size and writes nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            &raw const signals,
            std::ptr::null_mut::<Signals>(),
            size_of::<Signals>(),
        )
    };
    Errno::result(result).map(drop)
}

/// Waits for the next of these signals, which are blocked.
fn wait(signals: Signals) -> nix::Result<i32> {
    // SAFETY: the kernel reads one set of the given size and writes nothing.
    let number = unsafe {
        libc::syscall(
            libc::SYS_rt_sigtimedwait,
            &raw const signals,
            std::ptr::null_mut::<libc::siginfo_t>(),
            std::ptr::null::<libc::timespec>(),
            size_of::<Signals>(),
        )
    };
    Errno::result(number).map(|number| i32::try_from(number).unwrap_or(0))
}

fn forward_signal(child: Pid, signal: i32) {
    // SAFETY: kill has no memory effects. The child is not reaped, so its pid is not reused.
    if unsafe { libc::kill(child.as_raw(), signal) } != 0 {
        // It has exited, and its SIGCHLD is pending.
    }
}

/// Reaps all exited children. Returns the program's exit code if it is among them.
fn reap_all(child: Pid) -> Option<u8> {
    let exited: Vec<_> = std::iter::from_fn(reap::reap_one).collect();
    exited.into_iter().find(|(pid, _)| *pid == child).map(|(_, status)| status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_failure_names_the_program() {
        let failure = |err| exec_failure("nope".as_ref(), err);
        let expected = "exec nope failed: No such file or directory\n".to_owned();
        assert_eq!(failure(Errno::ENOENT), (expected, 127));
        assert_eq!(failure(Errno::EACCES), ("exec nope failed: Permission denied\n".into(), 126));
        assert_eq!(failure(Errno::ENOEXEC).1, 1);
    }
}
