//! `skep shim`: the process that supervises one container.
//!
//! It becomes the subreaper, runs `runc create` and `runc start`, holds the container's standard
//! streams, reaps it, writes the log and the exit record, and outlives the daemon. It is a
//! single-threaded poll loop. Restarts, timeouts and removal are the daemon's decisions. The
//! exception is a container that must not run twice: the shim stops it when the node's lease
//! expires (`lease.rs`), because the daemon may be dead or hung.
//!
//! Invariants:
//! - The shim holds the lock passed as standard input until it exits, so acquiring the lock proves
//!   that no shim is running.
//! - The container's first process is the shim's child until it is reaped, so a signal never
//!   reaches another process.
//! - After the container exits, the shim stays until the exit record is durable.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "fork, exec, wait and raw file descriptors")]

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::str::FromStr;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use skep_base::id::TaskId;

mod api_relay;
mod attachment;
mod child;
mod clients;
mod container;
mod exec;
pub mod init;
mod lease;
mod leftovers;
mod log;
mod probe;
mod reap;
mod record;
mod thaw;

/// The soft limit of open files that containers get, as in `skep.service`.
const NOFILE_SOFT_LIMIT: u64 = 1024;

/// The arguments of `skep shim KEY VALUE KEY VALUE…`. Standard input is the lock. The shim writes
/// `ready` or an error to standard output.
#[derive(Debug)]
struct Args {
    task: TaskId,
    /// The task's directory under the exec root, with the bundle, socket and runc's log.
    dir: PathBuf,
    runc: PathBuf,
    runc_root: PathBuf,
    /// Where the exit record goes.
    record: PathBuf,
    log: Option<PathBuf>,
    log_max_bytes: u64,
    log_max_files: u32,
    /// The file of the container's memory cgroup with a line `oom_kill N`.
    oom: Option<PathBuf>,
    tty: bool,
    /// Without a terminal, standard input blocks instead of reporting the end of the file.
    open_stdin: bool,
    /// A client is about to attach.
    awaits_client: bool,
    /// The cgroup whose processes are killed when the first process exits.
    kill_cgroup: Option<PathBuf>,
    /// `None` if the container keeps running while its node is disconnected.
    lease: Option<lease::LeaseConfig>,
    /// The API sockets that the container mounts.
    api_sockets: Vec<api_relay::ApiSocket>,
    /// How long `runc create` and `runc start` may take.
    create_timeout: Duration,
    start_timeout: Duration,
}

/// A shim startup error. The daemon shows it to the user.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("cannot start the shim: bad argument {0:?}")]
    Argument(OsString),
    #[error("cannot start the shim: missing argument {0}")]
    Missing(&'static str),
    #[error("cannot start the shim: {operation}: {source}")]
    System { operation: &'static str, source: nix::errno::Errno },
}

/// Runs the `skep shim` subcommand with the arguments after it. A container's shim calls
/// `lock_code` once it has forked, because it must forward logs and enforce its lease even while
/// memory is short.
pub fn run(args: impl IntoIterator<Item = OsString>, lock_code: fn()) -> ExitCode {
    let mut args = args.into_iter().peekable();
    if args.next_if(|arg| arg == "exec").is_some() {
        return exec::run(args);
    }
    if args.next_if(|arg| arg == "probe").is_some() {
        return probe::run(args);
    }
    if args.next_if(|arg| arg == "thaw").is_some() {
        return thaw::run(args);
    }
    match set_up(args) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(container)) => {
            lock_code();
            container.run()
        }
        Err(err) => {
            report_to_daemon(&err.to_string());
            ExitCode::FAILURE
        }
    }
}

/// Lowers the soft limit of open files, which the daemon raised, to the usual value that programs
/// in containers expect. The hard limit stays the daemon's.
fn lower_nofile_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, NOFILE_SOFT_LIMIT.min(hard), hard)
}

/// Writes `text` to the process that started the shim, if it is still there.
fn report_to_daemon(text: &str) {
    let mut out = std::io::stdout().lock();
    if out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_err() {
        // The daemon has exited. Its successor queries the socket instead.
    }
}

fn context(operation: &'static str) -> impl Fn(nix::errno::Errno) -> SetupError {
    move |source| SetupError::System { operation, source }
}

/// Daemonizes and returns a signalfd for the loop. Returns `None` in the parent process, which
/// should exit.
fn daemonize() -> Result<Option<SignalFd>, SetupError> {
    lower_nofile_limit().map_err(context("set the limit of open files"))?;
    close_inherited().map_err(context("close inherited descriptors"))?;
    // SAFETY: the process is single-threaded, so the child can continue normally.
    match unsafe { nix::unistd::fork() }.map_err(context("fork"))? {
        nix::unistd::ForkResult::Parent { .. } => return Ok(None),
        nix::unistd::ForkResult::Child => {}
    }
    nix::unistd::setsid().map_err(context("start a session"))?;
    nix::unistd::chdir("/").map_err(context("change to /"))?;
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    nix::sys::prctl::set_child_subreaper(true).map_err(context("become subreaper"))?;
    if let Err(err) = std::fs::write("/proc/self/oom_score_adj", "-999") {
        // Best effort: some sandboxes forbid this.
        drop(err);
    }
    reset_signals();
    block_signals().map(Some).map_err(context("set up signals"))
}

fn open_null() -> Result<OwnedFd, SetupError> {
    let flags = nix::fcntl::OFlag::O_RDWR | nix::fcntl::OFlag::O_CLOEXEC;
    let null = nix::fcntl::open("/dev/null", flags, nix::sys::stat::Mode::empty());
    null.map_err(context("open /dev/null"))
}

/// Parses the arguments, daemonizes and starts creating the container.
fn set_up(
    args: impl IntoIterator<Item = OsString>,
) -> Result<Option<container::Container>, SetupError> {
    let args = parse(args)?;
    let Some(signals) = daemonize()? else { return Ok(None) };
    let null = open_null()?;
    let lock = take_stdin(&null).map_err(context("duplicate the lock descriptor"))?;
    let listener = clients::Clients::listen(&args.dir).map_err(context("listen"))?;
    let container = container::Container::new(args, signals, listener, lock)?;
    report_to_daemon("ready");
    nix::unistd::dup2_stdout(&null).map_err(context("close standard output"))?;
    nix::unistd::dup2_stderr(&null).map_err(context("close standard error"))?;
    Ok(Some(container))
}

/// Closes inherited descriptors other than the standard streams.
fn close_inherited() -> nix::Result<()> {
    // SAFETY: nothing of this process has opened a descriptor yet, so none in use is closed.
    let result = unsafe { nix::libc::syscall(nix::libc::SYS_close_range, 3, u32::MAX, 0) };
    match nix::errno::Errno::result(result) {
        // Kernels before 5.9: the daemon opens everything with O_CLOEXEC.
        Ok(_) | Err(nix::errno::Errno::ENOSYS) => Ok(()),
        Err(err) => Err(err),
    }
}

/// Routes SIGCHLD to a signalfd. Also blocks signals that would terminate or stop the shim, since
/// it must observe the container's exit.
fn block_signals() -> nix::Result<SignalFd> {
    let mut mask = SigSet::empty();
    for signal in [
        Signal::SIGCHLD,
        Signal::SIGPIPE,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
        Signal::SIGQUIT,
        Signal::SIGUSR1,
        Signal::SIGUSR2,
        Signal::SIGTSTP,
    ] {
        mask.add(signal);
    }
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}

/// Clears the signal mask for `command`, which would otherwise inherit it.
fn unblock_signals(command: &mut Command) {
    let unblock = || {
        let none = SigSet::empty();
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&none), None).map_err(std::io::Error::from)
    };
    // SAFETY: the closure runs between fork and exec and makes one system call, no allocation.
    unsafe { command.pre_exec(unblock) };
}

/// Resets every signal to its default action. Otherwise signals that the daemon ignores (under
/// `nohup`, for example) would be ignored in every container.
fn reset_signals() {
    const LAST: i32 = 64;
    // The kernel's structure, all zero: default action, no flags, empty mask. The C library refuses
    // to change its internal signals, which its posix_spawn leaves ignored.
    let default = [0u64; 8];
    let mask_bytes: usize = 8;
    for parse_value in 1..=LAST {
        // SAFETY: the pointer is to a zeroed structure that is longer than the kernel's, and only
        // read; no handler is set. Numbers that cannot be set are refused.
        unsafe {
            nix::libc::syscall(
                nix::libc::SYS_rt_sigaction,
                parse_value,
                default.as_ptr(),
                std::ptr::null_mut::<u64>(),
                mask_bytes,
            )
        };
    }
}

/// Moves standard input to a close-on-exec descriptor.
fn take_stdin(null: &OwnedFd) -> nix::Result<OwnedFd> {
    let stdin = std::io::stdin().as_fd().try_clone_to_owned();
    let stdin =
        stdin.map_err(|err| nix::errno::Errno::from_raw(err.raw_os_error().unwrap_or(0)))?;
    nix::unistd::dup2_stdin(null)?;
    Ok(stdin)
}

/// Key-value arguments.
struct KeyValueArgs(Vec<(OsString, OsString)>);

impl KeyValueArgs {
    fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Self, SetupError> {
        let mut remaining = args.into_iter();
        let mut pairs = Vec::with_capacity(12);
        while let Some(key) = remaining.next() {
            let Some(value) = remaining.next() else { return Err(SetupError::Argument(key)) };
            pairs.push((key, value));
        }
        Ok(Self(pairs))
    }

    fn find(&self, key: &'static str) -> Option<&OsStr> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, value)| value.as_os_str())
    }

    fn path(&self, key: &'static str) -> Result<PathBuf, SetupError> {
        self.find(key).map(PathBuf::from).ok_or(SetupError::Missing(key))
    }
}

fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Args, SetupError> {
    let pairs = KeyValueArgs::parse(args)?;
    let (find, path) = (|key| pairs.find(key), |key| pairs.path(key));
    Ok(Args {
        task: parse_value(find("task"), "task")?,
        dir: path("dir")?,
        runc: path("runc")?,
        runc_root: path("runc-root")?,
        record: path("record")?,
        log: find("log").map(PathBuf::from),
        log_max_bytes: parse_value(find("log-max-bytes"), "log-max-bytes")?,
        log_max_files: parse_value(find("log-max-files"), "log-max-files")?,
        oom: find("oom").map(PathBuf::from),
        create_timeout: Duration::from_secs(parse_value(find("create-seconds"), "create-seconds")?),
        start_timeout: Duration::from_secs(parse_value(find("start-seconds"), "start-seconds")?),
        tty: find("tty").is_some_and(|value| value.as_bytes() == b"1"),
        open_stdin: find("stdin").is_some_and(|value| value.as_bytes() == b"1"),
        awaits_client: find("await-client").is_some(),
        kill_cgroup: find("kill-cgroup").map(PathBuf::from),
        api_sockets: api_relay::parse_args(&pairs)?,
        lease: find("lease").map(|file| parse_lease(file, &pairs)).transpose()?,
    })
}

fn parse_lease(file: &OsStr, pairs: &KeyValueArgs) -> Result<lease::LeaseConfig, SetupError> {
    Ok(lease::LeaseConfig {
        file: PathBuf::from(file),
        stop_signal: parse_value(pairs.find("stop-signal"), "stop-signal")?,
        grace_us: parse_value(pairs.find("lease-grace-us"), "lease-grace-us")?,
        extension_us: parse_value(pairs.find("lease-extension-us"), "lease-extension-us")?,
    })
}

fn parse_value<T: FromStr>(value: Option<&OsStr>, key: &'static str) -> Result<T, SetupError> {
    let value = value.ok_or(SetupError::Missing(key))?;
    let parsed = value.to_str().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| SetupError::Argument(value.to_owned()))
}

/// The path of `name` in `dir`, in a form short enough for a socket address.
fn short_path(dir: &OwnedFd, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd())
}

fn unlink_if_exists<P: nix::NixPath + ?Sized>(path: &P) -> nix::Result<()> {
    match nix::unistd::unlink(path) {
        Err(nix::errno::Errno::ENOENT) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn arguments_are_parsed_and_validated() {
        let all = "task 0000000000000000000000001 dir /d runc /r runc-root /rr record /x \
                   log-max-bytes 5 log-max-files 2 tty 1 create-seconds 9 start-seconds 8";
        let args = parse(split_args(all)).unwrap();
        assert_eq!((args.task, args.log_max_bytes, args.tty), (TaskId::new(1), 5, true));
        assert_eq!((args.log, args.lease), (None, None));
        assert!(parse(split_args("task")).is_err());
        assert!(parse(split_args(&all.replace("runc-root /rr ", ""))).is_err());
        assert!(parse(split_args(&all.replace("max-bytes 5", "max-bytes five"))).is_err());
        let leased = format!("{all} lease /l stop-signal 15 lease-grace-us 7 lease-extension-us 9");
        let config =
            lease::LeaseConfig { file: "/l".into(), stop_signal: 15, grace_us: 7, extension_us: 9 };
        assert_eq!(parse(split_args(&leased)).unwrap().lease, Some(config));
        assert!(parse(split_args(&format!("{all} lease /l"))).is_err());
    }
}
