//! Host shutdown: removes this node's tasks from the mesh, then stops their containers with their
//! stop signal and grace period, all within [`DOWN_MAX`].
//!
//! This runs after the leader has been notified, has marked the node Down and has started replacing
//! its tasks. No status is reported, and each task is marked so that its exit is ignored. To the
//! next daemon it looks like a power loss, except that the containers exited cleanly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_channel::Receiver;
use async_io::Timer;
use smol::future::or;

use crate::base::chain;
use crate::base::id::TaskId;
use crate::daemon::event_loop::reply;
use crate::daemon::executor::pool::Acts;
use crate::daemon::handle::Event;
use crate::daemon::lifecycle::node::Host;
use crate::daemon::proxy_client::PlaneThread;
use crate::daemon::storage::records::TaskRecord;
use crate::host::runtime::{ExitEvent, FoundState, RuntimeError};

/// Timeout for the whole shutdown. Shorter than the systemd unit's `TimeoutStopSec`.
const DOWN_MAX: Duration = Duration::from_secs(50);

/// Timeout for the proxy to release its ports.
const LEAVE_MESH_MAX: Duration = Duration::from_secs(3);

/// Docker's default stop grace period.
const GRACE: Duration = Duration::from_secs(10);

/// Poll interval for container state when no exit event arrives.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Higher than the generation of any routing table from the worker.
const LAST_GENERATION: u64 = u64::MAX;

/// The stop progress of one container.
struct Stopping {
    /// When the grace period expires.
    kill_at: Instant,
    killed: bool,
}

impl Host {
    /// Stops all tasks on this node, then responds to the shutdown request.
    pub(in crate::daemon) async fn stop_what_runs(
        &self,
        acts: &mut Acts,
        plane: &PlaneThread,
        events: &Receiver<Event>,
    ) {
        let end = Instant::now() + DOWN_MAX;
        let answer = acts.take_leaving();
        acts.close();
        plane.set(LAST_GENERATION, Arc::default(), None);
        let left = async {
            while let Ok(event) = events.recv().await {
                if matches!(event, Event::RoutesApplied { generation: LAST_GENERATION, .. }) {
                    return;
                }
            }
        };
        or(left, async {
            Timer::after(LEAVE_MESH_MAX).await;
            log::warn!("the proxy did not close its ports");
        })
        .await;
        // Drop incoming requests. Their callers see that the daemon is stopping.
        let refuse = async { while events.recv().await.is_ok() {} };
        let stopped = self.stop_all(end);
        or(stopped, async {
            refuse.await;
            std::future::pending().await
        })
        .await;
        if let Some(answer) = answer {
            reply(&answer, Ok(()));
        }
    }

    /// Stops all containers, killing those that exceed their grace period. Gives up at `end`.
    async fn stop_all(&self, end: Instant) {
        let exits = self.runtime.events();
        let mut all: BTreeMap<TaskId, Stopping> = BTreeMap::new();
        loop {
            let running = match self.runtime.found() {
                Ok(found) => found,
                Err(err) => {
                    return log::error!(
                        "cannot list the running containers: {}",
                        chain::text(&err)
                    );
                }
            };
            let running = running.into_iter().filter(|found| is_running(&found.state));
            let running: Vec<TaskId> = running.map(|found| found.task).collect();
            let now = Instant::now();
            if running.is_empty() {
                return;
            }
            if now >= end {
                return log::error!("{} containers did not exit", running.len());
            }
            for task in running {
                if let Some(stopping) = all.get_mut(&task) {
                    if stopping.kill_at <= now && !stopping.killed {
                        stopping.killed = true;
                        log::info!("task {task} did not exit: killing it");
                        self.signal(task, crate::daemon::handle::Runtime::kill);
                    }
                    continue;
                }
                // Kill early enough for the container to be gone before `end`.
                let kill_at = (now + self.grace(task)).min(end - LEAVE_MESH_MAX);
                all.insert(task, Stopping { kill_at, killed: false });
                self.signal(task, crate::daemon::handle::Runtime::go_down);
            }
            wait(&exits, all.values().filter(|it| !it.killed).map(|it| it.kill_at).min()).await;
        }
    }

    fn grace(&self, task: TaskId) -> Duration {
        match TaskRecord::read(&self.data, task) {
            Ok(record) => record
                .and_then(|record| record.task.spec.container.stop_grace)
                .map_or(GRACE, |grace| grace.as_std()),
            Err(err) => {
                log::warn!("cannot read the grace period of task {task}: {}", chain::text(&err));
                GRACE
            }
        }
    }

    /// Signals a container on the thread pool, so that an unresponsive shim does not block the
    /// others.
    fn signal<T>(
        &self,
        task: TaskId,
        signal: impl FnOnce(&crate::daemon::handle::Runtime, TaskId) -> Result<T, RuntimeError>
        + Send
        + 'static,
    ) {
        let runtime = Arc::clone(&self.runtime);
        smol::unblock(move || {
            if let Err(err) = signal(&runtime, task) {
                log::warn!("cannot stop task {task}: {}", chain::text(&err));
            }
        })
        .detach();
    }
}

const fn is_running(state: &FoundState) -> bool {
    match state {
        FoundState::Running { .. } | FoundState::Silent => true,
        FoundState::Parts | FoundState::Created | FoundState::Exited(_) => false,
    }
}

/// Waits for a container exit, the next kill deadline or the poll interval.
async fn wait(exits: &Receiver<ExitEvent>, kill_at: Option<Instant>) {
    let look = Instant::now() + LOOK_EVERY;
    let until = kill_at.map_or(look, |at| at.min(look));
    let ended = async {
        if exits.recv().await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    or(ended, async {
        Timer::at(until).await;
    })
    .await;
}
