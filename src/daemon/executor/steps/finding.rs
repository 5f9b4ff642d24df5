//! Recovers tasks at daemon startup, including those with an unreadable record.
//!
//! This node's Raft log, or else the leader, has a copy of each task. A task without a record keeps
//! running untouched until that copy arrives. It is removed only if the leader does not know it
//! either.

use std::collections::{BTreeMap, BTreeSet};

use super::{Steps, exit};
use crate::base::chain;
use crate::base::id::TaskId;
use crate::daemon::Fatal;
use crate::daemon::executor::health;
use crate::daemon::storage::records::{self, TaskRecord};
use crate::host::runtime::{FoundState, RuntimeError};
use crate::logic::manager::io::{Assignments, Fence};
use crate::logic::worker::Check;
use crate::logic::worker::io::{Found, FoundContainer};
use crate::model::network::Network;
use crate::model::task::Task;

/// The result of task recovery.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Findings {
    pub(in crate::daemon) found: Vec<Found>,
    /// Tasks that have a directory but no readable record, and are not in the local log.
    pub(in crate::daemon) unread: BTreeSet<TaskId>,
    /// The highest fence found.
    pub(in crate::daemon) fence: Fence,
}

impl Steps {
    /// Recovers every task that has a directory. If a record is damaged or missing, uses the
    /// store's copy from `known`.
    pub(in crate::daemon) fn found(
        &self,
        known: impl Fn(TaskId) -> Option<Task>,
    ) -> Result<Findings, Fatal> {
        let folders = records::folders(&self.data)
            .map_err(|err| Fatal::new("cannot list the task directories", err))?;
        let mut containers = self
            .containers()
            .map_err(|err| Fatal::new("cannot read the state of the containers", err))?;
        let fence = records::read_fence(&self.data).unwrap_or_else(|err| {
            log::error!(
                "{}: using the newest fencing token in the task records",
                chain::text(&err)
            );
            Fence::default()
        });
        let mut all = Findings { fence, ..Findings::default() };
        for id in folders {
            let container = containers.remove(&id).unwrap_or(FoundContainer::None);
            let why = match TaskRecord::read(&self.data, id) {
                Ok(Some(record)) => {
                    all.fence = all.fence.max(record.fence);
                    let rebooted = record.boot != self.boot;
                    let TaskRecord { task, networks, own, image, .. } = record;
                    self.record_grace(&task, &container);
                    let check = self.found_check(&task, &image.to_string(), &container);
                    all.found.push(Found { task, networks, own, container, rebooted, check });
                    continue;
                }
                Ok(None) => "it has no record".to_owned(),
                Err(err) => chain::text(&err),
            };
            if let Some(task) = known(id) {
                log::warn!("restoring the record of task {id} from the Raft log: {why}");
                all.found.push(self.found_again(task, Vec::new(), Fence::default(), container));
            } else {
                log::warn!(
                    "leaving task {id} unchanged until a leader sends its assignment: {why}"
                );
                all.unread.insert(id);
            }
        }
        Ok(all)
    }

    /// Recovers the `unread` tasks from the leader's full assignment set. Tasks that are not in it
    /// are orphans.
    pub(in crate::daemon) fn found_late(
        &self,
        unread: &BTreeSet<TaskId>,
        assignments: &Assignments,
    ) -> Vec<Found> {
        let mut containers = self.containers().unwrap_or_else(|err| {
            // Preparing the task again will find its running container.
            log::error!("cannot read the state of the containers: {}", err.full_text());
            BTreeMap::new()
        });
        let named = assignments.tasks.iter().filter(|task| unread.contains(&task.id));
        let found = named.map(|task| {
            log::warn!("restoring the record of task {} from the leader's assignment", task.id);
            let on = |network: &&Network| task.addresses.iter().any(|at| at.network == network.id);
            let networks = assignments.networks.iter().map(AsRef::as_ref).filter(on).cloned();
            let container = containers.remove(&task.id).unwrap_or(FoundContainer::None);
            self.found_again(
                task.as_ref().clone(),
                networks.collect(),
                assignments.fence,
                container,
            )
        });
        found.collect()
    }

    /// Removes an orphaned task, unless it has gained a record in the meantime.
    pub(in crate::daemon) fn discard(&self, task: TaskId) {
        if matches!(TaskRecord::read(&self.data, task), Ok(Some(_))) {
            return;
        }
        log::warn!("removing task {task}: it has no record, and no leader knows it");
        if let Err(failed) = self.remove(task) {
            log::error!("cannot remove task {task}: {}", failed.err);
        }
    }

    /// The state of each task's container.
    fn containers(&self) -> Result<BTreeMap<TaskId, FoundContainer>, RuntimeError> {
        let found = self.runtime.found()?.into_iter().map(|found| {
            let container = match found.state {
                FoundState::Parts => FoundContainer::None,
                FoundState::Created => FoundContainer::Created,
                FoundState::Running { pid, .. } => FoundContainer::Running { pid },
                FoundState::Exited(record) => FoundContainer::Exited(exit(&record)),
                // Assume it is running; its exit will be reported.
                FoundState::Silent => FoundContainer::Running { pid: 0 },
            };
            (found.task, container)
        });
        Ok(found.collect())
    }

    /// Recovers a task from the managers' copy and rewrites its record. If the write fails, the
    /// task keeps running and the next startup retries.
    fn found_again(
        &self,
        task: Task,
        networks: Vec<Network>,
        fence: Fence,
        container: FoundContainer,
    ) -> Found {
        let running = matches!(container, FoundContainer::Running { .. });
        let image = &task.spec.container.image;
        let written = self
            .images
            .resolve_for_task(image)
            .map_err(|err| chain::text(&err))
            .and_then(|image| {
                let boot = if running { self.boot.clone() } else { String::new() };
                let (task, networks) = (task.clone(), networks.clone());
                let record = TaskRecord { task, networks, own: None, fence, image: image.id, boot };
                record.write(&self.data).map_err(|err| chain::text(&err))
            });
        if let Err(why) = written {
            log::warn!("cannot write the record of task {}: {why}", task.id);
        }
        let check = self.found_check(&task, image, &container);
        Found { task, networks, own: None, container, rebooted: !running, check }
    }

    /// The first release started containers without recording their grace period.
    fn record_grace(&self, task: &Task, container: &FoundContainer) {
        if matches!(container, FoundContainer::Running { .. })
            && let Err(err) = self.runtime.record_grace(task.id, task.spec.container.stop_grace)
        {
            log::warn!("task {}: {}", task.id, err.full_text());
        }
    }

    /// Returns a recovered task's health check, after killing any probe left by an earlier daemon.
    fn found_check(&self, task: &Task, image: &str, container: &FoundContainer) -> Option<Check> {
        if matches!(container, FoundContainer::Running { .. })
            && let Err(err) = self.runtime.end_looks(task.id)
        {
            log::warn!("cannot kill a health check of task {}: {}", task.id, chain::text(&err));
        }
        health::check(task, self.images.resolve_for_task(image).ok().as_ref())
    }
}
