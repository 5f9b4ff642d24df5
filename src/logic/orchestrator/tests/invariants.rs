//! Invariants checked after every reconcile.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::rng::Rng;
use skep_model::node::NodeState;
use skep_model::service::{Mode, OnDisconnect, RestartCondition, UpdateOrder};
use skep_model::task::{LEASE, Task, TaskState};

use super::{Harness, SERVICE};
use crate::data::{NamedMount, named_mounts};
use crate::orchestrator::{Transaction, handover, jobs, nodes, restart, update, volumes};
use crate::scheduler::NodeTable;
use crate::store::Lease;

impl Harness {
    fn is_node_in(&self, task: &Task, states: &[NodeState]) -> bool {
        let node = task.node.filter(|_| task.status.state >= TaskState::Assigned);
        let state = |id| self.states.get(&id).copied().unwrap_or(NodeState::Unknown);
        node.is_some_and(|id| states.contains(&state(id)))
    }

    fn is_awaited_job(&self, task: &Task) -> bool {
        let since = self.service_state.down_since.get(&task.id);
        task.desired == TaskState::Complete
            && since.is_some_and(|since| self.now < *since + nodes::JOB_RETURN_TIMEOUT)
    }

    fn tasks_by_slot(&self) -> BTreeMap<(u64, Option<NodeId>), Vec<&Task>> {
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
        let starts_first = configs.iter().flatten().any(|it| it.order == UpdateOrder::StartFirst);
        let (nodes, mut rng) = (NodeTable::new(&self.store, &self.states), Rng::new(0));
        let mut tx = Transaction::new(&self.store, &nodes, &mut rng, self.now());
        tx.set_service(service.as_ref().clone());
        for (slot, tasks) in self.tasks_by_slot() {
            let active = || tasks.iter().filter(|task| task.is_active());
            let is_old = |task: &Task| tx.is_outdated(task) || handover::is_leaving(&tx, task);
            let up_to_date = || active().filter(|task| !is_old(task));
            let is_unreachable =
                |task: &&&Task| self.is_node_in(task, &[NodeState::Unknown, NodeState::Down]);
            let moves = self.service_state.moving.values();
            let moves = moves.filter(|id| active().any(|task| task.id == **id)).count();
            let reachable = up_to_date().filter(|task| !is_unreachable(task)).count() - moves;
            // An outdated task stays on a lost node that has its volume, or if the update failed.
            let is_retained = |task: &Task| {
                let stranded = self.is_node_in(task, &[NodeState::Unknown, NodeState::Down])
                    && (volumes::is_on_claimed_node(&tx, task) || update::is_paused(service));
                stranded && tx.is_outdated(task)
            };
            let old = active().filter(|task| is_old(task) && !is_retained(task)).count();
            assert!(reachable <= 1, "{reachable} desired in slot {slot:?}: {tasks:#?}");
            assert!(up_to_date().count() <= 2, "too many desired in slot {slot:?}: {tasks:#?}");
            let generations = old + up_to_date().count().min(1);
            // A drain can meet the replacement of a lost task, which stays desired.
            let is_drained = active().any(|task| handover::is_leaving(&tx, task));
            let mut successors = up_to_date().filter(|task| !(is_drained && is_unreachable(task)));
            let overlap = starts_first || successors.all(|task| task.desired == TaskState::Ready);
            assert!(
                generations <= 1 || (overlap && old <= 1),
                "old and new in slot {slot:?}: {tasks:#?}"
            );
            let lost = active()
                .filter(|it| self.is_node_in(it, &[NodeState::Down]) && !is_retained(it))
                .filter(|it| !self.is_awaited_job(it))
                .count();
            let moves = !service.spec.mode.is_global() && up_to_date().count() > 0;
            let never_restarts = service.spec.task.restart.condition == RestartCondition::None;
            let has_failed = tasks.iter().any(|task| restart::exited_on_its_own(task));
            assert!(
                lost == 0 || !moves || never_restarts || up_to_date().count() > lost || has_failed,
                "a lost task is not replaced in slot {slot:?}: {tasks:#?}"
            );
        }
    }

    pub(super) fn invariant_addresses_are_leased(&self) {
        for task in self.store.tasks() {
            for lease in &task.addresses {
                let holder = self.store.lease(lease.network, lease.address);
                let expected = if task.borrows(lease) {
                    Lease::Service(task.service)
                } else {
                    Lease::Task(task.id)
                };
                assert_eq!(holder, Some(expected));
            }
        }
    }

    /// The rule of [`super::jobs`], and nothing runs where the run has completed.
    pub(super) fn invariant_jobs_are_bounded(&self) {
        let Some(service) = self.store.service(SERVICE) else { return };
        let Mode::ReplicatedJob { max_concurrent, total } = service.spec.mode else { return };
        let mut busy = 0;
        for ((slot, _), tasks) in self.tasks_by_slot() {
            let active = tasks.iter().any(|task| task.is_active());
            let in_current_run = |task: &&&Task| jobs::is_in_current_run(task, service);
            let mut done = tasks.iter().filter(in_current_run).map(|task| task.status.state);
            assert!(!active || slot < total, "slot {slot} of {total}");
            assert!(!active || !done.any(|state| state == TaskState::Complete), "{tasks:#?}");
            busy += u64::from(active);
        }
        assert!(busy <= max_concurrent, "{busy} of {max_concurrent} run");
    }

    /// A task with a volume of its own starts on the claimed node, when its slot has no other writer.
    pub(super) fn invariant_a_volume_has_one_writer_on_its_node(&self, starting: &Task) {
        let Some(service) = self.store.service(SERVICE) else { return };
        let mode = service.spec.mode;
        let is_exclusive = |mount: &NamedMount<'_>| mount.pins(mode) && mount.is_exclusive(mode);
        for name in
            named_mounts(&starting.spec).filter(is_exclusive).map(|mount| mount.name_for(starting))
        {
            let claims = self.store.volume(&name).claims.clone();
            let Some(claim) = claims.iter().find(|claim| claim.service == "web") else { continue };
            assert_eq!(Some(claim.node), starting.node, "not on the node of {name}: {starting:#?}");
            let mut others = self.store.tasks_of_slot(SERVICE, starting.slot);
            let writer = others.find(|it| {
                it.id != starting.id
                    && it.node == starting.node
                    && it.status.state == TaskState::Running
            });
            assert!(writer.is_none(), "two writers of {name}: {starting:#?} {writer:#?}");
        }
    }

    /// Two `on_disconnect=stop` tasks of a slot never run at the same time.
    pub(super) fn invariant_leased_tasks_never_overlap(&self, starting: &Task) {
        if starting.spec.on_disconnect == OnDisconnect::Keep {
            return;
        }
        for other in
            self.store.tasks().filter(|it| it.slot == starting.slot && it.id != starting.id)
        {
            let state = other.status.state;
            let same_slot = starting.slot != 0 || other.node == starting.node;
            let is_live = state >= TaskState::Starting && !state.is_terminal();
            let survives_disconnect = other.spec.on_disconnect == OnDisconnect::Keep;
            if !same_slot
                || !is_live
                || survives_disconnect
                || self.self_stopped.contains(&other.id)
            {
                continue;
            }
            let down = other.node.and_then(|node| self.down_since.get(&node));
            assert!(
                down.is_some_and(|since| self.now >= *since + LEASE),
                "tasks overlap: {starting:#?} {other:#?}"
            );
        }
    }
}
