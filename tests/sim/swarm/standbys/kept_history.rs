//! What the operations on a kept history do to the hosts' disks, as in
//! `skep_host::data::standby::history`.

use skep_base::id::NodeId;
use skep_logic::standby::io::Operation;
use skep_logic::volume_moves::io::Failure;
use skep_model::standby::FailureKind;
use skep_model::standby_history::HistoryAction;

use super::hosts::{Point, Replica};
use crate::swarm::World;

fn lost(node: NodeId, reason: &str) -> Failure {
    Failure::Refused(node, FailureKind::History, reason.into())
}

impl World {
    pub(super) fn serve_history(
        &mut self,
        operation: &Operation,
        action: HistoryAction,
    ) -> Result<(), Failure> {
        let node = operation.standby;
        self.check_writable(node)?;
        let replica = self.take_replica(operation)?;
        match action {
            HistoryAction::Keep(_) if replica.promotion.is_some() && !replica.kept.is_empty() => {}
            HistoryAction::Keep(_) if replica.promotion.is_some() || replica.id != operation.id => {
                return Err(lost(node, "no complete copy"));
            }
            // Some disks have no room.
            HistoryAction::Keep(_) if operation.id.is_multiple_of(5) => {
                replica.kept.clear();
                return Err(lost(node, "no room"));
            }
            HistoryAction::Keep(_) => replica.kept.clone_from(&replica.points),
            HistoryAction::Delete if replica.id < operation.id => replica.kept.clear(),
            // Simulated points take no space.
            HistoryAction::Delete | HistoryAction::Thin(_) => {}
            _ => unreachable!("{action:?} involves two nodes"),
        }
        Ok(())
    }

    /// Adds the holder's present files to the kept history.
    pub(super) fn add_kept_point(&mut self, operation: &Operation) -> Result<(), Failure> {
        self.check_writable(operation.standby)?;
        let serial = self.next_serial();
        let point = self.capture_point(operation, serial)?;
        self.kept_points(operation.standby, operation)?.push(point);
        self.count("rounds to kept histories");
        Ok(())
    }

    pub(super) fn copy_kept_history(&mut self, operation: &Operation) -> Result<(), Failure> {
        let Operation { id, holder, standby, .. } = *operation;
        let points = self.kept_points(holder, operation)?.clone();
        self.check_writable(standby)?;
        let replica = self.take_replica(operation)?;
        let is_complete = replica.promotion.is_none() && !replica.points.is_empty();
        let is_repeated = replica.id == id && replica.awaits_first_round;
        if replica.id > id || (is_complete && !is_repeated) {
            return Err(lost(standby, "it has other points"));
        }
        *replica = Replica { id, points, awaits_first_round: true, ..Replica::default() };
        self.count("deliveries of kept histories");
        Ok(())
    }

    fn kept_points(
        &mut self,
        node: NodeId,
        operation: &Operation,
    ) -> Result<&mut Vec<Point>, Failure> {
        let replica = self.disk_of(node)?.replicas.get_mut(&operation.name);
        let replica = replica
            .filter(|it| it.promotion.is_some() && it.id < operation.id && !it.kept.is_empty());
        Ok(&mut replica.ok_or_else(|| lost(node, "no kept history"))?.kept)
    }
}
