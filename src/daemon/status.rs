//! A snapshot of this node's worker and manager, for metrics and diagnosis.
//!
//! The event loop builds it from local state, so it needs neither a quorum nor a round trip to the
//! leader. A follower's snapshot may therefore lag behind the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_host::gossip::Keys;
use skep_logic::manager::Manager;
use skep_logic::view::View;
use skep_logic::worker::Worker;
use skep_model::node::NodeState;
use skep_model::site::Invitation;

/// The state of a node that is in a swarm.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// For each service, how many of its tasks on this node ended and were due for a replacement.
    pub restarts: BTreeMap<String, u64>,
    /// The node is the leader, or has a session with it.
    pub has_session: bool,
    /// `None` on a worker and on a locked manager.
    pub manager: Option<ManagerStatus>,
    /// Read from disk by the caller, because a locked manager has not loaded its credentials.
    pub certificate_expiry: Option<Wall>,
}

/// A manager's Raft state and its local copy of the cluster state.
#[derive(Clone, Debug, Default)]
pub struct ManagerStatus {
    pub term: u64,
    pub commit_index: u64,
    pub is_leader: bool,
    pub view: View,
}

/// The state of the route table that the worker has sent to the proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxyStatus {
    /// The table has routes to other nodes, so a proxy should listen for tunnels.
    pub(crate) is_needed: bool,
    /// The ingress ports, such as `80/tcp`. Empty until the proxy has applied the newest table.
    pub(crate) applied_ports: Vec<String>,
}

/// What a node's manager knows about the forming of its site. A worker has the default.
#[derive(Clone, Debug, Default)]
pub struct SiteStatus {
    pub(crate) may_stay: bool,
    /// Only while the cluster has a leader, and keeps a number of managers.
    pub(crate) invitation: Option<Invitation>,
}

/// What this node needs in order to probe the others.
#[derive(Clone, Debug)]
pub struct ProbeTargets {
    /// This node's own RPC port; 0 if it has no address.
    pub(crate) rpc_port: u16,
    /// The RPC address of each other node.
    pub(crate) peers: BTreeMap<NodeId, SocketAddr>,
    pub(crate) gossip_keys: Option<Keys>,
}

impl ProxyStatus {
    pub(super) fn new(worker: &Worker) -> Self {
        let ports = worker.applied_ingress_ports().into_iter();
        let applied_ports = ports.map(|key| key.to_string()).collect();
        Self { is_needed: worker.has_peer_routes(), applied_ports }
    }
}

impl SiteStatus {
    /// `token` is the manager token.
    pub(super) fn new(manager: &Manager, node: NodeId, token: Option<String>) -> Self {
        let store = manager.store();
        let invitation = || {
            manager.raft().leader()?;
            let cluster = store.cluster().filter(|it| it.managers > 0)?;
            let forming = cluster.is_forming.then_some(cluster.managers);
            Some(Invitation { address: store.node(node)?.manager.clone()?, token: token?, forming })
        };
        Self { may_stay: manager.may_stay(), invitation: invitation() }
    }
}

impl NodeStatus {
    pub(super) fn new(worker: &Worker, manager: Option<ManagerStatus>) -> Self {
        Self { restarts: worker.restart_counts(), manager, ..Self::default() }
    }
}

impl ManagerStatus {
    /// `leader_states` are the node states last sent by the leader, which a follower does not track.
    pub(super) fn new(manager: &Manager, leader_states: &BTreeMap<NodeId, NodeState>) -> Self {
        let (raft, mut view) = (manager.raft(), manager.view());
        if !manager.is_leader() {
            view.set_node_states(leader_states);
        }
        Self { term: raft.term(), commit_index: raft.commit(), is_leader: raft.is_leader(), view }
    }
}
