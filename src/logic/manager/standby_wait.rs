//! Keeps a sole manager from writing to data that a standby may have taken over.
//!
//! No quorum tells such a manager that `skep takeover` has replaced it. After a start, it therefore
//! confirms its own claims only once a standby's node has opened a session. A node that has taken
//! over retires this manager instead, when the dispatcher compares their epochs.
//!
//! The wait has no timeout. It also ends with a takeover on this node, and with the removal of the
//! standby or of its node.

use skep_model::standby::Standby;

use super::Manager;
use crate::restore::takeover::may_have_taken_over;

impl Manager {
    /// Whether this node is the only manager, and has not confirmed all its own claims since its start.
    pub(crate) fn awaits_standbys(&self) -> bool {
        self.may_be_replaced && self.raft.is_sole_voter()
    }

    pub(super) fn await_standbys(&mut self) {
        if !self.may_be_replaced {
            return;
        }
        let (store, local) = (&self.committed, self.config.node);
        let mut own = store.standbys();
        own.retain(|it| self.raft.is_sole_voter() && it.copied.holder == local);
        let is_confirmed = |standby: &Standby| {
            own.iter()
                .any(|other| other.shares_data(standby) && self.leader.joined.contains(&other.node))
        };
        let awaited = own.iter().filter(|it| may_have_taken_over(store, it) && !is_confirmed(it));
        let data = Vec::from_iter(awaited.flat_map(|it| it.copied.data.clone()));
        self.may_be_replaced = !data.is_empty();
        self.leader.dispatch.set_unconfirmed(data);
    }
}
