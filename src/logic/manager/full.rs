//! Handles a full disk on the leader. Background work backs off exponentially, and only writes that
//! free space continue, using the log's reserve.
//!
//! A service whose plan only removes or stops tasks is still reconciled, because a duplicate task
//! in a slot must stop even on a full disk. Such a plan gets separate entries, since urgency
//! applies to a whole write. If the disk rejects those too, the reserve is spent and they also back
//! off. Votes and a leader's first entry use the reserve as well, so a leader can be elected and
//! accept removals even if all managers' disks are full.

use super::io::Output;
use super::{Manager, REFUSED_WAIT_MAX, REFUSED_WAIT_MIN};
use crate::base::time::{Now, Span, Time};
use crate::logic::raft::io::{self as raft, Ticket};

/// Backoff state after a rejected write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocked {
    /// Background work waits until this time.
    pub(super) until: Time,
    /// The current backoff, which doubles on each failure.
    wait: Span,
    /// An urgent write was rejected too, so the reserve is spent.
    spent: bool,
}

impl Manager {
    /// Whether the backoff after a rejected write is still running.
    pub(super) fn is_blocked(&self, now: Now) -> bool {
        self.blocked.is_some_and(|blocked| now.mono < blocked.until)
    }

    /// Whether writes that free space may still be attempted.
    pub(super) fn has_reserve(&self) -> bool {
        self.blocked.is_none_or(|blocked| !blocked.spent)
    }

    /// Writes up to `ticket` are durable. Clears the backoff unless the write was urgent and may
    /// have used the reserve.
    pub(super) fn written(&mut self, ticket: Ticket) {
        if self.urgent != Some(ticket) {
            self.blocked = None;
        }
    }

    /// Nothing from `ticket` on was written.
    pub(super) fn refused(
        &mut self,
        now: Now,
        ticket: Ticket,
        reason: String,
        out: &mut Vec<Output>,
    ) {
        self.refusal = reason;
        let wait = self.blocked.map_or(REFUSED_WAIT_MIN, |last| {
            Span(last.wait.0.saturating_mul(2)).min(REFUSED_WAIT_MAX)
        });
        // Only the latest urgent ticket is tracked. If an earlier one was rejected, one more
        // attempt follows.
        let spent = self.urgent.take() == Some(ticket);
        self.blocked = Some(Blocked { until: now.mono + wait, wait, spent });
        self.consensus(now, raft::Input::PersistRefused { ticket }, out);
    }
}
