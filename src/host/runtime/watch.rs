//! The thread that waits for container exits.
//!
//! It holds one connection to each shim. After a shim reports an exit and has persisted the exit
//! record, it is told to quit. If a shim dies without reporting, its container is stopped before
//! the exit is reported.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender, bounded};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use skep_base::id::TaskId;
use skep_base::shim_wire::{Phase, Reply, Request};

use super::discovery::read_exit;
use super::error::{IoContext, RuntimeError};
use super::orphan::Orphan;
use super::shim_client::{Received, ShimClient};
use super::{EVENTS_MAX, ExitEvent, ExitRecord, RuntimeConfig, Shared, TaskPaths, has_shim};

/// Retry interval for a shim that does not accept connections.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the watched tasks.
#[derive(Debug)]
enum WatchRequest {
    /// With a connection to the task's shim, if there is one yet.
    Add(TaskId, Option<ShimClient>),
    /// The thread closes the channel once it has removed the task.
    Remove(TaskId, Sender<()>),
}

/// Handle to the thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct Watcher {
    requests: Shared<Vec<WatchRequest>>,
    resend_hello: Arc<AtomicBool>,
    wake: Arc<EventFd>,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// The thread's state.
struct WatchLoop {
    config: RuntimeConfig,
    requests: Shared<Vec<WatchRequest>>,
    /// Set to resend the handshake to all shims.
    resend_hello: Arc<AtomicBool>,
    wake: Arc<EventFd>,
    stop: Arc<AtomicBool>,
    events: Sender<ExitEvent>,
    shims: Vec<(TaskId, ShimClient)>,
    /// Tasks whose shim is alive but not accepting connections.
    unconnected: Vec<TaskId>,
}

impl Watcher {
    pub(super) fn start(
        config: RuntimeConfig,
    ) -> Result<(Self, Receiver<ExitEvent>), RuntimeError> {
        let (events, receiver) = bounded(EVENTS_MAX);
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let wake = EventFd::from_value_and_flags(0, flags)
            .map_err(|source| RuntimeError::System { operation: "create an eventfd", source })?;
        let (requests, resend_hello, wake) = (Shared::default(), Arc::default(), Arc::new(wake));
        let stop = Arc::default();
        let mut watch = WatchLoop {
            config,
            requests: Arc::clone(&requests),
            resend_hello: Arc::clone(&resend_hello),
            wake: Arc::clone(&wake),
            stop: Arc::clone(&stop),
            events,
            shims: Vec::new(),
            unconnected: Vec::new(),
        };
        let thread = std::thread::Builder::new()
            .name("containers".to_owned())
            .spawn(move || watch.run())
            .context("start the thread", "containers")?;
        Ok((Self { requests, resend_hello, wake, stop, thread: Some(thread) }, receiver))
    }

    /// Takes over a connection that has sent its handshake. A duplicate for the same task is
    /// harmless.
    pub(super) fn watch(&self, task: TaskId, client: ShimClient) {
        self.send(WatchRequest::Add(task, Some(client)));
    }

    /// Watches a task whose shim is not accepting connections.
    pub(super) fn watch_unconnected(&self, task: TaskId) {
        self.send(WatchRequest::Add(task, None));
    }

    /// Returns once the thread no longer reports the exit of the task's container.
    pub(super) fn unwatch(&self, task: TaskId) {
        let (sender, removed) = bounded(1);
        self.send(WatchRequest::Remove(task, sender));
        while removed.recv_blocking().is_ok() {}
    }

    /// Resends the handshake to all shims, which makes them reread the lease.
    pub(super) fn resend_hello(&self) {
        self.resend_hello.store(true, Ordering::Release);
        self.wake();
    }

    fn send(&self, request: WatchRequest) {
        self.requests.lock().push(request);
        self.wake();
    }

    fn wake(&self) {
        if let Err(err) = self.wake.write(1) {
            // This fails only if the counter is full, which wakes the thread anyway.
            log::debug!("cannot wake the thread that waits for containers: {err}");
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the thread that waits for containers had panicked");
        }
    }
}

/// What to do with a shim's connection after polling it.
enum PollOutcome {
    Keep,
    Drop,
    /// The connection has ended.
    Disconnected,
}

/// What becomes of a task without a connection.
enum ReconnectOutcome {
    /// The exit was reported, or needs no report.
    Finished,
    Connected(ShimClient),
    /// The shim is alive but not accepting connections. Retry later.
    Retry,
}

impl WatchLoop {
    fn run(&mut self) {
        // The next reconnect attempt, independent of traffic from other shims.
        let mut next_attempt = Instant::now();
        while !self.stop.load(Ordering::Acquire) {
            let mut polls = vec![readable(&*self.wake)];
            polls.extend(self.shims.iter().map(|(_, client)| readable(client)));
            let timeout = match self.unconnected.is_empty() {
                true => PollTimeout::NONE,
                false => {
                    let remaining = next_attempt.saturating_duration_since(Instant::now());
                    PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)
                }
            };
            if poll(&mut polls, timeout).is_err() {
                continue;
            }
            let ready: Vec<bool> = polls
                .iter()
                .map(|poll| poll.revents().is_none_or(|events| !events.is_empty()))
                .collect();
            drop(polls);
            let mut disconnected = Vec::new();
            for index in (0..self.shims.len()).rev().filter(|index| ready[1 + index]) {
                match self.poll_shim(index) {
                    PollOutcome::Keep => continue,
                    PollOutcome::Drop => {}
                    PollOutcome::Disconnected => disconnected.push(self.shims[index].0),
                }
                self.shims.swap_remove(index);
            }
            if Instant::now() >= next_attempt {
                disconnected.append(&mut self.unconnected);
                next_attempt = Instant::now() + RECONNECT_INTERVAL;
            }
            if ready[0] {
                // Its value does not matter.
                while self.wake.read().is_ok_and(|value| value > 1) {}
                for request in std::mem::take(&mut *self.requests.lock()) {
                    match request {
                        WatchRequest::Add(task, Some(client)) => self.shims.push((task, client)),
                        WatchRequest::Add(task, None) => self.unconnected.push(task),
                        WatchRequest::Remove(task, _closed_on_drop) => {
                            self.shims.retain(|(id, _)| *id != task);
                            self.unconnected.retain(|id| *id != task);
                            disconnected.retain(|id| *id != task);
                        }
                    }
                }
                if self.resend_hello.swap(false, Ordering::AcqRel) {
                    self.send_hello_to_all();
                }
            }
            for task in disconnected {
                match self.handle_disconnect(task) {
                    ReconnectOutcome::Finished => {}
                    ReconnectOutcome::Connected(client) => self.shims.push((task, client)),
                    ReconnectOutcome::Retry => self.unconnected.push(task),
                }
            }
        }
    }

    fn send_hello_to_all(&self) {
        for (task, client) in &self.shims {
            // A disconnect is detected by polling, and a reconnect sends the handshake again.
            log_err_chain!(debug, client.hello(), "task {task}");
        }
    }

    fn poll_shim(&self, index: usize) -> PollOutcome {
        let (task, client) = &self.shims[index];
        match client.receive(Instant::now()) {
            Ok(Received::Reply(Reply::State(state))) if state.phase == Phase::Exited => {
                let paths = TaskPaths::new(&self.config, *task);
                self.report_exit(*task, ExitRecord::from_exit(&state.exit, &paths));
                if !state.record_saved {
                    return PollOutcome::Keep;
                }
                // If this fails, the shim exits once it has no connections.
                log_err_chain!(debug, client.send(Request::Bye));
                PollOutcome::Drop
            }
            Ok(Received::Reply(_) | Received::TimedOut) => PollOutcome::Keep,
            Ok(Received::Disconnected) | Err(_) => PollOutcome::Disconnected,
        }
    }

    /// Handles a lost connection. The shim finished, was killed, or dropped the connection, in
    /// which case this reconnects.
    fn handle_disconnect(&self, task: TaskId) -> ReconnectOutcome {
        let paths = TaskPaths::new(&self.config, task);
        match has_shim(&paths) {
            Ok(true) => {
                if let Ok(Some(client)) = ShimClient::connect(&paths.exec)
                    && client.hello().is_ok()
                {
                    return ReconnectOutcome::Connected(client);
                }
                // The shim is exiting or hung.
                log::debug!("the shim of task {task} did not accept a new connection");
                return ReconnectOutcome::Retry;
            }
            Ok(false) => {}
            Err(err) => log_chain!(warn, err, "task {task}"),
        }
        if !paths.exec.exists() {
            // Already cleaned up, so there is nothing to report.
            return ReconnectOutcome::Finished;
        }
        if let Some(orphan) = Orphan::find(&self.config, task) {
            return self.stop_orphan(task, orphan);
        }
        match read_exit(&paths, task) {
            Ok(exit) => self.report_exit(task, exit.unwrap_or_else(ExitRecord::lost)),
            Err(err) => {
                log_chain!(error, err, "task {task}");
                self.report_exit(task, ExitRecord::lost());
            }
        }
        ReconnectOutcome::Finished
    }

    /// Uses a thread, because the grace period must not delay the exits of other containers.
    fn stop_orphan(&self, task: TaskId, orphan: Orphan) -> ReconnectOutcome {
        let events = self.events.clone();
        let stop = move || {
            orphan.stop();
            let sent = events.send_blocking(ExitEvent { task, exit: ExitRecord::lost() });
            log_unsent!(debug, sent, "task {task} exited after the daemon stopped");
        };
        match std::thread::Builder::new().name("orphan".to_owned()).spawn(stop) {
            Ok(_) => ReconnectOutcome::Finished,
            Err(err) => {
                log::warn!("task {task}: cannot start a thread to stop its container: {err}");
                ReconnectOutcome::Retry
            }
        }
    }

    fn report_exit(&self, task: TaskId, exit: ExitRecord) {
        // Fails only if the receiver was dropped.
        let sent = self.events.send_blocking(ExitEvent { task, exit });
        log_unsent!(debug, sent, "no receiver for the exit of task {task}");
    }
}

fn readable(fd: &impl AsFd) -> PollFd<'_> {
    PollFd::new(fd.as_fd(), PollFlags::POLLIN)
}
