//! Finds the nodes on which a task has its local data.
//!
//! Services that share local data, directly or through others, form a group that runs on one node.
//! A task's own data comes first. Without any, it goes to the data of its group, or else to the
//! group's tasks. The first task of a group prefers a node that suits all members.
//!
//! Shared namespaces form a group too. Their owner is placed as above, and its members follow it.
//!
//! Without a claim, a task waits if all nodes that have its volume are unavailable. Among several
//! copies it takes the one that a service of this cluster used last. A read-only mount joins a
//! group too. Services that their constraints place apart each have their own copy. If releases
//! split a group that shares a tmpfs, the status names the move that reunites it.

use super::{
    claiming_service, copies, generation_on, identity, image_volumes, is_available,
    is_on_claimed_node, is_remote, local_data, node_name, service_claim,
};
use crate::base::collections::BTreeSet;
use crate::base::id::{NodeId, TaskId};
use crate::logic::data::{LocalData, follows_group, shared_data};
use crate::logic::orchestrator::transaction::{Transaction, satisfies_constraints};
use crate::model::local_data::{DataLabels, LABEL_PINNED_NODE, overlaps};
use crate::model::name::Name;
use crate::model::node::{Availability, NodeState};
use crate::model::service::Service;
use crate::model::task::{Task, TaskState};
use crate::model::volume::{self, Claim};

/// The nodes that have data which a task needs. The task may run only on one of them.
#[derive(Debug)]
pub(in crate::logic::orchestrator) struct Location {
    /// Says which data is on the first node.
    description: String,
    /// The volume or bind source whose claim leads there, if any.
    name: Option<String>,
    /// Never empty.
    pub nodes: Vec<NodeId>,
    /// Only the task's own members are there. They follow it if it has to run elsewhere.
    pub is_preference: bool,
}

/// The services that share local data with one service, and all their data.
struct Group<'a> {
    others: Vec<&'a Service>,
    data: BTreeSet<String>,
}

/// Where the task's data is, or `None` if the task is free to run anywhere.
///
/// # Errors
/// The text for the task's status, if no node has all of the data, or if a copy is not safe to use.
pub(in crate::logic::orchestrator) fn locate(
    tx: &Transaction<'_>,
    task: &Task,
) -> Result<Option<Location>, String> {
    let mut location: Option<Location> = None;
    let mut own = local_data(tx, task);
    own.extend(image_volumes::imported(tx, task));
    let of_data =
        own.iter().map(|it| Ok(Location::of(tx, &it.name, nodes_with_data(tx, it, task)?)));
    let of_owners = task.spec.sharing().joined().map(|it| locate_owner(tx, it, task).map(Some));
    for next in of_data.chain(of_owners) {
        let Some(next) = next? else { continue };
        match &mut location {
            None => location = Some(next),
            Some(first) => {
                if !first.narrow(&next.nodes) {
                    return Err(format!("{}, but {}", first.description, next.description));
                }
            }
        }
    }
    if location.as_ref().is_some_and(|it| it.nodes.len() == 1) {
        return Ok(location);
    }
    let group = Group::of(tx, tx.service());
    let shared = group.data.iter().filter(|name| own.iter().all(|data| data.name != **name));
    let shared = shared.filter_map(|name| Location::of(tx, name, shared_nodes(tx, name, task)));
    for next in pinned_node(tx).into_iter().chain(shared).chain(group.running(tx, task)) {
        match &mut location {
            None => location = Some(next),
            Some(first) => drop(first.narrow(&next.nodes)),
        }
    }
    Ok(location)
}

/// The node of the service whose namespaces the task joins.
fn locate_owner(tx: &Transaction<'_>, name: &Name, task: &Task) -> Result<Location, String> {
    let subject = format!("service {name}, whose namespaces it joins,");
    let owner = tx.store.service_named(name).ok_or_else(|| format!("{subject} does not exist"))?;
    if !task.spec.sharing().is_offered_by(name, owner.spec.task.sharing()) {
        return Err(format!(
            "{subject} has not made them shareable: deploy both services together"
        ));
    }
    let tasks = tx.store.tasks_of_service(owner.id);
    let placed = tasks.filter(|it| it.is_active() && it.is_assigned() && !tx.is_lost(it));
    let current = placed.max_by_key(|it| (it.desired, it.status.state, it.meta.created));
    let node = current.and_then(|it| it.node).ok_or_else(|| format!("{subject} is not running"))?;
    let description = format!("{subject} is on {}", node_name(tx, node, ""));
    Ok(Location { description, name: None, nodes: vec![node], is_preference: false })
}

/// The nodes that satisfy the constraints of all services in the task's group, if it has any.
pub(in crate::logic::orchestrator) fn group_nodes(tx: &Transaction<'_>) -> Vec<NodeId> {
    let mut constraints = DataLabels::read(&tx.service().spec.labels).constraints;
    for other in Group::of(tx, tx.service()).others {
        constraints.extend_from_slice(&other.spec.task.placement.constraints);
    }
    let nodes = tx.store.nodes().filter(|_| !constraints.is_empty());
    nodes.filter(|node| satisfies_constraints(node, &constraints)).map(|node| node.id).collect()
}

/// The other services of this service's group.
pub(in crate::logic::orchestrator) fn group_members<'a>(
    tx: &Transaction<'a>,
    service: &Service,
) -> Vec<&'a Service> {
    Group::of(tx, service).others
}

/// Stops the tasks that share only a tmpfs or namespaces with a group that now runs on another
/// node. Returns whether there were any.
pub(super) fn stop_separated(tx: &mut Transaction<'_>, ids: &[TaskId]) -> bool {
    let mode = tx.service().spec.mode;
    let awaits_owner = |task: &Task| {
        task.spec.sharing().joined().next().is_some() && task.status.state < TaskState::Starting
    };
    let is_separated = |task: &Task| {
        task.is_active()
            && task.is_assigned()
            && !tx.is_lost(task)
            && !tx.is_outdated(task)
            && (follows_group(&task.spec, mode) || awaits_owner(task))
            && !is_on_claimed_node(tx, task)
            && locate(tx, task).ok().flatten().filter(|it| !it.is_preference).is_some_and(
                |location| {
                    location
                        .nodes
                        .iter()
                        .all(|node| Some(*node) != task.node && accepts_tasks(tx, *node))
                },
            )
    };
    let stopped: Vec<_> = ids.iter().filter(|id| tx.task(**id).is_some_and(is_separated)).collect();
    stopped.iter().for_each(|id| tx.set_desired(**id, TaskState::Shutdown));
    !stopped.is_empty()
}

impl Location {
    fn of(tx: &Transaction<'_>, name: &str, nodes: Vec<NodeId>) -> Option<Self> {
        let host = node_name(tx, *nodes.first()?, name);
        let description = format!("{} is on {host}", volume::describe(name));
        Some(Self { description, name: Some(name.to_owned()), nodes, is_preference: false })
    }

    /// Keeps only the nodes that are also in `nodes`. Returns false, and keeps all, if none is.
    fn narrow(&mut self, nodes: &[NodeId]) -> bool {
        let has_common = self.nodes.iter().any(|node| nodes.contains(node));
        self.nodes.retain(|node| !has_common || nodes.contains(node));
        has_common
    }

    /// Why the task waits. `scheduler_error` is the scheduler's explanation.
    pub(in crate::logic::orchestrator) fn explain(
        &self,
        tx: &Transaction<'_>,
        task: &Task,
        scheduler_error: &str,
    ) -> String {
        let description = &self.description;
        let has_standby = |name: &&String| tx.standbys().iter().any(|it| it.can_replace(name));
        let promote = self
            .name
            .as_ref()
            .filter(has_standby)
            .map(|name| format!(": 'skep volume promote {name}' uses its standby"));
        let Some(node) = tx.store.node(self.nodes[0]) else {
            let remedy = self.name.as_ref().map(|name| {
                format!(": once a node has the data, run 'skep volume release --to NODE {name}'")
            });
            return format!(
                "{description}, which was removed{}",
                promote.or(remedy).unwrap_or_default()
            );
        };
        let reason = match (tx.node_state(node.id), node.spec.availability) {
            _ if tx.is_down(node.id) => &format!("is down{}", promote.unwrap_or_default()),
            (_, Availability::Drain) => &format!("is drained{}", promote.unwrap_or_default()),
            (_, Availability::Pause) => "is paused",
            (NodeState::Unknown, _) => "is not connected",
            _ if !satisfies_constraints(node, &task.spec.placement.constraints) => {
                let remedy = self.name.as_ref().map(|name| match volume::is_bind(name) {
                    true => format!(
                        ", or copy the files and run 'skep volume release --to NODE {name}'"
                    ),
                    false => format!(", or run 'skep volume move {name} NODE'"),
                });
                &format!(
                    "does not satisfy the constraints: change them{}",
                    remedy.unwrap_or_default()
                )
            }
            _ => &format!(
                "cannot run the task{}",
                scheduler_error.trim_start_matches("no suitable node")
            ),
        };
        format!("{description}, which {reason}")
    }
}

impl<'a> Group<'a> {
    fn of(tx: &Transaction<'a>, service: &Service) -> Self {
        let mut group =
            Self { others: Vec::new(), data: shared_data(&service.spec).into_iter().collect() };
        let others = tx.store.services().filter(|it| !group.data.is_empty() && it.id != service.id);
        let mut rest: Vec<_> = others.map(|it| (it.as_ref(), shared_data(&it.spec))).collect();
        rest.retain(|(_, data)| !data.is_empty());
        while let Some(at) = rest.iter().position(|(_, data)| group.shares(data)) {
            let (other, data) = rest.swap_remove(at);
            group.others.push(other);
            group.data.extend(data);
        }
        // A member cannot leave its owner, so even the volumes of its image decide the owner's node.
        for member in group.others.iter().filter(|it| it.spec.task.sharing().is_used()) {
            let tasks = tx.store.tasks_of_service(member.id).filter(|it| it.is_active());
            group.data.extend(tasks.flat_map(|it| local_data(tx, it)).map(|it| it.name));
        }
        group
    }

    fn shares(&self, data: &[String]) -> bool {
        data.iter().any(|name| self.data.iter().any(|other| overlaps(name, other)))
    }

    /// The available nodes that run other services of the group.
    fn running(&self, tx: &Transaction<'_>, task: &Task) -> Option<Location> {
        let tasks = self.others.iter().flat_map(|service| tx.store.tasks_of_service(service.id));
        let placed = tasks.filter(|it| it.is_active() && it.is_assigned());
        let placed = placed.filter_map(|it| Some((it.node?, &it.service_name)));
        let placed: Vec<_> =
            placed.filter(|(node, _)| is_available(tx, *node) && allows(tx, task, *node)).collect();
        let (first, service) = placed.first()?;
        let host = node_name(tx, *first, "");
        let subject = if task.spec.sharing().is_used() { "namespaces" } else { "data" };
        let description = format!("it shares {subject} with service {service} on {host}");
        let nodes = placed.iter().map(|(node, _)| *node).collect();
        let joins =
            |it: &&Service| it.spec.task.sharing().joined().any(|it| *it == task.service_name);
        Some(Location {
            description,
            name: None,
            nodes,
            is_preference: self.others.iter().all(joins),
        })
    }
}

/// The node to which a deploy has pinned the service with a constraint that the user did not write.
fn pinned_node(tx: &Transaction<'_>) -> Option<Location> {
    let spec = &tx.service().spec;
    let text = spec.labels.get(LABEL_PINNED_NODE)?;
    spec.task.placement.constraints.iter().find(|it| **it == format!("node.id=={text}"))?;
    let node: NodeId = text.parse().ok()?;
    let host = tx.store.node(node).map_or_else(|| format!("node {node}"), |it| it.display_name());
    let description = format!("the service's files are on {host}");
    Some(Location { description, name: None, nodes: vec![node], is_preference: false })
}

fn accepts_tasks(tx: &Transaction<'_>, id: NodeId) -> bool {
    tx.store.node(id).is_some_and(|it| it.spec.availability == Availability::Active)
        && tx.node_state(id) == NodeState::Ready
}

/// Whether the task's constraints admit the node. They can separate services that use one name.
fn allows(tx: &Transaction<'_>, task: &Task, id: NodeId) -> bool {
    let constraints = &task.spec.placement.constraints;
    tx.store.node(id).map_or(constraints.is_empty(), |it| satisfies_constraints(it, constraints))
}

/// The first claim of another service that the task can follow.
fn other_claim(tx: &Transaction<'_>, name: &str, task: &Task) -> Option<Claim> {
    let mut claims = tx.volume(name).claims.into_iter();
    claims.find(|it| allows(tx, task, it.node) && !is_remote(tx, it.node, name))
}

/// The claim of a service that joins the task's namespaces. No constraint can separate the two.
fn member_claim(tx: &Transaction<'_>, name: &str, task: &Task) -> Option<Claim> {
    let joins = |it: &Service| it.spec.task.sharing().joined().any(|it| *it == task.service_name);
    let mut claims = tx.volume(name).claims.into_iter();
    claims.find(|it| claiming_service(tx, it).is_some_and(joins) && !is_remote(tx, it.node, name))
}

/// The nodes with data of the task's group that the task itself does not mount.
fn shared_nodes(tx: &Transaction<'_>, name: &str, task: &Task) -> Vec<NodeId> {
    if let Some(claim) = other_claim(tx, name, task).or_else(|| member_claim(tx, name, task)) {
        return vec![claim.node];
    }
    let is_usable =
        |id: &NodeId| is_available(tx, *id) && allows(tx, task, *id) && !is_remote(tx, *id, name);
    let usable: Vec<_> = copies(tx, name).filter(is_usable).collect();
    if usable.is_empty() { standby_holder(tx, name, task).into_iter().collect() } else { usable }
}

/// A new volume must not land on its standby's node, which may also have released files.
fn standby_holder(tx: &Transaction<'_>, name: &str, task: &Task) -> Option<NodeId> {
    let holders = tx.standbys().iter().filter(|it| it.covers(name)).map(|it| it.copied.holder);
    let mut holders = holders.filter(|node| !tx.volume(name).released.contains(node));
    holders.find(|node| accepts_tasks(tx, *node) && allows(tx, task, *node))
}

/// The nodes on which the task finds the data. Empty if it may start with a new volume.
fn nodes_with_data(
    tx: &Transaction<'_>,
    data: &LocalData,
    task: &Task,
) -> Result<Vec<NodeId>, String> {
    let name = &data.name;
    if let Some(claim) = service_claim(tx, name, task).or_else(|| other_claim(tx, name, task)) {
        let Some(mut problem) = identity::problem(tx, name, claim.node) else {
            return Ok(vec![claim.node]);
        };
        if tx.standbys().iter().any(|it| it.can_replace(name)) {
            problem += &format!(". 'skep volume promote {name}' uses its standby instead");
        }
        return Err(problem);
    }
    // A remote volume has to be defined on the task's node, or the task gets an empty local one.
    let allowed = copies(tx, name).filter(|node| allows(tx, task, *node));
    let (remote, mut local): (Vec<_>, Vec<_>) =
        allowed.partition(|node| is_remote(tx, *node, name));
    match (remote.first(), local.first()) {
        (Some(remote), Some(local)) => {
            let [remote, local] = [remote, local].map(|node| node_name(tx, *node, name));
            return Err(format!(
                "volume {name:?} is local on {local}, but remote or a tmpfs on {remote}: remove \
                 one of them, or add a constraint"
            ));
        }
        (Some(_), None) => return Ok(remote),
        (None, _) => {}
    }
    // A reader fails over. A writer waits rather than start without data that exists.
    local.retain(|node| data.makes_claim || is_available(tx, *node));
    let newest = local.iter().map(|node| generation_on(tx, *node, name)).max();
    local.retain(|node| Some(generation_on(tx, *node, name)) == newest);
    // A member has no choice, and its owner has already preferred that node.
    if local.is_empty() && task.spec.sharing().joined().next().is_none() {
        local.extend(standby_holder(tx, name, task));
    }
    Ok(local)
}
