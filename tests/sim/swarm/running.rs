//! Invariants on the containers that actually run across all hosts, regardless of the managers'
//! state.

use std::collections::{BTreeMap, BTreeSet};

use skep::base::id::{ServiceId, TaskId};
use skep::base::time::{Span, Time};
use skep::model::service::{OnDisconnect, UpdateOrder};
use skep::model::task::{Address, Task, TaskState};

use super::truth::place;
use super::{HEALED, World};

/// How long after the last fault a host may still lack a session.
const EXCUSED: Span = Span::from_secs(20);

/// A container, identified by task and host. After a forced new cluster, a task may also have an
/// older container on another host.
type Container = (TaskId, usize);

/// The running containers.
#[derive(Debug, Default)]
pub(crate) struct Running {
    /// Each container's task, as stored on its host.
    all: BTreeMap<Container, Task>,
    /// When each container was first seen.
    since: BTreeMap<Container, Time>,
    /// Counts container changes. `looked` holds the container and cluster counts at the last check.
    changes: u64,
    looked: (u64, u64),
    /// Slots with a tolerated duplicate, rechecked until it is gone or no longer tolerated.
    doubled: BTreeMap<(ServiceId, u64), Time>,
}

impl World {
    /// Updates the running set after a host's containers changed.
    pub(super) fn note_running(&mut self, machine: usize) {
        let running = &mut self.running;
        running.all.retain(|(_, of), _| *of != machine);
        for (id, task) in self.machines[machine].host.running() {
            running.all.insert((id, machine), task.clone());
        }
        let (all, now) = (&running.all, self.now);
        running.since.retain(|at, _| all.contains_key(at));
        for at in all.keys() {
            running.since.entry(*at).or_insert(now);
        }
        running.changes += 1;
        self.invariant_no_two_containers_share_an_address();
        self.check_volumes(machine);
    }

    fn invariant_no_two_containers_share_an_address(&self) {
        let mut taken: BTreeMap<(u128, u32), TaskId> = BTreeMap::new();
        for ((id, machine), task) in &self.running.all {
            // A removed or replaced node may still run stale containers.
            let node = self.machines[*machine].id;
            if self.truth.store.node(node).is_none() || self.is_given_up(task, node) {
                continue;
            }
            for Address { network, address } in &task.addresses {
                let other = taken.insert((network.0.0, u32::from(*address)), *id);
                assert!(
                    other.is_none(),
                    "invariant_no_two_containers_share_an_address: {address} {other:?} {id}"
                );
            }
        }
    }

    /// A slot runs two containers only while one of their hosts is, or recently was, partitioned
    /// from the leader, and never with `on-disconnect=stop`.
    pub(super) fn invariant_one_container_runs_in_a_slot(&mut self) {
        let this = (self.running.changes, self.truth.changed);
        if self.running.looked == this && self.running.doubled.is_empty() {
            return;
        }
        self.running.looked = this;
        let mut slots: BTreeMap<(ServiceId, u64, Option<u128>), Vec<Container>> = BTreeMap::new();
        for (id, task) in &self.running.all {
            let Some(service) = self.truth.store.service(task.service) else { continue };
            let starts_first = [service.spec.update, service.spec.rollback]
                .into_iter()
                .chain([service.previous_spec.as_ref().and_then(|spec| spec.update)])
                .flatten()
                .any(|config| config.order == UpdateOrder::StartFirst);
            if starts_first {
                continue;
            }
            let (service, slot, node) = place(service, task);
            slots.entry((service, slot, node.map(|node| node.0.0))).or_default().push(*id);
        }
        let mut doubled = BTreeSet::new();
        for ((service, slot, _), ids) in slots {
            if ids.len() < 2 {
                continue;
            }
            let stops = |id| self.running.all[id].spec.on_disconnect == OnDisconnect::Stop;
            let stops = ids.iter().all(stops);
            let removed = ids.iter().any(|(id, _)| !self.is_of_a_living_slot(*id));
            assert!(
                !stops || removed,
                "invariant_never_two_with_on_disconnect_stop: {}",
                self.doubles(&ids)
            );
            // A container that was asked to stop still has its grace period.
            let wanted = ids.iter().filter(|id| self.is_wanted_to_run(**id));
            let wanted: Vec<Container> = wanted.copied().collect();
            let excused = ids.iter().any(|at| self.is_excused(at.1) || self.is_late(*at))
                || self.do_they_move(service, &wanted);
            if wanted.len() > 1 {
                doubled.insert((service, slot));
                assert!(excused, "invariant_one_container_runs_in_a_slot: {}", self.doubles(&ids));
            }
        }
        let now = self.now;
        self.running.doubled.retain(|key, _| doubled.contains(key));
        for key in doubled {
            self.running.doubled.entry(key).or_insert(now);
        }
    }

    /// Whether the task's slot still exists. Scaling down and up creates a new task while the old
    /// one is still stopping.
    fn is_of_a_living_slot(&self, id: TaskId) -> bool {
        self.truth.store.task(id).is_some_and(|task| task.desired < TaskState::Remove)
    }

    /// Whether the host has no session with the leader, or only a recent one. This stops being an
    /// excuse some time after the last fault.
    fn is_excused(&self, machine: usize) -> bool {
        let is_over = !self.faults && !self.also.ruin && self.now > self.healed + EXCUSED;
        !is_over && self.session_for(machine).is_none_or(|span| span < HEALED)
    }

    /// Whether the cluster wants this container running. For a task unknown to the cluster, the
    /// worker decides.
    fn is_wanted_to_run(&self, (id, machine): Container) -> bool {
        let it = &self.machines[machine];
        match self.truth.store.task(id).filter(|task| task.node == Some(it.id)) {
            Some(task) => task.desired == TaskState::Running,
            None => !it.host.signalled.contains(&id),
        }
    }

    /// Whether the task is already removed and its container only just started because the start
    /// was slow. It is stopped once no client is routed to it.
    fn is_late(&self, at: Container) -> bool {
        let since = self.running.since.get(&at).copied().unwrap_or_default();
        self.truth.store.task(at.0).is_none() && self.now.since(since) < HEALED
    }

    /// Whether one container is replacing the other in a rebalancing move.
    fn do_they_move(&self, service: ServiceId, ids: &[Container]) -> bool {
        let [(one, _), (other, _)] = ids else { return false };
        let store = &self.truth.store;
        let Some(service) = store.service(service) else { return false };
        let both = store.task(*one).zip(store.task(*other));
        both.is_some_and(|(one, other)| self.truth.is_move(service, one, other))
    }

    fn doubles(&self, ids: &[Container]) -> String {
        let one = |at: &Container| {
            let ((id, machine), task) = (at, &self.running.all[at]);
            let stored = self.truth.store.task(*id);
            let stored = stored.map(|task| (task.desired, task.status.state));
            let session = self.session_for(*machine);
            format!(
                "{id} of {}.{} on {machine} (session for {session:?}), stored {stored:?}",
                task.service_name, task.slot
            )
        };
        ids.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    /// Whether the task has a running container.
    pub(super) fn runs(&self, id: TaskId) -> bool {
        self.running.all.range((id, 0)..=(id, usize::MAX)).next().is_some()
    }

    /// Like `runs`, but a task with a health check must also have had time to pass it. A task
    /// restarted after power loss gets no traffic until then.
    pub(super) fn runs_well(&self, task: &Task) -> bool {
        let looked_at = task.spec.container.health.is_some();
        let since = self.running.since.range((task.id, 0)..=(task.id, usize::MAX)).next();
        since.is_some_and(|(_, since)| !looked_at || self.now.since(*since) > HEALED)
    }

    pub(super) fn runs_len(&self) -> usize {
        self.running.all.len()
    }
}
