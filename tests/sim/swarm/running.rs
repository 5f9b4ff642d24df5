//! Invariants on the containers that actually run across all hosts, regardless of the managers'
//! state.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{ServiceId, TaskId};
use skep_base::time::{Span, Time};
use skep_model::service::{OnDisconnect, UpdateOrder};
use skep_model::task::{Address, Task, TaskState};

use super::reference::slot_key;
use super::volumes::volume_of;
use super::{STABLE_AFTER, World};

/// How long after the last fault a host may still lack a session.
const RECONNECT_GRACE: Span = Span::from_secs(20);

/// A container, identified by task and host. After a forced new cluster, a task may also have an
/// older container on another host.
type Container = (TaskId, usize);

/// The running containers.
#[derive(Debug, Default)]
pub(crate) struct RunningContainers {
    /// Each container's task, as stored on its host.
    all: BTreeMap<Container, Task>,
    /// When each container was first seen.
    since: BTreeMap<Container, Time>,
    /// Counts container changes. `last_checked` holds the container and cluster counts at the last check.
    changes: u64,
    last_checked: (u64, u64),
    /// Slots with a tolerated duplicate, rechecked until it is gone or no longer tolerated.
    duplicated: BTreeMap<(ServiceId, u64), Time>,
}

impl RunningContainers {
    /// When each container started.
    pub(super) fn start_times(&self) -> BTreeMap<Container, Time> {
        self.since.clone()
    }
}

impl World {
    /// Updates the running set after a host's containers changed.
    pub(super) fn update_running(&mut self, machine: usize) {
        let running = &mut self.running;
        running.all.retain(|(_, owner), _| *owner != machine);
        for (id, task) in self.machines[machine].runtime.running() {
            running.all.insert((id, machine), task.clone());
        }
        let (all, now) = (&running.all, self.now);
        running.since.retain(|at, _| all.contains_key(at));
        let started = all.iter().filter(|it| !running.since.contains_key(it.0));
        let started: Vec<_> = started.map(|(at, task)| (*at, task.clone())).collect();
        running.since.extend(started.iter().map(|it| (it.0, now)));
        running.changes += 1;
        started.iter().for_each(|it| self.check_group_start(&it.1));
        self.invariant_no_two_containers_share_an_address();
        self.check_volumes(machine);
    }

    fn invariant_no_two_containers_share_an_address(&self) {
        // A merge can find two containers with one address, and ends one task. No container may
        // start with that address before the ended one has stopped.
        let is_being_resolved = |pair: [(TaskId, usize); 2]| {
            let is_ended = |id| self.reference.store.task(id).is_none_or(|it| !it.should_run());
            pair.iter().all(|it| self.running.since[it] < self.now)
                && pair.iter().any(|it| is_ended(it.0))
        };
        let mut taken = BTreeMap::new();
        for (at @ (id, machine), task) in &self.running.all {
            // A removed or replaced node may still run stale containers.
            let node = self.machines[*machine].id;
            let is_stale = self.is_discarded(task, node) || self.has_diverged(node);
            if self.reference.store.node(node).is_none() || is_stale {
                continue;
            }
            for lease @ Address { network, address } in &task.addresses {
                // A partitioned node keeps its task, and that task's fixed address.
                let host = task.borrows(lease).then_some(*machine);
                let other = taken.insert((*network, *address, host), *at);
                assert!(
                    other.is_none_or(|other| is_being_resolved([other, *at])),
                    "invariant_no_two_containers_share_an_address: {address} {other:?} {id}"
                );
            }
        }
    }

    /// A slot runs two containers only while one of their hosts is, or recently was, partitioned
    /// from the leader, and never with `on-disconnect=stop`.
    pub(super) fn invariant_one_container_runs_in_a_slot(&mut self) {
        let counters = (self.running.changes, self.reference.change_count);
        if self.running.last_checked == counters && self.running.duplicated.is_empty() {
            return;
        }
        self.running.last_checked = counters;
        let mut slots: BTreeMap<(ServiceId, u64, Option<u128>), Vec<Container>> = BTreeMap::new();
        for (id, task) in &self.running.all {
            let Some(service) = self.reference.store.service(task.service) else { continue };
            let starts_first = [service.spec.update, service.spec.rollback]
                .into_iter()
                .chain([service.previous_spec.as_ref().and_then(|spec| spec.update)])
                .flatten()
                .any(|config| config.order == UpdateOrder::StartFirst);
            // A held service may have got the replicas of an earlier service with its name.
            let has_other_mode =
                service.hold().is_some() && service.spec.mode.is_global() && task.slot > 0;
            let may_overlap = starts_first && task.spec.on_disconnect != OnDisconnect::Stop;
            if may_overlap || self.reference.keeps_both_writers(service, task) || has_other_mode {
                continue;
            }
            let (service, slot, node) = slot_key(service, task);
            slots.entry((service, slot, node.map(|node| node.0.0))).or_default().push(*id);
        }
        let mut duplicated = BTreeSet::new();
        for ((service, slot, _), ids) in slots {
            if ids.len() < 2 {
                continue;
            }
            let stops = |id| self.running.all[id].spec.on_disconnect == OnDisconnect::Stop;
            let stops = ids.iter().all(stops);
            let removed = ids.iter().any(|(id, _)| !self.has_live_slot(*id));
            assert!(
                !stops || removed,
                "invariant_never_two_with_on_disconnect_stop: {}",
                self.describe_duplicates(&ids)
            );
            // A container that was asked to stop still has its grace period.
            let desired = ids.iter().filter(|id| self.is_desired_running(**id));
            let desired: Vec<Container> = desired.copied().collect();
            // A held service keeps the stateless tasks of both definitions.
            let is_held = self.reference.store.service(service).and_then(|it| it.hold()).is_some()
                && ids.iter().all(|id| volume_of(&self.running.all[id]).is_none());
            let tolerated = is_held
                || ids
                    .iter()
                    .any(|at| self.is_recently_disconnected(at.1) || self.is_late_start(*at))
                || ids.iter().any(|at| self.is_unmerged(self.machines[at.1].id))
                || self.is_rebalance_pair(service, &desired);
            if desired.len() > 1 {
                duplicated.insert((service, slot));
                assert!(
                    tolerated,
                    "invariant_one_container_runs_in_a_slot: {}",
                    self.describe_duplicates(&ids)
                );
            }
        }
        let now = self.now;
        self.running.duplicated.retain(|key, _| duplicated.contains(key));
        for key in duplicated {
            self.running.duplicated.entry(key).or_insert(now);
        }
    }

    /// Whether the task's slot still exists. Scaling down and up creates a new task while the old
    /// one is still stopping.
    fn has_live_slot(&self, id: TaskId) -> bool {
        self.reference.store.task(id).is_some_and(|task| task.desired < TaskState::Remove)
    }

    /// Whether the host has no session with the leader, or only a recent one. This stops being an
    /// excuse some time after the last fault.
    fn is_recently_disconnected(&self, machine: usize) -> bool {
        let is_over = !self.faults_enabled
            && !self.scenario.quorum_loss
            && self.now > self.healed_at + RECONNECT_GRACE;
        !is_over
            && self.machines[machine].stable_for(self.now).is_none_or(|span| span < STABLE_AFTER)
    }

    /// Whether the cluster wants this container running. For a task unknown to the cluster, the
    /// worker decides.
    fn is_desired_running(&self, (id, machine): Container) -> bool {
        let it = &self.machines[machine];
        match self.reference.store.task(id).filter(|task| task.node == Some(it.id)) {
            Some(task) => task.desired == TaskState::Running,
            None => !it.runtime.signalled.contains(&id),
        }
    }

    /// Whether the task is already removed and its container only just started because the start
    /// was slow. It is stopped once no client is routed to it.
    fn is_late_start(&self, at: Container) -> bool {
        let since = self.running.since.get(&at).copied().unwrap_or_default();
        self.reference.store.task(at.0).is_none() && self.now.since(since) < STABLE_AFTER
    }

    /// Whether one container is replacing the other in a rebalancing move.
    fn is_rebalance_pair(&self, service: ServiceId, ids: &[Container]) -> bool {
        let [(one, _), (other, _)] = ids else { return false };
        let store = &self.reference.store;
        let Some(service) = store.service(service) else { return false };
        let both = store.task(*one).zip(store.task(*other));
        both.is_some_and(|(one, other)| self.reference.is_move(service, one, other))
    }

    fn describe_duplicates(&self, ids: &[Container]) -> String {
        let one = |at: &Container| {
            let ((id, machine), task) = (at, &self.running.all[at]);
            let stored = self.reference.store.task(*id);
            let stored = stored.map(|task| (task.desired, task.status.state));
            let session = self.machines[*machine].stable_for(self.now);
            format!(
                "{id} of {}.{} on {machine} (session for {session:?}), stored {stored:?}",
                task.service_name, task.slot
            )
        };
        ids.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    /// Whether the task has a running container.
    pub(super) fn is_task_running(&self, id: TaskId) -> bool {
        self.running.all.range((id, 0)..=(id, usize::MAX)).next().is_some()
    }

    /// Like `is_task_running`, but a task with a health check must also have had time to pass it. A task
    /// restarted after power loss gets no traffic until then.
    pub(super) fn is_task_healthy(&self, task: &Task) -> bool {
        let has_health_check = task.spec.container.health.is_some();
        let since = self.running.since.range((task.id, 0)..=(task.id, usize::MAX)).next();
        since.is_some_and(|(_, since)| !has_health_check || self.now.since(*since) > STABLE_AFTER)
    }

    pub(super) fn running_count(&self) -> usize {
        self.running.all.len()
    }
}
