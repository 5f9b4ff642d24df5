//! Prunes each slot's history of finished tasks.
//!
//! A scheduled job keeps all attempts of a run, even beyond the history limit.

use skep_model::service::ServiceSpec;
use skep_model::task::{Task, TaskState};

use super::transaction::Transaction;
use super::{containers, jobs};

/// The cap on a slot's history, also for an unlimited setting. A `max_attempts` above it is never
/// reached.
const HISTORY_MAX: usize = 1_000;

/// How many finished tasks a slot keeps (swarmkit `orchestrator/taskreaper`). A negative limit
/// means unlimited.
pub(crate) fn limit(spec: &ServiceSpec, cluster_limit: i64) -> usize {
    let attempts = spec.task.restart.max_attempts;
    let requested =
        if attempts > 0 && (spec.schedule.is_none() || attempts >= cluster_limit.cast_unsigned()) {
            usize::try_from(attempts.saturating_add(1))
        } else {
            usize::try_from(cluster_limit)
        };
    requested.map_or(HISTORY_MAX, |requested| requested.min(HISTORY_MAX))
}

/// Removes the oldest finished tasks above the limit, once their addresses are released. A job's
/// completed tasks are its result and stay until the next run.
pub(super) fn reap(tx: &mut Transaction<'_>) {
    let cluster_limit = tx.store.cluster().map_or(0, |cluster| cluster.task_history_limit);
    let limit = limit(&tx.service().spec, cluster_limit);
    let slots = tx.slots();
    for ids in slots.occupied.values().filter(|ids| ids.len() > limit) {
        let service = tx.service();
        let finished = |task: &Task| {
            // This includes a task that completed while being shut down by a drain.
            let is_job_result =
                service.spec.mode.is_job() && task.status.state == TaskState::Complete;
            let retained =
                (task.should_run() || is_job_result) && jobs::is_in_current_run(task, service);
            task.status.state.is_terminal() && !retained
        };
        let finished: Vec<_> =
            ids.iter().copied().filter(|id| tx.task(*id).is_some_and(finished)).collect();
        // Without a successor, keep the last task: an empty slot would be started again.
        let last = ids.last().and_then(|id| tx.task(*id));
        let has_no_successor = finished.len() == ids.len()
            && last.is_some_and(|it| jobs::is_in_current_run(it, service));
        let limit = limit.max(usize::from(has_no_successor));
        let surplus = finished.len().saturating_sub(limit);
        let holder = containers::holder(tx, ids).map(|it| it.id);
        for id in finished.into_iter().take(surplus).filter(|id| Some(*id) != holder) {
            if tx.task(id).is_some_and(|task| task.addresses.is_empty()) {
                tx.remove(id);
            }
        }
    }
}
