//! What the node reads from this host.

use crate::base::collections::{BTreeMap, BTreeSet};
use crate::base::id::NodeId;
use crate::base::time::Time;
use crate::daemon::discovery::Discovery;
use crate::daemon::host::Host;
use crate::daemon::node_info;
use crate::daemon::rpc::Rpc;
use crate::daemon::security::authority::ClusterCa;
use crate::daemon::security::certificates;
use crate::host::os::entropy;
use crate::host::pki::Root;
use crate::logic::node::io::Environment;
use crate::logic::security::trust::{StoredTrust, TrustRecord};
use crate::model::node::NodeDescription;
use crate::model::protocol::peer::CertificateId;
use crate::model::security::cluster_trust::ClusterTrust;

pub(super) struct HostEnvironment<'a> {
    pub(super) host: &'a Host,
    pub(super) rpc: &'a Rpc,
    pub(super) discovery: &'a Discovery,
    pub(super) ca: &'a ClusterCa,
}

impl Environment for HostEnvironment<'_> {
    fn description(&self) -> NodeDescription {
        node_info::cached_description(&self.host.info.description, &self.host.runtime)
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
