//! This node's part of `skep check --cluster`: probes the other nodes and its name servers. Also
//! checks the network of a node that has just entered a swarm.
//!
//! **Invariant:** a request names no address. The node probes only the cluster ports of the nodes
//! that the leader has announced, and the name servers in its own `resolv.conf`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use skep_base::sync::Mutex;
use skep_host::gossip;
use skep_host::net::{active_firewall, address, path_mtu, reachability};
use skep_model::address::host_of;
use skep_model::engine::diagnosis::{
    GOSSIP, KIND_SETUP, NO_RESPONSE, NameServerProbe, NodeProbes, NodeWarnings, PortProbe, REFUSED,
    RPC, TUNNEL, Warning,
};
use skep_model::host_network::{no_ipv4, public_cluster_ports};
use skep_model::problem::Problem;
use skep_model::protocol::tunnel;

use super::cluster::Cluster;
use super::membership::Membership;
use super::node::LocalNode;
use crate::error::RequestError;
use crate::handle::{Handle, SwarmState};
use crate::requests::Request;
use crate::status::{ProbeTargets, ProxyStatus};
use crate::storage::identity::Identity;

/// Maximum number of nodes to probe. The others are reported as not checked.
const PEERS_MAX: usize = 255;

/// Maximum number of concurrent probes, each with a socket. The others wait.
const PROBES_MAX: usize = 200;

/// Timeout for the event loop's response.
const TIMEOUT_SECS: u64 = 2;

/// Held during the probes, so that concurrent checks do not exceed [`PROBES_MAX`].
static PROBING: Mutex<()> = Mutex::new(());

type Probe<'a> = Pin<Box<dyn Future<Output = io::Result<()>> + 'a>>;

/// Diagnoses this node for the API.
#[derive(Clone, Copy, Debug)]
pub struct Diagnosis<'a>(pub(crate) &'a Handle);

impl Diagnosis<'_> {
    /// This node's warnings.
    pub fn warnings(self) -> NodeWarnings {
        // Read first: if a port is applied, the warnings that follow include its refusal.
        let applied_ports = self.proxy_status().unwrap_or_default().applied_ports;
        NodeWarnings { warnings: self.0.warnings(), applied_ports }
    }

    /// The advice for a node that has just entered a swarm.
    ///
    /// # Errors
    /// If this node is in no swarm, or its files cannot be read.
    pub fn setup_warnings(self) -> Result<NodeWarnings, RequestError> {
        let identity =
            Identity::read(self.0.shared.host.data.path()).map_err(RequestError::host)?;
        let identity = identity.ok_or(RequestError::NoSwarm)?;
        let mut problems = Vec::from_iter(self.public_ports(&identity));
        problems.extend(address::is_ipv6_only().then(no_ipv4));
        let warnings = problems.into_iter().map(|problem| Warning::new(KIND_SETUP, problem));
        Ok(NodeWarnings { warnings: warnings.collect(), ..NodeWarnings::default() })
    }

    fn public_ports(self, identity: &Identity) -> Option<Problem> {
        let listen: SocketAddr = identity.listen.parse().ok()?;
        let advertised = host_of(&identity.advertise).parse().ok();
        let advertised = advertised.or_else(|| self.manager_address());
        let public = address::public_address(listen.ip(), advertised)?;
        Some(public_cluster_ports(public, listen.port(), !address::is_local(public)))
    }

    /// The address at which the leader has reached this manager. That of a worker says nothing
    /// about its ports, because it may belong to a router that forwards none.
    fn manager_address(self) -> Option<IpAddr> {
        let view = self.0.view_if_quorum().ok()??;
        let (node, _) = view.nodes.iter().find(|(node, _)| Some(node.id) == view.node)?;
        node.address.parse().ok()
    }

    /// Runs all probes.
    ///
    /// # Errors
    /// If this node is in no swarm, or the event loop does not respond.
    pub fn probe(self) -> Result<NodeProbes, RequestError> {
        let request = |reply_tx| Request::ProbeTargets { reply_tx };
        let ProbeTargets { rpc_port, peers, gossip_keys } =
            self.0.send_request_with_timeout(TIMEOUT_SECS, request)?;
        let SwarmState::Active { cluster, .. } = self.0.swarm() else {
            return Err(RequestError::NoSwarm);
        };
        let (cluster, needs_proxy) = (cluster.to_string(), self.proxy_status()?.is_needed);
        let firewall = active_firewall().map(|it| it.to_string()).unwrap_or_default();
        let mut result = NodeProbes { rpc_port, needs_proxy, firewall, ..NodeProbes::default() };
        result.is_ipv6_only = address::is_ipv6_only();
        let mut probes: Vec<Probe<'_>> = Vec::new();
        // The index of each RPC probe in `result.ports`, and its target.
        let mut rpc_targets = Vec::new();
        for server in reachability::name_servers() {
            let addr = server.to_string();
            result.name_servers.push(NameServerProbe { addr, error: String::new() });
            probes.push(Box::pin(reachability::query((server, 53).into())));
        }
        for (node, rpc) in peers.into_iter().take(PEERS_MAX) {
            rpc_targets.push((result.ports.len(), rpc));
            let mut target = |purpose: &str, port| {
                let (node, purpose) = (node.to_string(), purpose.to_owned());
                result.ports.push(PortProbe { node, purpose, port, ..PortProbe::default() });
                SocketAddr::new(rpc.ip(), port)
            };
            probes.push(Box::pin(reachability::connect(target(RPC, rpc.port()))));
            probes.push(Box::pin(reachability::connect(target(TUNNEL, tunnel::PORT))));
            if let Some(keys) = gossip_keys.clone() {
                probes.push(Box::pin(gossip::ping(&cluster, keys, target(GOSSIP, gossip::PORT))));
            }
        }
        let mut errors = run(probes).into_iter().map(Result::err);
        for (server, error) in result.name_servers.iter_mut().zip(&mut errors) {
            server.error = error.as_ref().map_or_default(describe);
        }
        for (port, error) in result.ports.iter_mut().zip(errors) {
            port.error = error.as_ref().map_or_default(describe);
            port.refused = error.is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused);
        }
        rpc_targets.retain(|(index, _)| result.ports[*index].error.is_empty());
        let mtus = run(rpc_targets.iter().map(|(_, rpc)| path_mtu::find_black_hole(*rpc)));
        for ((index, _), mtu) in rpc_targets.iter().zip(mtus) {
            result.ports[*index].path_mtu = mtu.unwrap_or_default();
        }
        Ok(result)
    }

    fn proxy_status(self) -> Result<ProxyStatus, RequestError> {
        self.0.send_request_with_timeout(TIMEOUT_SECS, |reply_tx| Request::ProxyStatus { reply_tx })
    }
}

/// Runs the probes concurrently, and returns their results in order.
fn run<F: Future>(probes: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let _guard = PROBING.lock();
    let executor = smol::LocalExecutor::new();
    let (mut probes, mut results) = (probes.into_iter().peekable(), Vec::new());
    while probes.peek().is_some() {
        let batch: Vec<_> = probes.by_ref().take(PROBES_MAX).map(|it| executor.spawn(it)).collect();
        results.extend(batch.into_iter().map(|task| smol::block_on(executor.run(task))));
    }
    results
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => NO_RESPONSE.to_owned(),
        io::ErrorKind::ConnectionRefused => REFUSED.to_owned(),
        io::ErrorKind::PermissionDenied => "the sender's firewall drops the packets".to_owned(),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "no route, or rejected by a firewall".to_owned()
        }
        _ => error.to_string(),
    }
}
