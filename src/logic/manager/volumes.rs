//! Changes volume claims: releases and moves volumes, and drops the claims on deleted ones.

use super::Manager;
use super::command::CommandOutcome;
use super::io::CommandError;
use crate::base::id::RequestId;
use crate::base::time::Now;
use crate::logic::orchestrator::{self, Transaction};
use crate::model::entry::Change;
use crate::model::object::Object;
use crate::model::volume_move::{LEVEL, MoveCommand};

impl Manager {
    pub(super) fn release_volume(
        &mut self,
        now: Now,
        request: RequestId,
        name: &str,
    ) -> CommandOutcome {
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now)
            .with_deferred(&leader.deferred_descriptions);
        orchestrator::release_volume(&mut tx, name, |node| leader.failover.is_down(node))
            .map_err(CommandError::Conflict)?;
        let changes = tx.into_changes();
        self.write_request(now, request, Vec::new(), changes)?;
        Ok(None)
    }

    pub(super) fn move_volume(
        &mut self,
        now: Now,
        request: RequestId,
        command: MoveCommand,
    ) -> CommandOutcome {
        // An older leader would ignore the record, and restart tasks during the final copy.
        if self.log_level() < LEVEL {
            return Err(self.level_too_low(LEVEL));
        }
        let leader = &self.leader;
        let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now);
        orchestrator::execute_move_command(&mut tx, command)?;
        let changes = tx.into_changes();
        self.write_request(now, request, Vec::new(), changes)?;
        Ok(None)
    }

    /// The changes that drop the claims which these new node descriptions make obsolete.
    pub(super) fn obsolete_claims(&mut self, now: Now, described: &[Change]) -> Vec<Change> {
        let mut tx = Transaction::new(&self.leader.planned, &self.leader.nodes, &mut self.rng, now);
        for change in described {
            if let Change::Put(Object::Node(node)) = change {
                orchestrator::drop_obsolete_claims(&mut tx, node);
            }
        }
        tx.into_changes()
    }
}
