//! Schedules the rounds of one standby, and derives from them what the store has to record.
//!
//! An image update proceeds without its restore point if rounds are failing, and may do so just
//! after a leader change. An old disk image on the standby is noticed only if this leader has
//! completed a round.

use skep_base::time::{Span, Time};
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::service::Labels;
use skep_model::standby::{
    Copied, FailureKind, Freshness, NodeAction, Phase, Round, RoundOutcome, Standby, Summary,
};
use skep_model::volume_move::ERROR_BYTES_MAX;

use super::Context;
use super::io::Action;
use super::schedule::{self, Pauses, Slices};
use super::shutdown::LastRound;
use crate::data::standby::plan::Plan;

/// A new leader does not know the age of a copy. It records the copy as behind unless a round ends
/// within this time, so that an election does not renew the whole maximum age.
const FIRST_ROUND_TIMEOUT: Span = Span::from_secs(15);

/// How long an image update waits for its restore point.
const UPDATE_DELAY_MAX: Span = Span::from_secs(120);

/// A request for a round waits this long for an absent node, or for rounds that keep failing.
const REQUEST_GRACE: Span = Span::from_secs(5);

/// How many rounds in a row may fail before that is reported, or an update stops waiting.
const FAILURES_TOLERATED: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The instant that the copy shows. Until the first round, when this leader began.
    pub(super) copied_at: Time,
    pub(super) last: Option<(Copied, Summary)>,
    pub(super) count: u64,
    pub(super) duration: Span,
    pub(super) due: Time,
    /// As in [`Operation`](super::io::Operation).
    pub(super) last_change: u64,
    pub(super) at_shutdown: LastRound,
    pub(super) pauses: Pauses,
    slices: Slices,
    is_distrusted: bool,
    /// The standby has reported that its copy has lost files, and no round has ended since.
    is_lost: bool,
    failures: u32,
    error: Option<Problem>,
    /// Why the last round has failed, if only the user can resolve that.
    pub(super) conflict: Option<FailureKind>,
    /// The start and the plan of the running round.
    running: Option<(Time, Copied)>,
    update_since: Option<Time>,
    /// A job has completed since the start of the last round.
    is_requested: bool,
    /// The stored request that the running round has started after.
    serving: Option<u64>,
    /// The last request that a round has served, with that round's summary.
    served: Option<(u64, Summary)>,
    /// The pending request, and since when it waits.
    request_since: Option<(u64, Time)>,
}

impl Rounds {
    pub(super) fn new(now: Time) -> Self {
        Self { copied_at: now, ..Self::default() }
    }

    /// Starts a round as soon as none is running.
    pub(super) const fn request(&mut self) {
        self.is_requested = true;
    }

    /// The actions that are due while tasks run.
    pub(super) fn next_job(
        &mut self,
        record: &Standby,
        plan: &Plan,
        cx: &mut Context<'_>,
    ) -> Vec<Action> {
        if self.at_shutdown.begin() {
            return vec![self.begin(record, &plan.wanted, Reason::Interval, cx)];
        }
        let is_update = has_update(&record.copied.images, &plan.wanted.images);
        let has_new_data = record.copied.data != plan.wanted.data;
        let request = record.pending_request().filter(|it| !self.has_served(it.id));
        let is_awaited = is_update || has_new_data || self.is_requested || request.is_some();
        let is_urgent = self.failures == 0 && is_awaited;
        if !is_urgent
            && self.slices.due().is_some_and(|due| cx.is_due(due))
            && let Some(length) = self.slices.begin(cx.now.mono, self.due)
        {
            return vec![Action::Slice(length)];
        }
        if !is_urgent && !cx.is_due(self.due) {
            return Vec::new();
        }
        let has_reason = is_update || request.is_some_and(|it| it.is_before_update);
        let reason = if has_reason { Reason::Update } else { Reason::Interval };
        let round = self.begin(record, &plan.wanted, reason, cx);
        self.serving = request.map(|it| it.id);
        vec![Action::OnHolder(NodeAction::CheckDisk), round]
    }

    fn has_served(&self, request: u64) -> bool {
        self.served.is_some_and(|(served, _)| served == request)
    }

    /// How the record's pending request ends, once that is known. `obstacle` keeps rounds from running.
    pub(super) fn request_outcome(
        &mut self,
        record: &Standby,
        obstacle: Option<&Problem>,
        has_holder_failed: bool,
        cx: &mut Context<'_>,
    ) -> Option<(u64, RoundOutcome)> {
        let request = record.pending_request()?.id;
        if let Some((_, summary)) = self.served.filter(|(served, _)| *served == request) {
            return Some((request, RoundOutcome::Copied(summary.point)));
        }
        self.request_since.take_if(|(known, _)| *known != request);
        let (_, since) = *self.request_since.get_or_insert((request, cx.now.mono));
        // The nodes need time to open their sessions with a new leader.
        if !cx.is_due(since + REQUEST_GRACE) {
            return None;
        }
        if has_holder_failed {
            return Some((request, RoundOutcome::HolderFailed));
        }
        let reason = obstacle.cloned().or_else(|| self.error())?;
        Some((request, RoundOutcome::Failed(reason.truncated(ERROR_BYTES_MAX))))
    }

    pub(super) fn begin(
        &mut self,
        record: &Standby,
        wanted: &Copied,
        reason: Reason,
        cx: &Context<'_>,
    ) -> Action {
        self.running = Some((cx.now.mono, wanted.clone()));
        (self.is_requested, self.serving) = (false, None);
        // Without tasks, a pause delays nothing.
        let max_pause = if record.phase.blocks_tasks() || self.at_shutdown.is_pending() {
            Round::UNLIMITED_PAUSE
        } else {
            record.settings.max_pause
        };
        self.slices = Slices::default();
        // A power cut can keep a write and lose its file's modification time. A switchover, a restore
        // and the point of a rollout cannot wait for slices to find that write.
        let must_be_exact = record.phase == Phase::Verifying
            || reason == Reason::Restore
            || record.pending_request().is_some_and(|request| request.is_before_update);
        Action::Round(Round {
            holder: wanted.holder,
            started: cx.now.wall,
            reason,
            max_pause,
            history_bytes: record.settings.history_bytes,
            has_slices: !must_be_exact,
        })
    }

    pub(super) fn end(
        &mut self,
        now: Time,
        record: &Standby,
        result: Result<Summary, Problem>,
        kind: FailureKind,
    ) {
        let Some((start, copied)) = self.running.take() else { return };
        self.conflict = kind.needs_choice().then_some(kind);
        self.at_shutdown.end(result.as_ref().err().map(Problem::to_string));
        match result {
            Ok(summary) => {
                self.is_distrusted = false;
                self.is_lost = false;
                self.failures = 0;
                self.error = None;
                self.last = Some((copied, summary));
                self.served = self.serving.map(|request| (request, summary)).or(self.served);
                self.last_change = summary.source_clock;
                self.count += 1;
                self.duration = now.since(start);
                self.copied_at = start + summary.captured_after.min(self.duration);
                self.due = schedule::after_success(&record.settings, start, now, summary.pause);
                self.pauses.record(start, summary.pause, self.due.max(now));
                self.slices = Slices::after_round(now, summary.has_more_work);
            }
            Err(error) => {
                self.due = schedule::after_failure(&record.settings, start, now, self.failures);
                if self.failures == FAILURES_TOLERATED {
                    log::warn!("cannot update the standby of {:?}: {error}", record.name);
                }
                if kind == FailureKind::LostCopy {
                    self.last = None;
                    self.last_change = 0;
                    self.is_distrusted = true;
                    self.is_lost = true;
                }
                self.failures = self.failures.saturating_add(1);
                self.error = Some(error);
            }
        }
    }

    /// A failed slice is not repeated. The next round says whether the comparison goes on.
    pub(super) fn end_slice(&mut self, now: Time, result: &Result<Summary, Problem>) {
        if let Err(error) = result {
            log::debug!("cannot compare the files of a standby: {error}");
        }
        self.slices.end(now, result.as_ref().is_ok_and(|summary| summary.has_more_work));
    }

    /// The standby may lack what this leader has copied, as on an old disk image. Until the next
    /// round, the copy is behind, and its age comes from its restore points. Returns whether it has
    /// marked the copy.
    pub(super) fn distrust(&mut self) -> bool {
        let has_copied = std::mem::take(&mut self.last_change) > 0;
        if has_copied {
            (self.last, self.is_distrusted) = (None, true);
        }
        has_copied
    }

    /// Why rounds keep failing.
    pub(super) fn error(&self) -> Option<Problem> {
        let is_lasting = self.failures > FAILURES_TOLERATED || self.conflict.is_some();
        self.error.clone().filter(|_| is_lasting || self.is_lost)
    }

    /// Whether the copy lacks more writes than its maximum age allows.
    pub(super) fn is_old(
        &self,
        record: &Standby,
        failed_since: Option<Time>,
        cx: &mut Context<'_>,
    ) -> bool {
        let max_age = record.settings.max_age();
        let allowed = if self.last.is_some() { max_age } else { max_age.min(FIRST_ROUND_TIMEOUT) };
        let limit = self.copied_at + allowed;
        failed_since.map_or_else(|| cx.is_due(limit), |since| since >= limit)
    }

    /// What the record should say. The holder has written nothing after `failed_since`.
    pub(super) fn copied(
        &mut self,
        record: &Standby,
        plan: &Plan,
        failed_since: Option<Time>,
        is_blocked: bool,
        cx: &mut Context<'_>,
    ) -> Copied {
        let mut copied = self.last.as_ref().map_or(&record.copied, |it| &it.0).clone();
        let is_old = self.is_old(record, failed_since, cx);
        copied.freshness = match (&self.last, record.copied.freshness) {
            (None, Freshness::Incomplete) => Freshness::Incomplete,
            _ if is_old
                || self.is_distrusted
                || self.conflict == Some(FailureKind::ContentMismatch) =>
            {
                Freshness::Behind
            }
            (None, recorded) => recorded,
            (Some(_), _) => Freshness::Current,
        };
        if has_update(&copied.images, &plan.wanted.images)
            && copied.freshness != Freshness::Incomplete
        {
            let since = *self.update_since.get_or_insert(cx.now.mono);
            if !is_blocked && self.error().is_none() && !cx.is_due(since + UPDATE_DELAY_MAX) {
                return copied;
            }
            log::warn!(
                "an image update goes ahead without a new restore point of {:?}",
                record.name
            );
        }
        self.update_since = None;
        copied.images.clone_from(&plan.wanted.images);
        self.last.iter_mut().for_each(|it| it.0.images.clone_from(&copied.images));
        copied
    }
}

fn has_update(old: &Labels, new: &Labels) -> bool {
    new.iter().any(|(service, image)| old.get(service).is_some_and(|old| old != image))
}
