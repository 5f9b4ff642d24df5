//! Progress of a job, whose tasks each run to completion once.

use std::collections::BTreeMap;

use super::{End, STATES, Seen, TASK_LINES_MAX, Watch, rank, task_line};
use crate::cli::age::micros;
use crate::cli::query::short;
use crate::model::engine::task::Task;

impl Watch {
    /// Processes one poll result for a job.
    pub(super) fn step_job(&mut self, seen: &Seen) -> Option<End> {
        let places = newest(seen);
        let count = |is: fn(&Task) -> bool| places.values().filter(|task| is(task)).count() as u64;
        let completed = count(is_complete);
        let active = count(|task| rank(task).is_some());
        let job = seen.service.spec.mode.replicated_job.as_ref();
        let wanted = match job {
            Some(job) => Some(job.total_completions.unwrap_or(1)),
            None => Some(places.len() as u64).filter(|count| *count > 0),
        };
        let Some(wanted) = wanted else {
            "job progress: waiting for tasks".clone_into(&mut self.overall);
            return None;
        };
        self.overall = format!("job progress: {completed} out of {wanted} complete");
        let left = wanted.saturating_sub(completed);
        let at_once = job.and_then(|job| job.max_concurrent).unwrap_or(wanted).min(left);
        self.active = Some(format!("active tasks: {active} out of {at_once} tasks"));
        self.tasks.clear();
        if wanted <= TASK_LINES_MAX {
            for (at, ((_, node), task)) in places.iter().enumerate() {
                let name = if job.is_some() { format!("{}/{wanted}", at + 1) } else { short(node) };
                self.tasks.push(match is_complete(task) {
                    true => (name, task.status.state.clone(), Some(STATES.len() - 1)),
                    false => task_line(name, Some(task), seen),
                });
            }
        }
        (completed >= wanted).then(|| {
            self.complete = true;
            End::Converged
        })
    }
}

fn is_complete(task: &Task) -> bool {
    task.status.state == "complete"
}

/// The newest task of each slot, or of each node where the job is global.
fn newest(seen: &Seen) -> BTreeMap<(u64, &str), &Task> {
    let is_global = seen.service.spec.mode.global_job.is_some();
    let mut places: BTreeMap<(u64, &str), &Task> = BTreeMap::new();
    for task in &seen.tasks {
        let node = if is_global { task.node_id.as_str() } else { "" };
        let kept = places.entry((task.slot, node)).or_insert(task);
        if micros(&task.created_at) > micros(&kept.created_at) {
            *kept = task;
        }
    }
    places
}
