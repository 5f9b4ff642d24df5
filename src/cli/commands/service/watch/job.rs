//! Progress of a job, whose tasks each run to completion once.

use super::{STATES, ServiceSnapshot, TASK_LINES_MAX, WaitOutcome, Watch, state_rank, task_line};
use crate::base::collections::BTreeMap;
use crate::cli::output::age::parse_micros;
use crate::cli::text::short_id;
use crate::model::engine::task::Task;

impl Watch {
    /// Processes one poll result for a job.
    pub(super) fn step_job(&mut self, snapshot: &ServiceSnapshot) -> Option<WaitOutcome> {
        let slots = newest_tasks(snapshot);
        let count = |predicate: fn(&Task) -> bool| {
            slots.values().filter(|task| predicate(task)).count() as u64
        };
        let completed = count(is_complete);
        let active = count(|task| state_rank(task).is_some());
        let job = snapshot.service.spec.mode.replicated_job.as_ref();
        let desired = match job {
            Some(job) => Some(job.total_completions.unwrap_or(1)),
            None => Some(slots.len() as u64).filter(|count| *count > 0),
        };
        let Some(desired) = desired else {
            "job progress: waiting for tasks".clone_into(&mut self.overall_line);
            return None;
        };
        self.overall_line = format!("job progress: {completed} out of {desired} complete");
        let remaining = desired.saturating_sub(completed);
        let concurrency = job.and_then(|job| job.max_concurrent).unwrap_or(desired).min(remaining);
        self.active_line = Some(format!("active tasks: {active} out of {concurrency} tasks"));
        self.task_lines.clear();
        if desired <= TASK_LINES_MAX {
            for (index, ((_, node), task)) in slots.iter().enumerate() {
                let name =
                    if job.is_some() { format!("{}/{desired}", index + 1) } else { short_id(node) };
                let mut line = task_line(name, Some(task), snapshot);
                if is_complete(task) {
                    (line.text, line.state) = (task.status.state.clone(), Some(STATES.len() - 1));
                }
                self.task_lines.push(line);
            }
        }
        (completed >= desired).then(|| {
            self.complete = true;
            WaitOutcome::Converged
        })
    }
}

fn is_complete(task: &Task) -> bool {
    task.status.state == "complete"
}

/// The newest task of each slot, or of each node where the job is global.
fn newest_tasks(snapshot: &ServiceSnapshot) -> BTreeMap<(u64, &str), &Task> {
    let is_global = snapshot.service.spec.mode.global_job.is_some();
    let mut slots: BTreeMap<(u64, &str), &Task> = BTreeMap::new();
    for task in &snapshot.tasks {
        let node = if is_global { task.node_id.as_str() } else { "" };
        let current = slots.entry((task.slot, node)).or_insert(task);
        if parse_micros(&task.created_at) > parse_micros(&current.created_at) {
            *current = task;
        }
    }
    slots
}
