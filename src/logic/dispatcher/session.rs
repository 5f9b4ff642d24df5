//! The leader's record of one node's session.

use skep_base::time::{Span, Time};
use skep_model::address::{advertised_or_source, host_of};
use skep_model::node::{Node, NodeDescription, Role};
use skep_model::protocol::peer::{CertificateId, SessionUpdate};

use super::clones::Machine;
use super::io::{Output, SessionId, SessionRequest};
use crate::command::Command;

/// Delay before repeating a renewal request to a node whose role changed.
const ROLE_RENEWAL_INTERVAL: Span = Span::from_secs(5);

#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The role in the node's certificate, which lags behind its role in the store.
    pub(super) role: Role,
    pub(super) certificate: CertificateId,
    pub(super) machine: Machine,
    /// The node's `host:port`.
    pub(super) address: String,
    pub(super) description: NodeDescription,
    /// A write of the node's address is in flight.
    pub(super) updating_address: bool,
    /// When the node was last asked to renew its certificate for a new role.
    renewal_requested: Option<Time>,
}

impl Session {
    pub(super) fn new(request: &SessionRequest) -> Self {
        Self {
            id: request.id,
            role: request.role,
            certificate: request.certificate,
            machine: Machine::of(request),
            address: advertised_or_source(&request.advertise, request.source),
            description: request.description.clone(),
            updating_address: false,
            renewal_requested: None,
        }
    }

    /// Asks the node to renew its certificate. The new one carries its role from the store.
    pub(super) fn request_new_role(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.renewal_requested.is_none_or(|at| now.since(at) >= ROLE_RENEWAL_INTERVAL) {
            self.renewal_requested = Some(now);
            out.push(Output::Send(self.id, SessionUpdate::Renew));
        }
    }

    /// Updates the node's stored addresses if they differ from the session's.
    pub(super) fn update_address(&mut self, node: &Node, out: &mut Vec<Output>) {
        let host = host_of(&self.address);
        let manager = match (self.role, node.spec.role) {
            (Role::Manager, Role::Manager) => Some(self.address.clone()),
            // Other managers must be able to reach it until it has left the Raft group.
            (Role::Manager, Role::Worker) => node.manager.clone(),
            (Role::Worker, Role::Manager | Role::Worker) => None,
        };
        if self.updating_address || (node.address == host && node.manager == manager) {
            return;
        }
        self.updating_address = true;
        let command = Command::AddNode {
            id: node.id,
            description: Box::new(self.description.clone()),
            role: self.role,
            address: host.to_owned(),
            manager,
        };
        out.push(Output::UpdateAddress(self.id, command));
    }
}
