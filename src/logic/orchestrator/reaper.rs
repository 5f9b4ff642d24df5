//! Prunes each slot's history of finished tasks.

use super::draft::Draft;
use super::jobs;
use crate::model::service::ServiceSpec;
use crate::model::task::{Task, TaskState};

/// The cap on a slot's history, also for an unlimited setting. A `max_attempts` above it is never
/// reached.
const HISTORY_MAX: usize = 1_000;

/// How many finished tasks a slot keeps (swarmkit `orchestrator/taskreaper`). A negative limit
/// means unlimited.
pub fn limit(spec: &ServiceSpec, cluster_limit: i64) -> usize {
    let attempts = spec.task.restart.max_attempts;
    let wanted = if attempts > 0 {
        usize::try_from(attempts.saturating_add(1))
    } else {
        usize::try_from(cluster_limit)
    };
    wanted.map_or(HISTORY_MAX, |wanted| wanted.min(HISTORY_MAX))
}

/// Removes the oldest finished tasks above the limit, once their addresses are released. A job's
/// completed tasks are its result and stay until the next run.
pub(super) fn reap(draft: &mut Draft<'_>) {
    let cluster_limit = draft.store.cluster().map_or(0, |cluster| cluster.task_history_limit);
    let limit = limit(&draft.service().spec, cluster_limit);
    let slots = draft.slots();
    for ids in slots.held.values().filter(|ids| ids.len() > limit) {
        let service = draft.service();
        let ended = |task: &Task| {
            // This includes a task that completed while being shut down by a drain.
            let result = service.spec.mode.is_job() && task.status.state == TaskState::Complete;
            let kept = (task.is_wanted() || result) && jobs::is_of_run(task, service);
            task.status.state.is_terminal() && !kept
        };
        let ended: Vec<_> =
            ids.iter().copied().filter(|id| draft.task(*id).is_some_and(ended)).collect();
        // Without a successor, keep the last task: an empty slot would be started again.
        let last = ids.last().and_then(|id| draft.task(*id));
        let alone = ended.len() == ids.len() && last.is_some_and(|it| jobs::is_of_run(it, service));
        let limit = limit.max(usize::from(alone));
        let surplus = ended.len().saturating_sub(limit);
        for id in ended.into_iter().take(surplus) {
            if draft.task(id).is_some_and(|task| task.addresses.is_empty()) {
                draft.remove(id);
            }
        }
    }
}
