//! Detects this host's address. [`LocalAddress::reached_at`] derives the one that other nodes use.
//!
//! The route to the other nodes uses their last known addresses, so after a change of subnet a node
//! with several interfaces advertises the address on its default route.

use std::net::{IpAddr, SocketAddr};

use skep_host::net::address;
use skep_logic::dispatcher::LocalAddress;
use skep_model::address::{host_of, port_of};
use skep_model::network::Subnet;

use crate::host::Host;
use crate::storage::identity::Identity;
use crate::storage::node_files;
use crate::storage::writer::StateWriter;

/// Maximum number of remembered subnets that the host has left. The oldest are forgotten.
const FORMER_SUBNETS_MAX: usize = 32;

/// The result of a detection.
#[derive(Clone, Debug)]
pub(super) struct Detection {
    pub(super) local: LocalAddress,
    /// The advertise address that was configured before this detection.
    pub(super) configured: Option<IpAddr>,
}

/// Detects the address, and remembers the host's subnets.
#[derive(Debug)]
pub(super) struct Detector {
    /// Oldest first.
    subnets: Vec<Subnet>,
    writer: StateWriter,
}

impl Detector {
    pub(super) fn load(host: &Host) -> Self {
        let subnets = node_files::read_subnets(&host.data).unwrap_or_else(|err| {
            log_chain!(warn, err, "cannot read this host's former subnets");
            Vec::new()
        });
        Self { subnets, writer: host.state_writer.clone() }
    }

    /// Uses the advertise address while it belongs to this host, or if it never did (a router's).
    /// Without one, uses the address in the store while that is local. Otherwise uses the source
    /// address of the route to `peers`.
    pub(super) fn detect(
        &mut self,
        identity: &mut Identity,
        stored: Option<IpAddr>,
        peers: impl Iterator<Item = IpAddr>,
    ) -> Option<Detection> {
        let configured: Option<IpAddr> = host_of(&identity.advertise).parse().ok();
        let usable = match configured {
            Some(ip) => Some(ip).filter(|ip| identity.external_address || address::is_local(*ip)),
            None => stored.filter(|ip| address::is_local(*ip)),
        };
        // A node initialized without a network uses loopback until it has one.
        let is_provisional = configured.is_none() && usable.is_some_and(|ip| ip.is_loopback());
        let ip = match usable {
            Some(loopback) if is_provisional => address::detect_advertise_ip().unwrap_or(loopback),
            Some(ip) => ip,
            None => address::source_ip_for(peers)?,
        };
        let address = SocketAddr::new(ip, port_of(&identity.advertise));
        if is_provisional && !ip.is_loopback() {
            // Persist it as if the user had configured it.
            identity.advertise = address.to_string();
            self.writer.queue_identity(identity.clone());
        }
        let local = if configured.is_some() || is_provisional {
            LocalAddress::Configured(address)
        } else {
            self.remember_subnets();
            LocalAddress::Detected { address, subnets: self.subnets.clone() }
        };
        Some(Detection { local, configured })
    }

    /// Adds the current subnets, and persists the list if one is new.
    fn remember_subnets(&mut self) {
        let current = address::own_subnets();
        if current.iter().all(|subnet| self.subnets.contains(subnet)) {
            return;
        }
        self.subnets.retain(|subnet| !current.contains(subnet));
        self.subnets.drain(..self.subnets.len().saturating_sub(FORMER_SUBNETS_MAX));
        self.subnets.extend(current);
        self.writer.queue_subnets(self.subnets.clone());
    }
}
