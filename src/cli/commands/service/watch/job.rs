//! Progress of a job, whose tasks each run to completion once.

use skep_model::verdict::Verdict;

use super::lines::TaskLine;
use super::{ServiceSnapshot, TASK_LINES_MAX, WaitOutcome, Watch};
use crate::tasks::by_slot;
use crate::text::short_id;

impl Watch {
    /// Processes one poll result for a job.
    pub(super) fn step_job(&mut self, snapshot: &ServiceSnapshot) -> Option<WaitOutcome> {
        let slots = by_slot(&snapshot.service, &snapshot.tasks);
        let newest = slots.values().filter_map(|tasks| tasks.last().copied());
        let completed = newest.clone().filter(|it| it.verdict == Verdict::Completed).count() as u64;
        let active = newest.clone().filter(|it| !it.has_ended()).count();
        let job = snapshot.service.spec.mode.replicated_job.as_ref();
        let desired = match job {
            Some(job) => Some(job.total_completions.unwrap_or(1)),
            None => Some(slots.len() as u64).filter(|count| *count > 0),
        };
        let Some(desired) = desired else {
            "job progress: waiting for tasks".clone_into(&mut self.lines.overall);
            return None;
        };
        self.lines.overall = format!("job progress: {completed} out of {desired} complete");
        let remaining = desired.saturating_sub(completed);
        let concurrency = job.and_then(|job| job.max_concurrent).unwrap_or(desired).min(remaining);
        self.lines.active = Some(format!("active tasks: {active} out of {concurrency} tasks"));
        self.lines.tasks.clear();
        if desired <= TASK_LINES_MAX {
            for (index, task) in newest.enumerate() {
                let name = if job.is_some() {
                    format!("{}/{desired}", index + 1)
                } else {
                    short_id(&task.node_id)
                };
                self.lines.tasks.push(if task.verdict == Verdict::Completed {
                    TaskLine::completed(name, task)
                } else {
                    TaskLine::new(name, Some(task), snapshot)
                });
            }
        }
        self.lines.is_job_complete = completed >= desired;
        self.lines.is_job_complete.then_some(WaitOutcome::Converged)
    }
}
