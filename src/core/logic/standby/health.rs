//! Decides whether the holder of a standby's data has failed, and for how long.

use super::Context;
use crate::base::time::{Span, Time};

/// How often a read-only disk is checked, and for how long the result permits a failover.
const RECHECK_INTERVAL: Span = Span::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Health {
    /// Since when the holder has not been connected.
    pub(super) absent_since: Option<Time>,
    read_only: Option<ReadOnly>,
    recheck_at: Time,
}

#[derive(Debug)]
struct ReadOnly {
    since: Time,
    confirmed_at: Time,
    error: String,
}

impl Health {
    pub(super) fn set_absent(&mut self, now: Time, is_absent: bool) {
        self.absent_since = is_absent.then(|| self.absent_since.unwrap_or(now));
    }

    /// Records the holder's response to a check of its disk.
    pub(super) fn set_disk_error(&mut self, now: Time, error: Option<String>) {
        let since = self.read_only.as_ref().map_or(now, |it| it.since);
        self.read_only = error.map(|error| ReadOnly { since, confirmed_at: now, error });
    }

    pub(super) fn disk_error(&self) -> Option<String> {
        self.read_only.as_ref().map(|it| it.error.clone())
    }

    /// Whether to check the disk now. The user may repair it while no round is due or possible.
    pub(super) fn take_recheck(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due =
            self.read_only.is_some() && self.absent_since.is_none() && cx.is_due(self.recheck_at);
        if is_due {
            self.recheck_at = cx.now.mono + RECHECK_INTERVAL;
        }
        is_due
    }

    pub(super) fn failed_since(&self) -> Option<Time> {
        self.absent_since.into_iter().chain(self.read_only.as_ref().map(|it| it.since)).min()
    }

    /// Whether one failure has lasted this long, and still does.
    pub(super) fn has_failed_for(&self, delay: Span, cx: &mut Context<'_>) -> bool {
        let is_read_only = self.read_only.as_ref().is_some_and(|it| {
            it.confirmed_at >= it.since + delay && cx.now.mono <= it.confirmed_at + RECHECK_INTERVAL
        });
        is_read_only || self.absent_since.is_some_and(|since| cx.is_due(since + delay))
    }
}
