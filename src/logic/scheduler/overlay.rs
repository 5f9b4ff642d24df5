//! The node table plus the uncommitted placements of one scheduling pass.
//!
//! Identical tasks are placed from one sorted tree of nodes. The first runs all filters on all
//! nodes; each further one rechecks only the node chosen last.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::Wall;
use skep_model::node::Availability;
use skep_model::service::{Port, TaskSpec};
use skep_model::task::Task;

use super::filter::{self, Candidate, NoSuitableNode, Rejections};
use super::info::NodeInfo;
use super::load::MemoryPolicy;
use super::nodes::{NodeTable, is_active, is_placed};
use super::rank::{DecisionTree, Rank};

/// A copy-on-write view of the node table.
#[derive(Debug)]
pub(crate) struct Overlay<'a> {
    nodes: &'a NodeTable,
    now: Wall,
    /// Nodes that differ from the table.
    modified: BTreeMap<NodeId, NodeInfo>,
    /// Active task counts that differ from the table.
    active: BTreeMap<(ServiceId, NodeId), u64>,
    /// Tasks that differ from the table; `None` holds no resources.
    tasks: BTreeMap<TaskId, Option<Task>>,
    /// The active tasks that do not count for the spread.
    discounted: BTreeMap<(ServiceId, NodeId), BTreeSet<TaskId>>,
    group: Option<Group>,
    memory_policy: MemoryPolicy,
}

/// The kind of task placed last, and the ranked nodes for the next one like it.
#[derive(Debug)]
struct Group {
    service: ServiceId,
    spec: TaskSpec,
    spec_version: u64,
    ports: Vec<Port>,
    tree: DecisionTree,
    /// Cached explanation of why no node fits.
    rejection: Option<NoSuitableNode>,
}

impl Group {
    fn matches(&self, task: &Task) -> bool {
        self.service == task.service
            && self.spec_version == task.spec_version
            && self.spec == task.spec
            && self.ports == task.ports
    }
}

impl<'a> Overlay<'a> {
    /// An overlay without changes.
    #[must_use]
    pub(crate) const fn new(nodes: &'a NodeTable, now: Wall) -> Self {
        Self {
            nodes,
            now,
            modified: BTreeMap::new(),
            active: BTreeMap::new(),
            tasks: BTreeMap::new(),
            discounted: BTreeMap::new(),
            group: None,
            memory_policy: MemoryPolicy::Prefer,
        }
    }

    /// Sets the policy for the following placements.
    pub(crate) fn set_memory_policy(&mut self, policy: MemoryPolicy) {
        if std::mem::replace(&mut self.memory_policy, policy) != policy {
            self.group = None;
        }
    }

    /// Overrides the table's version of a task.
    pub(crate) fn put(&mut self, task: &Task) {
        self.release_task(task.id);
        if is_placed(task) {
            self.add_task(task);
        }
    }

    /// Leaves a task out of the spread. It keeps its resources, and counts toward the limit of
    /// replicas per node.
    pub(crate) fn discount(&mut self, task: &Task) {
        if let Some(node) = task.node.filter(|_| is_placed(task) && is_active(task)) {
            self.discounted.entry((task.service, node)).or_default().insert(task.id);
            self.group = None;
        }
    }

    /// Releases a task's resources.
    pub(crate) fn release_task(&mut self, id: TaskId) {
        let old = match self.tasks.get_mut(&id) {
            Some(modified) => modified.take(),
            None => self.nodes.counted(id).map(|task| task.as_ref().clone()),
        };
        let Some((old, node)) = old.and_then(|task| task.node.map(|node| (task, node))) else {
            return;
        };
        self.group = None;
        self.tasks.insert(id, None);
        if let Some(info) = self.info_mut(node) {
            info.remove(&old);
        }
        if is_active(&old) {
            let count = self.active(old.service, node);
            self.active.insert((old.service, node), count.saturating_sub(1));
        }
    }

    fn add_task(&mut self, task: &Task) {
        let Some(node) = task.node else { return };
        self.group = None;
        if let Some(info) = self.info_mut(node) {
            info.add(task);
        }
        if is_active(task) {
            let count = self.active(task.service, node);
            self.active.insert((task.service, node), count + 1);
        }
        self.tasks.insert(task.id, Some(task.clone()));
    }

    fn info_mut(&mut self, node: NodeId) -> Option<&mut NodeInfo> {
        if !self.modified.contains_key(&node) {
            self.modified.insert(node, self.nodes.infos().get(&node)?.clone());
        }
        self.modified.get_mut(&node)
    }

    fn info(&self, node: NodeId) -> Option<&NodeInfo> {
        self.modified.get(&node).or_else(|| self.nodes.infos().get(&node))
    }

    fn active(&self, service: ServiceId, node: NodeId) -> u64 {
        let modified = self.active.get(&(service, node)).copied();
        modified.unwrap_or_else(|| self.nodes.active(service, node))
    }

    /// The tasks of the service that count for the spread.
    fn spread(&self, service: ServiceId, node: NodeId) -> u64 {
        let discounted = self.discounted.get(&(service, node)).map_or(0, BTreeSet::len);
        self.active(service, node).saturating_sub(discounted as u64)
    }

    /// Assigns the task to the best node and picks its generic resources.
    ///
    /// # Errors
    /// Why no node fits, in Swarm's wording, for the task's status.
    pub(crate) fn place(&mut self, task: &mut Task) -> Result<NodeId, NoSuitableNode> {
        self.release_task(task.id);
        if self.group.as_ref().is_none_or(|group| !group.matches(task)) {
            self.group = Some(self.build_group(task));
        }
        let Some(group) = &mut self.group else { return Err(NoSuitableNode::default()) };
        let Some(node) = group.tree.best() else {
            if group.rejection.is_none() {
                let error = self.explain_rejection(task);
                if let Some(group) = &mut self.group {
                    group.rejection = Some(error);
                }
            }
            let rejection = self.group.as_ref().and_then(|group| group.rejection.clone());
            return Err(rejection.unwrap_or_default());
        };
        let group = self.group.take();
        self.assign_to(node, task);
        let rank = self.rank(node, task);
        self.group = group;
        if let Some(group) = &mut self.group {
            group.tree.record_placement(node, rank);
        }
        Ok(node)
    }

    /// Like `place`, but restricted to `nodes`. The task may use what the `replaced` tasks hold, so
    /// it must not start before they have stopped.
    ///
    /// # Errors
    /// Why none of them fits.
    pub(crate) fn place_among(
        &mut self,
        nodes: &[NodeId],
        task: &mut Task,
        replaced: &[TaskId],
    ) -> Result<NodeId, NoSuitableNode> {
        self.release_task(task.id);
        let mut rejections = Rejections::default();
        let ranked = nodes.iter().filter_map(|node| {
            // Free resources come first, so that both tasks can run at once if they need to.
            let (info, service_tasks) = self
                .info_without(*node, task.service, &[])
                .filter(|(info, count)| filter::passes(self.candidate(info, *count, task), task))
                .or_else(|| self.info_without(*node, task.service, replaced))?;
            rejections.record(self.candidate(&info, service_tasks, task), task);
            Some((self.rank_of(&info, service_tasks, task)?, info.claim(task)))
        });
        let best = ranked.min_by_key(|(rank, _)| *rank);
        let (rank, generic) = best.ok_or_else(|| rejections.explain())?;
        task.node = Some(rank.node);
        task.generic = generic.unwrap_or_default();
        self.add_task(task);
        Ok(rank.node)
    }

    /// Whether a placed task fits on its node beside all other tasks there.
    #[must_use]
    pub(crate) fn fits_without_replacing(&self, task: &Task) -> bool {
        let max = task.spec.placement.max_replicas;
        let node = task.node.and_then(|node| self.info_without(node, task.service, &[task.id]));
        node.is_some_and(|(info, service_tasks)| {
            info.still_fits(task) && info.has_free_ports(task) && (max == 0 || service_tasks < max)
        })
    }

    /// Whether this version of the task's service has failed so often on the node that other nodes
    /// are preferred.
    #[must_use]
    pub(crate) fn has_repeated_failures(&self, node: NodeId, task: &Task) -> bool {
        self.nodes.failures(node, task, self.now) > 0
    }

    /// The node without some tasks of a service, and how many active tasks of the service remain.
    fn info_without(
        &self,
        node: NodeId,
        service: ServiceId,
        tasks: &[TaskId],
    ) -> Option<(Cow<'_, NodeInfo>, u64)> {
        let mut info = Cow::Borrowed(self.info(node)?);
        let mut service_tasks = self.active(service, node);
        let counted = tasks.iter().filter_map(|id| match self.tasks.get(id) {
            Some(modified) => modified.as_ref(),
            None => self.nodes.counted(*id).map(AsRef::as_ref),
        });
        for task in counted.filter(|task| task.node == Some(node)) {
            info.to_mut().remove(task);
            service_tasks = service_tasks.saturating_sub(is_active(task).into());
        }
        Some((info, service_tasks))
    }

    fn assign_to(&mut self, node: NodeId, task: &mut Task) {
        self.release_task(task.id);
        task.node = Some(node);
        task.generic = self.info(node).and_then(|info| info.claim(task)).unwrap_or_default();
        self.add_task(task);
    }

    fn build_group(&self, task: &Task) -> Group {
        let mut tree = DecisionTree::default();
        let spread = &task.spec.placement.spread;
        for id in self.nodes.infos().keys() {
            if let Some(info) = self.info(*id) {
                let service_tasks = self.spread(task.service, *id);
                tree.insert(&info.node, spread, service_tasks, self.rank(*id, task));
            }
        }
        Group {
            service: task.service,
            spec: task.spec.clone(),
            spec_version: task.spec_version,
            ports: task.ports.clone(),
            tree,
            rejection: None,
        }
    }

    /// The node's rank for another task like this; `None` if a filter rejects it.
    fn rank(&self, node: NodeId, task: &Task) -> Option<Rank> {
        self.rank_of(self.info(node)?, self.active(task.service, node), task)
    }

    fn rank_of(&self, info: &NodeInfo, service_tasks: u64, task: &Task) -> Option<Rank> {
        let (node, loads) = (info.node.id, &self.nodes.loads);
        filter::passes(self.candidate(info, service_tasks, task), task).then(|| Rank {
            is_disk_full: loads.is_disk_full(node),
            lacks_memory: !loads.has_memory(info, task.service, self.memory_policy),
            failures: self.nodes.failures(node, task, self.now),
            service_tasks: self.spread(task.service, node).min(service_tasks),
            tasks: info.tasks,
            memory: loads.used_tenths(node),
            node,
        })
    }

    fn candidate<'b>(&self, info: &'b NodeInfo, service_tasks: u64, task: &Task) -> Candidate<'b> {
        let is_out_of_memory = self.memory_policy == MemoryPolicy::Require
            && !self.nodes.loads.has_memory(info, task.service, self.memory_policy);
        Candidate {
            info,
            service_tasks,
            is_out_of_memory,
            disk: self.nodes.loads.disk(info.node.id),
        }
    }

    fn explain_rejection(&self, task: &Task) -> NoSuitableNode {
        let mut rejections = Rejections::default();
        for id in self.nodes.infos().keys() {
            if let Some(info) = self.info(*id) {
                rejections.record(self.candidate(info, self.active(task.service, *id), task), task);
            }
        }
        rejections.explain()
    }

    /// The service's task counts as `(branch, count)` for each spread branch on the path to the
    /// node, and finally for the node itself.
    pub(super) fn spread_counts(&mut self, task: &Task, node: NodeId) -> Vec<(u128, u64)> {
        if self.group.as_ref().is_none_or(|group| !group.matches(task)) {
            self.group = Some(self.build_group(task));
        }
        let branches = self.group.iter().flat_map(|group| group.tree.counts(node));
        let mut counts: Vec<(u128, u64)> =
            branches.map(|(index, count)| (u128::try_from(index).unwrap_or(0), count)).collect();
        counts.push((node.0.0, self.active(task.service, node)));
        counts
    }

    /// Whether the node is eligible for a global service: it is neither down nor drained, and
    /// satisfies the constraints, platforms and devices.
    #[must_use]
    pub(crate) fn is_eligible(&self, node: NodeId, task: &TaskSpec) -> bool {
        self.nodes.infos().get(&node).is_some_and(|info| filter::eligible(info, task))
    }

    /// Whether the node's availability is `active`.
    #[must_use]
    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        let active = |info: &NodeInfo| info.node.spec.availability == Availability::Active;
        self.nodes.infos().get(&node).is_some_and(active)
    }

    /// All nodes in id order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes.infos().keys().copied()
    }
}
