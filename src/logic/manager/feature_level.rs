//! The cluster's feature level: the newest format that the Raft log may contain.
//!
//! Each node reports the highest level it supports when it opens a session. The leader raises the
//! cluster's level once all managers and all connected workers have supported a higher one for
//! [`RAISE_AFTER`], or when the user finalizes the upgrade. Until then every node can roll back.
//! A store below [`OLDEST_LEVEL`] rises to that level at once, because no older node can connect.
//!
//! **Invariant:** the level never falls, and a manager that does not support it stops, because it
//! could not decode the entries that follow. An older worker stays a member, and runs only the
//! tasks that it can decode.

use std::collections::BTreeMap;

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::NodeId;
use skep_base::time::{Now, Span, Time};
use skep_model::cluster::Cluster;
use skep_model::entry::{Change, Precondition};
use skep_model::migration;
use skep_model::node::Node;
use skep_model::object::{Object, ObjectId};
use skep_model::problem::Problem;
use skep_raft::io::Payload;

use super::Manager;
use super::command::{CommandOutcome, Request};
use super::io::Output;
use crate::codec;
use crate::command::CommandError;
use crate::command::Reply;

/// The rollback window: how long all nodes must support a level, without interruption, before the
/// leader raises the cluster to it.
pub(crate) const RAISE_AFTER: Span = Span::from_secs(600);

/// This release does not support the cluster's feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the swarm is at feature level {cluster}, but this skep supports only level {supported}: \
     install the release that the managers run"
)]
pub struct TooOld {
    /// The cluster's level.
    pub cluster: u32,
    /// The highest level that this release supports.
    pub supported: u32,
}

/// A scheduled raise.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScheduledRaise {
    to: u32,
    pub(super) at: Time,
}

impl Manager {
    /// Raises the level of a store from a direct upgrade or from an old backup. If the write fails,
    /// the next step repeats it.
    pub(super) fn raise_to_oldest_level(&mut self, now: Now) {
        if let Some(old) = self.leader.planned.cluster()
            && old.feature_level < OLDEST_LEVEL
        {
            let cluster = Cluster { feature_level: OLDEST_LEVEL, ..old.as_ref().clone() };
            self.write_internal(now, self.raise_changes(cluster));
        }
    }

    /// The names of the other nodes whose last known release is too old to connect to this one.
    ///
    /// Uncommitted entries count too, because a restarted manager may not know that the entry with a
    /// node's upgrade was committed.
    #[must_use]
    pub fn unsupported_nodes(&self) -> Vec<String> {
        let mut nodes: BTreeMap<NodeId, Node> =
            self.committed.nodes().map(|node| (node.id, Node::clone(node))).collect();
        for entry in self.raft.entries_after(self.committed.index()) {
            let Payload::Command(data) = &entry.payload else { continue };
            for change in codec::decode_entry(data).map_or(Vec::new(), |entry| entry.changes) {
                if let Change::Put(Object::Node(node)) = change {
                    nodes.insert(node.id, *node);
                } else if let Change::Remove(ObjectId::Node(id)) = change {
                    nodes.remove(&id);
                }
            }
        }
        nodes.remove(&self.config.node);
        // A node has no version and no level until its first session.
        let has_connected = |node: &&Node| !node.description.engine_version.is_empty();
        let connected = nodes.values().filter(has_connected);
        connected
            .filter(|node| node.feature_level() < OLDEST_LEVEL)
            .map(Node::display_name)
            .collect()
    }

    /// Raises the cluster's level when the rollback window has passed.
    pub(super) fn raise_level(&mut self, now: Now) {
        let Some(cluster) = self.leader.planned.cluster() else { return };
        let upgraded = self.config.feature_level > cluster.feature_level;
        let to = if upgraded { self.common_level() } else { 0 };
        if to <= cluster.feature_level {
            self.leader.raise = None;
            return;
        }
        let scheduled = self.leader.raise.filter(|raise| raise.to == to);
        let raise = scheduled.unwrap_or(ScheduledRaise { to, at: now.mono + RAISE_AFTER });
        self.leader.raise = Some(raise);
        if raise.at <= now.mono {
            let cluster = Cluster { feature_level: to, ..cluster.as_ref().clone() };
            // If the write fails, the window starts again.
            self.leader.raise = None;
            self.write_internal(now, self.raise_changes(cluster));
        }
    }

    /// Ends the rollback window at the user's request. Only managers must support `level`.
    pub(super) fn finalize_upgrade(&mut self, request: Request, level: u32) -> CommandOutcome {
        if level <= self.feature_level() {
            return Ok(Some(Reply::Done));
        }
        if let Some(remedy) = self.blocking_managers(level) {
            return Err(CommandError::Precondition(
                format!("cannot raise the swarm to feature level {level}: {remedy}").into(),
            ));
        }
        let old = self.leader.planned.cluster().ok_or(CommandError::NotLeader { leader: None })?;
        let current = Precondition::Version(ObjectId::Cluster(old.id), old.meta.version);
        let feature_level = level.max(old.feature_level);
        let cluster = Cluster { feature_level, ..old.as_ref().clone() };
        self.write_request(request, vec![current], self.raise_changes(cluster))?;
        Ok(None)
    }

    /// The entry that stores `cluster` with its higher level.
    fn raise_changes(&self, cluster: Cluster) -> Vec<Change> {
        let store = &self.leader.planned;
        let (from, to) =
            (store.cluster().map_or(0, |old| old.feature_level), cluster.feature_level);
        let migrated = store.resources().filter_map(|it| migration::raised_resource(it, from, to));
        let mut changes =
            Vec::from_iter(migrated.map(|it| Change::Put(Object::Resource(Box::new(it)))));
        changes.push(Change::Put(Object::Cluster(Box::new(cluster))));
        changes
    }

    /// The error for a change that needs a level above the cluster's.
    pub(super) fn level_too_low(&self, needed: u32) -> CommandError {
        let first = self.blocking_managers(needed).map(|it| it + ", then ").unwrap_or_default();
        let cause = format!(
            "this change uses a setting of feature level {needed}, but the swarm is at level {}",
            self.log_level()
        );
        CommandError::Precondition(
            Problem::new(cause).run(format!("{first}run"), "skep upgrade --finalize"),
        )
    }

    /// What the user must do about each manager that is not known to support `level`.
    fn blocking_managers(&self, level: u32) -> Option<String> {
        let remedies = self.manager_levels().filter_map(|(id, supported)| {
            let name = self.node_name(id);
            match supported {
                None => Some(format!("reconnect or demote manager {name}")),
                Some(node_level) => {
                    (node_level < level).then(|| format!("upgrade skep on manager {name}"))
                }
            }
        });
        Some(remedies.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    }

    /// Each Raft member with its level; `None` while it has no session.
    fn manager_levels(&self) -> impl Iterator<Item = (NodeId, Option<u32>)> {
        let members = self.raft.members();
        members.voters.union(&members.learners).map(|id| {
            let local = (*id == self.config.node).then_some(self.config.feature_level);
            (*id, local.or_else(|| self.leader.levels.get(id).copied()))
        })
    }

    /// The highest level that all managers and connected workers support; 0 while a manager is
    /// disconnected.
    fn common_level(&self) -> u32 {
        let managers = self.manager_levels().map(|(_, level)| level.unwrap_or(0));
        managers.chain(self.leader.levels.values().copied()).min().unwrap_or(0)
    }

    /// Whether a connected node's release is too old to be a manager of this cluster.
    pub(super) fn is_too_old(&self, id: NodeId) -> bool {
        self.leader.levels.get(&id).is_some_and(|supported| self.log_level() > *supported)
    }

    /// Why the leader refuses a node's session: the node was rolled back to `level` and cannot
    /// decode one of its unfinished tasks.
    #[must_use]
    pub(crate) fn session_refusal(&self, id: NodeId, level: u32) -> Option<String> {
        if level >= self.log_level() {
            return None;
        }
        let tasks = self.leader.planned.tasks_of_node(id);
        let mut live = tasks.filter(|task| task.is_assigned() && !task.status.state.is_terminal());
        let task = live.find(|task| task.required_level() > level)?;
        Some(format!(
            "node {} supports only feature level {level}, but has a task of service {} that needs \
             level {}: upgrade skep on that node again",
            self.node_name(id),
            task.service_name,
            task.required_level()
        ))
    }

    /// A node's name for messages.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        self.committed.node(id).map_or_else(|| id.to_string(), |node| node.display_name())
    }

    /// The cluster's committed level; 0 before the cluster exists.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.committed.cluster().map_or(0, |cluster| cluster.feature_level)
    }

    /// The level at which the leader encodes its next entry.
    pub(super) fn log_level(&self) -> u32 {
        let cluster = self.leader.planned.cluster().or(self.committed.cluster());
        cluster.map_or(self.config.feature_level, |it| it.writable_level())
    }

    /// Checks that this manager supports the committed level.
    pub(super) fn check_level(&self) -> Result<(), TooOld> {
        let (cluster, supported) = (self.feature_level(), self.config.feature_level);
        if cluster > supported { Err(TooOld { cluster, supported }) } else { Ok(()) }
    }

    /// Stops the state machine if it does not support the committed level.
    pub(super) fn stop_if_too_old(&mut self, out: &mut Vec<Output>) {
        if let Err(error) = self.check_level() {
            self.halted = true;
            out.push(Output::Fatal { reason: error.to_string() });
        }
    }
}
