//! A process that a user runs in a running container, with its streams: `skep exec`.
//!
//! It is in the container's cgroup and namespaces, as what the container itself has started, and is
//! bounded by its limits. A shim of its own (`skep shim exec`) is its parent. The streams are the
//! process's own pipes, or its terminal: nothing copies in between.
//!
//! **Threads.** [`Runtime::exec`] blocks while runc works. What it gives is used on a loop; every
//! wait may be dropped and begun anew, and loses nothing.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_io::Async;
use nix::fcntl::OFlag;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::{Value, json};

use super::error::{Doing, RuntimeError};
use super::overlay::make_dir;
use super::rootdir::RootDir;
use super::{Runtime, bundle, caps, prepare};
use crate::base::exec_words::{FAILED, KEEP, PROCESS, STARTED};
use crate::host::entropy;
use crate::model::peer::{AskedExec, EXEC_BYTES_MAX, Window};

/// How long `runc exec` may take.
const LIMIT: Duration = Duration::from_secs(30);

/// How much longer its shim may take to say so.
const SHIM_LIMIT: Duration = Duration::from_secs(5);

/// Why there is no process.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The container has ended, or is not started yet.
    #[error("the container is not running")]
    NotRunning,
    /// runc's words.
    #[error("{0}")]
    Runc(String),
    /// What was asked for cannot be, or this node cannot do it.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

/// The process that runs.
#[derive(Debug)]
pub struct Process {
    /// Its standard input, where it has one. Dropped, that is over, but for a terminal's.
    pub stdin: Option<Input>,
    /// Its terminal, where it has one.
    pub terminal: Option<Terminal>,
    /// What it prints.
    pub output: Output,
    /// Its shim. Dropped, the process is hung up, unless it was told to keep it.
    pub end: End,
}

/// Where a process reads.
#[derive(Debug)]
pub struct Input(Arc<Async<File>>);

/// What a process takes for a terminal.
#[derive(Debug)]
pub struct Terminal(Arc<Async<File>>);

/// What a process writes: standard output or its terminal, and standard error.
#[derive(Debug)]
pub struct Output {
    stdout: Option<Arc<Async<File>>>,
    stderr: Option<Arc<Async<File>>>,
}

/// How a process ends.
#[derive(Debug)]
pub struct End {
    control: Async<UnixStream>,
}

/// A piece of output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Of standard output, or of the terminal.
    Out(Vec<u8>),
    /// Of standard error.
    Err(Vec<u8>),
}

impl Runtime {
    /// Runs a process in a task's container.
    ///
    /// # Errors
    /// When the container does not run, what is asked for cannot be, or runc says no.
    pub fn exec(&self, asked: &AskedExec) -> Result<Process, ExecError> {
        if !self.still_runs(asked.task)? {
            return Err(ExecError::NotRunning);
        }
        let places = self.places(asked.task);
        let process = self.exec_process(asked, &places.exec.join("bundle"), &places.root())?;
        let number = entropy::u128().doing("make a number for a process in", &places.exec)?;
        let above = places.exec.join("exec");
        make_dir(&above, 0o700)?;
        let dir = above.join(format!("{number:032x}"));
        make_dir(&dir, 0o700)?;
        let path = dir.join(PROCESS);
        std::fs::write(&path, process.to_string()).doing("write", &path)?;
        let started = self.start_exec(asked, &dir);
        if started.is_err() && std::fs::remove_dir_all(&dir).is_err() {
            // Its shim has done so.
        }
        started
    }

    /// What runc is told: the container's own process, changed as was asked.
    fn exec_process(
        &self,
        asked: &AskedExec,
        bundle: &Path,
        root: &Path,
    ) -> Result<Value, RuntimeError> {
        let path = bundle.join("config.json");
        let text = std::fs::read(&path).doing("read", &path)?;
        let mut config: Value =
            serde_json::from_slice(&text).map_err(io::Error::from).doing("read", &path)?;
        let mut process = config["process"].take();
        if let Some(bad) = asked.argv.iter().chain(&asked.env).find(|word| word.contains('\0')) {
            return Err(RuntimeError::Spec(format!("a NUL byte in {bad:?}")));
        }
        process["args"] = json!(asked.argv);
        process["env"] = json!(env(&process["env"], asked));
        process["terminal"] = json!(asked.tty);
        if let Some(Window { rows, cols }) = asked.window.filter(|_| asked.tty) {
            process["consoleSize"] = json!({"height": rows, "width": cols});
        }
        let dir = RootDir::open(root)?;
        // The container's own, too: what runs there may have put a link in its place since.
        let workdir = match asked.workdir.as_str() {
            "" => process["cwd"].as_str().unwrap_or("/"),
            asked => asked,
        };
        process["cwd"] = json!(prepare::workdir(workdir, &dir)?);
        if !asked.user.is_empty() {
            let groups = config["annotations"][bundle::GROUPS].as_str().unwrap_or_default();
            let groups: Vec<String> = groups.split_terminator(':').map(str::to_owned).collect();
            let user = prepare::user_of(&asked.user, &groups, &dir)?;
            let mut groups = vec![user.gid];
            groups.extend(user.groups.iter().filter(|gid| **gid != user.gid));
            process["user"] = json!({"uid": user.uid, "gid": user.gid, "additionalGids": groups});
        }
        let capabilities = &mut process["capabilities"];
        if asked.privileged {
            let all = ["ALL".to_owned()];
            capabilities["bounding"] = json!(caps::bounding(&all, &[], self.capabilities)?);
        }
        let is_root = process["user"]["uid"] == 0;
        let capabilities = &mut process["capabilities"];
        let bounding = capabilities["bounding"].clone();
        let effective = if is_root || asked.privileged { bounding } else { json!([]) };
        capabilities["effective"] = effective.clone();
        capabilities["permitted"] = effective;
        Ok(process)
    }

    fn start_exec(&self, asked: &AskedExec, dir: &Path) -> Result<Process, ExecError> {
        let (own, theirs) = UnixStream::pair().doing("make a socket for", dir)?;
        let mut child = Command::new(&self.config.exe)
            .args(["shim", "exec", "dir"])
            .arg(dir)
            .arg("runc")
            .arg(&self.runc.path)
            .arg("runc-root")
            .arg(&self.runc.root)
            .args(["id", &asked.task.to_string(), "tty", if asked.tty { "1" } else { "0" }])
            .args(["seconds", &LIMIT.as_secs().to_string()])
            .env_clear()
            .env("PATH", prepare::PATH)
            .current_dir("/")
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .doing("run the shim", &self.config.exe)?;
        let streams = Streams::new(asked).doing("make pipes for", dir)?;
        streams.give(&own).doing("give streams to the shim of", dir)?;
        let Streams { stdin, stdout, stderr, theirs } = streams;
        drop(theirs);
        child.wait().doing("wait for the shim", &self.config.exe)?;
        own.set_read_timeout(Some(LIMIT + SHIM_LIMIT)).doing("hear the shim of", dir)?;
        let terminal = hear_start(&own)?;
        let open = |file: Option<OwnedFd>| -> Result<Option<Arc<Async<File>>>, RuntimeError> {
            let file = file.map(|file| Async::new(File::from(file))).transpose();
            Ok(file.doing("watch the streams of", dir)?.map(Arc::new))
        };
        let terminal = open(terminal)?;
        let stdin = open(stdin)?.or_else(|| terminal.clone().filter(|_| asked.stdin));
        let stdout = open(stdout)?.or_else(|| terminal.clone());
        Ok(Process {
            stdin: stdin.map(Input),
            terminal: terminal.map(Terminal),
            output: Output { stdout, stderr: open(stderr)? },
            end: End { control: Async::new(own).doing("watch the shim of", dir)? },
        })
    }
}

/// The container's environment with what was asked for on top.
fn env(of_container: &Value, asked: &AskedExec) -> Vec<String> {
    let of_container = of_container.as_array().map_or(&[][..], Vec::as_slice);
    let mut env: Vec<String> =
        of_container.iter().filter_map(|entry| entry.as_str().map(str::to_owned)).collect();
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    if asked.tty && !env.iter().any(|entry| name(entry) == "TERM") {
        env.push("TERM=xterm".to_owned());
    }
    for entry in &asked.env {
        env.retain(|other| name(other) != name(entry));
        if entry.contains('=') {
            env.push(entry.clone());
        }
    }
    env
}

/// Pipes of a process without a terminal; our ends and its own.
struct Streams {
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    theirs: Vec<OwnedFd>,
}

impl Streams {
    fn new(asked: &AskedExec) -> io::Result<Self> {
        let mut streams = Self { stdin: None, stdout: None, stderr: None, theirs: Vec::new() };
        if asked.tty {
            return Ok(streams);
        }
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let pipe = || -> io::Result<_> {
            let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
            // Lets the process open /dev/stdout after it has changed its user.
            nix::sys::stat::fchmod(&write, nix::sys::stat::Mode::from_bits_truncate(0o666))?;
            Ok((read, write))
        };
        if asked.stdin {
            let (read, write) = pipe()?;
            streams.stdin = Some(write);
            streams.theirs.push(read);
        } else {
            streams.theirs.push(null()?);
        }
        for own in [&mut streams.stdout, &mut streams.stderr] {
            if asked.detached {
                streams.theirs.push(null()?);
                continue;
            }
            let (read, write) = pipe()?;
            *own = Some(read);
            streams.theirs.push(write);
        }
        Ok(streams)
    }

    /// Sends the process's ends to its shim.
    fn give(&self, to: &UnixStream) -> io::Result<()> {
        let fds: Vec<i32> = self.theirs.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&fds)];
        let with: &[ControlMessage<'_>] = if fds.is_empty() { &[] } else { &rights };
        sendmsg::<()>(to.as_raw_fd(), &[IoSlice::new(b"x")], with, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }
}

/// Waits for the shim's first word: the process runs, with this terminal if it has one.
fn hear_start(control: &UnixStream) -> Result<Option<OwnedFd>, ExecError> {
    let silent = |err: io::Error| RuntimeError::Shim(format!("of a new process is silent: {err}"));
    let mut word = [0];
    let mut iov = [IoSliceMut::new(&mut word)];
    let mut space = nix::cmsg_space!([i32; 1]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(control.as_raw_fd(), &mut iov, Some(&mut space), flags)
        .map_err(|err| silent(err.into()))?;
    let mut terminal = None;
    for given in message.cmsgs().map_err(|err| silent(err.into()))? {
        if let ControlMessageOwned::ScmRights(fds) = given {
            // SAFETY: the kernel just made the descriptors for this message; nothing else owns them.
            terminal = fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).next();
        }
    }
    let heard = message.bytes;
    match word[0] {
        _ if heard == 0 => {
            Err(RuntimeError::Shim("of a new process ended at once".to_owned()).into())
        }
        STARTED => Ok(terminal),
        FAILED => {
            let mut why = String::new();
            let mut rest = control;
            rest.read_to_string(&mut why).map_err(silent)?;
            Err(ExecError::Runc(why))
        }
        other => {
            Err(RuntimeError::Shim(format!("of a new process said {other}, which is no word"))
                .into())
        }
    }
}

impl Input {
    /// Gives bytes to the process. Those that it does not read any more are dropped.
    pub async fn write(&self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match self.0.write_with(|mut file| file.write(bytes)).await {
                Ok(count) => bytes = &bytes[count..],
                Err(err) => return log::debug!("a process reads no more: {err}"),
            }
        }
    }
}

impl Terminal {
    /// Tells it how large it is.
    pub fn resize(&self, window: Window) {
        let Window { rows, cols } = window;
        let size = Winsize { ws_row: rows, ws_col: cols, ws_xpixel: 0, ws_ypixel: 0 };
        if let Err(err) = tcsetwinsize(&*self.0, size) {
            log::debug!("cannot resize a terminal: {err}");
        }
    }
}

impl Output {
    /// The next piece; none when all streams are closed.
    pub async fn next(&mut self) -> Option<Piece> {
        while self.stdout.is_some() || self.stderr.is_some() {
            let (out, err) = (self.stdout.as_deref(), self.stderr.as_deref());
            let out = async { Piece::Out(read(out).await) };
            let err = async { Piece::Err(read(err).await) };
            match smol::future::race(out, err).await {
                Piece::Out(bytes) if bytes.is_empty() => self.stdout = None,
                Piece::Err(bytes) if bytes.is_empty() => self.stderr = None,
                piece => return Some(piece),
            }
        }
        None
    }
}

/// What is there, at most [`EXEC_BYTES_MAX`]; nothing at the end. Never ends for no file.
async fn read(file: Option<&Async<File>>) -> Vec<u8> {
    let Some(file) = file else { return std::future::pending().await };
    let mut bytes = vec![0; EXEC_BYTES_MAX];
    // A terminal whose last user has gone says EIO.
    let count = file.read_with(|mut file| file.read(&mut bytes)).await.unwrap_or(0);
    bytes.truncate(count);
    bytes
}

impl End {
    /// Waits for the process's end: its status, or 128 + the signal; 255 when its shim was lost.
    pub async fn status(&self) -> i32 {
        let mut status = [u8::MAX];
        match self.control.read_with(|mut control| control.read(&mut status)).await {
            Ok(1) => i32::from(status[0]),
            Ok(_) | Err(_) => i32::from(u8::MAX),
        }
    }

    /// From now on the process runs whoever is gone.
    pub fn keep(&self) {
        let mut control = self.control.get_ref();
        if let Err(err) = control.write_all(&[KEEP]) {
            log::debug!("a process cannot be kept, it has ended: {err}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TaskId;

    #[test]
    fn the_containers_environment_with_what_was_asked_for() {
        let mut asked = AskedExec {
            task: TaskId::new(1),
            argv: vec!["sh".to_owned()],
            env: vec!["A=2".to_owned(), "B".to_owned(), "C=".to_owned()],
            user: String::new(),
            workdir: String::new(),
            privileged: false,
            tty: true,
            window: None,
            stdin: true,
            detached: false,
        };
        let of_container = json!(["PATH=/x", "A=1", "B=1"]);
        assert_eq!(env(&of_container, &asked), ["PATH=/x", "TERM=xterm", "A=2", "C="]);
        asked.tty = false;
        assert_eq!(env(&json!(["TERM=dumb"]), &asked), ["TERM=dumb", "A=2", "C="]);
    }
}
