//! Copies the container's output to an attached client, and gives that client its input.
//!
//! A new client replaces the previous one. The shim reads no output while the client has not taken
//! the last, so a slow client slows the container down and loses nothing. If a client is expected,
//! the shim also leaves the output unread and the exit unreported until it has come.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::pipe2;
use skep_base::exec_protocol::{ATTACH_SOCKET, STARTED};

/// How long after the start the shim waits for an expected client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The pipes grow to this size at the exit, so that the shim can leave the last output in them.
const FINAL_PIPE_BYTES: i32 = 1 << 20;

pub(super) struct Attachment {
    /// `None` after the exit.
    listener: Option<UnixListener>,
    client: Option<Client>,
    /// The terminal, or the write end of standard input.
    pub(super) input: Option<OwnedFd>,
    /// The first client takes `input`, so that its end is the end of the container's input.
    gives_input_away: bool,
    is_expected: bool,
    /// When to give up on the expected client.
    pub(super) deadline: Option<Instant>,
}

struct Client {
    control: UnixStream,
    /// The pipes for standard output and error, each with the bytes that did not fit yet.
    outputs: [(OwnedFd, Vec<u8>); 2],
}

impl Attachment {
    pub(super) fn listen(dir: &Path, is_expected: bool, tty: bool) -> io::Result<Self> {
        let dir = OwnedFd::from(File::open(dir)?);
        let path = super::short_path(&dir, ATTACH_SOCKET);
        super::unlink_if_exists(path.as_str())?;
        let listener = UnixListener::bind(path)?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener: Some(listener),
            client: None,
            input: None,
            gives_input_away: is_expected && !tty,
            is_expected,
            deadline: None,
        })
    }

    pub(super) const fn is_expected(&self) -> bool {
        self.is_expected
    }

    pub(super) fn on_start(&mut self) {
        self.deadline = self.is_expected.then(|| Instant::now() + CLIENT_TIMEOUT);
    }

    pub(super) const fn stop_waiting(&mut self) {
        (self.is_expected, self.deadline) = (false, None);
    }

    /// Whether the shim must leave the container's output unread for now.
    pub(super) fn blocks_output(&self) -> bool {
        self.is_expected || self.full_pipes().next().is_some()
    }

    fn full_pipes(&self) -> impl Iterator<Item = &OwnedFd> {
        let outputs = self.client.iter().flat_map(|it| &it.outputs);
        outputs.filter(|(_, pending)| !pending.is_empty()).map(|(pipe, _)| pipe)
    }

    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let listener = self.listener.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
        listener.chain(self.full_pipes().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLOUT)))
    }

    /// Accepts a client, and writes pending output.
    pub(super) fn handle(&mut self) {
        if let Some(Ok((control, _))) = self.listener.as_ref().map(UnixListener::accept)
            && let Ok(client) = Client::greet(control, self.input.as_ref())
        {
            self.client = Some(client);
            self.input.take_if(|_| self.gives_input_away);
            self.stop_waiting();
        }
        self.copy(false, &[]);
    }

    /// Passes output on. Forgets a client that has gone.
    pub(super) fn copy(&mut self, is_stderr: bool, bytes: &[u8]) {
        self.client.take_if(|client| {
            client.outputs[usize::from(is_stderr)].1.extend_from_slice(bytes);
            client.flush().is_err()
        });
    }

    /// Sends the last output and the exit status. A client that has lost output gets no status.
    pub(super) fn finish(&mut self, status: u8) {
        for pipe in self.full_pipes() {
            if fcntl(pipe, FcntlArg::F_SETPIPE_SZ(FINAL_PIPE_BYTES)).is_err() {
                // The output stays pending.
            }
        }
        self.copy(false, &[]);
        (self.listener, self.input) = (None, None);
        let is_complete = !self.blocks_output();
        if let Some(mut client) = self.client.take().filter(|_| is_complete)
            && client.control.write_all(&[status]).is_err()
        {
            // The client has gone.
        }
    }
}

impl Client {
    fn greet(control: UnixStream, input: Option<&OwnedFd>) -> nix::Result<Self> {
        let pipe = || pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK);
        let (stdout, stderr) = (pipe()?, pipe()?);
        let fds: Vec<_> =
            [&stdout.0, &stderr.0].into_iter().chain(input).map(AsRawFd::as_raw_fd).collect();
        let (socket, rights) = (control.as_raw_fd(), [ControlMessage::ScmRights(&fds)]);
        sendmsg::<()>(socket, &[IoSlice::new(&[STARTED])], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(Self { control, outputs: [stdout.1, stderr.1].map(|pipe| (pipe, Vec::new())) })
    }

    fn flush(&mut self) -> nix::Result<()> {
        for (pipe, pending) in self.outputs.iter_mut().filter(|it| !it.1.is_empty()) {
            match nix::unistd::write(&*pipe, pending) {
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                count => drop(pending.drain(..count?)),
            }
        }
        Ok(())
    }
}
