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

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::node::{Availability, NodeState};
use skep_model::problem::Problem;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::volume::Claim;

use super::local_data;
use super::{Catalog, Group, LocalData, image_volumes, suggests_promotion};
use crate::scheduler::NoSuitableNode;
use crate::scheduler::constraint::satisfies_constraints;

/// The nodes that have data which a task needs. The task may run only on one of them.
#[derive(Debug)]
pub(crate) struct Location {
    /// Says which data is on the first node.
    description: Problem,
    /// The volume or bind source whose claim leads there, if any.
    name: Option<DataName>,
    /// Never empty.
    pub nodes: Vec<NodeId>,
    /// Only the task's own members are there. They follow it if it has to run elsewhere.
    pub is_preference: bool,
}

/// Where the task's data is, or `None` if the task is free to run anywhere.
///
/// # Errors
/// The text for the task's status, if no node has all of the data, or if a copy is not safe to use.
pub(crate) fn locate(
    catalog: &Catalog<'_>,
    service: &Service,
    task: &Task,
) -> Result<Option<Location>, Problem> {
    let mut location: Option<Location> = None;
    let mut own = local_data(&service.spec, task);
    own.extend(image_volumes::imported(catalog, task));
    let of_data = own
        .iter()
        .map(|it| Ok(Location::of(catalog, &it.name, nodes_with_data(catalog, it, task)?)));
    let of_owners =
        task.spec.sharing().joined().map(|it| locate_owner(catalog, it, task).map(Some));
    for next in of_data.chain(of_owners) {
        let Some(next) = next? else { continue };
        match &mut location {
            None => location = Some(next),
            Some(first) => {
                if !first.narrow(&next.nodes) {
                    return Err(first.description.clone().followed_by(", but ", next.description));
                }
            }
        }
    }
    if location.as_ref().is_some_and(|it| it.nodes.len() == 1) {
        return Ok(location);
    }
    let mut group = Group::beside(catalog, service);
    // All members must try the data in the same order.
    group.names.sort();
    let shared = group.names.iter().filter(|name| own.iter().all(|data| data.name != **name));
    let shared =
        shared.filter_map(|name| Location::of(catalog, name, shared_nodes(catalog, name, task)));
    for next in pinned_node(catalog, &service.spec)
        .into_iter()
        .chain(shared)
        .chain(group.running(catalog, task))
    {
        match &mut location {
            None => location = Some(next),
            Some(first) => drop(first.narrow(&next.nodes)),
        }
    }
    Ok(location)
}

/// The node of the service whose namespaces the task joins.
fn locate_owner(catalog: &Catalog<'_>, name: &Name, task: &Task) -> Result<Location, Problem> {
    let describe = |state: &str| {
        Problem::new(format!("service {name}, whose namespaces it joins, {state}")).about(name)
    };
    let owner = catalog.store.service_named(name).ok_or_else(|| describe("does not exist"))?;
    if !task.spec.sharing().is_offered_by(name, owner.spec.task.sharing()) {
        return Err(describe("has not made them shareable: deploy both services together"));
    }
    let tasks = catalog.store.tasks_of_service(owner.id);
    let placed = tasks.filter(|task| {
        task.is_active()
            && task.is_assigned()
            && task.node.is_some_and(|id| catalog.node_state(id) != NodeState::Down)
    });
    let current = placed.max_by_key(|it| (it.desired, it.status.state, it.meta.created));
    let node = current.and_then(|it| it.node).ok_or_else(|| describe("is not running"))?;
    let description = describe(&format!("is on {}", catalog.node_name(node)));
    Ok(Location { description, name: None, nodes: vec![node], is_preference: false })
}

/// The nodes on which the first task of a group leaves room for the others. Empty without a group.
pub(crate) fn group_nodes(catalog: &Catalog<'_>, service: &Service) -> Vec<NodeId> {
    // The data plan has the constraints of the members that do not exist yet.
    let constraints = service.spec.deployment.data.constraints.clone();
    let group = Group::beside(catalog, service);
    let members = Vec::from_iter(&group.members);
    let is_member = |task: &Task| group.services().any(|member| member.id == task.service);
    let nodes =
        catalog.store.nodes().take_while(|_| !constraints.is_empty() || !members.is_empty());
    let nodes = nodes.filter(|node| satisfies_constraints(node, &constraints)).map(|node| node.id);
    nodes.filter(|node| catalog.can_host(*node, &members, &is_member).is_ok()).collect()
}

impl Location {
    fn of(catalog: &Catalog<'_>, name: &DataName, nodes: Vec<NodeId>) -> Option<Self> {
        let host = catalog.node_name(*nodes.first()?);
        let description = Problem::new(format!("{} is on {host}", name.describe())).about(name);
        Some(Self { description, name: Some(name.clone()), nodes, is_preference: false })
    }

    /// Keeps only the nodes that are also in `nodes`. Returns false, and keeps all, if none is.
    fn narrow(&mut self, nodes: &[NodeId]) -> bool {
        let has_common = self.nodes.iter().any(|node| nodes.contains(node));
        self.nodes.retain(|node| !has_common || nodes.contains(node));
        has_common
    }

    /// Why the task waits. `scheduler_error` is the scheduler's explanation.
    pub(crate) fn explain(
        &self,
        catalog: &Catalog<'_>,
        task: &Task,
        scheduler_error: &NoSuitableNode,
    ) -> Problem {
        let id = self.nodes[0];
        let cause = |state: &str| self.description.clone().suffixed(&format!(", which {state}"));
        let relocation = self.name.as_ref().map(|name| catalog.relocation(name, id, None));
        let has_standby = self.name.as_ref().is_some_and(|name| {
            catalog.standbys().iter().any(|it| it.can_replace(name) && !catalog.is_gone(it.node))
        });
        let (state, relocation) = match catalog.store.node(id).map(|node| node.spec.availability) {
            None => ("was removed", relocation),
            _ if catalog.is_down(id) => ("is down", relocation.filter(|_| has_standby)),
            Some(Availability::Drain) => ("is drained", relocation.filter(|_| has_standby)),
            Some(Availability::Pause) => ("is paused", None),
            _ if catalog.node_state(id) == NodeState::Unknown => ("is not connected", None),
            _ if !allows(catalog, task, id) => {
                let problem = cause("does not satisfy the constraints");
                return match relocation {
                    Some(relocation) => relocation.mention(problem, "change them, or "),
                    None => problem.suffixed(": change them"),
                };
            }
            _ => return cause(&scheduler_error.after("cannot run the task")),
        };
        match relocation {
            Some(relocation) => relocation.prescribe(cause(state), ""),
            None => cause(state),
        }
    }
}

impl Group<'_> {
    /// The available nodes that run other services of the group.
    fn running(&self, catalog: &Catalog<'_>, task: &Task) -> Option<Location> {
        let tasks = self.services().flat_map(|service| catalog.store.tasks_of_service(service.id));
        let placed = tasks.filter(|it| it.is_active() && it.is_assigned());
        let placed = placed.filter_map(|it| Some((it.node?, &it.service_name)));
        let placed: Vec<_> = placed
            .filter(|(node, _)| catalog.is_available(*node) && allows(catalog, task, *node))
            .collect();
        let (first, service) = placed.first()?;
        let host = catalog.node_name(*first);
        let subject = if task.spec.sharing().is_used() { "namespaces" } else { "data" };
        let description =
            Problem::new(format!("it shares {subject} with service {service} on {host}"))
                .about(service);
        let nodes = placed.iter().map(|(node, _)| *node).collect();
        let joins = |service: &Service| {
            service.spec.task.sharing().joined().any(|owner| *owner == task.service_name)
        };
        Some(Location { description, name: None, nodes, is_preference: self.services().all(joins) })
    }
}

/// The node to which a deploy has pinned the service with a constraint that the user did not write.
fn pinned_node(catalog: &Catalog<'_>, spec: &ServiceSpec) -> Option<Location> {
    let node = spec.deployment.pinned_node?;
    spec.task.placement.constraints.iter().find(|it| **it == format!("node.id=={node}"))?;

    let description =
        Problem::new(format!("the service's files are on {}", catalog.node_name(node)));
    Some(Location { description, name: None, nodes: vec![node], is_preference: false })
}

/// Whether the task's constraints admit the node. They can separate services that use one name.
fn allows(catalog: &Catalog<'_>, task: &Task, id: NodeId) -> bool {
    let constraints = &task.spec.placement.constraints;
    catalog
        .store
        .node(id)
        .map_or(constraints.is_empty(), |it| satisfies_constraints(it, constraints))
}

/// The first claim on a local copy that matches.
fn find_claim(
    catalog: &Catalog<'_>,
    name: &DataName,
    matches: &dyn Fn(&Claim) -> bool,
) -> Option<Claim> {
    let record = catalog.record(name);
    record.claims.iter().find(|it| matches(it) && !catalog.is_remote(it.node, name)).cloned()
}

pub(crate) fn own_claim(catalog: &Catalog<'_>, name: &DataName, task: &Task) -> Option<Claim> {
    find_claim(catalog, name, &|claim| claim.service == task.service_name.as_str())
}

/// The claim of the task's service, or else the first one that its constraints let it follow.
pub(crate) fn followed_claim(catalog: &Catalog<'_>, name: &DataName, task: &Task) -> Option<Claim> {
    own_claim(catalog, name, task)
        .or_else(|| find_claim(catalog, name, &|claim| allows(catalog, task, claim.node)))
}

/// Keeps the nodes whose copies a service has used last.
pub(super) fn keep_newest(catalog: &Catalog<'_>, name: &DataName, nodes: &mut Vec<NodeId>) {
    let newest = nodes.iter().map(|node| catalog.generation_on(*node, name)).max();
    nodes.retain(|node| Some(catalog.generation_on(*node, name)) == newest);
}

/// The nodes with data of the task's group that the task itself does not mount.
fn shared_nodes(catalog: &Catalog<'_>, name: &DataName, task: &Task) -> Vec<NodeId> {
    // No constraint can separate a task from a service that joins its namespaces.
    let joins = |service: &Service| {
        service.spec.task.sharing().joined().any(|owner| *owner == task.service_name)
    };
    let of_member = |claim: &Claim| catalog.service(&claim.service).is_some_and(joins);
    let allowed = find_claim(catalog, name, &|claim| allows(catalog, task, claim.node));
    if let Some(claim) = allowed.or_else(|| find_claim(catalog, name, &of_member)) {
        return vec![claim.node];
    }
    let is_usable = |id: &NodeId| {
        catalog.is_available(*id) && allows(catalog, task, *id) && !catalog.is_remote(*id, name)
    };
    let usable: Vec<_> = catalog.copies(name).into_iter().filter(is_usable).collect();
    if usable.is_empty() {
        standby_holder(catalog, name, task).into_iter().collect()
    } else {
        usable
    }
}

/// A new volume must not land on its standby's node, which may also have released files.
fn standby_holder(catalog: &Catalog<'_>, name: &DataName, task: &Task) -> Option<NodeId> {
    let holders = catalog.standbys().iter().filter(|it| it.covers(name)).map(|it| it.copied.holder);
    let mut holders = holders.filter(|node| !catalog.record(name).released.contains(node));
    holders.find(|node| catalog.accepts_tasks(*node) && allows(catalog, task, *node))
}

/// The nodes on which the task finds the data. Empty if it may start with a new volume.
fn nodes_with_data(
    catalog: &Catalog<'_>,
    data: &LocalData,
    task: &Task,
) -> Result<Vec<NodeId>, Problem> {
    let name = &data.name;
    if let Some(claim) = followed_claim(catalog, name, task) {
        let Some(problem) = catalog.problem(name, claim.node) else {
            return Ok(vec![claim.node]);
        };
        let has_standby = catalog.standbys().iter().any(|it| it.can_replace(name));
        if !has_standby || suggests_promotion(&problem) {
            return Err(problem);
        }
        let promote = format!("skep volume promote {}", name.argument());
        return Err(problem.mention(". ", promote).advise(" uses its standby instead"));
    }
    // A remote volume has to be defined on the task's node, or the task gets an empty local one.
    let allowed = catalog.copies(name).into_iter().filter(|node| allows(catalog, task, *node));
    let (remote, mut local): (Vec<_>, Vec<_>) =
        allowed.partition(|node| catalog.is_remote(*node, name));
    match (remote.first(), local.first()) {
        (Some(remote), Some(local)) => {
            let [remote, local] = [remote, local].map(|node| catalog.node_name(*node));
            return Err(Problem::new(format!(
                "volume {name:?} is local on {local}, but remote or a tmpfs on {remote}: remove \
                 one of them, or add a constraint"
            ))
            .about(name));
        }
        (Some(_), None) => return Ok(remote),
        (None, _) => {}
    }
    // A reader fails over. A writer waits rather than start without data that exists.
    local.retain(|node| data.makes_claim || catalog.is_available(*node));
    keep_newest(catalog, name, &mut local);
    // A member has no choice, and its owner has already preferred that node.
    if local.is_empty() && task.spec.sharing().joined().next().is_none() {
        local.extend(standby_holder(catalog, name, task));
    }
    Ok(local)
}
