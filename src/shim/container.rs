//! The shim's poll loop and the container's lifecycle state machine.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::unistd::Pid;
use skep_base::shim_wire::{
    Exit, KIND_RESIZE, KIND_SIGNAL, KIND_START, OUTPUT_FIFOS, Phase, Reply, Request, State, Text,
};

use super::api_relay::{ApiRelay, Ready};
use super::attachment::Attachment;
use super::child::{self, ContainerStdio};
use super::clients::Clients;
use super::lease::{Lease, LeaseAction};
use super::log::{Log, Stream, StreamState};
use super::reap::{self, ChildExit};
use super::{Args, SetupError, context, record};

/// Retry interval for writing the exit record.
const RECORD_RETRY_MS: u16 = 5_000;

/// Maximum exits remembered before the container's pid is known.
const EARLY_EXITS_MAX: usize = 8;

/// One container and everything its shim holds for it.
pub(super) struct Container {
    args: Args,
    signals: SignalFd,
    clients: Clients,
    /// Held only to keep the lock.
    _lock: OwnedFd,
    lease: Option<Lease>,
    api_relays: Vec<ApiRelay>,
    streams: Vec<Stream>,
    log: Log,
    attachment: Attachment,
    phase: Phase,
    /// The running runc process, unless it has timed out.
    runc: Option<Runc>,
    /// The console socket, until the terminal's master arrives.
    console: Option<UnixListener>,
    /// The container's first process.
    pid: Option<Pid>,
    started_us: u64,
    /// The container's exit, if it happened while runc was still running or a client was expected.
    pending_exit: Option<Exit>,
    exit: Exit,
    record_saved: bool,
    dismissed: bool,
    error_text: Text,
    early_exits: Vec<(Pid, ChildExit)>,
    /// Clients waiting for `runc start`.
    start_waiters: Vec<u32>,
    requests: Vec<(u32, Request)>,
}

/// A running runc process, which leads its own process group.
#[derive(Clone, Copy, Debug)]
struct Runc {
    pid: Pid,
    deadline: Instant,
    timeout: Duration,
}

impl Runc {
    fn new(pid: Pid, timeout: Duration) -> Self {
        Self { pid, deadline: Instant::now() + timeout, timeout }
    }
}

fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn errno(err: &io::Error) -> Errno {
    Errno::from_raw(err.raw_os_error().unwrap_or(nix::libc::EIO))
}

impl Container {
    /// Starts `runc create`.
    pub(super) fn new(
        mut args: Args,
        signals: SignalFd,
        clients: Clients,
        lock: OwnedFd,
    ) -> Result<Self, SetupError> {
        let lease = args.lease.take().map(Lease::open).transpose()?;
        let api_relays = ApiRelay::open_all(&args.dir, &args.api_sockets)?;
        let attachment = Attachment::listen(&args.dir, args.awaits_client, args.tty);
        let mut attachment = attachment.map_err(|err| context("create a socket")(errno(&err)))?;
        let mut streams = Vec::with_capacity(2);
        let (console, stdio) = if args.tty {
            let listener = child::bind_console(&args.dir);
            let listener =
                listener.map_err(|err| context("create a console socket")(errno(&err)))?;
            (Some(listener), ContainerStdio::Console)
        } else {
            let [out, err] = OUTPUT_FIFOS.map(|name| child::output_fifo(&args.dir.join(name)));
            let (out, stdout) = out.map_err(context("create a pipe"))?;
            let (err, stderr) = err.map_err(context("create a pipe"))?;
            streams.push(Stream::new(out, "stdout"));
            streams.push(Stream::new(err, "stderr"));
            let input = args.open_stdin.then(|| child::input_pipe(&args)).transpose();
            let stdin;
            (stdin, attachment.input) = input.map_err(context("create a pipe"))?.unzip();
            (None, ContainerStdio::Pipes { stdin, stdout, stderr })
        };
        let runc = child::create(&args, stdio);
        let (phase, runc, text) = match runc {
            Ok(pid) => (Phase::Creating, Some(Runc::new(pid, args.create_timeout)), Text::EMPTY),
            Err(err) => {
                (Phase::Failed, None, Text::new(&format!("cannot run {:?}: {err}", args.runc)))
            }
        };
        let log = Log::new(args.log.clone(), args.log_max_bytes, args.log_max_files);
        Ok(Self {
            args,
            signals,
            clients,
            _lock: lock,
            lease,
            api_relays,
            streams,
            log,
            attachment,
            phase,
            runc,
            console,
            pid: None,
            started_us: 0,
            pending_exit: None,
            exit: Exit::default(),
            record_saved: false,
            dismissed: false,
            error_text: text,
            early_exits: Vec::with_capacity(EARLY_EXITS_MAX),
            start_waiters: Vec::new(),
            requests: Vec::new(),
        })
    }

    /// Runs until the container has exited and no client needs the shim.
    pub(super) fn run(mut self) -> ExitCode {
        while !self.can_exit() {
            self.run_once();
            self.finish_if_due();
        }
        ExitCode::SUCCESS
    }

    fn can_exit(&self) -> bool {
        match self.phase {
            // A client that dismisses the shim removes the container and needs no record.
            Phase::Exited => self.dismissed || (self.record_saved && self.clients.is_empty()),
            // Wait for the daemon to connect and read the error.
            Phase::Failed => {
                self.dismissed || (self.clients.ever_connected && self.clients.is_empty())
            }
            Phase::Creating | Phase::Created | Phase::Starting | Phase::Running => false,
        }
    }

    /// One loop iteration: polls, then handles streams, children and clients.
    fn run_once(&mut self) {
        if let Some(runc) = self.runc
            && Instant::now() >= runc.deadline
        {
            let timeout = runc.timeout.as_secs();
            return self.kill_runc(&format!("did not exit within {timeout} s and was killed"));
        }
        // During creation the streams carry runc's own output, which must not be logged.
        let is_blocked = self.phase == Phase::Creating || self.attachment.blocks_output();
        let polled_streams = if is_blocked { 0 } else { self.streams.len() };
        let streams = self.streams[..polled_streams].iter().map(|stream| stream.fd.as_fd());
        let fds = std::iter::once(self.signals.as_fd()).chain(streams).chain(self.clients.fds());
        let fds = fds.chain(self.lease.as_ref().map(Lease::fd));
        let mut polls: Vec<PollFd<'_>> = fds.map(readable).collect();
        let relay_start = polls.len();
        polls.extend(self.api_relays.iter().flat_map(ApiRelay::poll_fds));
        let attachment_start = polls.len();
        polls.extend(self.attachment.poll_fds().filter(|_| self.phase != Phase::Creating));
        let unsaved = self.phase == Phase::Exited && !self.record_saved;
        let timeout = match self.runc.map(|it| it.deadline).or(self.attachment.deadline) {
            _ if unsaved => PollTimeout::from(RECORD_RETRY_MS),
            Some(deadline) => {
                // Round up to avoid spinning through the last millisecond.
                let remaining = deadline.saturating_duration_since(Instant::now());
                let remaining = remaining + Duration::from_millis(1);
                PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };
        match poll(&mut polls, timeout) {
            Ok(0) if unsaved => return self.save_record(),
            Ok(_) => {}
            Err(_) => return,
        }
        let attachment_ready = polls.drain(attachment_start..).any(|it| it.any() != Some(false));
        let relay_ready = Ready::new(polls.drain(relay_start..));
        let ready: Vec<bool> = polls
            .iter()
            .map(|poll| poll.revents().is_none_or(|events| !events.is_empty()))
            .collect();
        drop(polls);
        self.api_relays.iter_mut().for_each(|relay| relay.handle(&relay_ready));
        if attachment_ready {
            self.attachment.handle();
        }
        let (mut index, log) = (0, &mut self.log);
        let tee = &mut |is_stderr, bytes: &[u8]| self.attachment.copy(is_stderr, bytes);
        self.streams.retain_mut(|stream| {
            index += 1;
            !ready.get(index).is_some_and(|ready| *ready && index <= polled_streams)
                || stream.pump(log, tee, now_ns()) == StreamState::Open
        });
        if ready[0] {
            self.reap();
        }
        // Serve before accepting, so that closed clients free their slots. The lease timer is among
        // these descriptors.
        if ready[2 + polled_streams..].contains(&true) {
            self.handle_requests();
            self.enforce_lease();
        }
        if ready[1 + polled_streams] {
            self.clients.accept();
        }
    }

    /// Reaps all exited children.
    fn reap(&mut self) {
        // Drain the signalfd. Only child exits matter.
        while let Ok(Some(_)) = self.signals.read_signal() {}
        while let Some((pid, status)) = reap::reap_one() {
            if self.runc.is_some_and(|runc| runc.pid == pid) {
                self.runc = None;
                self.on_runc_exit(status == ChildExit::Exited(0));
            } else if Some(pid) == self.pid {
                self.on_container_exit(status);
            } else if self.phase == Phase::Creating && self.early_exits.len() < EARLY_EXITS_MAX {
                self.early_exits.push((pid, status));
            }
        }
    }

    fn on_runc_exit(&mut self, succeeded: bool) {
        match self.phase {
            Phase::Creating => self.on_create_finished(succeeded),
            Phase::Starting if succeeded => self.on_start_finished(None),
            Phase::Starting => {
                let reason = child::runc_error(&self.args.dir, "start");
                self.on_start_finished(Some(&reason));
            }
            Phase::Created | Phase::Running | Phase::Exited | Phase::Failed => {}
        }
    }

    fn on_create_finished(&mut self, succeeded: bool) {
        let pid = if succeeded { child::read_pid(&self.args.dir) } else { None };
        let Some(pid) = pid else {
            return self.fail(&child::runc_error(&self.args.dir, "create"));
        };
        self.pid = Some(pid);
        if let Some(listener) = self.console.take() {
            match child::receive_master(&listener) {
                Ok(master) => {
                    self.attachment.input = master.try_clone().ok();
                    self.streams.push(Stream::new(master, "stdout"));
                }
                Err(err) => {
                    // The container is useless without its terminal. Kill it; the failed phase
                    // ignores its exit.
                    let killed = self.signal(nix::libc::SIGKILL);
                    debug_assert!(killed.is_ok(), "an unreaped child can always be signalled");
                    return self.fail(&format!("runc sent no terminal: {err}"));
                }
            }
        }
        self.phase = Phase::Created;
        self.publish();
        if let Some(index) = self.early_exits.iter().position(|(exited_pid, _)| *exited_pid == pid)
        {
            let (_, status) = self.early_exits.swap_remove(index);
            self.on_container_exit(status);
        }
        self.early_exits.clear();
    }

    /// Kills runc's process group. Its operation counts as failed at once: even if the kernel
    /// delays the exit, runc does nothing more.
    fn kill_runc(&mut self, reason: &str) {
        let Some(runc) = self.runc.take() else { return };
        // The child is not reaped yet, so its pid cannot have been reused.
        let killed = nix::sys::signal::killpg(runc.pid, nix::sys::signal::Signal::SIGKILL);
        debug_assert!(killed.is_ok(), "{killed:?}");
        match self.phase {
            Phase::Creating => self.fail(&format!("runc create {reason}")),
            Phase::Starting => self.on_start_finished(Some(&format!("runc start {reason}"))),
            Phase::Created | Phase::Running | Phase::Exited | Phase::Failed => {}
        }
    }

    fn on_start_finished(&mut self, error: Option<&str>) {
        let reply = match error {
            Some(reason) if self.pending_exit.is_none() => {
                self.phase = Phase::Created;
                let text = Text::new(reason);
                Reply::Done { request: KIND_START, errno: Errno::EIO as u16, text }
            }
            Some(_) | None => {
                self.started_us = now_ns() / 1_000;
                self.phase = Phase::Running;
                done_reply(KIND_START, Ok(()))
            }
        };
        for waiter in std::mem::take(&mut self.start_waiters) {
            self.clients.reply(waiter, &reply);
        }
        self.attachment.on_start();
        self.publish();
        self.finish_if_due();
    }

    /// Reports the container's exit, unless runc still runs or a client is expected.
    fn finish_if_due(&mut self) {
        if self.attachment.deadline.is_some_and(|it| Instant::now() >= it) {
            self.attachment.stop_waiting();
        }
        let must_wait = self.phase == Phase::Starting
            || (self.phase == Phase::Running && self.attachment.is_expected());
        if let Some(exit) = self.pending_exit.take_if(|_| !must_wait) {
            self.finish(exit);
        }
    }

    fn fail(&mut self, text: &str) {
        self.phase = Phase::Failed;
        self.error_text = Text::new(text);
        self.streams.clear();
        self.publish();
    }

    fn on_container_exit(&mut self, status: ChildExit) {
        if self.phase == Phase::Failed {
            return;
        }
        self.pid = None;
        if let Some(cgroup) = &self.args.kill_cgroup {
            super::leftovers::kill_all(cgroup);
        }
        let kills = self.args.oom.as_deref().map_or(0, record::oom_kills);
        let exit = Exit {
            code: status.code(),
            signal: if let ChildExit::Killed(signal) = status { signal } else { 0 },
            // As in Docker, an OOM kill of any process counts, whatever the exit status.
            oom_killed: kills > 0,
            started_us: self.started_us,
            lease_expired: self.lease.as_ref().is_some_and(Lease::is_expired),
            finished_us: now_ns() / 1_000,
        };
        self.pending_exit = Some(exit);
        self.finish_if_due();
    }

    fn finish(&mut self, mut exit: Exit) {
        self.lease = None;
        for mut stream in std::mem::take(&mut self.streams) {
            let tee = &mut |is_stderr, bytes: &[u8]| self.attachment.copy(is_stderr, bytes);
            stream.drain(&mut self.log, tee, now_ns());
        }
        self.attachment.finish(exit.code);
        exit.started_us = self.started_us.min(exit.finished_us);
        self.exit = exit;
        self.phase = Phase::Exited;
        self.save_record();
        if !self.record_saved {
            self.publish();
        }
    }

    fn save_record(&mut self) {
        let bytes = self.exit.encode_record(self.args.task.0.0);
        if record::save(&self.args.record, &bytes).is_ok() {
            self.record_saved = true;
            self.publish();
        }
    }

    fn handle_requests(&mut self) {
        let mut requests = std::mem::take(&mut self.requests);
        self.clients.read_requests(&mut requests);
        for (client, request) in requests.drain(..) {
            match request {
                Request::Hello { .. } => {
                    self.clients.reply(client, &Reply::State(self.state()));
                }
                Request::Start => self.start(client),
                Request::Signal { number } => {
                    self.attachment.stop_waiting();
                    let is_new = self.lease.as_mut().is_none_or(|it| it.admit_signal(number));
                    let result = match number {
                        _ if !is_new => Ok(()),
                        nix::libc::SIGKILL if self.runc.is_some() => self.kill_all(),
                        _ => self.signal(number),
                    };
                    self.clients.reply(client, &done_reply(KIND_SIGNAL, result));
                }
                Request::Resize { rows, cols } => {
                    let result = match (self.args.tty, self.streams.first()) {
                        (true, Some(stream)) => child::resize(&stream.fd, rows, cols),
                        _ => Err(Errno::ENOTTY),
                    };
                    self.clients.reply(client, &done_reply(KIND_RESIZE, result));
                }
                Request::Bye => {
                    self.dismissed |= matches!(self.phase, Phase::Exited | Phase::Failed);
                }
            }
        }
        self.requests = requests;
    }

    /// Stops the container if the node's lease has expired.
    fn enforce_lease(&mut self) {
        let Some(lease) = &mut self.lease else { return };
        let result = match self.phase {
            Phase::Starting | Phase::Running => match lease.check() {
                LeaseAction::Nothing => return,
                LeaseAction::Stop if self.runc.is_none() => {
                    let signal = lease.stop_signal();
                    self.signal(signal)
                }
                LeaseAction::Stop | LeaseAction::Kill => self.kill_all(),
            },
            Phase::Creating | Phase::Created | Phase::Exited | Phase::Failed => {
                return lease.disarm();
            }
        };
        // Signalling only fails if the container has already exited.
        debug_assert!(result.is_ok() || self.pid.is_none(), "{result:?}");
    }

    fn start(&mut self, client: u32) {
        match self.phase {
            Phase::Created if self.lease.as_ref().is_some_and(|lease| !lease.allows_start()) => {
                let text = Text::new("the node was cut off from the managers for too long");
                let errno = Errno::ETIME as u16;
                self.clients.reply(client, &Reply::Done { request: KIND_START, errno, text });
            }
            Phase::Created => match child::start(&self.args) {
                Ok(pid) => {
                    self.runc = Some(Runc::new(pid, self.args.start_timeout));
                    self.phase = Phase::Starting;
                    self.start_waiters.push(client);
                }
                Err(err) => self.clients.reply(client, &done_reply(KIND_START, Err(errno(&err)))),
            },
            Phase::Starting => self.start_waiters.push(client),
            Phase::Running | Phase::Exited => {
                self.clients.reply(client, &done_reply(KIND_START, Ok(())));
            }
            Phase::Creating | Phase::Failed => {
                self.clients.reply(client, &done_reply(KIND_START, Err(Errno::EINVAL)));
            }
        }
    }

    /// Kills runc first, so that it cannot create or start anything more, then the container if
    /// there is one.
    fn kill_all(&mut self) -> nix::Result<()> {
        self.kill_runc("was killed");
        match self.pid {
            Some(_) => self.signal(nix::libc::SIGKILL),
            None => Ok(()),
        }
    }

    /// Signals the container's first process. It is an unreaped child, so its pid cannot have been
    /// reused.
    fn signal(&mut self, number: i32) -> nix::Result<()> {
        let pid = self.pid.ok_or(Errno::ESRCH)?;
        // SAFETY: kill has no memory effects; any number is checked by the kernel.
        Errno::result(unsafe { nix::libc::kill(pid.as_raw(), number) }).map(drop)
    }

    fn publish(&mut self) {
        let state = self.state();
        self.clients.publish(&state);
    }

    fn state(&self) -> State {
        State {
            phase: self.phase,
            record_saved: self.record_saved,
            pid: self.pid.map_or(0, |pid| u32::try_from(pid.as_raw()).unwrap_or(0)),
            started_us: self.started_us,
            exit: self.exit,
            log_written: self.log.written,
            log_dropped: self.log.dropped,
            text: self.error_text,
        }
    }
}

fn done_reply(request: u8, result: nix::Result<()>) -> Reply {
    match result {
        Ok(()) => Reply::Done { request, errno: 0, text: Text::EMPTY },
        Err(err) => {
            let number = u16::try_from(err as i32).unwrap_or(u16::MAX);
            Reply::Done { request, errno: number, text: Text::new(err.desc()) }
        }
    }
}

fn readable(fd: BorrowedFd<'_>) -> PollFd<'_> {
    PollFd::new(fd, PollFlags::POLLIN)
}
