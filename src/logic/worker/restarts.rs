//! Counts, for metrics, the tasks that ended on this node and are due for a replacement.
//!
//! The counts live in memory only. They are kept on the worker because it sees each termination
//! exactly once, with or without a manager.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;

use super::task_machine::TaskMachine;

/// Above this many services, the counts of those without a task on this node are dropped.
const SERVICES_MAX: usize = 256;

/// Restart counts by service name.
#[derive(Debug, Default)]
pub(super) struct RestartCounts(BTreeMap<String, u64>);

impl RestartCounts {
    /// Counts the tasks that terminated since the last call.
    pub(super) fn update(&mut self, tasks: &mut BTreeMap<TaskId, TaskMachine>) {
        let mut changed = false;
        for state in tasks.values_mut().filter(|state| state.has_uncounted_restart) {
            (state.has_uncounted_restart, changed) = (false, true);
            *self.0.entry(state.task.service_name.to_string()).or_default() += 1;
        }
        if changed && self.0.len() > SERVICES_MAX {
            let present: BTreeSet<String> = service_names(tasks).collect();
            self.0.retain(|service, _| present.contains(service));
        }
    }

    /// The counts, with a zero for every other service in `tasks`. Without the zero, Prometheus
    /// would not see the first restart as an increase.
    pub(super) fn by_service(
        &self,
        tasks: &BTreeMap<TaskId, TaskMachine>,
    ) -> BTreeMap<String, u64> {
        let mut counts: BTreeMap<_, _> = service_names(tasks).map(|name| (name, 0)).collect();
        counts.extend(self.0.clone());
        counts
    }
}

fn service_names(tasks: &BTreeMap<TaskId, TaskMachine>) -> impl Iterator<Item = String> {
    tasks.values().map(|state| state.task.service_name.to_string())
}
