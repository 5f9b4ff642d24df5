//! What must hold of the containers that run, on all machines together, whatever the managers
//! believe.

use std::collections::{BTreeMap, BTreeSet};

use skep::base::id::{ServiceId, TaskId};
use skep::base::time::{Span, Time};
use skep::model::service::{OnDisconnect, UpdateOrder};
use skep::model::task::{Address, Task, TaskState};

use super::truth::place;
use super::{HEALED, World};

/// So long behind the end of all faults a machine may still be without a session.
const EXCUSED: Span = Span::from_secs(20);

/// A container: its task and its machine. Where a majority was given up, a task may have one from
/// before on another machine.
type Container = (TaskId, usize);

/// The containers that run.
#[derive(Debug, Default)]
pub(crate) struct Running {
    /// The task of each, as its machine has it.
    all: BTreeMap<Container, Task>,
    /// When each was seen first.
    since: BTreeMap<Container, Time>,
    /// What was looked at last: changes of containers, and of the cluster.
    changes: u64,
    looked: (u64, u64),
    /// Slots with two that are still excused, looked at again until they are not.
    doubled: BTreeMap<(ServiceId, u64), Time>,
}

impl World {
    /// Something was done to a machine's containers.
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
            // A node that was removed, or is no more, may still run what it is not asked for.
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

    /// Two containers run in a slot only while one of their machines is cut off from the leader, or
    /// was a moment ago; never with `on-disconnect=stop`.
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
            // One that is told to stop has its grace for it.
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

    /// Its slot was not taken away: a service that is scaled down and up makes a new task while the
    /// one before still stops.
    fn is_of_a_living_slot(&self, id: TaskId) -> bool {
        self.truth.store.task(id).is_some_and(|task| task.desired < TaskState::Remove)
    }

    /// The machine has no session with the leader, or has not had it for long; some time behind the
    /// last fault that excuses nobody any more.
    fn is_excused(&self, machine: usize) -> bool {
        let is_over = !self.faults && !self.also.ruin && self.now > self.healed + EXCUSED;
        !is_over && self.session_for(machine).is_none_or(|span| span < HEALED)
    }

    /// Whether the cluster wants this one to run; of one that it does not know its worker says so.
    fn is_wanted_to_run(&self, (id, machine): Container) -> bool {
        let it = &self.machines[machine];
        match self.truth.store.task(id).filter(|task| task.node == Some(it.id)) {
            Some(task) => task.desired == TaskState::Running,
            None => !it.host.signalled.contains(&id),
        }
    }

    /// Nobody wants it any more, and it runs since a moment ago: its start was under way for long. It is
    /// told to stop when no client is sent to it.
    fn is_late(&self, at: Container) -> bool {
        let since = self.running.since.get(&at).copied().unwrap_or_default();
        self.truth.store.task(at.0).is_none() && self.now.since(since) < HEALED
    }

    /// One of the two takes the other one's place.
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

    /// Containers that run, for those who wait until all is well.
    pub(super) fn runs(&self, id: TaskId) -> bool {
        self.running.all.range((id, 0)..=(id, usize::MAX)).next().is_some()
    }

    /// The same, and it has had the time to be found well, if somebody looks at that: one that started again
    /// after a power cut gets no clients before.
    pub(super) fn runs_well(&self, task: &Task) -> bool {
        let looked_at = task.spec.container.health.is_some();
        let since = self.running.since.range((task.id, 0)..=(task.id, usize::MAX)).next();
        since.is_some_and(|(_, since)| !looked_at || self.now.since(*since) > HEALED)
    }

    pub(super) fn runs_len(&self) -> usize {
        self.running.all.len()
    }
}
