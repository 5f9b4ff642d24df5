//! Carries the coordinators' operations to the hosts, with delays and failures.
//!
//! A request to one node can take effect after its leader has crashed or was deposed. A round and
//! the changes of a restore pass through the leader, and so end with it.

use skep_base::id::NodeId;
use skep_base::time::{Span, Wall};
use skep_logic::node;
use skep_logic::standby::io::{Action, Input, Operation};
use skep_logic::volume_moves::io::Failure;
use skep_model::restore_point::Reason;
use skep_model::standby::Summary;

use super::hosts::Point;
use crate::random::Stream;
use crate::swarm::{Event, MachineEvent, World};
use crate::trace::trace;

/// An operation in progress.
pub(crate) struct Call {
    leader: usize,
    incarnation: u64,
    operation: Operation,
    /// The incarnations of its nodes' daemons at the start.
    daemons: Result<Vec<u64>, Failure>,
    /// What a round has captured, and has yet to commit.
    captured: Option<Point>,
    /// How long the first step takes. For a round, all of that counts as its pause.
    pause: Span,
}

impl World {
    pub(in crate::swarm) fn start_standby_operation(
        &mut self,
        leader: usize,
        operation: Operation,
    ) {
        let incarnation = self.machines[leader].incarnation;
        let previous = self.standbys.running.insert((leader, incarnation, operation.id), false);
        assert!(previous.is_none(), "invariant_a_standby_has_one_operation: {operation:?}");
        let daemons = self.reach_daemons(leader, &operation);
        let pause = self.step_time(&operation.action);
        let delay = match operation.action {
            Action::Slice(length) => length + Span(pause.0 / 10),
            _ => pause,
        };
        if matches!(operation.action, Action::Round(_)) {
            self.standbys.last_round_start = self.now;
        }
        let call = Call { leader, incarnation, operation, daemons, captured: None, pause };
        self.schedule(delay, Event::StandbyCall(Box::new(call)));
    }

    pub(in crate::swarm) fn cancel_standby_operation(&mut self, leader: usize, id: u64) {
        let key = (leader, self.machines[leader].incarnation, id);
        *self.standbys.running.get_mut(&key).expect("only a running operation is cancelled") = true;
    }

    /// Performs the next step of an operation. After the last, sends the result to its leader.
    pub(in crate::swarm) fn continue_standby_call(&mut self, mut call: Box<Call>) {
        let result = self.perform_call(&mut call);
        if call.captured.is_some() {
            let stall = self.step_time(&call.operation.action);
            return self.schedule(stall, Event::StandbyCall(call));
        }
        let Call { leader, incarnation, operation, pause, .. } = *call;
        // Most rounds and slices leave a comparison unfinished.
        let is_comparing = matches!(operation.action, Action::Round(_) | Action::Slice(_));
        let has_more_work = is_comparing && !pause.0.is_multiple_of(4);
        let replica =
            self.disk_of(operation.standby).ok().and_then(|it| it.replicas.get(&operation.name));
        let point = replica.and_then(|it| it.points.len().checked_sub(1));
        let point = point.map(|number| (number as u64, Wall(0)));
        let summary = Summary { pause, has_more_work, point, ..Summary::default() };
        trace!(self.now, "{leader} ends {operation:?}: {result:?}");
        let result = if self.faults_enabled && self.random.one_in(Stream::StandbyOperations, 20) {
            Err(Failure::Disconnected(operation.standby))
        } else {
            self.reach_daemons(leader, &operation).and(result).map(|()| summary)
        };
        let (event, delay) = (
            MachineEvent::StandbyResult(operation.id, Box::new(result)),
            self.random.delay(Stream::StandbyOperations, 5),
        );
        self.schedule(delay, Event::Machine(leader, incarnation, event));
    }

    pub(in crate::swarm) fn deliver_standby_result(
        &mut self,
        leader: usize,
        id: u64,
        result: Result<Summary, Failure>,
    ) {
        self.standbys.running.remove(&(leader, self.machines[leader].incarnation, id));
        self.feed(leader, node::io::Input::Standby(Input::Finished { id, result }));
    }

    /// A slow step outlasts an election.
    fn step_time(&mut self, action: &Action) -> Span {
        let is_slow = self.faults_enabled && self.random.one_in(Stream::StandbyOperations, 20);
        let usual = match action {
            Action::Round(_) => self.standbys.stall_millis_max.unwrap_or(150),
            _ => 150,
        };
        self.random.delay(Stream::StandbyOperations, if is_slow { 5_000 } else { usual })
    }

    fn perform_call(&mut self, call: &mut Call) -> Result<(), Failure> {
        let (captured, operation) = (call.captured.take(), &call.operation);
        call.daemons.clone()?;
        let is_cancelled = self.standbys.running[&(call.leader, call.incarnation, operation.id)];
        let is_broken = self.machines[call.leader].incarnation != call.incarnation
            || self.reach_daemons(call.leader, operation) != call.daemons
            || (is_cancelled
                && (captured.is_none() || self.random.one_in(Stream::StandbyOperations, 2)))
            || (self.faults_enabled && self.random.one_in(Stream::StandbyOperations, 20));
        match (&operation.action, captured) {
            (Action::Round(_), Some(_)) if is_broken => {
                self.count("interrupted rounds");
                Err(Failure::Interrupted)
            }
            (
                Action::Round(_)
                | Action::StageRestore(_)
                | Action::CopyHistory
                | Action::CopyKeptHistory
                | Action::KeptRound(_),
                _,
            ) if is_broken => Err(Failure::Interrupted),
            (Action::Round(round), None) => {
                let skips_files = round.reason == Reason::Restore && round.has_slices;
                assert!(!skips_files, "invariant_a_restore_compares_all_files: {operation:?}");
                self.capture_round(operation).map(|it| call.captured = Some(it))
            }
            (Action::Round(round), Some(point)) => {
                self.commit_round(operation, point, round.reason)
            }
            (Action::StageRestore(point), _) => self.stage_restore(operation, *point),
            (Action::CopyHistory, _) => self.copy_history(operation),
            (Action::CopyKeptHistory, _) => self.copy_kept_history(operation),
            (Action::KeptRound(_), _) => self.add_kept_point(operation),
            (Action::OnHolder(action), _) => {
                self.serve_standby(operation.holder, operation, *action)
            }
            (Action::OnStandby(action), _) => {
                self.serve_standby(operation.standby, operation, *action)
            }
            (Action::Slice(_), _) => {
                self.count("slices of comparisons");
                Ok(())
            }
            // Simulated tasks never wait for an image.
            (Action::Prefetch(_), _) => Ok(()),
        }
    }

    fn reach_daemons(&self, leader: usize, operation: &Operation) -> Result<Vec<u64>, Failure> {
        let nodes: &[NodeId] = match operation.action {
            Action::Round(_)
            | Action::Slice(_)
            | Action::StageRestore(_)
            | Action::CopyHistory
            | Action::CopyKeptHistory
            | Action::KeptRound(_) => &[operation.holder, operation.standby],
            Action::OnHolder(_) => &[operation.holder],
            Action::OnStandby(_) | Action::Prefetch(_) => &[operation.standby],
        };
        nodes
            .iter()
            .map(|node| Ok(self.machines[self.reach_node(leader, *node)?].incarnation))
            .collect()
    }
}
