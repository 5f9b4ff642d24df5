//! The thread that waits for container exits.
//!
//! It holds one connection to each shim. After a shim reports an exit and has persisted the exit
//! record, it is told to quit. If a shim dies without reporting, its container is stopped before
//! the exit is reported.

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender, bounded};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::error::{Doing, RuntimeError};
use super::found::read_exit;
use super::orphan::Orphan;
use super::shim_client::{Received, ShimClient};
use super::{EVENTS_MAX, ExitEvent, ExitRecord, RuntimeConfig, Shared, TaskPaths, has_shim};
use crate::base::id::TaskId;
use crate::base::shim_wire::{Phase, Reply, Request};

/// Retry interval for a shim that does not accept connections.
const CONNECT_EVERY: Duration = Duration::from_secs(1);

/// A task to be watched, with a connection to its shim if there is one yet.
type New = (TaskId, Option<ShimClient>);

/// Handle to the thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct Watcher {
    new: Shared<Vec<New>>,
    greet: Arc<AtomicBool>,
    wake: Arc<EventFd>,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// The thread's state.
struct Watch {
    config: RuntimeConfig,
    new: Shared<Vec<New>>,
    /// Set to resend the handshake to all shims.
    greet: Arc<AtomicBool>,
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
            .map_err(|source| RuntimeError::System { doing: "create an eventfd", source })?;
        let (new, greet, wake) = (Shared::default(), Arc::default(), Arc::new(wake));
        let stop = Arc::default();
        let mut watch = Watch {
            config,
            new: Arc::clone(&new),
            greet: Arc::clone(&greet),
            wake: Arc::clone(&wake),
            stop: Arc::clone(&stop),
            events,
            shims: Vec::new(),
            unconnected: Vec::new(),
        };
        let thread = std::thread::Builder::new()
            .name("containers".to_owned())
            .spawn(move || watch.run())
            .doing("start the thread", "containers")?;
        Ok((Self { new, greet, wake, stop, thread: Some(thread) }, receiver))
    }

    /// Takes over a connection that has sent its handshake. A duplicate for the same task is
    /// harmless.
    pub(super) fn watch(&self, task: TaskId, client: ShimClient) {
        self.watch_new(task, Some(client));
    }

    /// Watches a task whose shim is not accepting connections.
    pub(super) fn watch_unconnected(&self, task: TaskId) {
        self.watch_new(task, None);
    }

    /// Resends the handshake to all shims, which makes them reread the lease.
    pub(super) fn greet(&self) {
        self.greet.store(true, Ordering::Release);
        self.wake();
    }

    fn watch_new(&self, task: TaskId, client: Option<ShimClient>) {
        lock(&self.new).push((task, client));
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

fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What to do with a shim's connection after polling it.
enum Look {
    Keep,
    Drop,
    /// The connection has ended.
    Gone,
}

/// What becomes of a task without a connection.
enum Next {
    /// The exit was reported, or needs no report.
    Over,
    Connected(ShimClient),
    /// The shim is alive but not accepting connections. Retry later.
    Later,
}

impl Watch {
    fn run(&mut self) {
        // The next reconnect attempt, independent of traffic from other shims.
        let mut next_try = Instant::now();
        while !self.stop.load(Ordering::Acquire) {
            let mut polls = vec![readable(&*self.wake)];
            polls.extend(self.shims.iter().map(|(_, client)| readable(client)));
            let timeout = match self.unconnected.is_empty() {
                true => PollTimeout::NONE,
                false => {
                    let left = next_try.saturating_duration_since(Instant::now());
                    PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
                }
            };
            if poll(&mut polls, timeout).is_err() {
                continue;
            }
            let ready: Vec<bool> =
                polls.iter().map(|poll| poll.revents().is_none_or(|got| !got.is_empty())).collect();
            drop(polls);
            let mut gone = Vec::new();
            for at in (0..self.shims.len()).rev().filter(|at| ready[1 + at]) {
                match self.look(at) {
                    Look::Keep => continue,
                    Look::Drop => {}
                    Look::Gone => gone.push(self.shims[at].0),
                }
                self.shims.swap_remove(at);
            }
            if Instant::now() >= next_try {
                gone.append(&mut self.unconnected);
                next_try = Instant::now() + CONNECT_EVERY;
            }
            if ready[0] {
                // Its value does not matter.
                while self.wake.read().is_ok_and(|value| value > 1) {}
                for (task, client) in std::mem::take(&mut *lock(&self.new)) {
                    match client {
                        Some(client) => self.shims.push((task, client)),
                        None => self.unconnected.push(task),
                    }
                }
                if self.greet.swap(false, Ordering::AcqRel) {
                    self.greet_all();
                }
            }
            for task in gone {
                match self.gone(task) {
                    Next::Over => {}
                    Next::Connected(client) => self.shims.push((task, client)),
                    Next::Later => self.unconnected.push(task),
                }
            }
        }
    }

    fn greet_all(&self) {
        for (task, client) in &self.shims {
            // A disconnect is detected by polling, and a reconnect sends the handshake again.
            if let Err(err) = client.hello() {
                log::debug!("task {task}: {}", err.full_text());
            }
        }
    }

    fn look(&self, at: usize) -> Look {
        let (task, client) = &self.shims[at];
        match client.receive(Instant::now()) {
            Ok(Received::Reply(Reply::State(state))) if state.phase == Phase::Exited => {
                self.tell(*task, ExitRecord::from_exit(&state.exit));
                if !state.record_saved {
                    return Look::Keep;
                }
                // If this fails, the shim exits once it has no connections.
                if let Err(err) = client.send(Request::Bye) {
                    log::debug!("{}", err.full_text());
                }
                Look::Drop
            }
            Ok(Received::Reply(_) | Received::Late) => Look::Keep,
            Ok(Received::Gone) | Err(_) => Look::Gone,
        }
    }

    /// Handles a lost connection. The shim finished, was killed, or dropped the connection, in
    /// which case this reconnects.
    fn gone(&self, task: TaskId) -> Next {
        let places = TaskPaths::new(&self.config, task);
        match has_shim(&places) {
            Ok(true) => {
                if let Ok(Some(client)) = ShimClient::connect(&places.exec)
                    && client.hello().is_ok()
                {
                    return Next::Connected(client);
                }
                // The shim is exiting or hung.
                log::debug!("the shim of task {task} did not accept a new connection");
                return Next::Later;
            }
            Ok(false) => {}
            Err(err) => log::warn!("task {task}: {}", err.full_text()),
        }
        if !places.exec.exists() {
            // Already cleaned up, so there is nothing to report.
            return Next::Over;
        }
        if let Some(orphan) = Orphan::find(&self.config, task) {
            return self.stop_orphan(task, orphan);
        }
        match read_exit(&places, task) {
            Ok(exit) => self.tell(task, exit.unwrap_or_else(ExitRecord::lost)),
            Err(err) => {
                log::error!("task {task}: {}", err.full_text());
                self.tell(task, ExitRecord::lost());
            }
        }
        Next::Over
    }

    /// Uses a thread, because the grace period must not delay the exits of other containers.
    fn stop_orphan(&self, task: TaskId, orphan: Orphan) -> Next {
        let events = self.events.clone();
        let stop = move || {
            orphan.stop();
            if events.send_blocking(ExitEvent { task, exit: ExitRecord::lost() }).is_err() {
                log::debug!("task {task} exited after the daemon stopped");
            }
        };
        match std::thread::Builder::new().name("orphan".to_owned()).spawn(stop) {
            Ok(_) => Next::Over,
            Err(err) => {
                log::warn!("task {task}: cannot start a thread to stop its container: {err}");
                Next::Later
            }
        }
    }

    fn tell(&self, task: TaskId, exit: ExitRecord) {
        // Fails only if the receiver was dropped.
        if self.events.send_blocking(ExitEvent { task, exit }).is_err() {
            log::debug!("no receiver for the exit of task {task}");
        }
    }
}

fn readable(fd: &impl AsFd) -> PollFd<'_> {
    PollFd::new(fd.as_fd(), PollFlags::POLLIN)
}
