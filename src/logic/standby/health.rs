//! Decides whether the holder of a standby's data has failed, and for how long.

use skep_base::time::{Span, Time};
use skep_model::problem::Problem;

use super::Context;

/// How often a failed disk is checked, and for how long the result permits a failover.
pub(super) const RECHECK_INTERVAL: Span = Span::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Health {
    /// Since when the holder has not been connected.
    pub(super) absent_since: Option<Time>,
    disk: Option<DiskError>,
    checked_at: Time,
}

/// The data is read-only or missing.
#[derive(Debug)]
struct DiskError {
    since: Time,
    confirmed_at: Time,
    error: Problem,
}

impl Health {
    pub(super) fn set_absent(&mut self, now: Time, is_absent: bool) {
        self.absent_since = is_absent.then(|| self.absent_since.unwrap_or(now));
    }

    /// Records the holder's response to a check of its disk.
    pub(super) fn set_disk_error(&mut self, now: Time, error: Option<Problem>) {
        let since = self.disk.as_ref().map_or(now, |it| it.since);
        self.disk = error.map(|error| DiskError { since, confirmed_at: now, error });
    }

    pub(super) fn disk_error(&self) -> Option<Problem> {
        self.disk.as_ref().map(|it| it.error.clone())
    }

    /// Whether to check the disk now. It may fail or be repaired while no round is due or possible.
    /// `interval` applies while the disk works.
    pub(super) fn take_recheck(&mut self, interval: Option<Span>, cx: &mut Context<'_>) -> bool {
        let interval = if self.disk.is_some() { Some(RECHECK_INTERVAL) } else { interval };
        let is_due = self.absent_since.is_none()
            && interval.is_some_and(|it| cx.is_due(self.checked_at + it));
        if is_due {
            self.checked_at = cx.now.mono;
        }
        is_due
    }

    pub(super) fn failed_since(&self) -> Option<Time> {
        self.absent_since.into_iter().chain(self.disk.as_ref().map(|it| it.since)).min()
    }

    /// Whether one failure has lasted this long, and still does. A disk error counts only while a
    /// task needs the data, because the user may be working on the files otherwise.
    pub(super) fn has_failed_for(
        &self,
        delay: Span,
        is_needed: bool,
        cx: &mut Context<'_>,
    ) -> bool {
        let is_broken = self.disk.as_ref().is_some_and(|it| {
            it.confirmed_at >= it.since + delay && cx.now.mono <= it.confirmed_at + RECHECK_INTERVAL
        });
        (is_broken && is_needed) || self.absent_since.is_some_and(|since| cx.is_due(since + delay))
    }
}
