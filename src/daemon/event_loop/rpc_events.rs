//! Decodes the events of the RPC thread into the node's inputs, and answers its queries.

use skep_base::id::NodeId;
use skep_logic::node::Node;
use skep_logic::node::io::Input;
use skep_logic::worker::{self, queue};
use skep_logic::{dispatcher, manager, mesh};
use skep_model::address::stored_address;
use skep_model::protocol::peer::{Refusal, SessionUpdate};
use skep_raft::codec;

use super::{EventLoop, known_nodes};
use crate::manager::callers;
use crate::rpc::{LeaderEvent, NodeEvent, Rpc, RpcEvent, respond};
use crate::security::authority;

impl EventLoop {
    pub(super) fn handle_rpc(&mut self, event: RpcEvent) {
        if let Some(input) = self.decode(event) {
            self.step(input);
        }
        self.connection.drop_unaccepted();
    }

    pub(super) fn handle_pings(&mut self) {
        for (id, at) in self.rpc.take_pings() {
            self.step(Input::Dispatcher(dispatcher::io::Input::Heartbeat(id, at)));
        }
    }

    fn decode(&mut self, event: RpcEvent) -> Option<Input> {
        use manager::io::Input::{NodeReturned, Peer, Reachable};
        let leader = || leading(&self.node, &self.rpc);
        match event {
            RpcEvent::Raft { from, bytes } => match codec::decode_message(&bytes) {
                Ok(message) => return Some(Input::Manager(Peer { from, message })),
                Err(err) => log_chain!(warn, err, "invalid Raft message from node {from}"),
            },
            RpcEvent::Reachable { peer } => return Some(Input::Manager(Reachable { peer })),
            RpcEvent::NodeReturned(node) => return Some(Input::Manager(NodeReturned(node))),
            RpcEvent::Node(..) if !self.node.is_leader() => {}
            RpcEvent::Node(id, NodeEvent::Load(text)) if self.sessions.is_current(id) => {
                self.discovery.set_load(id.node, text.parse().ok()?);
                self.refresh_loads();
            }
            RpcEvent::Node(id, event) => {
                return self.sessions.decode(id, event).map(Input::Dispatcher);
            }
            RpcEvent::ProbeAnswered { node } => {
                return Some(Input::Dispatcher(dispatcher::io::Input::ProbeAnswered(node)));
            }
            RpcEvent::Leader(number, event) => {
                if let LeaderEvent::Update(SessionUpdate::FeatureLevel(level)) = event {
                    self.set_feature_level(level);
                }
                return self.connection.decode(number, event).map(Input::Session);
            }
            RpcEvent::SessionRefused(refusal) => return Some(Input::SessionRefused(refusal)),
            RpcEvent::ForwardRequest { from, bytes, responder } => {
                return self.callers.add_manager(&self.node, from, &bytes, responder);
            }
            RpcEvent::ForwardResponse { request, response } => {
                return Some(Input::ForwardEnded(
                    request,
                    response.as_deref().map(callers::decode_response),
                ));
            }
            RpcEvent::JoinRequest { join, from, responder } => {
                return self.ca.start_join(leader(), *join, from, responder);
            }
            RpcEvent::LastRounds { node, token, responder } => {
                respond(&responder, self.poll_last_rounds(node, token)?)
            }
            RpcEvent::Withdrawn { node } => return Some(Input::Withdrawn(node)),
            RpcEvent::Renewed { role } => {
                self.step(Input::CertificateRenewed(role));
                self.update_proxy_identity();
            }
            RpcEvent::HostChanged => return Some(self.describe_host_again()),
            RpcEvent::Submit { command, reply_tx } => self.submit(Ok(Some(*command)), reply_tx),
            RpcEvent::RenewRequest { node, csr, responder } => {
                respond(&responder, leader().and_then(|it| authority::renew(it, node, &csr)));
            }
            RpcEvent::NodeAddress { node, responder } => {
                respond(&responder, self.address_of(node)?)
            }
            RpcEvent::RelayPaths { node, address, responder } => {
                let records = self.node.worker().mesh_records();
                let (local, listen_ip) = (self.identity.node, self.identity.listen_ip());
                respond(&responder, mesh::rpc_paths(local, listen_ip, (node, address), records)?);
            }
            RpcEvent::LocalStateRequest { epoch, responder } => {
                respond(&responder, self.node.local_state(epoch))
            }
            RpcEvent::Resolved { addresses } => {
                self.discovery.set_resolved(addresses, known_nodes(&self.node))
            }
        }
        None
    }

    /// The leader needs the devices, and the routes so that swarm networks do not overlap them.
    fn describe_host_again(&mut self) -> Input {
        self.refresh_interfaces();
        let name = worker::io::Input::Hostname(skep_os::hostname::read());
        self.feedback.push_back(Input::Worker(queue::Input::Worker(name)));
        Input::DescriptionChanged
    }

    /// A node's best known address. A follower learns a worker's port only from gossip.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        let stored = self.node.manager().and_then(|manager| manager.store().node(node));
        let session = self.node.session_address(node).map(str::to_owned);
        let address = session.or_else(|| stored?.manager.clone());
        let address = address.or_else(|| self.discovery.address_of(node).map(|it| it.to_string()));
        address.or_else(|| stored.map(|node| stored_address(node)))
    }
}

/// The node if it is the leader, or else a redirect to the leader.
fn leading<'a>(node: &'a Node, rpc: &Rpc) -> Result<&'a Node, Refusal> {
    node.is_leader().then_some(node).ok_or_else(|| Refusal::NotLeader { leader: rpc.leader() })
}
