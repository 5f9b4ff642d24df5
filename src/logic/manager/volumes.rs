//! Changes claims: releases, assigns and moves data, and follows what nodes report about their copies.

use skep_base::id::NodeId;
use skep_base::time::{Now, Time};
use skep_model::data_name::DataName;
use skep_model::standby::StandbyCommand;
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::MoveCommand;

use super::Manager;
use super::command::{CommandOutcome, Request};
use crate::command::CommandError;
use crate::orchestrator::{self, Transaction};

impl Manager {
    pub(super) fn release_volume(&mut self, request: Request, name: &DataName) -> CommandOutcome {
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, request.now)
            .with_deferred(&leader.deferred_descriptions);
        orchestrator::release_volume(&mut tx, name, |node| leader.failover.is_down(node))
            .map_err(CommandError::Conflict)?;
        let changes = tx.into_changes();
        self.write_request(request, Vec::new(), changes)?;
        Ok(None)
    }

    pub(super) fn move_volume(&mut self, request: Request, command: MoveCommand) -> CommandOutcome {
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, request.now);
        orchestrator::execute_move_command(&mut tx, command)?;
        let changes = tx.into_changes();
        self.write_request(request, Vec::new(), changes)?;
        Ok(None)
    }

    pub(super) fn change_standby(
        &mut self,
        request: Request,
        command: StandbyCommand,
    ) -> CommandOutcome {
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, request.now)
            .with_last_contact(&leader.last_contact);
        orchestrator::execute_standby_command(&mut tx, command)?;
        let changes = tx.into_changes();
        self.write_request(request, Vec::new(), changes)?;
        self.leader.dirty.extend(self.leader.planned.services().map(|service| service.id));
        Ok(None)
    }

    /// When this leader last heard from a node. The leases of the node's tasks count from then.
    pub(crate) fn last_contact(&self, node: NodeId) -> Option<Time> {
        self.leader.last_contact.get(&node).copied()
    }

    pub(super) fn claim_data(
        &mut self,
        request: Request,
        command: &ClaimCommand,
    ) -> CommandOutcome {
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, request.now);
        orchestrator::execute_claim_command(&mut tx, command, |node| leader.failover.is_down(node))
            .map_err(CommandError::Conflict)?;
        let changes = tx.into_changes();
        self.write_request(request, Vec::new(), changes)?;
        self.leader.dirty.extend(self.leader.planned.services().map(|service| service.id));
        Ok(None)
    }

    /// Updates the volume records after the descriptions of these nodes were written.
    pub(super) fn update_volume_records(&mut self, now: Now, described: &[NodeId]) {
        let mut tx = Transaction::new(&self.leader.planned, &self.leader.nodes, &mut self.rng, now);
        let affected = orchestrator::update_records(&mut tx, described);
        let changes = tx.into_changes();
        self.leader.dirty.extend(affected);
        self.write_internal(now, changes);
    }
}
