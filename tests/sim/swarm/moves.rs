//! Volume moves: performs the operations of the leaders' coordinators, with delays and failures.
//! [`super::transfers`] copies the data.
//!
//! A request can take effect after its leader has crashed or was deposed. The model has no fence on
//! the source, so the managers alone must keep writers away from a verified copy.
//! [`super::volumes`] checks that each writer runs on the node with the authoritative copy.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_logic::command::Command;
use skep_logic::node;
use skep_logic::volume_moves::io::{Action, Failure, Input, Operation};
use skep_model::data_name::DataName;
use skep_model::standby::FailureKind;
use skep_model::volume_move::{MoveCommand, Phase, VolumeMove};

use super::{Event, MachineEvent, World};
use crate::random::Stream;
use crate::trace::trace;

/// The state of the operations and of the copies, by move id.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Whether each running operation is cancelled, by host, incarnation and move.
    running: BTreeMap<(usize, u64, u64), bool>,
    /// The target has a final copy, and no container has used the source since.
    verified: BTreeSet<u64>,
    /// The target's copy has become the authoritative one.
    switched: BTreeSet<u64>,
    /// The moves that were unfinished in a store that went back. `data_history` checks their data.
    resumed: BTreeSet<u64>,
    /// The sources' copies of moves that lost their target before the end. They stay in place,
    /// because they may be the newest data left.
    pub(super) kept_sources: BTreeSet<(NodeId, DataName)>,
}

impl World {
    pub(super) fn has_unfinished_moves(&self) -> bool {
        self.reference.store.volume_moves().iter().any(|it| !it.phase.is_finished())
    }

    /// A user starts or cancels a move.
    pub(super) fn move_command(&mut self) -> Option<Command> {
        let mut moves = self.reference.store.volume_moves();
        moves.retain(|it| it.phase.locks_volumes());
        if let Some(current) = self
            .random
            .pick(Stream::MovesWorkload, &moves)
            .filter(|_| self.random.one_in(Stream::MovesWorkload, 6))
        {
            return Some(Command::MoveVolume(MoveCommand::Cancel { id: current.id }));
        }
        let volumes: Vec<_> = self.reference.store.volumes().map(|(name, _)| name).collect();
        let nodes: Vec<_> = self.machines.iter().map(|it| it.id).collect();
        let to = self
            .random
            .pick(Stream::MovesWorkload, &nodes)
            .filter(|_| self.random.one_in(Stream::MovesWorkload, 3));
        let volume = self.random.pick(Stream::MovesWorkload, &volumes)?;
        Some(Command::MoveVolume(MoveCommand::Start { volume, from: None, to }))
    }

    pub(super) fn start_move_operation(&mut self, leader: usize, operation: Operation) {
        trace!(self.now, "{leader} starts {operation:?}");
        let (id, incarnation) = (operation.id, self.machines[leader].incarnation);
        let is_first = self.moves.running.insert((leader, incarnation, id), false).is_none();
        assert!(is_first, "invariant_a_move_has_one_operation: {operation:?}");
        // A slow operation outlasts an election.
        let is_slow = self.faults_enabled && self.random.one_in(Stream::MoveOperations, 8);
        let delay = self.random.delay(Stream::MoveOperations, if is_slow { 8_000 } else { 300 });
        match self.check_connections(leader, &operation) {
            Ok(()) => {
                self.schedule(delay, Event::MoveOperation(leader, incarnation, Box::new(operation)))
            }
            result => self.schedule_on(
                leader,
                delay,
                MachineEvent::Move(Box::new(Input::Finished { id, result })),
            ),
        }
    }

    pub(super) fn cancel_move_operation(&mut self, leader: usize, id: u64) {
        let key = (leader, self.machines[leader].incarnation, id);
        *self.moves.running.get_mut(&key).expect("only a running operation is cancelled") = true;
    }

    /// Lets an operation take effect, and sends the result to the process that started it.
    pub(super) fn perform_move_operation(
        &mut self,
        leader: usize,
        incarnation: u64,
        operation: &Operation,
    ) {
        let (id, it) = (operation.id, &self.machines[leader]);
        let is_alive = it.is_up() && it.incarnation == incarnation;
        let is_late = !is_alive || self.moves.running[&(leader, incarnation, id)];
        let connected = self.check_connections(leader, operation);
        // A copy passes through the leader, which may notice the cancellation in time.
        let is_copy = matches!(operation.action, Action::Copy { .. });
        let result = if is_copy
            && (!is_alive
                || connected.is_err()
                || (is_late && self.random.one_in(Stream::MoveOperations, 2)))
        {
            Err(Failure::Interrupted)
        } else if self.faults_enabled && self.random.one_in(Stream::MoveOperations, 14) {
            Err(Failure::Refused(
                operation.to,
                FailureKind::OutOfSpace,
                "no space left on device".into(),
            ))
        } else {
            self.transfer(operation)
        };
        trace!(self.now, "{leader} ends {operation:?}: {result:?}");
        if result.is_ok() && is_late {
            self.count("late operations of volume moves");
        }
        if result.is_ok() && matches!(operation.action, Action::Copy { is_final: true, .. }) {
            self.moves.verified.insert(id);
        }
        let is_lost = self.faults_enabled && self.random.one_in(Stream::MoveOperations, 12);
        let result =
            if is_lost { Err(Failure::Disconnected(operation.to)) } else { connected.and(result) };
        let progress =
            (is_copy && result.is_ok()).then_some(Input::Progress { id, done: 1, total: 1 });
        let delay = self.random.delay(Stream::MoveOperations, 5);
        for input in progress.into_iter().chain([Input::Finished { id, result }]) {
            self.schedule(
                delay,
                Event::Machine(leader, incarnation, MachineEvent::Move(Box::new(input))),
            );
        }
    }

    pub(super) fn deliver_move_input(&mut self, leader: usize, input: Input) {
        if let Input::Finished { id, .. } = input {
            self.moves.running.remove(&(leader, self.machines[leader].incarnation, id));
        }
        self.feed(leader, node::io::Input::Move(input));
    }

    fn check_connections(&self, leader: usize, operation: &Operation) -> Result<(), Failure> {
        let nodes = match operation.action {
            Action::Probe | Action::Copy { .. } => vec![operation.to, operation.from],
            Action::Prefetch { .. } | Action::Publish { .. } => vec![operation.to],
            Action::RemoveSource { .. } => vec![operation.from],
            Action::Abort { node, .. } => vec![node],
        };
        nodes.into_iter().try_for_each(|node| self.reach_node(leader, node).map(drop))
    }

    /// The node's host, if the leader can connect to it.
    pub(super) fn reach_node(&self, leader: usize, node: NodeId) -> Result<usize, Failure> {
        let host = self.transfer_host(node)?;
        let is_connected = self.net.can_reach(leader, host) && self.net.can_reach(host, leader);
        (host == leader || is_connected).then_some(host).ok_or(Failure::Disconnected(node))
    }

    /// Follows the committed moves.
    pub(super) fn track_published_moves(&mut self) {
        if !self.scenario.moves {
            return;
        }
        for current in self.reference.store.volume_moves() {
            if current.phase == Phase::Completed && current.error.cause.contains("was removed") {
                let copies = current.volumes.iter().map(|name| (current.from, name.clone()));
                self.moves.kept_sources.extend(copies);
            }
            if is_published(&current) && self.moves.switched.insert(current.id) {
                // A stale store may repeat the end of a move whose source has been used again since.
                let is_complete = self.moves.verified.contains(&current.id)
                    || self.moves.resumed.contains(&current.id);
                assert!(is_complete, "invariant_a_published_copy_is_complete: {current:?}");
                self.volume_data.relocate(&current);
                self.record_move(&current, !self.moves.resumed.contains(&current.id));
                if self.scenario.standbys {
                    self.record_moved_group(&current);
                }
                self.invariant_a_group_can_run_on_its_new_node(
                    &current.volumes,
                    current.to,
                    current.id,
                );
                if current.volumes.iter().any(|name| name.is_bind()) {
                    self.count("published moves of binds");
                }
                self.count("published volume moves");
            }
        }
    }

    /// Invalidates the final copies of the volumes that a node's containers write to.
    pub(super) fn track_source_writes(&mut self, node: NodeId, written: &[DataName]) {
        // The tasks of an old disk image write to an older copy than the one that was verified.
        if !self.scenario.moves
            || self.machine_index(node).is_some_and(|it| self.runs_old_image(it))
        {
            return;
        }
        for current in self.reference.store.volume_moves() {
            if node == current.from && written.iter().any(|it| current.volumes.contains(it)) {
                self.moves.verified.remove(&current.id);
            }
        }
    }

    /// Forgets the steps that a stale store lacks. It may use the IDs of lost moves again.
    pub(super) fn forget_lost_moves(&mut self) {
        let moves = self.reference.store.volume_moves();
        let ids = |wanted: bool| {
            moves.iter().filter(move |it| is_published(it) == wanted).map(|it| it.id)
        };
        let (switched, resumed) = (ids(true).collect(), ids(false).collect());
        (self.moves.switched, self.moves.resumed) = (switched, resumed);
        self.moves.verified.clear();
    }
}

const fn is_published(current: &VolumeMove) -> bool {
    matches!(current.phase, Phase::Published | Phase::Completed)
}
