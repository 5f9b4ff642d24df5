//! What the node reads from this host.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::NodeId;
use skep_base::time::Time;
use skep_host::pki::Root;
use skep_logic::node::io::Environment;
use skep_logic::trust::{StoredTrust, TrustRecord};
use skep_model::node::NodeDescription;
use skep_model::protocol::peer::CertificateId;
use skep_model::security::cluster_trust::ClusterTrust;
use skep_os::entropy;

use crate::discovery::Discovery;
use crate::host::Host;
use crate::node_info;
use crate::rpc::Rpc;
use crate::security::authority::ClusterCa;
use crate::security::certificates;

pub(super) struct HostEnvironment<'a> {
    pub(super) host: &'a Host,
    pub(super) rpc: &'a Rpc,
    pub(super) discovery: &'a Discovery,
    pub(super) ca: &'a ClusterCa,
}

impl Environment for HostEnvironment<'_> {
    fn description(&self) -> NodeDescription {
        NodeDescription {
            provisional: self.host.provisional.get(),
            ..node_info::cached_description(&self.host.info.description, &self.host.data_store)
        }
    }

    fn gossip_heartbeats(&self) -> BTreeMap<NodeId, Time> {
        self.discovery.last_seen()
    }

    fn has_link(&self) -> bool {
        self.discovery.has_link()
    }

    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<NodeId> {
        self.discovery.nodes_with_key(key)
    }

    fn new_gossip_key(&self) -> Result<[u8; 32], String> {
        entropy::bytes32().map_err(|err| err.to_string())
    }

    fn certificate(&self) -> CertificateId {
        self.rpc.certificate_id()
    }

    fn is_issued_by(&self, root: &[u8]) -> bool {
        Root::parse(root.to_vec()).is_ok_and(|root| root.digest() == self.certificate().root)
    }

    fn parse_trust(&self, stored: StoredTrust) -> Result<TrustRecord, String> {
        certificates::parse_trust(stored).map_err(|err| err.to_string())
    }

    fn new_trust(&self) -> Result<ClusterTrust, String> {
        self.ca.new_trust().map_err(|err| err.to_string())
    }
}
