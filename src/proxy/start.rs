//! Starts the proxy process: parses arguments, detaches, locks the exec root and sets limits.
//!
//! With `--detach` the process forks, and the parent exits once the child is listening or has
//! failed. The daemon thus learns the result from the exit status, and no zombie is left.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use argh::{ArgsInfo, FromArgs};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::sys::stat::Mode;
use nix::unistd::{ForkResult, dup2_stderr, dup2_stdin, dup2_stdout, fork, pipe2, setsid};
use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_base::sync::Mutex;
use skep_host::flag_help;
use skep_host::net::Names;
use skep_model::protocol::control::{BUILD_CHARS_MAX, PortError};
use skep_model::protocol::route::{
    Backend, LISTENERS_MAX, ListenKey, Listener, RouteError, Source,
};
use skep_model::service::{Protocol, PublishMode};
use skep_os::code_lock::lock_used_code;
use skep_os::log_repeats::Repeats;
use skep_os::seqpacket::{ControlError, Deadline, listen_at};

use crate::context::{Context, Limits};
use crate::control::Control;
use crate::dns::Dns;
use crate::engine::Engine;
use crate::limit_warning::FLOWS_MAX;
use crate::net::pump::PIPES_MAX;
use crate::redirect::Redirect;

/// Default limit on UDP sessions.
const SESSIONS_MAX: usize = 8_192;

/// Descriptors reserved for everything but flows, sessions, listeners and pipes.
const SPARE_DESCRIPTORS: usize = 128;

/// How long the old proxy may take to hand over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum log output of one process.
const LOG_BYTES_MAX: usize = 64 * 1024;

/// The OOM killer takes the daemon and the shims first, because they can be restarted.
const OOM_SCORE_ADJ: &str = "-950";

/// Serve published ports and traffic between tasks. Started by the daemon.
#[derive(FromArgs, ArgsInfo, Debug)]
#[argh(name = "proxy")]
struct Args {
    /// path of the control socket, in the exec root
    #[argh(option)]
    control: PathBuf,

    /// the daemon's data root; enables forwarding between its tasks
    #[argh(option)]
    data_root: Option<PathBuf>,

    /// address on which to accept other nodes (default: all)
    #[argh(option)]
    tunnel_ip: Option<IpAddr>,

    /// file that lists the host's DNS servers
    #[argh(option, default = "PathBuf::from(\"/etc/resolv.conf\")")]
    resolv_conf: PathBuf,

    /// name of this build
    #[argh(option, default = "env!(\"CARGO_PKG_VERSION\").to_owned()")]
    build: String,

    /// take over the sockets of the running proxy
    #[argh(switch)]
    takeover: bool,

    /// run in the background once listening
    #[argh(switch)]
    detach: bool,

    /// cgroup.procs file of a cgroup to join (repeat for each hierarchy)
    #[argh(option)]
    cgroup: Vec<PathBuf>,

    /// log file for --detach (default: discard messages)
    #[argh(option)]
    log: Option<PathBuf>,

    /// initial route, [IP:]PORT[/udp]=IP:PORT[,IP:PORT...] (repeatable)
    #[argh(option, from_str_fn(parse_route))]
    route: Vec<Listener>,

    /// maximum concurrent TCP connections
    #[argh(option, default = "FLOWS_MAX")]
    max_flows: usize,

    /// maximum concurrent UDP clients
    #[argh(option, default = "SESSIONS_MAX")]
    max_sessions: usize,
}

/// An error that stops the proxy.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("cannot {operation}")]
    Syscall { operation: &'static str, source: Errno },
    #[error("cannot use {path}")]
    File { path: PathBuf, source: std::io::Error },
    #[error("another proxy already serves {0}")]
    Locked(PathBuf),
    #[error("cannot open the control socket")]
    Control(#[source] ControlError),
    #[error("cannot take over from the running proxy")]
    TakeOver(#[source] ControlError),
    #[error("invalid --route")]
    Route(#[source] RouteError),
    #[error("{0}")]
    Port(PortError),
    #[error("--build is longer than {BUILD_CHARS_MAX} characters")]
    Build,
    #[error("--max-flows and --max-sessions must be at least 1")]
    Limits,
}

/// Runs `skep proxy` with the `arguments` that follow the subcommand.
pub fn run(arguments: &[&str]) -> ExitCode {
    let args = match Args::from_args(&["skep proxy"], arguments) {
        Ok(mut args) => {
            // Detaching changes the working directory.
            for path in [Some(&mut args.control), args.log.as_mut()].into_iter().flatten() {
                if let Ok(absolute) = std::path::absolute(&*path) {
                    *path = absolute;
                }
            }
            args
        }
        Err(early) => {
            if early.status.is_err() {
                print_error(&early.output);
                return ExitCode::from(125);
            }
            let help = flag_help::render("skep proxy", &Args::get_args_info());
            return match std::io::stdout().write_all(help.as_bytes()) {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::FAILURE,
            };
        }
    };
    // The daemon blocks the signals it waits for, and children inherit that: a proxy with SIGTERM
    // blocked would delay the host's shutdown for 90 s.
    if let Err(e) = SigSet::empty().thread_set_mask() {
        print_error(&error_chain::format(&StartError::Syscall {
            operation: "unblock signals",
            source: e,
        }));
        return ExitCode::FAILURE;
    }
    let result = if args.detach { detach(&args) } else { serve(&args, || {}) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            print_error(&error_chain::format(&e));
            ExitCode::FAILURE
        }
    }
}

/// Forks. The parent returns once the child is listening, and exits if the child fails.
fn detach(args: &Args) -> Result<(), StartError> {
    // SAFETY: this process has used only the standard streams so far.
    // musl has no wrapper for this system call.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) };
    let (mut reader, writer) = {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC).map_err(syscall_error("create a pipe"))?;
        (std::fs::File::from(reader), std::fs::File::from(writer))
    };
    // SAFETY: the process has one thread.
    match unsafe { fork() }.map_err(syscall_error("fork"))? {
        ForkResult::Parent { .. } => {
            drop(writer);
            let mut text = String::new();
            reader.read_to_string(&mut text).map_err(file_error(Path::new("the child's pipe")))?;
            if text == READY {
                return Ok(());
            }
            print_error(&text);
            // SAFETY: `_exit` runs no cleanup, which could affect resources shared with the child.
            unsafe { libc::_exit(1) }
        }
        ForkResult::Child => {
            drop(reader);
            let mut pending = Some(writer);
            let ready = || {
                // The previous proxy is already draining, so keep serving even if this fails.
                if let Some(mut writer) = pending.take()
                    && let Err(e) = writer.write_all(READY.as_bytes())
                {
                    log::warn!("cannot report readiness to the daemon: {e}");
                }
            };
            if let Err(e) = daemonize(args).and_then(|()| serve(args, ready)) {
                let text = error_chain::format(&e);
                log::error!("{text}");
                if let Some(mut writer) = pending
                    && let Err(e) = writer.write_all(text.as_bytes())
                {
                    log::error!("cannot report the failure to the daemon: {e}");
                }
                return Err(e);
            }
            Ok(())
        }
    }
}

const READY: &str = "ready";

/// Starts a new session, redirects the standard streams and changes to the root directory.
fn daemonize(args: &Args) -> Result<(), StartError> {
    setsid().map_err(syscall_error("start a session"))?;
    let null = open("/dev/null", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())
        .map_err(syscall_error("open /dev/null"))?;
    let flags = OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_CREAT | OFlag::O_CLOEXEC;
    let log = match &args.log {
        Some(path) => open(path, flags, Mode::S_IRUSR | Mode::S_IWUSR)
            .map_err(|errno| StartError::File { path: path.clone(), source: errno.into() })?,
        None => null.try_clone().map_err(file_error(Path::new("/dev/null")))?,
    };
    dup2_stdin(&null).map_err(syscall_error("redirect stdin"))?;
    dup2_stdout(&null).map_err(syscall_error("redirect stdout"))?;
    dup2_stderr(&log).map_err(syscall_error("redirect stderr"))?;
    nix::unistd::chdir("/").map_err(syscall_error("change to the root directory"))
}

/// Runs the proxy until it is shut down. Calls `ready` once it is listening.
fn serve(args: &Args, ready: impl FnOnce()) -> Result<(), StartError> {
    if args.build.chars().count() > BUILD_CHARS_MAX {
        return Err(StartError::Build);
    }
    if args.max_flows == 0 || args.max_sessions == 0 {
        return Err(StartError::Limits);
    }
    // This fails only in tests, which install their own logger.
    if log::set_logger(&LOGGER).is_ok() {
        log::set_max_level(log::LevelFilter::Warn);
    }
    for path in &args.cgroup {
        std::fs::write(path, "0").map_err(file_error(path))?;
    }
    let result = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    log_err!(debug, result, "cannot set oom_score_adj");
    lock_used_code();
    let mut cx =
        Context::new(raise_limits(args)?).map_err(syscall_error("create an epoll instance"))?;
    cx.tunnel_ip = args.tunnel_ip;
    let redirect = Redirect::new(&mut cx, args.data_root.as_deref().map(Names::new));
    let dns = Dns::new(args.resolv_conf.clone());
    let deadline = Deadline::after(TAKEOVER_TIMEOUT);
    let (control, inherited) = if args.takeover {
        let (control, inherited) = Control::take_over(&args.control, &args.build, deadline)
            .map_err(StartError::TakeOver)?;
        (control, Some(inherited))
    } else {
        (Control::new(&args.build, lock(&args.control)?), None)
    };
    let mut engine = Engine::new(cx, control, redirect, dns, inherited);
    if !args.route.is_empty() {
        // These routes apply until the daemon sends a table.
        let applied = engine.add_listeners(&args.route).map_err(StartError::Route)?;
        if let Some(error) = applied.errors.first() {
            return Err(StartError::Port(*error));
        }
    }
    let listener = listen_at(&args.control).map_err(StartError::Control)?;
    engine
        .listen(listener, &args.control, deadline)
        .map_err(syscall_error("poll the control socket"))?;
    ready();
    engine.run().map_err(syscall_error("wait for events"))
}

fn parse_route(text: &str) -> Result<Listener, String> {
    let invalid =
        || format!("invalid route {text:?}: expected [IP:]PORT[/udp]=IP:PORT[,IP:PORT...]");
    let (left, right) = text.split_once('=').ok_or_else(invalid)?;
    let (address, protocol) = match left.split_once('/') {
        None | Some((_, "tcp")) => (left.trim_end_matches("/tcp"), Protocol::Tcp),
        Some((address, "udp")) => (address, Protocol::Udp),
        Some(_) => return Err(invalid()),
    };
    let key = match address.parse::<u16>() {
        Ok(port) => ListenKey::any(port, protocol),
        Err(_) => {
            let addr: SocketAddr = address.parse().map_err(|_error| invalid())?;
            ListenKey { ip: Some(addr.ip()), port: addr.port(), protocol }
        }
    };
    let mut backends = Vec::new();
    for (number, addr) in (1u128..).zip(right.split(',')) {
        let addr = addr.parse().map_err(|_error| invalid())?;
        backends.push(Backend { task: TaskId::new(number), addr, node: None });
    }
    Ok(Listener { key, mode: PublishMode::Ingress, source: Source::Gateway, backends })
}

/// Locks the exec root. Fails if another proxy holds the lock.
fn lock(control: &Path) -> Result<OwnedFd, StartError> {
    let path = control.with_extension("lock");
    let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_CLOEXEC;
    let fd = open(&path, flags, Mode::S_IRUSR | Mode::S_IWUSR)
        .map_err(|errno| StartError::File { path: path.clone(), source: errno.into() })?;
    // SAFETY: the descriptor is open. The lock belongs to the open file, so that it is handed over
    // with the descriptor; nix's own lock type would release it when it is dropped.
    let result = unsafe { libc::flock(fd.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) };
    match Errno::result(result) {
        Ok(_) => Ok(fd),
        Err(Errno::EWOULDBLOCK) => Err(StartError::Locked(control.to_owned())),
        Err(errno) => Err(StartError::File { path, source: errno.into() }),
    }
}

/// Raises the descriptor limit as needed, and lowers the flow limit to fit what is granted.
fn raise_limits(args: &Args) -> Result<Limits, StartError> {
    let fixed = LISTENERS_MAX + 2 * PIPES_MAX + SPARE_DESCRIPTORS;
    let needed = (2 * args.max_flows + args.max_sessions + fixed) as u64;
    let (soft, hard) =
        getrlimit(Resource::RLIMIT_NOFILE).map_err(syscall_error("read the descriptor limit"))?;
    let mut granted = soft;
    if soft < needed {
        for (soft, hard) in [(needed, hard.max(needed)), (hard, hard)] {
            if setrlimit(Resource::RLIMIT_NOFILE, soft, hard).is_ok() {
                granted = soft;
                break;
            }
        }
    }
    let granted = usize::try_from(granted).unwrap_or(usize::MAX);
    let flows = granted.saturating_sub(args.max_sessions + fixed) / 2;
    Ok(Limits { flows: args.max_flows.min(flows.max(16)), sessions: args.max_sessions })
}

fn syscall_error(operation: &'static str) -> impl Fn(Errno) -> StartError {
    move |source| StartError::Syscall { operation, source }
}

fn file_error(path: &Path) -> impl Fn(std::io::Error) -> StartError {
    move |source| StartError::File { path: path.to_owned(), source }
}

fn print_error(text: &str) {
    let line = format!("{}\n", text.trim_end());
    if std::io::stderr().write_all(line.as_bytes()).is_err() {
        // There is nowhere else to report this.
    }
}

/// Writes warnings and errors to stderr, up to [`LOG_BYTES_MAX`].
#[derive(Debug)]
struct Logger {
    written: AtomicUsize,
    repeats: Mutex<Repeats>,
}

static LOGGER: Logger =
    Logger { written: AtomicUsize::new(0), repeats: Mutex::new(Repeats::new()) };

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::Level::Warn
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let text = format!("proxy {}: {}", std::process::id(), record.args());
        let now = std::time::Instant::now();
        let Some(text) = self.repeats.lock().filter(now, record.level(), text) else { return };
        if self.written.fetch_add(text.len(), Ordering::Relaxed) < LOG_BYTES_MAX {
            print_error(&text);
        }
    }

    fn flush(&self) {}
}
