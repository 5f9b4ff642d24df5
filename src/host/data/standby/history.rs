//! Serves the requests about a history that a promotion keeps. `skep_model::standby_history`
//! describes its life.

use skep_base::time::Span;
use skep_model::standby::{FailureKind, NodeRequest};
use skep_model::standby_history::HistoryAction;
use skep_transfer::replica::{Memory, Reception, Replica};
use skep_transfer::{Channel, PassError};

use super::{Standbys, receive_members, reserve};
use crate::data::tasks::Tasks;

impl Standbys {
    pub(super) fn serve_history(
        &self,
        request: &NodeRequest,
        action: HistoryAction,
        channel: &mut Channel<'_>,
        tasks: &dyn Tasks,
    ) -> Result<(), PassError> {
        let mut replica = Replica::open(self.replica_dir(&request.name))?;
        // A later promotion may have kept a history that a deposed leader does not know.
        let kept = replica.kept_history()?.filter(|kept| kept.state.id < request.id);
        match action {
            HistoryAction::Keep(delay_max) => self.keep_history(request, replica, delay_max),
            HistoryAction::ReceiveRound(round) => {
                let (members, _) = receive_members(request, channel)?;
                let mut kept = kept.ok_or_else(missing_history)?;
                let reception = Reception { id: kept.state.id, round, expects_copy: false };
                kept.receive(reception, members, &mut Memory::default(), reserve(), channel)
            }
            HistoryAction::Thin(round) => {
                let mut kept = kept.ok_or_else(missing_history)?;
                kept.thin_history(&round, reserve());
                Ok(())
            }
            HistoryAction::Send => {
                let holder = self.volumes.node_id();
                kept.ok_or_else(missing_history)?.send_kept_history(holder, channel)
            }
            HistoryAction::Receive => {
                self.volumes.set_superseded_aside(tasks);
                self.received.lock().remove(&request.name);
                replica.receive_kept_history(self.empty_state(request), reserve(), channel)
            }
            HistoryAction::Delete if replica.state.id < request.id => replica.delete_kept_history(),
            HistoryAction::Delete => Ok(()),
        }
    }

    pub(super) fn keep_history(
        &self,
        request: &NodeRequest,
        mut replica: Replica,
        delay_max: Span,
    ) -> Result<(), PassError> {
        if replica.state.id != request.id {
            return Err(missing_history());
        }
        // An earlier attempt has gone on to publish the copy.
        if replica.state.promotion.is_some() {
            return replica.kept_history()?.map(drop).ok_or_else(missing_history);
        }
        if replica.has_unfinished_round() {
            replica = self.complete_replica(replica.directory)?;
        }
        let reserve = reserve().saturating_add(Self::staging_bytes(request, &replica)?);
        replica.copy_history(reserve, delay_max)
    }
}

fn missing_history() -> PassError {
    PassError::FailedWith(FailureKind::History, "the node no longer has the restore points".into())
}
