//! Recovers tasks at daemon startup, including those with an unreadable record.
//!
//! This node's Raft log, or else the leader, has a copy of each task. A task without a record keeps
//! running untouched until that copy arrives. It is removed only if the leader does not know it
//! either.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_host::runtime::{DiscoveredState, RuntimeError};
use skep_logic::worker::HealthCheck;
use skep_logic::worker::io::{RecoveredContainer, RecoveredTask};
use skep_logic::worker_protocol::Assignments;
use skep_model::cluster::Fence;
use skep_model::network::Network;
use skep_model::task::{Task, TaskState};

use super::{ActionRunner, to_exit};
use crate::error::{Fatal, OrFatal};
use crate::executor::health;
use crate::storage::records::{self, TaskRecord};

/// The result of task recovery.
#[derive(Debug, Default)]
pub(crate) struct RecoveredTasks {
    pub(crate) tasks: Vec<RecoveredTask>,
    /// Tasks that have a directory but no readable record, and are not in the local log.
    pub(crate) unrecorded: BTreeSet<TaskId>,
    /// The highest fence found.
    pub(crate) fence: Fence,
}

impl ActionRunner {
    /// Recovers every task that has a directory. If a record is damaged or missing, uses the
    /// store's copy from `stored_task`.
    pub(crate) fn recover_tasks(
        &self,
        stored_task: impl Fn(TaskId) -> Option<Task>,
    ) -> Result<RecoveredTasks, Fatal> {
        let task_ids =
            records::task_ids(&self.data).or_fatal("cannot list the task directories")?;
        let mut states =
            self.container_states().or_fatal("cannot read the state of the containers")?;
        let fence = records::read_fence(&self.data).unwrap_or_else(|err| {
            log::error!(
                "{}: using the newest fencing token in the task records",
                error_chain::format(&err)
            );
            Fence::default()
        });
        let mut recovered = RecoveredTasks { fence, ..RecoveredTasks::default() };
        let mut images = BTreeMap::new();
        for id in task_ids {
            let container = states.remove(&id).unwrap_or(RecoveredContainer::None);
            let reason = match TaskRecord::read(&self.data, id) {
                Ok(Some(record)) => {
                    recovered.fence = recovered.fence.max(record.fence);
                    let rebooted = record.boot_id != self.boot_id;
                    let TaskRecord { task, networks, local_sequence, image, .. } = record;
                    images.insert(id, image.to_string());
                    let check = self.recover_health_check(&task, &image.to_string(), &container);
                    recovered.tasks.push(RecoveredTask {
                        task,
                        networks,
                        chain_index: local_sequence,
                        container,
                        rebooted,
                        check,
                    });
                    continue;
                }
                Ok(None) => "it has no record".to_owned(),
                Err(err) => error_chain::format(&err),
            };
            if let Some(task) = stored_task(id) {
                log::warn!("restoring the record of task {id} from the Raft log: {reason}");
                recovered.tasks.push(self.recover_from_copy(
                    task,
                    Vec::new(),
                    Fence::default(),
                    container,
                ));
            } else {
                log::warn!(
                    "leaving task {id} unchanged until a leader sends its assignment: {reason}"
                );
                recovered.unrecorded.insert(id);
            }
        }
        log_err_chain!(warn, records::repair_fence(&self.data, recovered.fence));
        for task in current_tasks(&recovered.tasks) {
            // A task whose record was rebuilt has only the reference of its spec.
            let image = images.get(&task.id).unwrap_or(&task.spec.container.image);
            self.adopt_image_volumes(task, image);
        }
        Ok(recovered)
    }

    /// Recovers the `unrecorded` tasks from the leader's full assignment set. Tasks that are not in it
    /// are orphans.
    pub(crate) fn recover_from_assignments(
        &self,
        unrecorded: &BTreeSet<TaskId>,
        assignments: &Assignments,
    ) -> Vec<RecoveredTask> {
        let mut states = self.container_states().unwrap_or_else(|err| {
            // Preparing the task again will find its running container.
            log_chain!(error, err, "cannot read the state of the containers");
            BTreeMap::new()
        });
        let assigned = assignments.tasks.iter().filter(|task| unrecorded.contains(&task.id));
        let found = assigned.map(|task| {
            log::warn!("restoring the record of task {} from the leader's assignment", task.id);
            let is_attached =
                |network: &&Network| task.addresses.iter().any(|at| at.network == network.id);
            let networks =
                assignments.networks.iter().map(AsRef::as_ref).filter(is_attached).cloned();
            let container = states.remove(&task.id).unwrap_or(RecoveredContainer::None);
            self.recover_from_copy(
                task.as_ref().clone(),
                networks.collect(),
                assignments.fence,
                container,
            )
        });
        found.collect()
    }

    /// Removes an orphaned task, unless it has gained a record in the meantime.
    pub(crate) fn remove_orphan(&self, task: TaskId) {
        if matches!(TaskRecord::read(&self.data, task), Ok(Some(_))) {
            return;
        }
        log::warn!("removing task {task}: it has no record, and no leader knows it");
        if let Err(failed) = self.remove(task) {
            log::error!("cannot remove task {task}: {}", failed.err);
        }
    }

    /// The state of each task's container.
    fn container_states(&self) -> Result<BTreeMap<TaskId, RecoveredContainer>, RuntimeError> {
        let found = self.runtime.discover()?.into_iter().map(|found| {
            let container = match found.state {
                DiscoveredState::Incomplete => RecoveredContainer::None,
                DiscoveredState::Created => RecoveredContainer::Created,
                DiscoveredState::Running { pid, .. } => RecoveredContainer::Running { pid },
                DiscoveredState::Exited(record) => RecoveredContainer::Exited(to_exit(&record)),
                // Assume it is running; its exit will be reported.
                DiscoveredState::Unresponsive => RecoveredContainer::Running { pid: 0 },
            };
            (found.task, container)
        });
        Ok(found.collect())
    }

    /// Recovers a task from the managers' copy and rewrites its record. If the write fails, the
    /// task keeps running and the next startup retries.
    fn recover_from_copy(
        &self,
        task: Task,
        networks: Vec<Network>,
        fence: Fence,
        container: RecoveredContainer,
    ) -> RecoveredTask {
        let running = matches!(container, RecoveredContainer::Running { .. });
        let image = &task.spec.container.image;
        let written =
            self.images.resolve_for_task(image).map_err(|err| error_chain::format(&err)).and_then(
                |image| {
                    let boot = if running { self.boot_id.clone() } else { String::new() };
                    let (task, networks) = (task.clone(), networks.clone());
                    let record = TaskRecord {
                        task,
                        networks,
                        local_sequence: None,
                        fence,
                        image: image.id,
                        boot_id: boot,
                    };
                    record.write(&self.data).map_err(|err| error_chain::format(&err))
                },
            );
        log_err!(warn, written, "cannot write the record of task {}", task.id);
        let check = self.recover_health_check(&task, image, &container);
        RecoveredTask { task, networks, chain_index: None, container, rebooted: !running, check }
    }

    /// Returns a recovered task's health check, after killing any probe left by an earlier daemon.
    fn recover_health_check(
        &self,
        task: &Task,
        image: &str,
        container: &RecoveredContainer,
    ) -> Option<HealthCheck> {
        if matches!(container, RecoveredContainer::Running { .. })
            && let Err(err) = self.runtime.kill_health_checks(task.id)
        {
            log_chain!(warn, err, "cannot kill a health check of task {}", task.id);
        }
        health::resolve_check(task, self.images.resolve_for_task(image).ok().as_ref())
    }
}

/// The task of each slot that has the slot's latest data. The tasks that a node has restarted without
/// a manager all remain desired.
fn current_tasks(tasks: &[RecoveredTask]) -> impl Iterator<Item = &Task> {
    // The volumes of a task that has not started are empty, and its predecessor has the data.
    let may_have_data = |it: &&RecoveredTask| {
        it.task.desired == TaskState::Running
            && !matches!(it.container, RecoveredContainer::Created)
    };
    let mut tasks: Vec<_> = tasks.iter().filter(may_have_data).collect();
    tasks.sort_by_key(|it| {
        (matches!(it.container, RecoveredContainer::Running { .. }), it.chain_index)
    });
    let by_slot = tasks.into_iter().map(|it| ((it.task.service, it.task.slot), &it.task));
    by_slot.collect::<BTreeMap<_, _>>().into_values()
}

#[cfg(test)]
mod tests {
    use skep_model::fixture;

    use super::*;

    #[test]
    fn the_last_started_task_of_a_slot_has_its_data() {
        use RecoveredContainer::{Created, None as Gone, Running};
        for (containers, expected) in [
            ([Gone, Running { pid: 9 }, Gone], 2),
            ([Gone, Gone, Gone], 1),
            ([Created, Gone, Gone], 2),
        ] {
            // The first task is the newest.
            let recover = |((id, chain_index), container)| RecoveredTask {
                task: Task { id: TaskId::new(id), desired: TaskState::Running, ..fixture::task() },
                networks: Vec::new(),
                chain_index,
                container,
                rebooted: false,
                check: None,
            };
            let chain = [(1, Some(2)), (2, Some(1)), (3, None)];
            let tasks: Vec<_> = chain.into_iter().zip(containers).map(recover).collect();
            let found: Vec<_> = current_tasks(&tasks).map(|it| it.id).collect();
            assert_eq!(found, [TaskId::new(expected)]);
        }
    }
}
