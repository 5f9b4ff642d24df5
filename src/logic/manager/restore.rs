//! The leader's part of a restore from a backup ([`crate::logic::restore`]).

use super::{Leadership, Manager};
use crate::base::id::{ResourceId, ServiceId};
use crate::base::time::Now;
use crate::logic::restore::{self, ReturningNode, WORKER_TIMEOUT};
use crate::logic::store::Store;
use crate::model::entry::Change;
use crate::model::node::NodeState;

/// Whether the orchestrator must skip a service: it is held, or it comes from the backup and the
/// leader still waits for workers.
pub(super) fn is_suspended(store: &Store, id: ServiceId) -> bool {
    let Some(service) = store.service(id) else { return false };
    restore::hold_reason(service).is_some()
        || restore::read(store).is_some_and(|it| !it.settled && service.meta.version < it.index)
}

impl Manager {
    /// Writes the tasks of a returning node to the log. If that fails, the node's next request for
    /// a session repeats the merge.
    pub(super) fn merge_node(&mut self, now: Now, node: &ReturningNode) {
        if self.leadership != Leadership::Active || self.is_blocked(now) {
            return;
        }
        let objects = restore::merge(&self.leader.planned, node, self.log_level(), now.wall);
        if self.write_internal(now, objects.into_iter().map(Change::Put).collect()) {
            self.leader.dirty.extend(self.leader.planned.services().map(|it| it.id));
        }
    }

    /// Lets the orchestrator resume once all workers are back, or at the timeout.
    pub(super) fn settle_restore(&mut self, now: Now) {
        let leader = &mut self.leader;
        let Some(mut record) = restore::read(&leader.planned).filter(|it| !it.settled) else {
            return;
        };
        let deadline = *leader.restore_deadline.get_or_insert(now.mono + WORKER_TIMEOUT);
        let is_lost = |id| record.former_managers.contains_key(&id) && record.pending.contains(&id);
        let is_done = |id| is_lost(id) || leader.nodes.state(id) == NodeState::Ready;
        let all_back = leader.planned.nodes().all(|node| is_done(node.id));
        if !all_back && now.mono < deadline {
            return;
        }
        record.settled = true;
        leader.restore_deadline = None;
        let id = ResourceId(self.config.node.0);
        let object = restore::to_object(&leader.planned, &record, id);
        if self.write_internal(now, object.into_iter().map(Change::Put).collect()) {
            self.leader.dirty.extend(self.leader.planned.services().map(|it| it.id));
        }
    }
}
