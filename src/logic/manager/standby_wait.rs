//! Keeps a sole manager from writing to data that a standby may have taken over.
//!
//! No quorum tells such a manager that `skep takeover` has replaced it. After a start, it therefore
//! confirms its own claims only once a standby's node has opened a session. A node that has taken
//! over retires this manager instead, when the dispatcher compares their epochs.

use skep_base::time::{Now, Span};
use skep_model::standby::{Freshness, Phase, Standby};

use super::Manager;
use crate::restore;

/// After this time the tasks start anyway, because the standby's node may be dead.
pub(super) const STANDBY_WAIT_MAX: Span = Span::from_secs(60);

impl Manager {
    pub(super) fn await_standbys(&mut self, now: Now) {
        let Some(deadline) = self.standby_deadline else { return };
        let (store, local) = (&self.committed, self.config.node);
        let mut own = store.standbys();
        own.retain(|it| self.raft.is_sole_voter() && it.copied.holder == local);
        let may_have_taken_over = |standby: &&Standby| {
            standby.phase != Phase::Removing
                && standby.copied.freshness != Freshness::Incomplete
                && store.node(standby.node).is_some()
                && !restore::is_left_behind(store, standby.node)
                && !own.iter().any(|other| {
                    other.shares_data(standby) && self.leader.joined.contains(&other.node)
                })
        };
        let awaited = own.iter().filter(may_have_taken_over);
        let mut data = Vec::from_iter(awaited.flat_map(|it| it.copied.data.clone()));
        if now.mono >= deadline && !data.is_empty() {
            log::warn!("no standby of {data:?} has responded: assuming that none has taken over");
            data.clear();
        }
        self.standby_deadline = (!data.is_empty()).then_some(deadline);
        self.leader.dispatch.set_unconfirmed(data);
    }
}
