//! Handles a full disk on the leader. Background work backs off exponentially, and only writes that
//! free space continue, using the log's reserve.
//!
//! A service whose plan only removes or stops tasks is still reconciled, because a duplicate task
//! in a slot must stop even on a full disk. Such a plan gets separate entries, since urgency
//! applies to a whole write. If the disk rejects those too, the reserve is spent and they also back
//! off. Votes and a leader's first entry use the reserve as well, so a leader can be elected and
//! accept removals even if all managers' disks are full.
//!
//! A follower with a full disk falls behind. Its reads fail with [`CommandError::Storage`], and the
//! daemon then fetches the leader's store.
//!
//! Users can also only remove objects once the state reaches half of the snapshot size limit.

use std::sync::Arc;

use skep_base::time::{Now, Span, Time};
use skep_model::task::{Task, TaskState};
use skep_raft::io::{self as raft, Ticket};

use super::io::Output;
use super::{DISK_BACKOFF_MAX, DISK_BACKOFF_MIN, Leadership, Manager};
use crate::command::CommandError;

/// Backoff state after a rejected write.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskBackoff {
    /// Background work waits until this time.
    pub(super) until: Time,
    /// The current backoff, which doubles on each failure.
    delay: Span,
    /// An urgent write was rejected too, so the reserve is spent.
    reserve_exhausted: bool,
}

impl Manager {
    /// Whether the backoff after a rejected write is still running.
    pub(super) fn is_blocked(&self, now: Now) -> bool {
        self.disk_backoff.is_some_and(|blocked| now.mono < blocked.until)
    }

    /// Whether writes that free space may still be attempted.
    pub(super) fn has_reserve(&self) -> bool {
        self.disk_backoff.is_none_or(|blocked| !blocked.reserve_exhausted)
    }

    pub(super) fn storage_error(&self) -> CommandError {
        CommandError::Storage(
            format!("cannot write the cluster's log: {}", self.last_disk_error).into(),
        )
    }

    /// Adds the disk's error to a task that has ended or is outdated, but cannot be replaced for now.
    pub(super) fn explain_deferral(&self, mut task: Arc<Task>) -> Arc<Task> {
        let is_outdated =
            || self.committed.service(task.service).is_some_and(|it| task.is_outdated(it));
        let is_stuck = self.leadership != Leadership::Follower
            && self.disk_backoff.is_some()
            && task.desired == TaskState::Running
            && (task.status.state.is_terminal() || is_outdated());
        if is_stuck {
            let status = &mut Arc::make_mut(&mut task).status;
            let separator = if status.err.is_empty() { "" } else { "; " };
            let deferral = self.storage_error().problem().prefixed("the manager ");
            status.err = status.err.clone().followed_by(separator, deferral);
        }
        task
    }

    /// Writes up to `ticket` are durable. Clears the backoff unless the write was urgent and may
    /// have used the reserve.
    pub(super) fn on_persisted(&mut self, ticket: Ticket) {
        if self.urgent_ticket != Some(ticket) {
            self.disk_backoff = None;
        }
    }

    /// Nothing from `ticket` on was written.
    pub(super) fn on_persist_failed(
        &mut self,
        now: Now,
        ticket: Ticket,
        reason: String,
        out: &mut Vec<Output>,
    ) {
        self.last_disk_error = reason;
        let delay = self.disk_backoff.map_or(DISK_BACKOFF_MIN, |last| {
            Span(last.delay.0.saturating_mul(2)).min(DISK_BACKOFF_MAX)
        });
        // Only the latest urgent ticket is tracked. If an earlier one was rejected, one more
        // attempt follows.
        let reserve_exhausted = self.urgent_ticket.take() == Some(ticket);
        self.disk_backoff = Some(DiskBackoff { until: now.mono + delay, delay, reserve_exhausted });
        self.step_raft(now, raft::Input::PersistFailed { ticket }, out);
    }
}
