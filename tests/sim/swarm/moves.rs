//! Volume moves: a client that acts as the coordinator. [`super::transfers`] copies the data.
//!
//! The coordinator works on views that may be outdated, as a deposed leader does. The model has no
//! fence on the source, so the managers alone must keep writers away from a verified copy.
//! [`super::volumes`] checks that each writer runs on the node with the authoritative copy.

use skep::base::collections::BTreeSet;
use skep::base::id::NodeId;
use skep::logic::manager::io::{Command, View};
use skep::logic::volume_moves::{Step, next_step};
use skep::model::volume_move::{MoveCommand, Phase, VolumeMove};

use super::World;
use super::transfers::TransferError;

/// The state of the coordinator and of the copies, by move id.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The coordinator's next command.
    next: Option<MoveCommand>,
    /// The target has a final copy, and no container has used the source since.
    verified: BTreeSet<u64>,
    /// The target's copy has become the authoritative one.
    switched: BTreeSet<u64>,
    /// The moves that were unfinished in a store that went back. `data_history` checks their data.
    resumed: BTreeSet<u64>,
}

impl World {
    pub(super) fn is_coordinator(&self, client: usize) -> bool {
        self.scenario.moves && client == self.clients.len() - 1
    }

    pub(super) fn has_unfinished_moves(&self) -> bool {
        self.reference.store.volume_moves().iter().any(|it| !it.phase.is_finished())
    }

    /// A user starts or cancels a move.
    pub(super) fn move_command(&mut self) -> Option<Command> {
        let mut moves = self.reference.store.volume_moves();
        moves.retain(|it| it.phase.locks_volumes());
        if let Some(current) = self.pick(&moves).filter(|_| self.rng.one_in(6)) {
            return Some(Command::MoveVolume(MoveCommand::Cancel { id: current.id }));
        }
        let volumes: Vec<_> = self.reference.store.volumes().map(|(name, _)| name).collect();
        let nodes: Vec<_> = self.machines.iter().map(|it| it.id).collect();
        let to = self.pick(&nodes).filter(|_| self.rng.one_in(3));
        let volume = self.pick(&volumes)?;
        Some(Command::MoveVolume(MoveCommand::Start { volume, from: None, to }))
    }

    /// The coordinator alternates between reading the store and reporting a step.
    pub(super) fn coordinator_command(&mut self) -> Option<Command> {
        let next = self.moves.next.take().map(Command::MoveVolume);
        next.or_else(|| self.has_unfinished_moves().then_some(Command::Read))
    }

    /// Takes the next step of one move.
    pub(super) fn coordinate(&mut self, view: &View) {
        let moves = view.volume_moves.iter().filter(|it| !it.phase.is_finished());
        let Some(current) = self.pick(&moves.collect::<Vec<_>>()) else { return };
        let (id, phase) = (current.id, current.phase);
        // A full disk or an expired retry limit.
        let fails = self.faults_enabled && self.rng.one_in(12);
        // A stale store may wait for a copy that has moved on, until the retry limit ends the move.
        let expires = fails || (self.scenario.accidents && self.rng.one_in(100));
        let abort = |error| Some(MoveCommand::Abort { id, phase, error });
        self.moves.next = match next_step(view, current) {
            Step::Abort(reason) => abort(reason),
            Step::Retry(reason) | Step::WaitUpTo(reason, _) if expires => abort(reason),
            Step::Work if fails => abort("no space left on device".to_owned()),
            Step::Work => match self.transfer(current) {
                Ok(()) => {
                    self.moves.verified.extend((phase == Phase::Stopping).then_some(id));
                    Some(MoveCommand::Advance { id, phase })
                }
                Err(TransferError::Refused(reason)) => abort(reason.to_owned()),
                Err(TransferError::Later) => None,
            },
            Step::Retry(_) | Step::Wait(_) | Step::WaitUpTo(..) => None,
        };
    }

    /// Follows the committed moves.
    pub(super) fn track_published_moves(&mut self) {
        if !self.scenario.moves {
            return;
        }
        for current in self.reference.store.volume_moves() {
            if is_published(&current) && self.moves.switched.insert(current.id) {
                // A stale store may repeat the end of a move whose source has been used again since.
                let is_complete = self.moves.verified.contains(&current.id)
                    || self.moves.resumed.contains(&current.id);
                assert!(is_complete, "invariant_a_published_copy_is_complete: {current:?}");
                self.volume_data.relocate(&current);
                self.record_move(&current, !self.moves.resumed.contains(&current.id));
                self.count("published volume moves");
            }
        }
    }

    /// Invalidates the final copies of the volumes that a node's containers write to.
    pub(super) fn track_source_writes(&mut self, node: NodeId, written: &[String]) {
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
        self.moves = Moves { switched, resumed, ..Moves::default() };
    }
}

const fn is_published(current: &VolumeMove) -> bool {
    matches!(current.phase, Phase::Published | Phase::Completed)
}
