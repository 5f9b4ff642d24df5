//! Ranks nodes as Swarm does, grouped into branches by placement preference and kept sorted while
//! tasks are placed (swarmkit `scheduler/decision_tree.go`, `nodeset.go`).

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_model::node::Node;

/// Placement preferences beyond this many are ignored.
pub(crate) const SPREAD_MAX: usize = 16;

/// A node's rank for a task; lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) is_disk_full: bool,
    /// The task would not fit into the memory that the node has left.
    pub(super) lacks_memory: bool,
    /// Failures of the service's version on the node, if above the threshold.
    pub(super) failures: usize,
    /// Active tasks of the service.
    pub(super) service_tasks: u64,
    /// All unfinished tasks on the node.
    pub(super) tasks: u64,
    /// Tenths of its memory in use.
    pub(super) memory: u8,
    /// The final tie-breaker.
    pub(super) node: NodeId,
}

/// Nodes that a task may be placed on, by branch and rank.
///
/// At each level the next task goes to the branch with the fewest tasks of the service; ties go to
/// the branch with the best node. Placing tasks one by one spreads them as evenly as swarmkit's
/// batch placement. Tasks on nodes that accept no more count too.
#[derive(Debug, Default)]
pub(super) struct DecisionTree {
    root: Branch,
    /// Each node's path of child indexes, and its rank while it is schedulable.
    positions: BTreeMap<NodeId, (Vec<usize>, Option<Rank>)>,
}

#[derive(Debug, Default)]
struct Branch {
    /// Active tasks of the service in it.
    tasks: u64,
    /// The nodes of a leaf branch.
    ranks: BTreeSet<Rank>,
    /// An inner branch's child indexes, by label value.
    names: BTreeMap<String, usize>,
    children: Vec<Branch>,
    /// Children that have a schedulable node.
    order: BTreeSet<(u64, Rank, usize)>,
}

impl Branch {
    fn best(&self) -> Option<Rank> {
        match self.order.first() {
            Some((_, rank, _)) => Some(*rank),
            None => self.ranks.first().copied(),
        }
    }

    /// Replaces a node's rank and adds `added_tasks` tasks along `path`.
    fn update(&mut self, path: &[usize], old: Option<Rank>, new: Option<Rank>, added_tasks: u64) {
        self.tasks += added_tasks;
        let Some((index, rest)) = path.split_first() else {
            if let Some(old) = old {
                self.ranks.remove(&old);
            }
            self.ranks.extend(new);
            return;
        };
        let Some(child) = self.children.get_mut(*index) else { return };
        if let Some(best) = child.best() {
            self.order.remove(&(child.tasks, best, *index));
        }
        child.update(rest, old, new, added_tasks);
        if let Some(best) = child.best() {
            self.order.insert((child.tasks, best, *index));
        }
    }
}

impl DecisionTree {
    /// Adds a node with its count of the service's tasks, and its rank if it is schedulable.
    pub(super) fn insert(
        &mut self,
        node: &Node,
        spread: &[String],
        tasks: u64,
        rank: Option<Rank>,
    ) {
        let mut path = Vec::new();
        let mut branch = &mut self.root;
        for label_text in
            spread.iter().filter_map(|descriptor| label_value(node, descriptor)).take(SPREAD_MAX)
        {
            let next = branch.children.len();
            let index = match branch.names.get(label_text) {
                Some(index) => *index,
                None => {
                    branch.names.insert(label_text.to_owned(), next);
                    branch.children.push(Branch::default());
                    next
                }
            };
            path.push(index);
            branch = &mut branch.children[index];
        }
        self.root.update(&path, None, rank, tasks);
        self.positions.insert(node.id, (path, rank));
    }

    /// The best node, if any may be chosen.
    pub(super) fn best(&self) -> Option<NodeId> {
        self.root.best().map(|rank| rank.node)
    }

    /// Records a placement. `rank` is the node's new rank, or `None` if it is full.
    pub(super) fn record_placement(&mut self, node: NodeId, rank: Option<Rank>) {
        if let Some((path, current_rank)) = self.positions.get_mut(&node) {
            let old = std::mem::replace(current_rank, rank);
            self.root.update(path, old, rank, 1);
        }
    }

    /// The service's task count in each branch on the path from the root to the node.
    pub(super) fn counts(&self, node: NodeId) -> Vec<(usize, u64)> {
        let path = self.positions.get(&node).map_or(&[][..], |(path, _)| path);
        let mut branch = &self.root;
        let mut counts = Vec::new();
        for index in path {
            let Some(child) = branch.children.get(*index) else { break };
            counts.push((*index, child.tasks));
            branch = child;
        }
        counts
    }
}

/// The node's value for `node.labels.X` or `engine.labels.X`. A missing label is empty and forms
/// its own branch. `None` for other descriptors, which are skipped as in swarmkit.
fn label_value<'a>(node: &'a Node, descriptor: &str) -> Option<&'a str> {
    let label = |prefix: &str| {
        let (head, key) = descriptor.split_at_checked(prefix.len())?;
        (head.eq_ignore_ascii_case(prefix) && !key.is_empty()).then_some(key)
    };
    let (labels, key) = match label("node.labels.") {
        Some(key) => (&node.spec.labels, key),
        None => (&node.description.engine_labels, label("engine.labels.")?),
    };
    Some(labels.get(key).map_or("", String::as_str))
}
