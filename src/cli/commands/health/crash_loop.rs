//! Detects a crash loop in the history of a slot, also while the slot's task runs.

use skep_model::verdict::Verdict;

use super::task::RatedTask;
use super::{MINUTE, SECOND, is_within, micros};

/// Older exits do not count.
const WINDOW: i64 = 60 * MINUTE;

/// An exit with status 0 counts only if the task ran for less than this, as in the restart backoff.
const EARLY_EXIT: i64 = 10 * SECOND;

/// Whether the three tasks before `current` have crashed, and the next crash is not overdue.
/// `history` has the newest task first. `may_exit` says that status 0 is always a success.
pub(super) fn is_looping(
    current: &RatedTask<'_>,
    history: &[&RatedTask<'_>],
    may_exit: bool,
    now: i64,
) -> bool {
    let &[last, second, first, ..] = history else { return false };
    let changed = |rated: &RatedTask<'_>| micros(&rated.task.status.timestamp);
    let created = |rated: &RatedTask<'_>| micros(&rated.task.created_at);
    // The API has no start time of an ended task. The backoff only grows, so none of them has
    // waited longer than the current task.
    let start = if current.verdict.is_up() {
        changed(current)
    } else {
        now.max(micros(&current.task.not_before))
    };
    let has_crashed = |rated: &RatedTask<'_>| {
        let is_early = changed(rated) - created(rated) < start - created(current) + EARLY_EXIT;
        rated.verdict == Verdict::Failed
            || (rated.verdict == Verdict::Completed && is_early && !may_exit)
    };
    let interval = (changed(last) - changed(second)).max(changed(second) - changed(first));
    [last, second, first].into_iter().all(has_crashed)
        && is_within(WINDOW, &first.task.status.timestamp, now)
        && now - changed(last) < 2 * interval + MINUTE
}
