//! What a daemon finds of tasks at its start, and what it makes of a record that cannot be read.
//!
//! Whoever manages the task has a copy of it: this node's own log, or else the leader. What has no
//! record stays as it is, and runs on, until that word comes; only what the leader does not know
//! either is removed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Steps, exit};
use crate::base::chain;
use crate::base::id::TaskId;
use crate::daemon::records::{self, TaskRecord};
use crate::daemon::{Fatal, checks};
use crate::host::runtime::{FoundState, RuntimeError};
use crate::logic::manager::io::{Assignments, Fence};
use crate::logic::worker::Check;
use crate::logic::worker::io::{Found, FoundContainer};
use crate::model::network::Network;
use crate::model::task::Task;

/// What was found.
#[derive(Debug, Default)]
pub(in crate::daemon) struct Findings {
    pub(in crate::daemon) found: Vec<Found>,
    /// Tasks that have a folder and no record that can be read, and are not in the log here.
    pub(in crate::daemon) unread: BTreeSet<TaskId>,
    /// The highest fence of all.
    pub(in crate::daemon) fence: Fence,
}

impl Steps {
    /// The tasks whose folders are there. Where a record is damaged or missing the log's copy of the
    /// task, which `known` gives, takes its place.
    pub(in crate::daemon) fn found(
        &self,
        known: impl Fn(TaskId) -> Option<Task>,
    ) -> Result<Findings, Fatal> {
        let folders = records::folders(&self.data)
            .map_err(|err| Fatal::new("cannot list the task folders", err))?;
        let mut containers = self
            .containers()
            .map_err(|err| Fatal::new("cannot tell how the containers are", err))?;
        let fence = records::read_fence(&self.data).unwrap_or_else(|err| {
            log::error!("{}: the newest leader of the tasks' records counts", chain::text(&err));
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
                log::warn!("the record of task {id} is made again from the log: {why}");
                all.found.push(self.found_again(task, Vec::new(), Fence::default(), container));
            } else {
                log::warn!("task {id} is left as it is until a leader tells of it: {why}");
                all.unread.insert(id);
            }
        }
        Ok(all)
    }

    /// The same of tasks that were left as they were, now that the leader tells of all that this node
    /// has. Those that it does not name are nobody's.
    pub(in crate::daemon) fn found_late(
        &self,
        unread: &BTreeSet<TaskId>,
        assignments: &Assignments,
    ) -> Vec<Found> {
        let mut containers = self.containers().unwrap_or_else(|err| {
            // Whoever is prepared again finds the container that runs.
            log::error!("cannot tell how the containers are: {}", err.full_text());
            BTreeMap::new()
        });
        let named = assignments.tasks.iter().filter(|task| unread.contains(&task.id));
        let found = named.map(|task| {
            log::warn!("the record of task {} is made again from the leader's word", task.id);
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

    /// Removes a task that nobody knows, unless it has got a record meanwhile.
    pub(in crate::daemon) fn discard(&self, task: TaskId) {
        if matches!(TaskRecord::read(&self.data, task), Ok(Some(_))) {
            return;
        }
        log::warn!("removing task {task}: it has no record, and no leader knows it");
        if let Err(failed) = self.remove(task) {
            log::error!("cannot remove task {task}: {}", failed.err);
        }
    }

    /// How each task's container is.
    fn containers(&self) -> Result<BTreeMap<TaskId, FoundContainer>, RuntimeError> {
        let found = self.runtime.found()?.into_iter().map(|found| {
            let container = match found.state {
                FoundState::Parts => FoundContainer::None,
                FoundState::Created => FoundContainer::Created,
                FoundState::Running { pid, .. } => FoundContainer::Running { pid },
                FoundState::Exited(record) => FoundContainer::Exited(exit(&record)),
                // It runs as far as anybody can tell; its end is told.
                FoundState::Silent => FoundContainer::Running { pid: 0 },
            };
            (found.task, container)
        });
        Ok(found.collect())
    }

    /// A task as its managers have it. Its record is written anew; where that fails the task goes on
    /// all the same, and the next start tries again.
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

    /// The health check of what was found, of which no earlier daemon's probe is left.
    fn found_check(&self, task: &Task, image: &str, container: &FoundContainer) -> Option<Check> {
        if matches!(container, FoundContainer::Running { .. })
            && let Err(err) = self.runtime.end_looks(task.id)
        {
            log::warn!("cannot end a probe of task {}: {}", task.id, chain::text(&err));
        }
        checks::check(task, self.images.resolve_for_task(image).ok().as_ref())
    }
}
