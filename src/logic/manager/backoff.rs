//! Ends the restart backoff of all services when an outage ends.
//!
//! Many programs exit while their database is unreachable. Their backoff grows with the outage, and
//! would keep them down for as long again. The leader does not know who depends on whom, so every
//! service that backs off tries again when a node returns, or when a task starts after a long wait.

use skep_base::id::{NodeId, TaskId};
use skep_base::time::{Span, Time, Wall};
use skep_model::node::NodeState;
use skep_model::task::TaskState;

use super::LeaderState;

/// A shorter outage causes no long backoff. Ignoring it keeps a weak Wi-Fi link from speeding up an
/// unrelated crash loop.
const OUTAGE_MIN: Span = Span::from_secs(10);

impl LeaderState {
    pub(super) fn end_backoffs_if_node_returns(&mut self, now: Time, id: NodeId, state: NodeState) {
        if state != NodeState::Ready {
            self.absent_since.retain(|node, _| self.planned.node(*node).is_some());
            self.absent_since.entry(id).or_insert(now);
        } else if self.absent_since.remove(&id).is_some_and(|at| now.since(at) >= OUTAGE_MIN) {
            self.end_backoffs();
        }
    }

    /// Handles a task that has begun to run. It may have waited for a promotion, memory or its image.
    /// Restarts and jobs do not count, because they recur.
    pub(super) fn end_backoffs_if_task_has_waited(&mut self, now: Wall, id: TaskId) {
        let Some(task) = self.planned.task(id) else { return };
        let waited = Span(now.0.saturating_sub(task.meta.created.0));
        if waited >= OUTAGE_MIN && task.not_before.is_none() && task.desired == TaskState::Running {
            self.end_backoffs();
        }
    }

    fn end_backoffs(&mut self) {
        // A service that backs off has a timer.
        for id in self.timers.keys() {
            self.service_states.entry(*id).or_default().ends_backoff = true;
            self.dirty.insert(*id);
        }
    }
}
