//! Keeps the number of managers that `skep update --managers` has set.
//!
//! A new manager is admitted only to a vacancy, or in place of one that this leader has seen down
//! for [`REPLACE_AFTER`]. The leader then copies the replaced node's standbys to its successor, and
//! removes the node as [`crate::data::replacement`] permits. If it returns first, it stays a worker.
//!
//! **Invariants:** one entry adds the successor and demotes the old manager. Adding first would need
//! one more vote for the quorum, and demoting first would take the leases from all tasks with an
//! automatic failover, which restarts them. Nothing changes without a new machine.

use skep_base::id::NodeId;
use skep_base::time::{Now, Span};
use skep_model::cluster::{Cluster, REPLACE_AFTER};
use skep_model::entry::Change;
use skep_model::node::{Node, NodeState, Role};
use skep_model::object::Object;

use super::Manager;
use crate::command::CommandError;
use crate::data::{Catalog, replacement};
use crate::orchestrator::{self, Transaction};
use crate::site;
use crate::txn::nodes::removal_of;

fn put(node: Node) -> Change {
    Change::Put(Object::Node(Box::new(node)))
}

impl Manager {
    /// Shortens [`REPLACE_AFTER`], for tests.
    pub const fn set_replace_after(&mut self, delay: Span) {
        self.replace_after = Some(delay);
    }

    /// The changes to other nodes that make room for a new manager. It gets the labels of the one
    /// that it replaces, because constraints may need them.
    ///
    /// # Errors
    /// `Busy` while the cluster has all its managers.
    pub(super) fn make_room(&self, now: Now, new: &mut Node) -> Result<Vec<Change>, CommandError> {
        let store = &self.leader.planned;
        let kept = store.cluster().map_or(0, |cluster| cluster.managers);
        if kept == 0 {
            return Ok(Vec::new());
        }
        // A takeover demotes the lost managers for a moment, which is no vacancy.
        let is_unknown = |node: &Node| {
            self.node_state(node.id) == NodeState::Unknown && self.has_missed_election(node.id)
        };
        if store.nodes().any(|node| is_unknown(node)) {
            return Err(CommandError::Busy("the leader is still waiting for its nodes".into()));
        }
        let has_vacancy = store.managers().count() < usize::from(kept);
        let replaced = if has_vacancy { None } else { Some(self.dead_manager(now, kept)?) };
        // The earlier successor of a node may have failed too.
        let is_gone =
            |id: NodeId| store.node(id).is_none() || replaced.is_some_and(|it| it.id == id);
        let orphans = store.nodes().filter(|node| node.successor.is_some_and(is_gone));
        let mut changes = Vec::new();
        for old in replaced.into_iter().chain(orphans.map(AsRef::as_ref)) {
            log::warn!("node {} replaces manager {} ({})", new.id, old.display_name(), old.id);
            new.spec.labels.extend(old.spec.labels.clone());
            let mut old = Node { successor: Some(new.id), ..old.clone() };
            old.spec.role = Role::Worker;
            changes.push(put(old));
        }
        Ok(changes)
    }

    /// Whether a node from before this leader's election has had no session with it.
    fn has_missed_election(&self, id: NodeId) -> bool {
        !self.leader.joined.contains(&id) && !self.has_never_connected(id)
    }

    /// The manager that has been down the longest, if it may be replaced.
    fn dead_manager(&self, now: Now, kept: u8) -> Result<&Node, CommandError> {
        let delay = self.replace_after.unwrap_or(REPLACE_AFTER);
        let managers = self.leader.planned.managers();
        let down = managers
            .filter_map(|node| Some((self.leader.failover.down_since(node.id)? + delay, node)));
        let text = match down.min_by_key(|(due, _)| *due) {
            Some((due, node)) if due <= now.mono && self.has_quorum_without(now, node.id) => {
                return Ok(node);
            }
            Some((_, node)) => format!(
                "manager {} is down, and a new machine replaces it after {} s",
                node.display_name(),
                delay.as_std().as_secs()
            ),
            None => format!(
                "the cluster has the {kept} managers that it keeps, so a new one must wait until one \
                 fails or 'skep update --managers' raises the number"
            ),
        };
        Err(CommandError::Busy(text.into()))
    }

    /// Whether this manager, if it is provisional, has seen enough of its cluster to stay in it.
    #[must_use]
    pub fn may_stay(&self) -> bool {
        let voters = self.members.voters.len();
        self.committed
            .cluster()
            .is_some_and(|it| site::may_stay(it.managers, it.is_forming, voters))
    }

    /// Ends the forming of a site's cluster once its managers will stay.
    pub(super) fn end_forming(&mut self, now: Now) {
        let store = &self.leader.planned;
        let Some(cluster) = store.cluster().filter(|it| it.is_forming) else { return };
        let voters = self.raft.members().voters.iter().filter_map(|id| store.node(*id));
        if site::has_formed(cluster.managers, voters.map(|node| &node.description)) {
            log::info!("the site has formed, with {} managers", cluster.managers);
            let cluster = Cluster { is_forming: false, ..cluster.as_ref().clone() };
            self.write_internal(now, vec![Change::Put(Object::Cluster(Box::new(cluster)))]);
        }
    }

    /// Takes the next step for each replaced node, if the store or a node's state has changed.
    pub(super) fn retire_replaced_nodes(&mut self, now: Now) {
        let index = self.leader.planned.index();
        if self.leader.replacements_checked_at.replace(index) == Some(index) {
            return;
        }
        let nodes = self.leader.planned.nodes().filter(|node| node.successor.is_some());
        for node in Vec::from_iter(nodes.cloned()) {
            let changes = self.next_step_of_replacement(now, &node);
            if !changes.is_empty() {
                self.leader.replacements_checked_at = None;
                self.leader.dirty.extend(self.leader.planned.services().map(|service| service.id));
                self.write_internal(now, changes);
            }
        }
    }

    fn next_step_of_replacement(&mut self, now: Now, node: &Node) -> Vec<Change> {
        let (state, name) = (self.node_state(node.id), node.display_name());
        if state == NodeState::Ready {
            let mut returned = Node { successor: None, ..node.clone() };
            let store = &self.leader.planned;
            // Its successor may have withdrawn.
            if store.managers().count() < store.cluster().map_or(0, |it| it.managers.into()) {
                returned.spec.role = Role::Manager;
            }
            log::info!("{name} has returned after it was replaced, as a {}", returned.spec.role);
            return vec![put(returned)];
        }
        let members = self.raft.members();
        let is_voter = |id: &NodeId| members.voters.contains(id);
        let Some(successor) = node.successor.filter(is_voter) else { return Vec::new() };
        if state != NodeState::Down || members.contains(node.id) {
            return Vec::new();
        }
        let catalog = Catalog::new(&self.leader.planned, Some(&self.leader.nodes));
        let twin = replacement::next_twin(&catalog, node.id, successor);
        let is_removable = replacement::obstacle(&catalog, node, successor).is_none();
        let removal = removal_of(&self.leader.planned, node.id);
        let mut tx = Transaction::new(&self.leader.planned, &self.leader.nodes, &mut self.rng, now);
        if let Some(command) = twin {
            let added = orchestrator::execute_standby_command(&mut tx, command);
            log_err!(warn, added, "cannot copy a standby of the replaced node {name}");
            return tx.into_changes();
        }
        if !is_removable {
            return Vec::new();
        }
        log::warn!("removing the replaced node {name}");
        orchestrator::drop_standbys_on(&mut tx, node.id);
        orchestrator::orphan_all(&mut tx, node.id);
        [tx.into_changes(), removal].concat()
    }
}
