//! Rebalancing invariants. A slot has two tasks during a move, each move improves the spread, and
//! moves stop once the spread is even.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep::base::id::{NodeId, TaskId};
use skep::base::time::Span;
use skep::logic::manager::io::Command;
use skep::logic::store::Store;
use skep::model::service::{Mode, OnDisconnect, PublishMode, Service};
use skep::model::task::{Task, TaskState};

use super::World;
use super::settled::{fits, is_steady};
use super::truth::{Truth, is_wanted, place};

/// Time limit for reaching an even spread. Moves are a minute apart.
const EVEN: Span = Span::from_secs(40 * 60);

/// How long no task may move afterwards.
const STILL: Span = Span::from_secs(5 * 60);

/// Whether the service allows two tasks of a slot to overlap.
fn may_move(service: &Service) -> bool {
    let several = matches!(service.spec.mode, Mode::Replicated { replicas } if replicas > 1);
    several && service.spec.task.on_disconnect != OnDisconnect::Stop
}

impl Truth {
    /// Whether one task is replacing the other, which runs until the move completes.
    pub(super) fn is_move(&self, service: &Service, one: &Task, other: &Task) -> bool {
        let runs = |task: &Task| task.status.state == TaskState::Running;
        let movable = |task: &Task| task.spec.on_disconnect != OnDisconnect::Stop;
        let replicated = matches!(service.spec.mode, Mode::Replicated { .. });
        self.moves && replicated && movable(one) && movable(other) && (runs(one) || runs(other))
    }

    /// A move must improve the spread: the source node had at least two more tasks than the target.
    pub(super) fn invariant_a_move_gains(
        &self,
        task: &Task,
        before: &Store,
        shaky: &dyn Fn(NodeId) -> bool,
    ) {
        let Some(to) = task.node.filter(|_| self.moves && is_wanted(task)) else { return };
        let placed = before.task(task.id).is_some_and(|it| it.node.is_some());
        let Some(service) = self.store.service(task.service).filter(|_| !placed) else { return };
        let leaves = |other: &&Arc<Task>| {
            let same = other.id != task.id && place(service, other) == place(service, task);
            let current = other.spec_version == service.spec_version;
            same && current && is_wanted(other) && other.status.state == TaskState::Running
        };
        let Some(old) = self.store.tasks_of_service(service.id).find(leaves) else { return };
        let Some(from) = old.node.filter(|from| !shaky(*from)) else { return };
        let on = |node| {
            let tasks = self.store.tasks_of_service(service.id);
            tasks.filter(|it| it.id != task.id && is_wanted(it) && it.node == Some(node)).count()
        };
        let (there, here) = (on(from), on(to));
        assert!(there >= here + 2, "invariant_move_improves_spread: {} {there} to {here}", task.id);
    }
}

impl World {
    /// Whether rebalancing is enabled if the scenario needs it. A client enables it after faults
    /// stop.
    pub(super) fn moves_as_wanted(&self) -> bool {
        !self.also.moves || self.truth.store.cluster().is_some_and(|it| it.rebalance)
    }

    /// The command that enables rebalancing.
    pub(super) fn want_moves(&self) -> Option<Command> {
        let cluster = self.truth.store.cluster()?;
        let mut spec = cluster.spec();
        spec.rebalance = true;
        Some(Command::UpdateCluster { version: cluster.meta.version, spec: Box::new(spec) })
    }

    /// Services whose tasks can run on any eligible node and never exit on their own.
    fn movable(&self) -> impl Iterator<Item = &Arc<Service>> {
        let fine = |service: &&Arc<Service>| {
            let host = service.ports.iter().any(|port| port.mode == PublishMode::Host);
            may_move(service) && is_steady(service) && !host && !self.is_update_paused(service)
        };
        self.truth.store.services().filter(fine)
    }

    /// Whether each service's task counts differ by at most one across eligible nodes.
    fn is_even(&self) -> bool {
        self.movable().all(|service| {
            let nodes = self.truth.store.nodes().filter(|node| fits(service, node));
            let mut on: BTreeMap<NodeId, u64> = nodes.map(|node| (node.id, 0)).collect();
            let tasks = self.truth.store.tasks_of_service(service.id).filter(|it| is_wanted(it));
            for node in tasks.filter_map(|task| task.node) {
                *on.entry(node).or_default() += 1;
            }
            let (least, most) = (on.values().min(), on.values().max());
            most.zip(least).is_none_or(|(most, least)| *most <= least + 1)
        })
    }

    fn placed(&self) -> BTreeSet<TaskId> {
        let tasks = self.movable().flat_map(|it| self.truth.store.tasks_of_service(it.id));
        tasks.filter(|task| is_wanted(task)).map(|task| task.id).collect()
    }

    /// In an otherwise idle cluster, tasks move until the spread is even and then stay put.
    pub(super) fn invariant_moves_come_to_an_end(&mut self) {
        if !self.also.moves {
            return;
        }
        self.until(self.now + EVEN, Self::is_even);
        assert!(self.is_even(), "liveness_spread_becomes_even: {}", self.describe());
        self.until(self.now + STILL, |_| false);
        let before = self.placed();
        self.until(self.now + STILL, |_| false);
        let same = self.placed() == before;
        assert!(same, "invariant_rebalancing_terminates: {before:?} {}", self.describe());
        self.until(self.now + EVEN, Self::is_settled);
        assert!(self.is_settled(), "liveness_every_slot_runs: {}", self.describe());
    }
}
