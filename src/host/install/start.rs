//! Starts a daemon that outlives the command that starts it, and waits until it is ready: through
//! systemd where that is process 1, otherwise as a process of its own session with a log file.
//!
//! A detached daemon reports readiness with systemd's notify protocol, on a socket that this module
//! listens on. It logs to `daemon.log` in the exec root, which is usually a tmpfs and so spares the
//! SD card. The logger limits the file's size.

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::sys::stat::Mode;
use skep_model::engine::restore::PASSPHRASE_VARIABLE;
use skep_os::entropy;

use crate::install::notify;
use crate::install::systemd::{self, SystemdError};
use crate::net::{DATA_ROOT_DEFAULT, Names};

/// The daemon's own default.
const EXEC_ROOT_DEFAULT: &str = "/run/skep";

/// A detached daemon's log, below the exec root.
pub(crate) const LOG: &str = "daemon.log";

/// Startup timeout. Replaying the log from an SD card can be slow.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval for checking that the daemon is still alive.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Size of the log tail shown when the daemon exits early.
const LOG_TAIL_BYTES: u64 = 2048;

/// Soft and hard limits on open files, as in `skep.service`.
const FILES_SOFT: u64 = 1024;
const FILES_HARD: u64 = 1_048_576;

/// Makes the OOM killer prefer containers over the daemon.
const OOM_SCORE: &[u8] = b"-500";

/// Options for starting a daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DaemonOptions {
    /// The binary.
    pub exe: PathBuf,
    /// The socket, as `unix:///run/skep/skep.sock`.
    pub host: String,
    /// The daemon's default when absent.
    pub config_file: Option<PathBuf>,
    /// The configured data root when absent.
    pub data_root: Option<PathBuf>,
    /// The daemon's default when absent.
    pub exec_root: Option<PathBuf>,
}

/// Why the daemon could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Not root.
    #[error("the daemon needs root: run this command with sudo")]
    NotRoot,
    /// systemd did not start it.
    #[error("systemd did not start it")]
    Systemd(#[source] SystemdError),
    /// A file operation in the exec root failed.
    #[error("cannot {operation} {path}", path = .path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    /// The readiness socket failed.
    #[error("cannot create the daemon's readiness socket")]
    NotifySocket(#[source] io::Error),
    /// The binary cannot be run.
    #[error("cannot run {exe}", exe = .exe.display())]
    Spawn { exe: PathBuf, source: io::Error },
    /// The daemon exited before it was ready.
    #[error("it exited with {status}: {log_tail} (log: {log})", log = .log.display())]
    Exited {
        status: ExitStatus,
        /// The tail of its log.
        log_tail: String,
        log: PathBuf,
    },
    /// The daemon is running but did not become ready in time.
    #[error(
        "it runs as process {pid} and is not ready after {} s: {log_tail} (log: {log})",
        READY_TIMEOUT.as_secs(), log = .log.display()
    )]
    NotReady {
        pid: u32,
        /// The tail of its log.
        log_tail: String,
        log: PathBuf,
    },
}

/// Starts the daemon and waits until it is ready. `data_root` is the one that it will use.
pub fn start_daemon(options: &DaemonOptions, data_root: &Path) -> Result<(), StartError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(StartError::NotRoot);
    }
    if systemd::is_booted() {
        let name = unit_name(options.data_root.as_deref());
        let enabled = enable_daemon(options, data_root);
        enabled.and_then(|()| systemd::start(&name)).map_err(StartError::Systemd)
    } else {
        start_detached(options)
    }
}

/// Makes systemd start the daemon at every boot, but not now.
pub fn enable_daemon(options: &DaemonOptions, data_root: &Path) -> Result<(), SystemdError> {
    let name = unit_name(options.data_root.as_deref());
    systemd::enable(&name, &command(options), data_root, &options.host)
}

/// Starts the daemon in a session of its own and waits until it is ready.
pub fn start_detached(options: &DaemonOptions) -> Result<(), StartError> {
    let exec_root = options.exec_root.as_deref().unwrap_or(Path::new(EXEC_ROOT_DEFAULT));
    detach(&options.exe, &command(options)[1..], exec_root)
}

/// Starts the program with these arguments in a session of its own and waits until it is ready.
pub(crate) fn detach(exe: &Path, args: &[String], exec_root: &Path) -> Result<(), StartError> {
    let failed = |operation, path: &Path| {
        let path = path.to_owned();
        move |source| StartError::File { operation, path, source }
    };
    DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(exec_root)
        .map_err(failed("create", exec_root))?;
    let log = exec_root.join(LOG);
    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(&log)
        .map_err(failed("open", &log))?;
    let log_offset = file.metadata().map_err(failed("examine", &log))?.len();
    let copy = file.try_clone().map_err(failed("open", &log))?;
    let (socket, name) = bind_notify_socket().map_err(StartError::NotifySocket)?;
    let mut daemon = detached_command(exe);
    daemon.args(args).env("NOTIFY_SOCKET", name).stdin(Stdio::null()).stdout(copy).stderr(file);
    let spawn = |source| StartError::Spawn { exe: exe.to_owned(), source };
    let child = daemon.spawn().map_err(spawn)?;
    wait_until_ready(child, &socket, &log, log_offset)
}

/// A command that runs in a session of its own, with the limits of a daemon.
pub(super) fn detached_command(exe: &Path) -> Command {
    let mut command = Command::new(exe);
    command.current_dir("/").env_remove(PASSPHRASE_VARIABLE);
    for variable in notify::VARIABLES {
        command.env_remove(variable);
    }
    // SAFETY: between fork and exec there are only system calls here, and nothing is allocated.
    unsafe {
        command.pre_exec(|| {
            set_limits();
            // The daemon and an upgrade block signals, and the child would inherit the mask.
            SigSet::empty().thread_set_mask()?;
            nix::unistd::setsid().map(|_| ()).map_err(io::Error::from)
        });
    }
    command
}

/// Applies the limits of `skep.service` as far as permitted. Containers inherit them, so they must
/// not depend on the calling shell. Runs between fork and exec.
fn set_limits() {
    let infinity = nix::libc::RLIM_INFINITY;
    for (resource, soft, hard) in [
        (Resource::RLIMIT_NOFILE, FILES_SOFT, FILES_HARD),
        (Resource::RLIMIT_NPROC, infinity, infinity),
        (Resource::RLIMIT_CORE, infinity, infinity),
    ] {
        if setrlimit(resource, soft, hard).is_ok() {
            continue;
        }
        // Root in a container may not be allowed to raise limits.
        if let Ok((_, hard)) = getrlimit(resource)
            && setrlimit(resource, soft.min(hard), hard).is_err()
        {
            // Keep the current limit.
        }
    }
    let flags = OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    let file = nix::fcntl::open(c"/proc/self/oom_score_adj", flags, Mode::empty());
    if let Ok(file) = file
        && nix::unistd::write(&file, OOM_SCORE).is_err()
    {
        // Best effort: the daemon only loses its OOM protection.
    }
}

fn wait_until_ready(
    mut child: Child,
    socket: &UnixDatagram,
    log: &Path,
    log_offset: u64,
) -> Result<(), StartError> {
    let mut waited = Duration::ZERO;
    let mut buffer = [0; 4096];
    while waited < READY_TIMEOUT {
        match socket.recv(&mut buffer) {
            Ok(len) if is_ready(&buffer[..len]) => return Ok(()),
            Ok(_) => {}
            Err(error) if is_timeout(&error) => waited += POLL_INTERVAL,
            Err(error) => return Err(StartError::NotifySocket(error)),
        }
        let exited = child.try_wait().map_err(StartError::NotifySocket)?;
        if let Some(status) = exited {
            return Err(StartError::Exited {
                status,
                log_tail: tail(log, log_offset),
                log: log.to_owned(),
            });
        }
    }
    Err(StartError::NotReady {
        pid: child.id(),
        log_tail: tail(log, log_offset),
        log: log.to_owned(),
    })
}

/// Binds a socket to a random abstract name.
fn bind_notify_socket() -> io::Result<(UnixDatagram, String)> {
    let name = format!("skep-start-{:032x}", entropy::u128()?);
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    Ok((socket, format!("@{name}")))
}

fn is_ready(message: &[u8]) -> bool {
    message.split(|byte| *byte == b'\n').any(|line| line == b"READY=1")
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}

/// What this start has written to the log, or the end of it.
pub(super) fn tail(log: &Path, log_offset: u64) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(log)?;
        let len = file.metadata()?.len();
        // If the log was rotated meanwhile, it may be shorter than `log_offset`.
        let log_offset = if log_offset > len { 0 } else { log_offset };
        file.seek(SeekFrom::Start(log_offset.max(len.saturating_sub(LOG_TAIL_BYTES))))?;
        let mut text = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut text)?;
        Ok(text)
    };
    match read() {
        Ok(text) if text.is_empty() => "no log output".to_owned(),
        Ok(text) => String::from_utf8_lossy(&text).trim().replace('\n', "; "),
        Err(error) => format!("its log cannot be read: {error}"),
    }
}

/// The binary and the arguments that differ from the daemon's defaults.
fn command(options: &DaemonOptions) -> Vec<String> {
    let mut args = vec![options.exe.display().to_string(), "daemon".to_owned()];
    for (flag, value) in [
        ("--data-root", &options.data_root),
        ("--exec-root", &options.exec_root),
        ("--config-file", &options.config_file),
    ] {
        if let Some(value) = value {
            args.extend([flag.to_owned(), value.display().to_string()]);
        }
    }
    let exec_root = options.exec_root.as_deref().unwrap_or(Path::new(EXEC_ROOT_DEFAULT));
    if options.host != format!("unix://{}/skep.sock", exec_root.display()) {
        args.extend(["-H".to_owned(), options.host.clone()]);
    }
    args
}

/// The unit name: `skep` for the default or configured data root (`None`), otherwise `skep-TAG`.
pub(crate) fn unit_name(data_root: Option<&Path>) -> String {
    match data_root {
        Some(root) if root != Path::new(DATA_ROOT_DEFAULT) => {
            format!("skep-{}", Names::new(root).tag)
        }
        Some(_) | None => "skep".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(exe: &str, root: &Path) -> DaemonOptions {
        DaemonOptions {
            exe: exe.into(),
            host: format!("unix://{}/skep.sock", root.display()),
            config_file: None,
            data_root: Some(root.join("data")),
            exec_root: Some(root.to_owned()),
        }
    }

    #[test]
    fn command_omits_default_arguments() {
        let plain = DaemonOptions {
            exe: "/usr/bin/skep".into(),
            host: "unix:///run/skep/skep.sock".to_owned(),
            config_file: None,
            data_root: None,
            exec_root: None,
        };
        assert_eq!(command(&plain), ["/usr/bin/skep", "daemon"]);
        assert_eq!(unit_name(plain.data_root.as_deref()), "skep");
        let other = DaemonOptions { host: "unix:///x.sock".to_owned(), ..plain };
        assert_eq!(command(&other), ["/usr/bin/skep", "daemon", "-H", "unix:///x.sock"]);
        let named = options("/usr/bin/skep", Path::new("/srv/two"));
        assert_eq!(command(&named).len(), 6);
        assert_ne!(unit_name(named.data_root.as_deref()), "skep");
    }

    #[test]
    fn detached_daemon_has_the_unit_limits() {
        let root = std::env::temp_dir().join(format!("skep-start-limits-{}", std::process::id()));
        std::fs::create_dir_all(&root).unwrap();
        let binary = root.join("binary");
        let script = "#!/bin/sh\nexec >&2\necho files $(ulimit -Sn) $(ulimit -Hn)\n\
                      echo oom $(cat /proc/self/oom_score_adj)\nexit 3\n";
        std::fs::write(&binary, script).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&binary, mode).unwrap();
        let message = start_detached(&options(binary.to_str().unwrap(), &root)).unwrap_err();
        let message = message.to_string();
        std::fs::remove_dir_all(&root).unwrap();
        // Some hosts do not let even root raise the limit or lower the score.
        let hard_limit = ["-c", "ulimit -Hn 1048576 2>/dev/null; ulimit -Hn"];
        let hard_limit = Command::new("sh").args(hard_limit).output().unwrap();
        let hard_limit = String::from_utf8(hard_limit.stdout).unwrap();
        assert!(message.contains(&format!("files 1024 {};", hard_limit.trim())), "{message}");
        let lower = "echo -500 2>/dev/null >/proc/self/oom_score_adj";
        let lower = Command::new("sh").args(["-c", lower]).stderr(Stdio::null()).status();
        assert_eq!(message.contains("oom -500"), lower.unwrap().success(), "{message}");
    }

    #[test]
    fn early_exit_error_includes_the_log() {
        let root = std::env::temp_dir().join(format!("skep-start-{}", std::process::id()));
        let binary = root.join("binary");
        std::fs::create_dir_all(&root).unwrap();
        std::fs::write(&binary, "#!/bin/sh\necho no luck today >&2\nexit 3\n").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&binary, mode).unwrap();
        let error = start_detached(&options(binary.to_str().unwrap(), &root)).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("exit status: 3: no luck today"), "{text}");
        let missing = start_detached(&options("/nonexistent/skep", &root)).unwrap_err();
        assert!(matches!(missing, StartError::Spawn { .. }));
        std::fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn ready_is_a_line_of_its_own() {
        assert!(is_ready(b"STATUS=x\nREADY=1\n"));
        assert!(!is_ready(b"STATUS=READY=1\n") && !is_ready(b""));
    }
}
