//! Serves the requests of API threads from the node's state, or turns them into its inputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_host::net::address;
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::manager::Manager;
use skep_logic::mesh::{MeshRecord, NodeAccess};
use skep_logic::node::Node;
use skep_logic::node::io::Input;
use skep_logic::node::quorum::LeaveRefusal;
use skep_logic::restore::{LocalState, ReturningNode};
use skep_logic::store::Store;
use skep_logic::trust::{StoredTrust, TrustRecord};
use skep_logic::view::View;
use skep_logic::worker::{self, queue};
use skep_logic::worker_session::ShutdownReason;
use skep_model::address::{RPC_PORT, port_of};
use skep_model::host_network::is_public;

use super::{EventLoop, Exit};
use crate::error::{RequestError, Responder, reply};
use crate::manager::init::PendingInit;
use crate::node_info;
use crate::requests::{InitRequest, Request, RestoreRequest};
use crate::security::certificates::parse_trust;
use crate::security::{authority, autolock};
use crate::status::{ManagerStatus, NodeStatus, ProbeTargets, ProxyStatus, SiteStatus};
use crate::storage::identity;

/// What a manager with a full disk last read from the leader. Until its own store has caught up,
/// that store's join tokens and unlock key may be outdated.
pub(super) struct LeaderState {
    store: Store,
    trust: Option<TrustRecord>,
}

impl LeaderState {
    fn is_ahead_of(&self, other: &Store) -> bool {
        let position = |store: &Store| (store.cluster().map(|it| it.epoch), store.index());
        position(&self.store) > position(other)
    }
}

impl EventLoop {
    pub(super) fn handle_request(&mut self, request: Request) {
        let (local, own) = (self.node.worker(), self.node.manager().map(Manager::store));
        self.leader_state.take_if(|state| own.is_none_or(|own| !state.is_ahead_of(own)));
        let (store, trust) = match &self.leader_state {
            Some(state) => (Ok(&state.store), state.trust.as_ref()),
            None => (own.ok_or(RequestError::NotManager), self.node.trust()),
        };
        match request {
            Request::Command { command, reply_tx } => self.submit(Ok(Some(command)), reply_tx),
            Request::LocalTasks { reply_tx } => reply(&reply_tx, Ok(local.tasks())),
            Request::Containers { reply_tx } => reply(&reply_tx, Ok(local.containers())),
            Request::Local { task, command, reply_tx } => {
                self.step(Input::Worker(queue::Input::Worker(worker::io::Input::Local {
                    task,
                    command,
                })));
                reply(&reply_tx, Ok(()));
            }
            Request::Status { reply_tx } => {
                let states = self.node.session().node_states();
                let manager = self.node.manager().map(|it| ManagerStatus::new(it, states));
                let has_session = self.node.is_leader() || self.node.session().leader().is_some();
                reply(&reply_tx, Ok(NodeStatus { has_session, ..NodeStatus::new(local, manager) }));
            }
            Request::ProxyStatus { reply_tx } => reply(&reply_tx, Ok(ProxyStatus::new(local))),
            Request::SiteStatus { reply_tx } => reply(&reply_tx, Ok(self.site_status(trust))),
            Request::ProbeTargets { reply_tx } => reply(&reply_tx, Ok(self.probe_targets())),
            Request::StandbyStatus { reply_tx } => {
                reply(&reply_tx, Ok(self.node.standbys().status(self.host.clock.mono())))
            }
            Request::MoveProgress { reply_tx } => {
                reply(&reply_tx, Ok(self.node.moves().progress()))
            }
            Request::Init { request, reply_tx } => match self.force_new_cluster(&request) {
                Ok(epoch) => self.init = Some(PendingInit { reply_tx, epoch }),
                Err(error) => reply(&reply_tx, Err(error)),
            },
            Request::Restore { request, reply_tx } if own.is_none() => {
                self.restore(request, reply_tx)
            }
            Request::Survivor { reply_tx } => reply(&reply_tx, self.survivor()),
            Request::Join { .. } | Request::Restore { .. } => {
                request.fail(RequestError::AlreadySwarm)
            }
            Request::Store { reply_tx } => reply(&reply_tx, store.cloned()),
            Request::StoreAtEndOfLog { reply_tx } => reply(&reply_tx, self.store_at_end_of_log()),
            Request::ViewOf { store, reply_tx } => reply(&reply_tx, self.view_of(*store)),
            Request::Tokens { reply_tx } => {
                reply(&reply_tx, store.and_then(|_| authority::tokens(trust)))
            }
            Request::ChangeTrust { change, reply_tx } => {
                let command = store.and_then(|store| self.ca.change(change, trust, store));
                self.submit(command.map(Some), reply_tx);
            }
            Request::UnlockKey { reply_tx } => {
                reply(&reply_tx, store.and_then(autolock::unlock_key))
            }
            Request::ChangeLock { change, reply_tx } => {
                self.submit(store.and_then(|store| autolock::change(change, store)), reply_tx);
            }
            Request::Unlock { reply_tx, .. } => {
                reply(&reply_tx, store.and(Err(RequestError::NotLocked)))
            }
            Request::Leave { force, reply_tx } => self.leave(force, reply_tx),
            Request::HostShutdown { .. } if self.stopping.is_some() => {
                request.fail(RequestError::Stopping)
            }
            Request::HostShutdown { reply_tx } => self.shut_down_host(reply_tx),
        }
    }

    fn site_status(&self, trust: Option<&TrustRecord>) -> SiteStatus {
        let token = authority::tokens(trust).ok().map(|tokens| tokens.manager);
        let status = |manager| SiteStatus::new(manager, self.identity.node, token);
        self.node.manager().map(status).unwrap_or_default()
    }

    fn leave(&mut self, force: bool, reply_tx: Responder<()>) {
        let error = match self.node.leave_refusal().filter(|_| !force) {
            Some(LeaveRefusal::LastManager) => RequestError::LastManager,
            Some(LeaveRefusal::Manager(warning)) => RequestError::Manager(warning),
            None if self.stopping.is_some() => RequestError::Stopping,
            None => {
                let exit = Exit::Leave { reply_tx, then_stop: false };
                return self.start_shutdown(ShutdownReason::Leave, exit);
            }
        };
        reply(&reply_tx, Err(error));
    }

    fn store_at_end_of_log(&self) -> Result<Store, RequestError> {
        let manager = self.node.manager().ok_or(RequestError::NotManager)?;
        Ok(manager.store_at_end_of_log().unwrap_or_else(|| manager.store().clone()))
    }

    fn survivor(&self) -> Result<ReturningNode, RequestError> {
        let (worker, session) = (self.node.worker(), self.node.session());
        if session.leader().is_some() {
            return Err(RequestError::HasLeader);
        }
        Ok(ReturningNode {
            id: self.identity.node,
            address: self
                .discovery
                .reached_at(None)
                .map_or_else(|| self.identity.advertise.clone(), |it| it.to_string()),
            description: node_info::cached_description(
                &self.host.info.description,
                &self.host.data_store,
            ),
            state: Some(LocalState::new(worker, session.managers())),
            fence: worker.fence(),
        })
    }

    /// Ends the loop, so that this worker can start again as the manager of a backup.
    fn restore(&mut self, mut request: Box<RestoreRequest>, reply_tx: Responder<NodeId>) {
        match self.survivor() {
            Ok(_) if self.stopping.is_some() || self.exit.is_some() => {
                reply(&reply_tx, Err(RequestError::Stopping))
            }
            Ok(node) if node.id != request.survivor.id => {
                reply(&reply_tx, Err(RequestError::AlreadySwarm))
            }
            Ok(_) => {
                // Behind NAT, only the backup knows this worker's public address. A private one may
                // be from a LAN that the worker has left.
                let address = self.discovery.reached_at(Some(&request.store));
                if let Some(address) = address.filter(|it| is_public(it.ip())) {
                    request.survivor.address = address.to_string();
                }
                self.exit = Some(Exit::Restore(request, reply_tx));
            }
            Err(error) => reply(&reply_tx, Err(error)),
        }
    }

    /// Submits a user's command. `Ok(None)` means that there is nothing to change.
    pub(super) fn submit(
        &mut self,
        command: Result<Option<Command>, RequestError>,
        reply_tx: Responder<Reply>,
    ) {
        match self.node.manager().ok_or(RequestError::NotManager).and(command) {
            Ok(Some(command)) => {
                let request = self.callers.add_user(reply_tx);
                self.step(Input::Command(request, command));
            }
            Ok(None) => reply(&reply_tx, Ok(Reply::Done)),
            Err(error) => reply(&reply_tx, Err(error)),
        }
    }

    fn view_of(&mut self, store: Store) -> Result<Arc<View>, RequestError> {
        let mut view = self.node.manager().ok_or(RequestError::NotManager)?.view_of(&store);
        view.set_node_states(self.node.session().node_states());
        if self.leader_state.as_ref().is_none_or(|state| !state.is_ahead_of(&store)) {
            let stored = StoredTrust::read(&store, None).ok().flatten();
            let trust = stored.and_then(|stored| parse_trust(stored).ok());
            self.leader_state = Some(Box::new(LeaderState { store, trust }));
        }
        Ok(Arc::new(view))
    }

    /// Handles `init` on a node that is already in a swarm. Returns the epoch to wait for.
    fn force_new_cluster(&mut self, request: &InitRequest) -> Result<u64, RequestError> {
        if !request.force_new_cluster || self.init.is_some() {
            return Err(RequestError::AlreadySwarm);
        }
        let advertise = Some(&request.advertise).filter(|it| !it.is_empty());
        let chosen = advertise.map(|it| address::choose(it, &self.identity.listen));
        let chosen = chosen.transpose().map_err(RequestError::Address)?;
        self.node.manager().ok_or(RequestError::NotManager)?;
        let incomplete = "this manager does not have the cluster state: it has not finished \
                          replicating, or is no longer a member (use another manager)";
        let epoch = self.call(Node::force_new_cluster);
        let epoch = epoch.ok_or_else(|| RequestError::Host(incomplete.to_owned()))?;
        log::warn!("this node is now the swarm's only manager (epoch {epoch})");
        if let Some((address, _listen)) = chosen.filter(|it| it.0 != self.identity.advertise) {
            self.identity.external_address = identity::is_external_address(&address);
            self.identity.advertise = address;
            self.host.state_writer.queue_identity(self.identity.clone());
            self.refresh_address();
        }
        Ok(epoch)
    }

    /// The other nodes, at the addresses that the leader announced. Without mesh records, as after
    /// a reboot without a quorum, the managers are still known.
    fn probe_targets(&self) -> ProbeTargets {
        let mut peers = BTreeMap::new();
        for record in self.node.worker().mesh_records().nodes() {
            // The address of an outbound-only worker is its router's.
            if let MeshRecord::Node { node, address, access, .. } = record
                && !matches!(access, NodeAccess::OutboundOnly(_))
            {
                let port = self.address_of(*node).map_or(RPC_PORT, |it| port_of(&it));
                peers.insert(*node, SocketAddr::new(*address, port));
            }
        }
        for manager in self.node.session().managers() {
            if let Ok(address) = manager.address.parse() {
                peers.insert(manager.node, address);
            }
        }
        peers.remove(&self.identity.node);
        let rpc_port = self.discovery.reached_at(None).map_or(0, |address| address.port());
        ProbeTargets { rpc_port, peers, gossip_keys: self.discovery.keys() }
    }
}
