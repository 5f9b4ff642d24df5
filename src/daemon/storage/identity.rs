//! The node's identity file, whose presence at startup decides whether the node is in a swarm.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::Kind;
use skep_base::id::{ClusterId, NodeId};
use skep_host::net::address;
use skep_model::error_code::CodedError;
use skep_os::disk::state_file;

use crate::requests::InitRequest;

/// Format version of [`Identity`].
const IDENTITY_VERSION: u16 = 2;

/// Format version of [`Identity::listen_interface`].
const INTERFACE_VERSION: u16 = 1;

/// A node's identity, stored in `node/identity`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    /// The `address:port` at which other nodes reach this one.
    pub(crate) advertise: String,
    /// The `address:port` to listen on.
    pub(crate) listen: String,
    /// Set while a `leave` is in progress, so that the next start completes the cleanup.
    pub(crate) leaving: bool,
    /// The advertise address did not belong to this host when it was configured. A router forwards
    /// it, so it stays valid when the host's own address changes.
    pub(crate) external_address: bool,
    /// The interface whose address `listen` follows. It has its own file.
    #[serde(skip)]
    pub(crate) listen_interface: Option<String>,
}

impl Identity {
    pub(crate) fn new(node: NodeId, cluster: ClusterId, advertise: String, listen: String) -> Self {
        let external_address = is_external_address(&advertise);
        let (leaving, listen_interface) = (false, None);
        Self { node, cluster, advertise, listen, leaving, external_address, listen_interface }
    }

    /// Remembers the interface, if the user's `--listen-addr` names one.
    pub(crate) fn with_listen_option(self, option: &str) -> Self {
        Self { listen_interface: address::named_interface(option).map(str::to_owned), ..self }
    }

    /// The address to listen on instead, if the listen interface has a new one.
    pub(crate) fn new_listen_address(&self) -> Option<SocketAddr> {
        let current: SocketAddr = self.listen.parse().ok()?;
        let addresses = address::interface_addresses().remove(self.listen_interface.as_ref()?)?;
        let ip = addresses.iter().find(|ip| ip.is_ipv4() == current.is_ipv4())?;
        (!addresses.contains(&current.ip())).then_some(SocketAddr::new(*ip, current.port()))
    }

    /// The address of the cluster ports. `None` if they are open on all addresses.
    pub(crate) fn listen_ip(&self) -> Option<IpAddr> {
        Some(self.listen.parse::<SocketAddr>().ok()?.ip()).filter(|ip| !ip.is_unspecified())
    }

    pub(crate) fn path(data_root: &Path) -> PathBuf {
        data_root.join("node/identity")
    }

    pub(crate) fn interface_path(data_root: &Path) -> PathBuf {
        data_root.join("node/listen-interface")
    }

    /// Reads the identity. Returns `None` if the node is not in a swarm.
    pub(crate) fn read(data_root: &Path) -> Result<Option<Self>, state_file::StateFileError> {
        let identity = state_file::read(&Self::path(data_root), Kind::NODE, IDENTITY_VERSION)?;
        let Some(identity) = identity else { return Ok(None) };
        let interface = Self::interface_path(data_root);
        let listen_interface =
            state_file::read(&interface, Kind::LISTEN_INTERFACE, INTERFACE_VERSION).unwrap_or_else(
                |err| {
                    log_chain!(warn, err, "the cluster's ports no longer follow their interface");
                    None
                },
            );
        Ok(Some(Self { listen_interface, ..identity }))
    }

    /// Persists the identity.
    pub(crate) fn write(&self, data_root: &Path) -> Result<(), state_file::StateFileError> {
        if let Some(name) = &self.listen_interface {
            let path = Self::interface_path(data_root);
            state_file::write(&path, Kind::LISTEN_INTERFACE, INTERFACE_VERSION, name)?;
        }
        state_file::write(&Self::path(data_root), Kind::NODE, IDENTITY_VERSION, self)
    }
}

/// Whether `advertise` is an IP address that does not belong to this host.
pub(crate) fn is_external_address(advertise: &str) -> bool {
    let ip = advertise.parse::<SocketAddr>().map(|address| address.ip());
    ip.is_ok_and(|ip| !address::is_local(ip))
}

/// Validates the advertise and listen addresses of an `init` and fills in defaults.
///
/// # Errors
/// Docker's message if an address is invalid or none can be chosen.
pub(crate) fn addresses(request: &InitRequest) -> Result<(String, String), CodedError> {
    let (advertise, listen) = address::choose(&request.advertise, &request.listen)?;
    address::check_free(&listen)?;
    Ok((advertise, listen))
}

/// Validates the addresses of a `join`. Without an advertise address only the port is advertised,
/// and the manager uses the connection's source address.
///
/// # Errors
/// As [`addresses`].
pub(crate) fn join_addresses(advertise: &str, listen: &str) -> Result<(String, String), String> {
    if !advertise.is_empty() {
        let (advertise, listen) = address::choose(advertise, listen)?;
        address::check_free(&listen)?;
        return Ok((advertise, listen));
    }
    let (_, listen) = address::choose("127.0.0.1", listen)?;
    address::check_free(&listen)?;
    let port = listen.rsplit_once(':').map_or(listen.as_str(), |(_, port)| port);
    Ok((format!(":{port}"), listen))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pre_release_identity_is_refused() {
        let dir = std::env::temp_dir().join(format!("skep-identity-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("node")).unwrap();
        let (node, cluster) = (NodeId::new(1), ClusterId::new(2));
        let v1 = (node, cluster, "10.0.0.1:2377", "0.0.0.0:2377", true);
        state_file::write(&Identity::path(&dir), Kind::NODE, 1, &v1).unwrap();
        let error = skep_base::error_chain::format(&Identity::read(&dir).unwrap_err());
        assert!(error.contains("node/identity") && error.contains("unknown record kind"));
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn only_an_ip_address_of_another_host_is_external() {
        assert!(is_external_address("192.0.2.1:2377"));
        assert!(!is_external_address("127.0.0.1:2377") && !is_external_address(":2377"));
    }
}
