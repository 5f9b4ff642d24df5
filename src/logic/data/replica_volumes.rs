//! Keeps replicas that write to one volume name on the nodes that have that volume.
//!
//! Outside Compose, each node has its own copy of such a volume, and no claim pins the replicas. The
//! first task of a slot may start on any node, with a new copy. A later task runs only on a node that
//! has a copy, so the replicas still fail over among those nodes.
//!
//! If a single replica has claimed the volume, as before a scale-up, its data has one current copy.
//! New slots then need a node with a copy too.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

use super::locate::followed_claim;
use super::{Catalog, mounted_names, named_mounts};

/// The nodes on which a replica finds all of its volumes.
#[derive(Debug)]
pub(crate) struct Copies {
    names: Vec<DataName>,
    pub nodes: Vec<NodeId>,
}

/// Where a replica may run, or `None` if it may start with new volumes.
pub(crate) fn locate(catalog: &Catalog<'_>, service: &Service, task: &Task) -> Option<Copies> {
    if !service.spec.data_guards.stays_with_volumes || service.spec.mode.is_job() {
        return None;
    }
    let mut found: Option<Copies> = None;
    for mount in named_mounts(&task.spec).filter(|it| it.has_copy_per_node(service.spec.mode)) {
        let name = mount.name_for(task);
        let nodes = nodes_with_copy(catalog, &name, task);
        if nodes.is_empty() {
            continue;
        }
        let copies =
            found.get_or_insert_with(|| Copies { names: Vec::new(), nodes: nodes.clone() });
        copies.nodes.retain(|node| nodes.contains(node));
        copies.names.push(name);
    }
    found
}

/// Empty if the task may start with a new volume: its slot has not used one, or the user has removed
/// all nodes that had a copy.
fn nodes_with_copy(catalog: &Catalog<'_>, name: &DataName, task: &Task) -> Vec<NodeId> {
    let has_used_volume = |other: &&Task| {
        let has_run = other.has_running_container()
            || other.status.exit_code.is_some()
            || other.status.state == TaskState::Orphaned;
        other.slot == task.slot && has_run && mounted_names(other).any(|mounted| mounted == *name)
    };
    let tasks = catalog.store.tasks_of_service(task.service).map(AsRef::as_ref);
    let previous = tasks.filter(has_used_volume).max_by_key(|it| it.meta.created);
    if previous.is_none() && followed_claim(catalog, name, task).is_none() {
        return Vec::new();
    }
    let mut nodes = catalog.copies(name);
    // The node of the previous task may not have reported the volume yet.
    let is_unlisted = |node: &NodeId| {
        !nodes.contains(node)
            && catalog.store.node(*node).is_some()
            && !catalog.record(name).is_released(*node)
    };
    let unreported = previous.and_then(|it| it.node).filter(is_unlisted);
    nodes.extend(unreported);
    nodes
}

impl Copies {
    /// Why the task waits if none of the nodes can run it.
    pub(crate) fn explain(&self, catalog: &Catalog<'_>) -> Problem {
        let names = DataName::join(&self.names, " and ");
        let holders = match catalog.node_names(&self.nodes) {
            holders if holders.is_empty() => holders,
            holders => format!(" ({holders})"),
        };
        let cause = format!("no node that has the volume {names}{holders} can run the task");
        let mut problem = Problem::new(cause).about_all(&self.names);
        let mut lead = "to start it empty on another node, run";
        for name in &self.names {
            problem = problem.mention(lead, format!("skep volume create {name}"));
            lead = " and";
        }
        problem.advise(" there. For a cache, set the volume's option pinned to false")
    }
}
