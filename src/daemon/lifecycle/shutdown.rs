//! Host shutdown: removes this node's tasks from the mesh, then stops their containers with their
//! stop signal and grace period, all within [`SHUTDOWN_TIMEOUT`].
//!
//! This runs after the leader has been notified, has marked the node Down and has started replacing
//! its tasks. No status is reported, and each task is marked so that its exit is ignored. To the
//! next daemon it looks like a power loss, except that the containers exited cleanly.
//!
//! The service manager triggers this with `skep system shutdown` before it stops anything, and a
//! leader first transfers leadership. The systemd unit passes `--if-stopping`, so that stopping or
//! restarting only the unit has no such effect. Deciding on SIGTERM in the daemon would not work
//! without systemd, and a separate shutdown unit would need ordering against both existing units.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_channel::Receiver;
use async_io::Timer;
use smol::future::or;

use crate::base::collections::BTreeMap;
use crate::base::id::TaskId;
use crate::daemon::event::Event;
use crate::daemon::executor::ExecutorEvent;
use crate::daemon::executor::pool::ActionPool;
use crate::daemon::executor::proxy_client::ProxyClient;
use crate::daemon::host::Host;
use crate::daemon::storage::records::TaskRecord;
use crate::host::runtime::{DiscoveredState, ExitEvent, RuntimeError};

/// Timeout for the whole shutdown. Shorter than the systemd unit's `TimeoutStopSec`.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(50);

/// Timeout for the proxy to release its ports.
const LEAVE_MESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Docker's default stop grace period.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Poll interval for container state when no exit event arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Higher than the generation of any routing table from the worker.
const LAST_GENERATION: u64 = u64::MAX;

/// The stop progress of one container.
struct StopProgress {
    /// When the grace period expires.
    kill_at: Instant,
    killed: bool,
}

impl Host {
    /// Stops all tasks on this node.
    pub(crate) async fn stop_tasks_for_shutdown(
        &self,
        actions: &mut ActionPool,
        proxy: &ProxyClient,
        events: &Receiver<Event>,
    ) {
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        actions.close();
        proxy.set_routes(LAST_GENERATION, Arc::default(), None);
        let ports_closed = async {
            while let Ok(event) = events.recv().await {
                if matches!(
                    event,
                    Event::Executor(ExecutorEvent::RoutesApplied {
                        generation: LAST_GENERATION,
                        ..
                    })
                ) {
                    return;
                }
            }
        };
        or(ports_closed, async {
            Timer::after(LEAVE_MESH_TIMEOUT).await;
            log::warn!("the proxy did not close its ports");
        })
        .await;
        // Drop incoming requests. Their callers see that the daemon is stopping.
        let drop_requests = async { while events.recv().await.is_ok() {} };
        let stopped = self.stop_all(deadline);
        or(stopped, async {
            drop_requests.await;
            std::future::pending().await
        })
        .await;
    }

    /// Stops all containers, killing those that exceed their grace period. Gives up at `deadline`.
    async fn stop_all(&self, deadline: Instant) {
        let exits = self.runtime.events();
        let mut progress: BTreeMap<TaskId, StopProgress> = BTreeMap::new();
        loop {
            let running = match self.runtime.discover() {
                Ok(found) => found,
                Err(err) => {
                    return log_chain!(error, err, "cannot list the running containers");
                }
            };
            let running = running.into_iter().filter(|found| is_running(&found.state));
            let running: Vec<TaskId> = running.map(|found| found.task).collect();
            let now = Instant::now();
            if running.is_empty() {
                return;
            }
            if now >= deadline {
                return log::error!("{} containers did not exit", running.len());
            }
            for task in running {
                if let Some(stopping) = progress.get_mut(&task) {
                    if stopping.kill_at <= now && !stopping.killed {
                        stopping.killed = true;
                        log::info!("task {task} did not exit: killing it");
                        self.signal(task, crate::host::runtime::Runtime::kill);
                    }
                    continue;
                }
                // Kill early enough for the container to be gone before `deadline`.
                let kill_at = (now + self.grace(task)).min(deadline - LEAVE_MESH_TIMEOUT);
                progress.insert(task, StopProgress { kill_at, killed: false });
                self.signal(task, crate::host::runtime::Runtime::stop_for_shutdown);
            }
            wait_for_exit(
                &exits,
                progress.values().filter(|it| !it.killed).map(|it| it.kill_at).min(),
            )
            .await;
        }
    }

    fn grace(&self, task: TaskId) -> Duration {
        match TaskRecord::read(&self.data, task) {
            Ok(record) => record
                .and_then(|record| record.task.spec.container.stop_grace)
                .map_or(DEFAULT_GRACE, |grace| grace.as_std()),
            Err(err) => {
                log_chain!(warn, err, "cannot read the grace period of task {task}");
                DEFAULT_GRACE
            }
        }
    }

    /// Signals a container on the thread pool, so that an unresponsive shim does not block the
    /// others.
    fn signal<T>(
        &self,
        task: TaskId,
        signal: impl FnOnce(&crate::host::runtime::Runtime, TaskId) -> Result<T, RuntimeError>
        + Send
        + 'static,
    ) {
        let runtime = Arc::clone(&self.runtime);
        smol::unblock(move || {
            log_err_chain!(warn, signal(&runtime, task), "cannot stop task {task}");
        })
        .detach();
    }
}

const fn is_running(state: &DiscoveredState) -> bool {
    match state {
        DiscoveredState::Running { .. } | DiscoveredState::Unresponsive => true,
        DiscoveredState::Incomplete | DiscoveredState::Created | DiscoveredState::Exited(_) => {
            false
        }
    }
}

/// Waits for a container exit, the next kill deadline or the poll interval.
async fn wait_for_exit(exits: &Receiver<ExitEvent>, kill_at: Option<Instant>) {
    let next_poll = Instant::now() + POLL_INTERVAL;
    let until = kill_at.map_or(next_poll, |at| at.min(next_poll));
    let exited = async {
        if exits.recv().await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    or(exited, async {
        Timer::at(until).await;
    })
    .await;
}
