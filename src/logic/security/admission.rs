//! The leader's decisions on join and certificate renewal requests.
//!
//! A join has three steps: [`authenticate`] checks the token's secret, [`admit`] returns the command
//! that adds the node, and [`confirm`] runs once that command has ended.
//!
//! **Invariant:** a certificate is issued only after the node is committed to the store. A renewed
//! one carries the node's role from the store.

use skep_base::id::{NodeId, RequestId};
use skep_model::address::host_of;
use skep_model::node::{Availability, NodeDescription, NodeSpec, Role};
use skep_model::protocol::peer::Refusal;

use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::manager::{Manager, TooOld};
use crate::store::Store;
use crate::trust::TrustRecord;

/// A node that has presented a valid join secret.
#[derive(Debug)]
pub struct Candidate {
    /// Derived from the node's key, so it is the same in every retry.
    pub node: NodeId,
    pub role: Role,
    /// The node's `host:port`.
    pub address: String,
    pub description: NodeDescription,
    /// The highest feature level that the node supports.
    pub feature_level: u32,
}

/// Returns the role that a join secret grants. Nothing else in a request is parsed before this.
pub fn authenticate(record: &TrustRecord, secret: u128) -> Result<Role, Refusal> {
    record.trust().role_of(secret).ok_or(Refusal::WrongSecret)
}

/// Returns the command that adds the node. A retried join gets the same request id, so it takes
/// effect only once.
pub(crate) fn admit(
    manager: &Manager,
    candidate: Candidate,
) -> Result<(RequestId, Command), Refusal> {
    let Candidate { node, role, address, description, feature_level } = candidate;
    let cluster = manager.feature_level();
    if role == Role::Manager && feature_level < cluster {
        return Err(Refusal::Other(TooOld { cluster, supported: feature_level }.to_string()));
    }
    // The version stays empty until the node's first session, which confirms the join. A manager's
    // address is also recorded only then, once it is running.
    let description = Box::new(NodeDescription { engine_version: String::new(), ..description });
    let address = host_of(&address).to_owned();
    Ok((
        RequestId(node.0),
        Command::AddNode { id: node, description, role, address, manager: None },
    ))
}

/// Decides whether to issue the certificate, given the result of the command from [`admit`].
/// Returns a further command if the node asked for another availability than it has.
pub(crate) fn confirm(
    store: &Store,
    id: NodeId,
    availability: Availability,
    result: &Result<Reply, CommandError>,
) -> Result<Option<Command>, Refusal> {
    result.as_ref().map_err(|err| Refusal::Busy(err.to_string()))?;
    // The node is missing if an earlier attempt added it, the response was lost, and a user has
    // removed it since.
    let node = store.node(id).ok_or(Refusal::Removed)?;
    Ok((node.spec.availability != availability).then(|| {
        let spec = NodeSpec { availability, ..node.spec.clone() };
        Command::UpdateNode { id, version: node.meta.version, spec }
    }))
}

/// Returns the commands that remove a node which joined but could not start.
#[must_use]
pub(crate) fn withdraw(store: &Store, id: NodeId) -> Vec<Command> {
    let Some(node) = store.node(id) else { return Vec::new() };
    log::info!("removing node {id}, which joined but never started");
    let demote = (node.spec.role == Role::Manager).then(|| {
        let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
        Command::UpdateNode { id, version: node.meta.version, spec }
    });
    demote.into_iter().chain([Command::RemoveNode { id, force: true }]).collect()
}

/// Returns the role for a node's renewed certificate.
pub fn renewal_role(manager: &Manager, id: NodeId) -> Result<Role, Refusal> {
    let node = manager.store().node(id).ok_or(Refusal::Removed)?;
    // A demoted manager keeps its role until it has left the Raft group.
    Ok(if manager.raft().is_participant(id) { Role::Manager } else { node.spec.role })
}
