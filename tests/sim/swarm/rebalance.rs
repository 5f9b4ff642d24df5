//! Rebalancing invariants. A slot has two tasks during a move, each move improves the spread, and
//! moves stop once the spread is even.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::store::Store;
use skep_model::node::Availability;
use skep_model::service::{Mode, OnDisconnect, PublishMode, Service};
use skep_model::task::{Task, TaskState};

use super::World;
use super::convergence::{is_long_running, satisfies_constraints};
use super::reference::{ReferenceState, is_desired, slot_key};

/// Time limit for reaching an even spread. Moves are a minute apart.
const EVEN_SPREAD_TIMEOUT: Span = Span::from_secs(40 * 60);

/// How long no task may move afterwards.
const QUIET_PERIOD: Span = Span::from_secs(5 * 60);

/// Whether the service allows two tasks of a slot to overlap.
fn may_move(service: &Service) -> bool {
    let several = matches!(service.spec.mode, Mode::Replicated { replicas } if replicas > 1);
    several && service.spec.task.on_disconnect != OnDisconnect::Stop
}

impl ReferenceState {
    /// Whether one task is replacing the other, which runs until the move completes.
    pub(super) fn is_move(&self, service: &Service, one: &Task, other: &Task) -> bool {
        let is_running = |task: &Task| task.status.state == TaskState::Running;
        let movable = |task: &Task| task.spec.on_disconnect != OnDisconnect::Stop;
        let replicated = matches!(service.spec.mode, Mode::Replicated { .. });
        self.rebalance_enabled
            && replicated
            && movable(one)
            && movable(other)
            && (is_running(one) || is_running(other))
    }

    /// A move must improve the spread: the source node had at least two more tasks than the target.
    pub(super) fn invariant_move_improves_spread(
        &self,
        task: &Task,
        before: &Store,
        is_unstable: &dyn Fn(NodeId) -> bool,
    ) {
        let Some(to) = task.node.filter(|_| self.rebalance_enabled && is_desired(task)) else {
            return;
        };
        let placed = before.task(task.id).is_some_and(|it| it.node.is_some());
        let Some(service) = self.store.service(task.service).filter(|_| !placed) else { return };
        // A recovered store also adopts tasks of unknown specs from returning nodes.
        if task.spec_version != service.spec_version || service.hold().is_some() {
            return;
        }
        let is_replaced = |other: &&Arc<Task>| {
            let same = other.id != task.id && slot_key(service, other) == slot_key(service, task);
            let current = other.spec_version == service.spec_version;
            same && current && is_desired(other) && other.status.state == TaskState::Running
        };
        let Some(old) = self.store.tasks_of_service(service.id).find(is_replaced) else { return };
        let Some(from) = old.node.filter(|from| !is_unstable(*from)) else { return };
        // A drain also keeps a start-first replica until its successor runs.
        if self.store.node(from).is_some_and(|it| it.spec.availability == Availability::Drain) {
            return;
        }
        let count_on = |node| {
            let tasks = self.store.tasks_of_service(service.id);
            tasks.filter(|it| it.id != task.id && is_desired(it) && it.node == Some(node)).count()
        };
        let (source_count, target_count) = (count_on(from), count_on(to));
        assert!(
            source_count >= target_count + 2,
            "invariant_move_improves_spread: {} {source_count} to {target_count}",
            task.id
        );
    }
}

impl World {
    /// Whether rebalancing is enabled if the scenario needs it. A client enables it after faults
    /// stop.
    pub(super) fn is_rebalance_configured(&self) -> bool {
        !self.scenario.rebalance || self.reference.store.cluster().is_some_and(|it| it.rebalance)
    }

    /// The command that enables rebalancing.
    pub(super) fn enable_rebalance_command(&self) -> Option<Command> {
        let cluster = self.reference.store.cluster()?;
        let mut spec = cluster.spec();
        spec.rebalance = true;
        Some(Command::UpdateCluster { version: cluster.meta.version, spec: Box::new(spec) })
    }

    /// Services whose tasks can run on any eligible node and never exit on their own.
    fn movable(&self) -> impl Iterator<Item = &Arc<Service>> {
        let is_movable = |service: &&Arc<Service>| {
            let host = service.ports.iter().any(|port| port.mode == PublishMode::Host);
            // An update to constraints that no node satisfies leaves the old tasks in place.
            let has_node =
                self.reference.store.nodes().any(|node| satisfies_constraints(service, node));
            may_move(service)
                && has_node
                && is_long_running(service)
                && !host
                && !self.is_update_paused(service)
        };
        self.reference.store.services().filter(is_movable)
    }

    /// Whether each service's task counts differ by at most one across eligible nodes.
    fn is_even(&self) -> bool {
        self.movable().all(|service| {
            let nodes =
                self.reference.store.nodes().filter(|node| satisfies_constraints(service, node));
            let mut counts: BTreeMap<NodeId, u64> = nodes.map(|node| (node.id, 0)).collect();
            let tasks =
                self.reference.store.tasks_of_service(service.id).filter(|it| is_desired(it));
            for node in tasks.filter_map(|task| task.node) {
                *counts.entry(node).or_default() += 1;
            }
            let (min, max) = (counts.values().min(), counts.values().max());
            max.zip(min).is_none_or(|(max, min)| *max <= min + 1)
        })
    }

    fn placed(&self) -> BTreeSet<TaskId> {
        let tasks = self.movable().flat_map(|it| self.reference.store.tasks_of_service(it.id));
        tasks.filter(|task| is_desired(task)).map(|task| task.id).collect()
    }

    /// In an otherwise idle cluster, tasks move until the spread is even and then stay put.
    pub(super) fn invariant_rebalancing_terminates(&mut self) {
        if !self.scenario.rebalance {
            return;
        }
        self.run_until(self.now + EVEN_SPREAD_TIMEOUT, Self::is_even);
        assert!(self.is_even(), "liveness_spread_becomes_even: {}", self.describe());
        self.run_until(self.now + QUIET_PERIOD, |_| false);
        let before = self.placed();
        self.run_until(self.now + QUIET_PERIOD, |_| false);
        let same = self.placed() == before;
        assert!(same, "invariant_rebalancing_terminates: {before:?} {}", self.describe());
        self.run_until(self.now + EVEN_SPREAD_TIMEOUT, Self::is_converged);
        assert!(self.is_converged(), "liveness_every_slot_runs: {}", self.describe());
    }
}
