//! Adds, updates and removes nodes.

use skep_base::id::NodeId;
use skep_model::entry::{Change, Precondition};
use skep_model::node::{Availability, Node, NodeDescription, NodeSpec, NodeState, Role};
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::problem::Problem;
use skep_model::resource::Resource;
use skep_model::security::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};

use super::{Txn, TxnResult, check_version, not_found};
use crate::command::CommandError;
use crate::store::Store;

/// Swarm's error for a removal that would lose quorum.
pub(crate) const LOSS_OF_QUORUM: &str =
    "can't remove member from the raft: this would result in a loss of quorum";

/// The fields of a join request.
#[derive(Debug)]
pub(crate) struct NewNode {
    pub id: NodeId,
    pub description: NodeDescription,
    pub role: Role,
    pub address: String,
    pub manager: Option<String>,
}

/// What the leader knows about a node, besides what the store has.
#[derive(Debug)]
pub(crate) struct NodeFacts {
    /// As users see it.
    pub state: NodeState,
    /// The scheduler counts it as ready.
    pub is_schedulable: bool,
    /// It is a voter or a learner.
    pub is_raft_member: bool,
    /// Enough of the other voters respond to form a quorum.
    pub has_quorum_without: bool,
    /// A manager that does not vote yet, because it has not caught up with the log.
    pub joining_manager: Option<String>,
    /// The cluster's feature level, if the node's release does not support it.
    pub unsupported_level: Option<u32>,
}

/// Adds a node that has joined, or updates the address of an existing one. `make_room` returns the
/// changes to other nodes that a new manager needs.
pub(crate) fn add(
    store: &Store,
    new: NewNode,
    make_room: impl FnOnce(&mut Node) -> Result<Vec<Change>, CommandError>,
) -> TxnResult {
    let NewNode { id, description, role, address, manager } = new;
    if let Some(old) = store.node(id) {
        let node = Node { description, address, manager, ..old.as_ref().clone() };
        return Ok(Txn::update(Object::Node(Box::new(node)), old.meta.version));
    }
    let spec = NodeSpec { role, availability: Availability::Active, ..NodeSpec::default() };
    let meta = Meta::default();
    let mut node = Node { id, meta, spec, description, address, manager, successor: None };
    let others = if role == Role::Manager { make_room(&mut node)? } else { Vec::new() };
    let mut txn = Txn::create(Object::Node(Box::new(node)));
    txn.changes.extend(others);
    Ok(txn)
}

/// Replaces a node's spec.
pub(crate) fn update(
    store: &Store,
    facts: &NodeFacts,
    id: NodeId,
    version: u64,
    spec: NodeSpec,
) -> TxnResult {
    let old = store.node(id).ok_or_else(|| not_found("node", &id))?;
    check_version(old.meta.version, version)?;
    let mut node = old.as_ref().clone();
    match (old.spec.role, spec.role) {
        (Role::Manager, Role::Worker) => {
            check_demotion(store, facts).map_err(CommandError::Precondition)?;
        }
        (Role::Worker, Role::Manager) => {
            check_promotion(old, facts).map_err(CommandError::Precondition)?;
            // The user wants this manager back, so the leader must not remove it.
            node.successor = None;
        }
        (Role::Manager, Role::Manager) | (Role::Worker, Role::Worker) => {}
    }
    node.spec = spec;
    Ok(Txn::update(Object::Node(Box::new(node)), version))
}

fn check_demotion(store: &Store, facts: &NodeFacts) -> Result<(), Problem> {
    if store.managers().count() <= 1 {
        return Err("attempting to demote the last manager of the swarm".into());
    }
    if facts.has_quorum_without {
        return Ok(());
    }
    let problem = Problem::new(LOSS_OF_QUORUM);
    let Some(name) = &facts.joining_manager else { return Err(problem) };
    Err(problem
        .separated_by(". ")
        .mention(format!("Node {name} is still becoming a manager. Wait until"), "skep node ls")
        .advise(" shows it as Reachable, and try again."))
}

fn check_promotion(node: &Node, facts: &NodeFacts) -> Result<(), Problem> {
    let name = node.display_name();
    if node.description.outbound_only.is_some() {
        return Err(Problem::new(format!(
            "node {name} cannot be a manager, because the managers cannot connect to it: open or \
             forward 2377/tcp, 7946/udp and 7947/tcp to it, and restart its daemon"
        )));
    }
    if let Some(level) = facts.unsupported_level {
        return Err(Problem::new(format!(
            "node {name} does not support the swarm's feature level {level}: upgrade skep on it \
             before promoting it"
        )));
    }
    Ok(())
}

/// Removes a node and revokes its certificate.
pub(crate) fn remove(store: &Store, facts: &NodeFacts, id: NodeId, force: bool) -> TxnResult {
    let node = store.node(id).ok_or_else(|| not_found("node", &id))?;
    // A lost manager keeps its role after a takeover, but is no longer a member.
    let is_lost = node.manager.is_none() && facts.state != NodeState::Ready;
    if facts.is_raft_member || (node.spec.role == Role::Manager && !is_lost) {
        return Err(CommandError::Precondition(Problem::new(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted \
             to worker before removal"
        ))));
    }
    if !force && facts.is_schedulable {
        let text = format!("node {id} is not down and can't be removed");
        return Err(CommandError::Precondition(text.into()));
    }
    let preconditions = vec![Precondition::Version(ObjectId::Node(id), node.meta.version)];
    Ok(Txn { preconditions, changes: removal_of(store, id) })
}

/// The changes that remove a node.
pub(crate) fn removal_of(store: &Store, id: NodeId) -> Vec<Change> {
    revoke_certificate(store, id).into_iter().chain([Change::Remove(ObjectId::Node(id))]).collect()
}

/// The change that revokes a node's certificate. It shares an entry with the removal, so that a
/// leader change cannot lose it. `None` if the trust resource is missing or from a newer release, in
/// which case this manager issues no certificates.
fn revoke_certificate(store: &Store, id: NodeId) -> Option<Change> {
    let old = store.resource_named(RESOURCE_KIND, RESOURCE_NAME)?;
    let mut trust = ClusterTrust::decode(&old.payload).ok()?;
    trust.revoke(id);
    let resource = Resource { payload: trust.encode().ok()?, ..old.as_ref().clone() };
    Some(Change::Put(Object::Resource(Box::new(resource))))
}
