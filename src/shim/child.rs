//! Runs runc and sets up the container's pipes or terminal.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::Pid;
use rustix::termios::{Winsize, tcsetwinsize};
use skep_base::io_error::ignore_not_found;
pub(super) use skep_base::shim_wire::PID_FILE;

use super::Args;

/// runc's JSON-lines log in the task's directory.
pub(super) const RUNC_LOG: &str = "runc.log";
/// Where runc sends the terminal's master.
pub(super) const CONSOLE_SOCKET: &str = "console.sock";
/// The container's standard input, if it stays open.
const STDIN_FIFO: &str = "stdin";

/// Bytes at the end of runc's log that are searched for an error.
const LOG_BYTES_MAX: usize = 8 * 1024;

/// The container's ends of its standard streams, until runc has them.
#[derive(Debug)]
pub(super) enum ContainerStdio {
    Pipes { stdin: Option<OwnedFd>, stdout: OwnedFd, stderr: OwnedFd },
    Console,
}

/// Creates the FIFO of an output stream. Returns the non-blocking read end and the container's end.
///
/// If the shim dies, the container must still be able to shut down. Its end is therefore open for
/// reading too, so that no write fails with EPIPE, and the daemon can drain the FIFO by its path.
pub(super) fn output_fifo(path: &Path) -> nix::Result<(OwnedFd, OwnedFd)> {
    super::unlink_if_exists(path)?;
    nix::unistd::mkfifo(path, Mode::empty())?;
    let open = |flags| nix::fcntl::open(path, flags | OFlag::O_CLOEXEC, Mode::empty());
    let (read, write) = (open(OFlag::O_RDONLY | OFlag::O_NONBLOCK)?, open(OFlag::O_RDWR)?);
    // Lets a process open /dev/stdout after it has changed its user. On the host, the directory
    // admits only root.
    fchmod(&write, Mode::from_bits_truncate(0o666))?;
    Ok((read, write))
}

/// The container's end of its standard input, and the end for an attached client.
pub(super) fn input_pipe(args: &Args) -> nix::Result<(OwnedFd, OwnedFd)> {
    if args.awaits_client {
        // With a named pipe, opening /dev/stdin would block after the client's last byte.
        let (reader, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        return fchmod(&writer, Mode::from_bits_truncate(0o666)).map(|()| (reader, writer));
    }
    let path = args.dir.join(STDIN_FIFO);
    // The container's end counts as a writer, so a read never returns EOF.
    let reader = output_fifo(&path)?.1;
    Ok((reader, nix::fcntl::open(&path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?))
}

/// Lets every user in the container open its terminal for writing, as /dev/stdout.
fn share_terminal(master: &OwnedFd) -> nix::Result<()> {
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    // SAFETY: the request takes its argument by value and accesses no memory.
    let peer =
        unsafe { nix::libc::ioctl(master.as_raw_fd(), nix::libc::TIOCGPTPEER, flags.bits()) };
    let peer = Errno::result(peer)?;
    // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
    let peer = unsafe { OwnedFd::from_raw_fd(peer) };
    fchmod(&peer, Mode::from_bits_truncate(0o622))
}

/// Binds the socket on which runc sends the terminal's master.
pub(super) fn bind_console(dir: &Path) -> io::Result<UnixListener> {
    let path = dir.join(CONSOLE_SOCKET);
    ignore_not_found(std::fs::remove_file(&path))?;
    UnixListener::bind(path)
}

/// Receives the terminal's master, which runc sent before it exited.
pub(super) fn receive_master(listener: &UnixListener) -> io::Result<OwnedFd> {
    listener.set_nonblocking(true)?;
    let (stream, _) = listener.accept()?;
    let mut fds = receive_fds(&stream)?;
    let master = fds.pop().ok_or(io::ErrorKind::InvalidData)?;
    fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    if share_terminal(&master).is_err() {
        // The terminal still works through the descriptors that the process has.
    }
    Ok(master)
}

/// The descriptors that come with the next message; at most four.
pub(super) fn receive_fds(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut data = [0u8; 256];
    let mut iov = [io::IoSliceMut::new(&mut data)];
    let mut space = nix::cmsg_space!([i32; 4]);
    let message =
        recvmsg::<()>(stream.as_raw_fd(), &mut iov, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut received = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            // SAFETY: the kernel just made the descriptors for this message; nothing else owns them.
            received.extend(fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok(received)
}

/// Starts `runc create`, which leaves the container waiting for its start.
pub(super) fn create(args: &Args, stdio: ContainerStdio) -> io::Result<Pid> {
    let mut runc = runc(args);
    runc.arg("create").arg("--bundle").arg(args.dir.join("bundle"));
    runc.arg("--pid-file").arg(args.dir.join(PID_FILE)).stdin(Stdio::null());
    match stdio {
        ContainerStdio::Pipes { stdin, stdout, stderr } => {
            runc.stdin(stdin.map_or_else(Stdio::null, Stdio::from)).stdout(stdout).stderr(stderr);
        }
        ContainerStdio::Console => {
            runc.arg("--console-socket").arg(args.dir.join(CONSOLE_SOCKET));
            runc.stdout(Stdio::null()).stderr(Stdio::null());
        }
    }
    spawn(runc.arg(args.task.to_string()))
}

/// Starts `runc start`.
pub(super) fn start(args: &Args) -> io::Result<Pid> {
    let mut runc = runc(args);
    runc.arg("start").arg(args.task.to_string());
    spawn(runc.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

fn runc(args: &Args) -> Command {
    let mut runc = Command::new(&args.runc);
    runc.arg("--root").arg(&args.runc_root);
    runc.arg("--log").arg(args.dir.join(RUNC_LOG)).arg("--log-format").arg("json");
    runc
}

/// Starts a program in a process group of its own, with no signal blocked.
pub(super) fn spawn(command: &mut Command) -> io::Result<Pid> {
    super::unblock_signals(command);
    let child = command.process_group(0).spawn()?;
    Ok(Pid::from_raw(i32::try_from(child.id()).unwrap_or(0)))
}

/// The first process of a container that runc has created.
pub(super) fn read_pid(dir: &Path) -> Option<Pid> {
    let text = std::fs::read_to_string(dir.join(PID_FILE)).ok()?;
    text.trim().parse().ok().filter(|pid| *pid > 1).map(Pid::from_raw)
}

/// Builds an error message from runc's log.
pub(super) fn runc_error(dir: &Path, verb: &str) -> String {
    let prefix = format!("runc {verb} failed");
    match runc_message(dir) {
        // Newer runc versions add this prefix themselves.
        Some(message) if message.starts_with(&format!("{prefix}: ")) => message,
        Some(message) => format!("{prefix}: {message}"),
        None => format!("{prefix} without an error message"),
    }
}

/// The text of runc's last message at level `error`.
pub(super) fn runc_message(dir: &Path) -> Option<String> {
    let text = std::fs::read(dir.join(RUNC_LOG)).unwrap_or_default();
    let tail = &text[text.len().saturating_sub(LOG_BYTES_MAX)..];
    let tail = String::from_utf8_lossy(tail);
    tail.lines().rev().find_map(error_message)
}

/// The message of a line of runc's log as one line of text, if its level is `error`.
fn error_message(line: &str) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Entry {
        level: String,
        msg: String,
    }
    let entry: Entry = serde_json::from_str(line).ok()?;
    (entry.level == "error").then(|| entry.msg.replace(['\n', '\r', '\t'], " "))
}

/// Sets the size of the terminal behind `master`.
pub(super) fn resize(master: &OwnedFd, rows: u16, cols: u16) -> nix::Result<()> {
    let size = Winsize { ws_row: rows, ws_col: cols, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(master, size).map_err(|err| Errno::from_raw(err.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_errors_of_runc_are_reported() {
        let line = r#"{"level":"error","msg":"exec: \"nope\":\nnot \u003cfound\u003e","time":"x"}"#;
        assert_eq!(error_message(line).unwrap(), "exec: \"nope\": not <found>");
        assert_eq!(error_message(&line.replace("error", "warning")), None);
        assert_eq!(error_message(r#"{"level":"error","msg":"cut"#), None);
    }
}
