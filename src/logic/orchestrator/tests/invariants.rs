//! Invariants checked after every reconcile.

use std::collections::BTreeMap;

use super::{Lab, SERVICE};
use crate::base::id::NodeId;
use crate::base::rng::Rng;
use crate::logic::orchestrator::{Draft, jobs, restart, update, volumes};
use crate::logic::scheduler::Nodes;
use crate::logic::store::Lease;
use crate::logic::volumes::{NamedMount, named_mounts};
use crate::model::node::NodeState;
use crate::model::service::{Mode, OnDisconnect, RestartCondition, UpdateOrder};
use crate::model::task::{LEASE, Task, TaskState};

impl Lab {
    fn is(&self, task: &Task, states: &[NodeState]) -> bool {
        let node = task.node.filter(|_| task.status.state >= TaskState::Assigned);
        let state = |id| self.states.get(&id).copied().unwrap_or(NodeState::Unknown);
        node.is_some_and(|id| states.contains(&state(id)))
    }

    fn in_slots(&self) -> BTreeMap<(u64, Option<NodeId>), Vec<&Task>> {
        let mut slots: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        let Some(service) = self.store.service(SERVICE) else { return slots };
        for task in self.store.tasks() {
            let node = task.node.filter(|_| service.spec.mode.is_global());
            slots.entry((task.slot, node)).or_default().push(task.as_ref());
        }
        slots
    }

    /// The rule of [`super::nodes`].
    pub(super) fn invariant_one_task_holds_a_slot(&self) {
        let Some(service) = self.store.service(SERVICE) else { return };
        let configs = [service.spec.update, service.spec.rollback];
        let first = configs.iter().flatten().any(|it| it.order == UpdateOrder::StartFirst);
        let (nodes, mut rng) = (Nodes::new(&self.store, &self.states), Rng::new(0));
        let mut draft = Draft::new(&self.store, &nodes, &mut rng, self.now());
        draft.set_service(service.as_ref().clone());
        for (slot, tasks) in self.in_slots() {
            let active = || tasks.iter().filter(|task| task.is_active());
            let fresh = || active().filter(|task| !draft.is_outdated(task));
            let away = |task: &&&Task| self.is(task, &[NodeState::Unknown, NodeState::Down]);
            let moves = self.memory.moving.values();
            let moves = moves.filter(|id| active().any(|task| task.id == **id)).count();
            let here = fresh().filter(|task| !away(task)).count() - moves;
            // An outdated task stays on a lost node that has its volume, or if the update failed.
            let kept = |task: &Task| {
                let stranded = self.is(task, &[NodeState::Unknown, NodeState::Down])
                    && (volumes::is_on_claimed_node(&draft, task) || update::is_paused(service));
                stranded && draft.is_outdated(task)
            };
            let old = active().filter(|task| draft.is_outdated(task) && !kept(task)).count();
            assert!(here <= 1, "{here} desired in slot {slot:?}: {tasks:#?}");
            assert!(fresh().count() <= 2, "too many desired in slot {slot:?}: {tasks:#?}");
            let both = old + fresh().count().min(1);
            let overlap = first || fresh().all(|task| task.desired == TaskState::Ready);
            assert!(both <= 1 || (overlap && old <= 1), "old and new in slot {slot:?}: {tasks:#?}");
            let lost = active().filter(|it| self.is(it, &[NodeState::Down]) && !kept(it)).count();
            let moves = !service.spec.mode.is_global() && fresh().count() > 0;
            let stays = service.spec.task.restart.condition == RestartCondition::None;
            let given_up = tasks.iter().any(|task| restart::ended_by_itself(task));
            assert!(
                lost == 0 || !moves || stays || fresh().count() > lost || given_up,
                "a lost task is not replaced in slot {slot:?}: {tasks:#?}"
            );
        }
    }

    pub(super) fn invariant_addresses_are_leased(&self) {
        for task in self.store.tasks() {
            for lease in &task.addresses {
                let holder = self.store.lease(lease.network, lease.address);
                assert_eq!(holder, Some(Lease::Task(task.id)));
            }
        }
    }

    /// The rule of [`super::jobs`], and nothing runs where the run has completed.
    pub(super) fn invariant_jobs_are_bounded(&self) {
        let Some(service) = self.store.service(SERVICE) else { return };
        let Mode::ReplicatedJob { max_concurrent, total } = service.spec.mode else { return };
        let mut busy = 0;
        for ((slot, _), tasks) in self.in_slots() {
            let active = tasks.iter().any(|task| task.is_active());
            let of_run = |task: &&&Task| jobs::is_of_run(task, service);
            let mut done = tasks.iter().filter(of_run).map(|task| task.status.state);
            assert!(!active || slot < total, "slot {slot} of {total}");
            assert!(!active || !done.any(|state| state == TaskState::Complete), "{tasks:#?}");
            busy += u64::from(active);
        }
        assert!(busy <= max_concurrent, "{busy} of {max_concurrent} run");
    }

    /// A task with a volume of its own starts on the claimed node, when its slot has no other writer.
    pub(super) fn invariant_a_volume_has_one_writer_on_its_node(&self, starts: &Task) {
        let Some(service) = self.store.service(SERVICE) else { return };
        let mode = service.spec.mode;
        let own = |mount: &NamedMount<'_>| mount.pins(mode) && mount.is_exclusive(mode);
        for name in named_mounts(&starts.spec).filter(own).map(|mount| mount.name_for(starts)) {
            let claims = self.store.volume(&name).claims;
            let Some(claim) = claims.iter().find(|claim| claim.service == "web") else { continue };
            assert_eq!(Some(claim.node), starts.node, "not on the node of {name}: {starts:#?}");
            let mut others = self.store.tasks_of_slot(SERVICE, starts.slot);
            let writer = others.find(|it| {
                it.id != starts.id
                    && it.node == starts.node
                    && it.status.state == TaskState::Running
            });
            assert!(writer.is_none(), "two writers of {name}: {starts:#?} {writer:#?}");
        }
    }

    /// Two `on_disconnect=stop` tasks of a slot never run at the same time.
    pub(super) fn invariant_one_runs_with_a_lease(&self, starts: &Task) {
        if starts.spec.on_disconnect == OnDisconnect::Keep {
            return;
        }
        for other in self.store.tasks().filter(|it| it.slot == starts.slot && it.id != starts.id) {
            let state = other.status.state;
            let same = starts.slot != 0 || other.node == starts.node;
            let began = state >= TaskState::Starting && !state.is_terminal();
            let keeps = other.spec.on_disconnect == OnDisconnect::Keep;
            if !same || !began || keeps || self.dead.contains(&other.id) {
                continue;
            }
            let down = other.node.and_then(|node| self.down.get(&node));
            assert!(
                down.is_some_and(|since| self.now >= *since + LEASE),
                "tasks overlap: {starts:#?} {other:#?}"
            );
        }
    }
}
