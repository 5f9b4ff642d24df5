//! Schedules the rounds of one standby, and derives from them what the store has to record.
//!
//! An image update proceeds without its restore point if rounds are failing, and may do so just
//! after a leader change. An old disk image on the standby is noticed only if this leader has
//! completed a round.

use skep_base::time::{Span, Time};
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::service::Labels;
use skep_model::standby::{
    Copied, FailureKind, Freshness, NodeAction, Phase, Round, Standby, Summary,
};
use skep_model::update_labels::PLAIN_ROUND_SUFFIX;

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
        let is_urgent = self.failures == 0 && (is_update || has_new_data || self.is_requested);
        if !is_urgent
            && self.slices.due().is_some_and(|due| cx.is_due(due))
            && let Some(length) = self.slices.begin(cx.now.mono, self.due)
        {
            return vec![Action::Slice(length)];
        }
        if !is_urgent && !cx.is_due(self.due) {
            return Vec::new();
        }
        let has_reason = is_update && !is_plain_request(&record.copied.images, &plan.wanted.images);
        let reason = if has_reason { Reason::Update } else { Reason::Interval };
        vec![Action::OnHolder(NodeAction::CheckDisk), self.begin(record, &plan.wanted, reason, cx)]
    }

    pub(super) fn begin(
        &mut self,
        record: &Standby,
        wanted: &Copied,
        reason: Reason,
        cx: &Context<'_>,
    ) -> Action {
        self.running = Some((cx.now.mono, wanted.clone()));
        self.is_requested = false;
        // Without tasks, a pause delays nothing.
        let max_pause = if record.phase.blocks_tasks() || self.at_shutdown.is_pending() {
            Round::UNLIMITED_PAUSE
        } else {
            record.settings.max_pause
        };
        self.slices = Slices::default();
        Action::Round(Round {
            holder: wanted.holder,
            started: cx.now.wall,
            reason,
            max_pause,
            history_bytes: record.settings.history_bytes,
            // A switchover relies on one round that compares all files.
            has_slices: record.phase != Phase::Verifying,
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

/// Whether the only change is a request for an ordinary round.
fn is_plain_request(old: &Labels, new: &Labels) -> bool {
    let mut images = new.clone();
    images.retain(|key, _| !label::POINT_REQUEST.has_name(key));
    label::POINT_REQUEST.get(new).is_some_and(|it| it.ends_with(PLAIN_ROUND_SUFFIX))
        && !has_update(old, &images)
}

fn has_update(old: &Labels, new: &Labels) -> bool {
    new.iter().any(|(key, value)| {
        old.get(key).map_or(label::POINT_REQUEST.has_name(key), |old| old != value)
    })
}
