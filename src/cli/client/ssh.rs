//! Connects to a remote daemon through the system's ssh and `skep system dial-stdio`.
//!
//! Each API connection is an ssh session, whose standard streams are one end of a socket pair. The
//! sessions share an authenticated connection (`ControlMaster`), so that a command logs in once.
//! sshd limits the sessions per connection, so a command with many concurrent streams opens
//! further connections.

use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;

use super::ssh_session;
use super::ssh_target::SshTarget;
use crate::error::{CliError, plain};

/// Concurrent sessions per connection; a further one waits. sshd's `MaxSessions` defaults to 10.
const SESSIONS_MAX: usize = 9;

/// How long a session waits for another to end, before it gets a new connection.
const SESSION_WAIT_MAX: Duration = Duration::from_secs(3);

/// The poll interval during that wait.
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Connections per command; a session that needs a further one fails.
const CONNECTIONS_MAX: usize = 16;

/// The options of every ssh process. `ControlPersist` ends the connection of a killed command. The
/// last two cancel settings that users make for interactive logins.
const OPTIONS: [&str; 6] = [
    "ControlMaster=auto",
    "ControlPersist=60",
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
];

/// The exit status of ssh for its own errors, and of a shell for an unknown command.
const SSH_FAILED: i32 = 255;
const COMMAND_NOT_FOUND: i32 = 127;

/// The ssh connections of one command to one node.
#[derive(Debug)]
pub(super) struct Ssh {
    /// The host as the user wrote it.
    url: String,
    target: SshTarget,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The control socket of each connection. Each session holds a clone, so the reference count
    /// is the number of sessions.
    connections: Vec<Arc<PathBuf>>,
    /// Why the first login failed. It is not repeated, since it may prompt for a password.
    login_error: Option<String>,
}

impl Ssh {
    /// Does not connect yet.
    pub(super) fn new(url: &str, target: SshTarget) -> Self {
        Self { url: url.to_owned(), target, state: Mutex::default() }
    }

    /// Opens a connection to the daemon.
    pub(super) fn connect(&self) -> Result<UnixStream, CliError> {
        let session = self.reserve_session().and_then(|control| {
            let mut ssh = self.command(&control, &[]);
            ssh.arg(self.target.remote_command());
            ssh_session::spawn(ssh, control).map_err(spawn_error)
        });
        session.map_err(|reason| {
            plain(format!("Cannot connect to the skep daemon at {}: {reason}", self.url))
        })
    }

    /// Closes the shared connections and all their sessions.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        for control in state.connections.drain(..) {
            let mut ssh = self.command(&control, &["-O", "exit"]);
            if ssh.stdin(Stdio::null()).output().is_err() {
                // The connection ends after `ControlPersist`.
            }
        }
    }

    /// Returns the control socket of a connection with room for another session.
    fn reserve_session(&self) -> Result<Arc<PathBuf>, String> {
        let mut state = self.state.lock();
        if let Some(error) = &state.login_error {
            return Err(error.clone());
        }
        let deadline = Instant::now() + SESSION_WAIT_MAX;
        while !state.connections.is_empty() && Instant::now() < deadline {
            let mut connections = state.connections.iter();
            if let Some(control) = connections.find(|it| Arc::strong_count(it) <= SESSIONS_MAX) {
                return Ok(Arc::clone(control));
            }
            std::thread::sleep(SESSION_POLL_INTERVAL);
        }
        if state.connections.len() >= CONNECTIONS_MAX {
            let limit = CONNECTIONS_MAX * SESSIONS_MAX;
            return Err(format!("more than {limit} concurrent streams: run this on the node"));
        }
        let control = Arc::new(control_path()?);
        let login = self.log_in(&control);
        // Also after a failure, because only the remote command may have failed.
        state.connections.push(Arc::clone(&control));
        if state.connections.len() == 1 {
            state.login_error = login.clone().err();
        }
        login.map(|()| control)
    }

    /// Opens the shared connection with an empty session, whose exit status identifies a failure.
    fn log_in(&self, control: &Path) -> Result<(), String> {
        let mut ssh = self.command(control, &[]);
        ssh.arg(self.target.remote_command()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = ssh.spawn().map_err(spawn_error)?;
        let mut start = [0; 5];
        let has_output = child
            .stdout
            .take()
            .is_some_and(|mut stdout| stdout.read(&mut start).is_ok_and(|n| n > 0));
        let status = child.wait().map_err(spawn_error)?;
        let reason = match status.code() {
            Some(COMMAND_NOT_FOUND) => "the node has no 'skep' on the PATH of ssh commands",
            // A daemon at its connection limit responds without a request.
            _ if has_output && start != *b"HTTP/" => {
                "the node prints text at login: silence its shell for non-interactive sessions"
            }
            Some(0) => return Ok(()),
            Some(SSH_FAILED) | None => "ssh failed",
            Some(_) => "'skep system dial-stdio' failed on the node",
        };
        Err(reason.to_owned())
    }

    fn command(&self, control: &Path, flags: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "-S", &control.to_string_lossy().replace('%', "%%")]).args(flags);
        ssh.args(OPTIONS.iter().flat_map(|option| ["-o", option])).args(self.target.destination());
        ssh
    }
}

fn spawn_error(error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "there is no 'ssh' on the PATH: install OpenSSH".to_owned(),
        _ => format!("cannot run ssh: {error}"),
    }
}

/// An unused path for a control socket. Only this user can access its directory, because the socket
/// lets its clients run commands on the node. `TMPDIR` may be too long for a socket address.
fn control_path() -> Result<PathBuf, String> {
    let user = nix::unistd::geteuid().as_raw();
    let runtime_dir = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    // su keeps the variable of the previous user.
    let runtime_dir = runtime_dir.filter(|dir| dir.metadata().is_ok_and(|it| it.uid() == user));
    let dir = runtime_dir.unwrap_or_else(|| "/tmp".into()).join(format!("skep-ssh-{user}"));
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    let metadata = created.and_then(|()| dir.symlink_metadata());
    let metadata = metadata.map_err(|err| format!("cannot create {}: {err}", dir.display()))?;
    if !metadata.is_dir() || metadata.uid() != user || metadata.mode() & 0o077 != 0 {
        return Err(format!(
            "{} is not a private directory of this user: remove it",
            dir.display()
        ));
    }
    // Not the process ID: a killed command may have left a connection to another node.
    let random = getrandom::u64().map_err(|err| format!("cannot get a random number: {err}"))?;
    Ok(dir.join(format!("{random:016x}")))
}
