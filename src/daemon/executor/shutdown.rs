//! Stops containers for a host shutdown, without the worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_channel::Receiver;
use async_io::Timer;
use skep_base::id::TaskId;
use skep_host::runtime::{DiscoveredState, ExitEvent, RuntimeError};
use skep_model::data_name::DataName;
use smol::future::or;

use crate::host::Host;
use crate::storage::records::TaskRecord;

/// How long containers may take to stop. The systemd unit's `TimeoutStopSec` covers this twice, and
/// the last rounds in between.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(50);

/// How long a killed container may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// Docker's default stop grace period.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Poll interval for container state when no exit event arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The stop progress of one container.
struct StopProgress {
    /// When the grace period expires.
    kill_at: Instant,
    killed: bool,
}

impl Host {
    /// Stops the writers of `data`, or else all containers. Kills those that exceed their grace
    /// period, and gives up at `deadline`.
    /// Returns whether all have exited.
    pub(crate) async fn stop_containers(
        &self,
        data: Option<&[DataName]>,
        deadline: Instant,
    ) -> bool {
        let exits = self.runtime.events();
        let mut progress: BTreeMap<TaskId, StopProgress> = BTreeMap::new();
        loop {
            let running = match self.running_containers(data) {
                Ok(found) => found,
                Err(err) => {
                    log_chain!(error, err, "cannot list the running containers");
                    return false;
                }
            };
            let now = Instant::now();
            if running.is_empty() {
                return true;
            }
            if now >= deadline {
                log::error!("{} containers did not exit", running.len());
                return false;
            }
            for task in running {
                if let Some(stopping) = progress.get_mut(&task) {
                    if stopping.kill_at <= now && !stopping.killed {
                        stopping.killed = true;
                        log::info!("task {task} did not exit: killing it");
                        self.signal(task, skep_host::runtime::Runtime::kill);
                    }
                    continue;
                }
                // Kill early enough for the container to be gone before `deadline`.
                let kill_at = (now + self.grace(task)).min(deadline - KILL_TIMEOUT);
                progress.insert(task, StopProgress { kill_at, killed: false });
                self.signal(task, skep_host::runtime::Runtime::stop_for_shutdown);
            }
            wait_for_exit(
                &exits,
                progress.values().filter(|it| !it.killed).map(|it| it.kill_at).min(),
            )
            .await;
        }
    }

    /// Records that the host is shutting down for all running containers. One that fails because its
    /// database has stopped for the last round then starts again after the boot.
    pub(crate) fn mark_containers_stopped(&self) {
        match self.running_containers(None) {
            Ok(running) => running.into_iter().for_each(|task| self.runtime.mark_stopped(task)),
            Err(err) => log_chain!(error, err, "cannot list the running containers"),
        }
    }

    fn running_containers(&self, data: Option<&[DataName]>) -> Result<Vec<TaskId>, RuntimeError> {
        if let Some(data) = data {
            return self.runtime.running_writers(data);
        }
        let running = self.runtime.discover()?.into_iter().filter(|it| is_running(&it.state));
        Ok(running.map(|it| it.task).collect())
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
        signal: impl FnOnce(&skep_host::runtime::Runtime, TaskId) -> Result<T, RuntimeError>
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
