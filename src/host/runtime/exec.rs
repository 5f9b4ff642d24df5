//! Runs a process in a running container and connects its streams, for `skep exec`.
//!
//! The process joins the container's cgroup and namespaces and is subject to its limits. Its parent
//! is a dedicated shim (`skep shim exec`). The streams are the process's own pipes or terminal,
//! with no copying in between.
//!
//! **Threads.** [`Runtime::exec`] blocks while runc runs. The returned handles are async, and all
//! waits on them are cancel-safe.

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
use skep_base::exec_protocol::{ATTACH_SOCKET, DETACH, FAILED, PROCESS_FILE, STARTED};
use skep_model::problem::Problem;
use skep_model::protocol::peer::{EXEC_BYTES_MAX, ExecRequest, WindowSize};
use skep_os::entropy;

use super::error::{IoContext, RuntimeError};
use super::rootdir::RootDir;
use super::{Runtime, bundle, caps, prepare};
use crate::fs::create_dir;

/// Timeout for `runc exec`.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);

/// Additional time for the shim to report the result.
const SHIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an exec failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The container has exited or has not started yet.
    #[error("the container is not running")]
    NotRunning,
    /// runc's error message.
    #[error("{0}")]
    Runc(String),
    /// The request is invalid or failed on this node.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

/// A running exec process.
#[derive(Debug)]
pub struct Process {
    /// Stdin, if attached. Dropping it sends EOF, except on a terminal.
    pub stdin: Option<Input>,
    /// The terminal, if one was allocated.
    pub terminal: Option<Terminal>,
    pub output: Output,
    /// The connection to the shim. Dropping it hangs up the process, unless `detach` was called.
    pub exit: ExitHandle,
}

/// A process's stdin.
#[derive(Debug)]
pub struct Input(Arc<Async<File>>);

/// The master side of a process's terminal.
#[derive(Debug)]
pub struct Terminal(Arc<Async<File>>);

/// A process's output: stdout or the terminal, and stderr.
#[derive(Debug)]
pub struct Output {
    stdout: Option<Arc<Async<File>>>,
    stderr: Option<Arc<Async<File>>>,
}

/// The control connection to the shim, which reports the exit status.
#[derive(Debug)]
pub struct ExitHandle {
    control: Async<UnixStream>,
}

/// A chunk of output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputChunk {
    /// From stdout or the terminal.
    Stdout(Vec<u8>),
    /// From stderr.
    Stderr(Vec<u8>),
}

impl Runtime {
    /// Runs a process in a task's container. A request without a command attaches to the container's
    /// first process instead.
    ///
    /// # Errors
    /// The container is not running, the request is invalid, or runc fails.
    pub fn exec(&self, request: &ExecRequest) -> Result<Process, ExecError> {
        if self.is_paused_by_user(request.task) {
            let problem = Problem::new("the container is paused")
                .mention("use", "skep unpause")
                .advise(" first");
            return Err(RuntimeError::Unavailable(problem).into());
        }
        if request.argv.is_empty() {
            return self.attach(request);
        }
        self.pauses.between(request.task, || self.exec_now(request))
    }

    /// Gets the streams from the container's shim (`shim::attachment`).
    fn attach(&self, request: &ExecRequest) -> Result<Process, ExecError> {
        let dir = &self.paths(request.task).exec;
        // The full path may be too long for a socket address.
        let connected = File::open(dir).and_then(|dir| {
            UnixStream::connect(format!("/proc/self/fd/{}/{ATTACH_SOCKET}", dir.as_raw_fd()))
        });
        let control = match connected {
            Ok(control) => control,
            Err(_) if self.is_running(request.task)? => {
                let text = "an earlier release has started the container: restart it to attach";
                return Err(RuntimeError::Unavailable(text.into()).into());
            }
            Err(_) => return Err(ExecError::NotRunning),
        };
        control.set_read_timeout(Some(SHIM_TIMEOUT)).context("read from the shim of", dir)?;
        let mut streams = wait_for_start(&control)?.into_iter();
        let mut next = || watch_stream(streams.next(), dir);
        let (stdout, stderr, input) = (next()?, next()?, next()?);
        let terminal = input.clone().filter(|_| request.tty).map(Terminal);
        terminal.iter().zip(request.window).for_each(|(it, window)| it.resize(window));
        Ok(Process {
            stdin: input.filter(|_| request.stdin).map(Input),
            terminal,
            output: Output { stdout, stderr },
            exit: ExitHandle { control: Async::new(control).context("watch the shim of", dir)? },
        })
    }

    fn exec_now(&self, request: &ExecRequest) -> Result<Process, ExecError> {
        if !self.is_running(request.task)? {
            return Err(ExecError::NotRunning);
        }
        if self.is_paused(request.task) {
            let text = "the container is paused for a volume export or copy: try again later";
            return Err(RuntimeError::Unavailable(text.into()).into());
        }
        self.restore_apparmor_profile(request.task);
        let paths = self.paths(request.task);
        let process = self.exec_process(request, &paths.exec.join("bundle"), &paths.root())?;
        let number = entropy::u128().context("generate an exec ID in", &paths.exec)?;
        let parent_dir = paths.exec.join("exec");
        create_dir(&parent_dir, 0o700).map_err(RuntimeError::from)?;
        let dir = parent_dir.join(format!("{number:032x}"));
        create_dir(&dir, 0o700).map_err(RuntimeError::from)?;
        let path = dir.join(PROCESS_FILE);
        std::fs::write(&path, process.to_string()).context("write", &path)?;
        let started = self.start_exec(request, &dir);
        if started.is_err() && std::fs::remove_dir_all(&dir).is_err() {
            // The shim has already removed it.
        }
        started
    }

    /// Builds the OCI process spec: the container's own, with the request's overrides.
    fn exec_process(
        &self,
        request: &ExecRequest,
        bundle: &Path,
        root: &Path,
    ) -> Result<Value, RuntimeError> {
        let path = bundle.join("config.json");
        let text = std::fs::read(&path).context("read", &path)?;
        let mut config: Value =
            serde_json::from_slice(&text).map_err(io::Error::from).context("read", &path)?;
        let mut process = config["process"].take();
        if let Some(invalid) =
            request.argv.iter().chain(&request.env).find(|value| value.contains('\0'))
        {
            return Err(RuntimeError::Spec(format!("a NUL byte in {invalid:?}")));
        }
        process["args"] = json!(request.argv);
        process["env"] = json!(merge_env(&process["env"], request));
        process["terminal"] = json!(request.tty);
        if let Some(WindowSize { rows, cols }) = request.window.filter(|_| request.tty) {
            process["consoleSize"] = json!({"height": rows, "width": cols});
        }
        let dir = RootDir::open(root)?;
        // Resolve the default directory again too, since the container may have replaced it with a
        // symlink.
        let workdir = match request.workdir.as_str() {
            "" => process["cwd"].as_str().unwrap_or("/"),
            request => request,
        };
        process["cwd"] = json!(prepare::workdir(workdir, &dir)?);
        if !request.user.is_empty() {
            let groups =
                config["annotations"][bundle::GROUPS_ANNOTATION].as_str().unwrap_or_default();
            let groups: Vec<String> = groups.split_terminator(':').map(str::to_owned).collect();
            let user = prepare::resolve_user(&request.user, &groups, &dir)?;
            let mut groups = vec![user.gid];
            groups.extend(user.groups.iter().filter(|gid| **gid != user.gid));
            process["user"] = json!({"uid": user.uid, "gid": user.gid, "additionalGids": groups});
        }
        let capabilities = &mut process["capabilities"];
        if request.privileged {
            let all = ["ALL".to_owned()];
            capabilities["bounding"] = json!(caps::bounding(&all, &[], self.capabilities)?);
        }
        capabilities["effective"] = capabilities["bounding"].clone();
        capabilities["permitted"] = capabilities["bounding"].clone();
        Ok(process)
    }

    fn start_exec(&self, request: &ExecRequest, dir: &Path) -> Result<Process, ExecError> {
        let (local_end, child_ends) = UnixStream::pair().context("create a socket for", dir)?;
        let mut child = Command::new(&self.config.exe)
            .args(["shim", "exec", "dir"])
            .arg(dir)
            .arg("runc")
            .arg(&self.runc.path)
            .arg("runc-root")
            .arg(&self.runc.root)
            .args(["id", &request.task.to_string(), "tty", if request.tty { "1" } else { "0" }])
            .args(["seconds", &EXEC_TIMEOUT.as_secs().to_string()])
            .env_clear()
            .env("PATH", prepare::PATH)
            .current_dir("/")
            .stdin(OwnedFd::from(child_ends))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("run the shim", &self.config.exe)?;
        let streams = Streams::new(request).context("create pipes for", dir)?;
        streams.send_to(&local_end).context("send streams to the shim of", dir)?;
        let Streams { stdin, stdout, stderr, child_ends } = streams;
        drop(child_ends);
        child.wait().context("wait for the shim", &self.config.exe)?;
        local_end
            .set_read_timeout(Some(EXEC_TIMEOUT + SHIM_TIMEOUT))
            .context("read from the shim of", dir)?;
        let terminal = wait_for_start(&local_end)?.pop();
        let open = |file| watch_stream(file, dir);
        let terminal = open(terminal)?;
        let stdin = open(stdin)?.or_else(|| terminal.clone().filter(|_| request.stdin));
        let stdout = open(stdout)?.or_else(|| terminal.clone());
        Ok(Process {
            stdin: stdin.map(Input),
            terminal: terminal.map(Terminal),
            output: Output { stdout, stderr: open(stderr)? },
            exit: ExitHandle { control: Async::new(local_end).context("watch the shim of", dir)? },
        })
    }
}

fn watch_stream(fd: Option<OwnedFd>, dir: &Path) -> Result<Option<Arc<Async<File>>>, RuntimeError> {
    let file = fd.map(|fd| Async::new(File::from(fd))).transpose();
    Ok(file.context("watch the streams of", dir)?.map(Arc::new))
}

/// The container's environment with the request's overrides.
fn merge_env(container_env: &Value, request: &ExecRequest) -> Vec<String> {
    let container_env = container_env.as_array().map_or(&[][..], Vec::as_slice);
    let mut variables: Vec<String> =
        container_env.iter().filter_map(|entry| entry.as_str().map(str::to_owned)).collect();
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    if request.tty && !variables.iter().any(|entry| name(entry) == "TERM") {
        variables.push("TERM=xterm".to_owned());
    }
    for entry in &request.env {
        variables.retain(|other| name(other) != name(entry));
        if entry.contains('=') {
            variables.push(entry.clone());
        }
    }
    variables
}

/// Both ends of the pipes of a process without a terminal.
struct Streams {
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    child_ends: Vec<OwnedFd>,
}

impl Streams {
    fn new(request: &ExecRequest) -> io::Result<Self> {
        let mut streams = Self { stdin: None, stdout: None, stderr: None, child_ends: Vec::new() };
        if request.tty {
            return Ok(streams);
        }
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let pipe = || -> io::Result<_> {
            let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
            // Lets the process open /dev/stdout after it has changed its user.
            nix::sys::stat::fchmod(&write, nix::sys::stat::Mode::from_bits_truncate(0o666))?;
            Ok((read, write))
        };
        if request.stdin {
            let (read, write) = pipe()?;
            streams.stdin = Some(write);
            streams.child_ends.push(read);
        } else {
            streams.child_ends.push(null()?);
        }
        for local_end in [&mut streams.stdout, &mut streams.stderr] {
            if request.detached {
                streams.child_ends.push(null()?);
                continue;
            }
            let (read, write) = pipe()?;
            *local_end = Some(read);
            streams.child_ends.push(write);
        }
        Ok(streams)
    }

    /// Sends the process's ends to its shim.
    fn send_to(&self, to: &UnixStream) -> io::Result<()> {
        let fds: Vec<i32> = self.child_ends.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&fds)];
        let control_messages: &[ControlMessage<'_>] = if fds.is_empty() { &[] } else { &rights };
        sendmsg::<()>(
            to.as_raw_fd(),
            &[IoSlice::new(b"x")],
            control_messages,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        Ok(())
    }
}

/// Waits for the shim to report the start. Returns the streams that it has sent.
fn wait_for_start(control: &UnixStream) -> Result<Vec<OwnedFd>, ExecError> {
    let no_response =
        |err: io::Error| RuntimeError::Shim(format!("did not respond to the exec: {err}"));
    let mut value = [0];
    let mut iov = [IoSliceMut::new(&mut value)];
    let mut space = nix::cmsg_space!([i32; 3]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(control.as_raw_fd(), &mut iov, Some(&mut space), flags)
        .map_err(|err| no_response(err.into()))?;
    let mut streams = Vec::new();
    for control_message in message.cmsgs().map_err(|err| no_response(err.into()))? {
        if let ControlMessageOwned::ScmRights(fds) = control_message {
            // SAFETY: the kernel just created these descriptors for this message; nothing else owns
            // them.
            streams.extend(fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    let received = message.bytes;
    match value[0] {
        _ if received == 0 => {
            Err(RuntimeError::Shim("exited before the exec started".to_owned()).into())
        }
        STARTED => Ok(streams),
        FAILED => {
            let mut reason = String::new();
            let mut rest = control;
            rest.read_to_string(&mut reason).map_err(no_response)?;
            Err(ExecError::Runc(reason))
        }
        other => Err(RuntimeError::Shim(format!("sent the unknown exec status {other}")).into()),
    }
}

impl Input {
    /// Writes to the process's stdin. Data is discarded once the process has closed it.
    pub async fn write(&self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match self.0.write_with(|mut file| file.write(bytes)).await {
                Ok(count) => bytes = &bytes[count..],
                Err(err) => return log::debug!("an exec process closed its stdin: {err}"),
            }
        }
    }
}

impl Terminal {
    /// Sets the window size.
    pub fn resize(&self, window: WindowSize) {
        let WindowSize { rows, cols } = window;
        let size = Winsize { ws_row: rows, ws_col: cols, ws_xpixel: 0, ws_ypixel: 0 };
        log_err!(debug, tcsetwinsize(&*self.0, size), "cannot resize a terminal");
    }
}

impl Output {
    /// Returns the next chunk, or `None` when all streams are closed.
    pub async fn next(&mut self) -> Option<OutputChunk> {
        while self.stdout.is_some() || self.stderr.is_some() {
            let (out, err) = (self.stdout.as_deref(), self.stderr.as_deref());
            let out = async { OutputChunk::Stdout(read(out).await) };
            let err = async { OutputChunk::Stderr(read(err).await) };
            match smol::future::race(out, err).await {
                OutputChunk::Stdout(bytes) if bytes.is_empty() => self.stdout = None,
                OutputChunk::Stderr(bytes) if bytes.is_empty() => self.stderr = None,
                chunk => return Some(chunk),
            }
        }
        None
    }
}

/// Reads up to [`EXEC_BYTES_MAX`] bytes. Returns an empty vector at EOF, and never resolves if
/// `file` is `None`.
async fn read(file: Option<&Async<File>>) -> Vec<u8> {
    let Some(file) = file else { return std::future::pending().await };
    let mut bytes = vec![0; EXEC_BYTES_MAX];
    // A terminal returns EIO once its last slave descriptor is closed.
    let count = file.read_with(|mut file| file.read(&mut bytes)).await.unwrap_or(0);
    bytes.truncate(count);
    bytes
}

impl ExitHandle {
    /// Waits for the exit and returns the exit code, 128 + the signal, or 255 if the shim was lost.
    pub async fn status(&self) -> i32 {
        let mut status = [u8::MAX];
        match self.control.read_with(|mut control| control.read(&mut status)).await {
            Ok(1) => i32::from(status[0]),
            Ok(_) | Err(_) => i32::from(u8::MAX),
        }
    }

    /// Detaches the process, so that it keeps running after this handle is dropped.
    pub fn detach(&self) {
        let mut control = self.control.get_ref();
        let result = control.write_all(&[DETACH]);
        log_err!(debug, result, "cannot detach an exec process that has exited");
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;

    use super::*;

    #[test]
    fn request_overrides_the_container_environment() {
        let mut request = ExecRequest {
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
        let container_env = json!(["PATH=/x", "A=1", "B=1"]);
        assert_eq!(merge_env(&container_env, &request), ["PATH=/x", "TERM=xterm", "A=2", "C="]);
        request.tty = false;
        assert_eq!(merge_env(&json!(["TERM=dumb"]), &request), ["TERM=dumb", "A=2", "C="]);
    }
}
