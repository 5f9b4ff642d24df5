//! Dispatches events from other nodes, and handles API requests other than manager commands.

use std::collections::BTreeMap;

use crate::base::error_chain;
use crate::base::id::NodeId;
use crate::daemon::event_loop::EventLoop;
use crate::daemon::handle::{RequestError, Tokens};
use crate::daemon::rpc::RpcEvent;
use crate::daemon::security::rotation::NOT_READY;
use crate::host::net::address;
use crate::host::pki::subject_and_key;
use crate::logic::manager;
use crate::logic::raft::codec;
use crate::logic::worker;
use crate::model::node::{NodeState, Role};

impl EventLoop {
    /// Dispatches an event from another node.
    pub(in crate::daemon) fn heard(&mut self, heard: RpcEvent) {
        let now = self.clock.now().mono;
        match heard {
            RpcEvent::Raft { from, bytes } => match codec::decode_message(&bytes) {
                Ok(message) => {
                    self.to_manager.push_back(manager::io::Input::Peer { from, message });
                }
                Err(err) => log::warn!("the manager of node {from}: {}", error_chain::format(&err)),
            },
            RpcEvent::Reachable { peer } => {
                self.to_manager.push_back(manager::io::Input::Reachable { peer });
            }
            RpcEvent::SessionRequested { .. } => self.began(now, heard),
            RpcEvent::Report { node, number, report } => {
                if self.session_heard(now, node, number) {
                    match manager::wire::decode_report(&report.bytes) {
                        Ok(report) => {
                            self.to_manager.push_back(manager::io::Input::Report { node, report })
                        }
                        Err(err) => {
                            log::warn!("a report of node {node}: {}", error_chain::format(&err))
                        }
                    }
                }
            }
            RpcEvent::Described { node, number, description } => {
                self.update_description(now, node, number, &description);
            }
            RpcEvent::Heartbeat { node, number, .. } => {
                if self.session_heard(now, node, number) {
                    self.to_manager.push_back(manager::io::Input::WorkerResponded { node });
                    self.look_at_role(now, node);
                }
            }
            RpcEvent::SessionClosed { node, number, reason: parting } => {
                self.session_ended(node, number, parting);
            }
            RpcEvent::Withdrawn { node } => self.withdraw(node),
            RpcEvent::Connected { number, leader, outbox } => self.opened(number, leader, outbox),
            RpcEvent::Assigned { number, bytes } => self.assigned(number, &bytes),
            RpcEvent::Mesh { number, bytes } => self.mesh_told(number, bytes),
            RpcEvent::HeartbeatAck { number, at } => self.leader_heard(number, at),
            RpcEvent::SessionUpdate { number, update: told } => self.told(number, told),
            RpcEvent::Disconnected { number } => self.lost(number),
            RpcEvent::Refused { refusal } => self.refused_by_leader(&refusal),
            RpcEvent::ForwardRequest { from, bytes, responder: answer } => {
                self.forward_asked(from, &bytes, answer);
            }
            RpcEvent::ForwardResponse { request, response: answer } => {
                self.forwarded(request, answer.as_deref())
            }
            RpcEvent::JoinRequest { join, from, responder: answer } => {
                self.join_asked(*join, from, answer)
            }
            RpcEvent::RenewRequest { node, csr, responder: answer } => {
                self.renew_asked(node, &csr, &answer)
            }
            RpcEvent::ProbeAnswered { node } => self.host_heard(now, node),
            RpcEvent::HostChanged => {
                self.to_worker
                    .push_back(worker::io::Input::Interfaces(address::interface_addresses()));
                self.refresh_address();
                self.look_at_self();
            }
            RpcEvent::Resolved { addresses } => self.on_hostnames_resolved(addresses),
            RpcEvent::Renewed { role } => self.renewed(role),
        }
    }

    /// Updates the node's description. The leader needs the host's devices, and its routes so that
    /// swarm networks do not overlap them.
    fn look_at_self(&mut self) {
        let description = self.node.acts.current_description();
        if self.lead.is_none() {
            return self.send_description(description);
        }
        // The store may have a change pending, so the manager does the comparison.
        let node = self.node.id;
        self.to_manager.push_back(manager::io::Input::DescriptionChanged { node, description });
    }

    /// Returns the join tokens and the root CA.
    pub(in crate::daemon) fn tokens(&self) -> Result<Tokens, RequestError> {
        if self.node.seat.is_none() {
            return Err(RequestError::NotManager);
        }
        let issuer =
            self.issuer.as_ref().ok_or_else(|| RequestError::Host(NOT_READY.to_owned()))?;
        let [worker, manager] =
            [Role::Worker, Role::Manager].map(|role| issuer.token(role).to_string());
        let trust = &issuer.trust;
        let root = if trust.next_key.is_some() { trust.roots.last() } else { trust.roots.first() };
        let root = root.cloned().unwrap_or_default();
        let (subject, public_key) = subject_and_key(&root).unwrap_or_default();
        Ok(Tokens {
            worker,
            manager,
            root_subject: subject.to_owned(),
            root_public_key: public_key.to_owned(),
            root,
            rotating: trust.is_rotating(),
            validity: trust.cert_lifetime,
        })
    }

    /// Updates the connection layer with the store's node addresses and worker roles.
    pub(in crate::daemon) fn tell_trust_of_nodes(&self) {
        let mut workers = BTreeMap::new();
        if let Some(seat) = &self.node.seat {
            let nodes = seat.manager.store().nodes();
            self.node
                .links
                .set_node_addresses(nodes.filter_map(|node| node.address.parse().ok()).collect());
            let raft = seat.manager.raft();
            let nodes = seat.manager.store().nodes();
            let nodes = nodes.filter(|node| node.spec.role == Role::Worker);
            // A demoted node counts as a manager until it has left the Raft group.
            let nodes = nodes.filter(|node| !raft.is_participant(node.id));
            workers.extend(nodes.map(|node| (node.id, node.meta.updated)));
        }
        self.node.links.endpoint().trust().set_workers(workers);
    }

    /// Returns the reason why this node may not leave without `--force`. As in Docker, a manager
    /// never may. The message depends on whether the remaining reachable managers would have
    /// quorum.
    pub(in crate::daemon) fn must_stay(&self) -> Option<RequestError> {
        let seat = self.node.seat.as_ref()?;
        let (raft, store) = (seat.manager.raft(), seat.manager.store());
        let own = store.node(self.node.id);
        if own.is_some_and(|node| node.spec.role == Role::Worker)
            && !raft.is_participant(self.node.id)
        {
            // Already demoted; only the worker certificate is outstanding.
            return None;
        }
        if self.is_alone() {
            return Some(RequestError::LastManager);
        }
        if raft.leader().is_none() {
            let text = "Doing so may lose the consensus of your cluster. ";
            return Some(RequestError::Manager(text.to_owned()));
        }
        let states: BTreeMap<_, _> = match &self.lead {
            Some(_) => seat.manager.node_states().into_iter().collect(),
            None => self.own.states.clone(),
        };
        let voters = &raft.members().voters;
        let answers = |voter: &&NodeId| {
            **voter == self.node.id || states.get(*voter) == Some(&NodeState::Ready)
        };
        let reachable = voters.iter().filter(answers).count();
        Some(RequestError::Manager(loss_of_quorum(reachable, voters.len())))
    }
}

/// Returns Docker's warning if leaving would lose quorum, otherwise an empty string. A manager that
/// leaves by force remains a member until it is demoted and removed.
fn loss_of_quorum(reachable: usize, all: usize) -> String {
    let left = reachable.saturating_sub(1);
    if left > all / 2 {
        return String::new();
    }
    format!(
        "Removing this node leaves {left} managers out of {all}. Without a Raft quorum your swarm \
         will be inaccessible. "
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leave_warns_if_reachable_managers_would_lose_quorum() {
        let warns = |reachable, all| !loss_of_quorum(reachable, all).is_empty();
        for (reachable, all, warned) in [
            (2, 2, true),
            (3, 3, false),
            (2, 3, true),
            (4, 4, false),
            (3, 4, true),
            (2, 4, true),
            (5, 5, false),
            (4, 5, false),
            (3, 5, true),
        ] {
            assert_eq!(warns(reachable, all), warned, "{reachable} of {all}");
        }
        assert!(loss_of_quorum(2, 3).contains("leaves 1 managers out of 3. Without a Raft quorum"));
    }
}
