//! Decides which exits of a task lengthen its restart delay. The orchestrator applies these rules,
//! and so does a worker that restarts tasks while it is disconnected.

use skep_base::time::Span;
use skep_model::service::RestartPolicy;
use skep_model::task::{Task, TaskState};

/// A task that ran this long does not count as an early exit.
const STABLE_AFTER: Span = Span::from_secs(10);

/// The same for a task that fails under the default delay. A restart writes about 0.7 MB, so a
/// failure every 12 s would cost gigabytes a day.
const STABLE_AFTER_FAILURE: Span = Span::from_secs(60);

/// Longest delay, unless the policy's own is longer.
pub(crate) const BACKOFF_MAX: Span = Span::from_secs(300);

/// Whether exiting in `state` after running for `ran` (`None`: never started) counts toward the
/// backoff. A service with a longer delay than the default runs periodically, so its successful
/// exits do not count.
pub(crate) fn is_early_exit(task: &Task, state: TaskState, ran: Option<Span>) -> bool {
    let policy = &task.spec.restart;
    let is_within = |limit| ran.is_none_or(|ran| ran < limit);
    match state {
        TaskState::Rejected => true,
        TaskState::Failed if has_default_pace(task) => is_within(STABLE_AFTER_FAILURE),
        TaskState::Failed => is_within(STABLE_AFTER),
        TaskState::Complete => {
            is_within(STABLE_AFTER) && policy.delay <= RestartPolicy::default().delay
        }
        _ => false,
    }
}

/// Whether the user has chosen neither a delay nor a limit of attempts. A backoff could keep the
/// attempts from ever reaching their limit within its window.
fn has_default_pace(task: &Task) -> bool {
    let policy = &task.spec.restart;
    let default = RestartPolicy::default().delay;
    let default = if task.kind().is_compose() { RestartPolicy::COMPOSE_DELAY } else { default };
    policy.delay == default && policy.max_attempts == 0
}

#[cfg(test)]
mod tests {
    use skep_model::fixture;

    use super::*;

    #[test]
    fn only_failures_under_the_default_policy_count_for_a_minute() {
        use TaskState::{Complete, Failed};
        // Compose, delay, maximum attempts, final state, and the run time that no longer counts.
        for case @ (compose, delay, max_attempts, state, stable_after) in [
            (false, 5, 0, Failed, 60),
            (true, 1, 0, Failed, 60),
            (false, 1, 0, Failed, 10),
            (true, 5, 0, Failed, 10),
            (false, 5, 9, Failed, 10),
            (false, 5, 0, Complete, 10),
            (true, 1, 0, Complete, 10),
        ] {
            let mut task = fixture::task();
            let spec = &mut task.spec;
            (spec.restart.delay, spec.restart.max_attempts) =
                (Span::from_secs(delay), max_attempts);
            if compose {
                fixture::mark_compose(&mut spec.container, "app", "web", false);
            }
            let counts = |seconds| is_early_exit(&task, state, Some(Span::from_secs(seconds)));
            assert!(counts(stable_after - 1) && !counts(stable_after), "{case:?}");
        }
    }
}
