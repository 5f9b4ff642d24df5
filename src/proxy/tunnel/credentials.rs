//! This node's TLS credentials for tunnels, and the authentication of peers.
//!
//! The daemon sends the proxy its certificate, key and root certificates. The proxy never writes
//! them to disk. A new proxy process receives them when it takes over.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use skep_base::id::NodeId;
use skep_base::time::Wall;
use skep_host::peers::{Clocks, Endpoint};
use skep_host::pki::{Credentials, NodeKey, PkiError, Root, Trust};
use skep_model::protocol::control::Identity;
use skep_model::protocol::peer::Caller;
use skep_model::security::validity::{ExpiryStatus, TimeSources, check_expiry};
use skep_os::clock;

use super::tls::Tls;

/// The parsed form of an [`Identity`].
#[derive(Debug)]
pub(super) struct TunnelCredentials {
    pub(super) identity: Identity,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    endpoint: Endpoint,
    /// When this node's certificate expires.
    not_after: Wall,
}

impl TunnelCredentials {
    pub(super) fn new(identity: Identity) -> Result<Self, PkiError> {
        let key = NodeKey::from_pkcs8(identity.key.clone())?;
        let roots = identity.roots.iter().cloned().map(Root::parse).collect::<Result<_, _>>()?;
        let credentials = Credentials::new(key, identity.certificate.clone(), roots, Wall(0))?;
        let trust = Trust::new(credentials.roots().to_vec())?;
        trust.set_removed(identity.removed.iter().copied().collect());
        let endpoint = Endpoint::new(&credentials, trust, Clocks::default())?;
        let (client, server) = endpoint.tunnel_configs(&credentials)?;
        let not_after = credentials.verified().validity.not_after;
        Ok(Self { identity, client, server, endpoint, not_after })
    }

    /// The peer's node id, if its certificate is current and it has not been removed.
    pub(super) fn authenticate(&self, tls: &Tls) -> Option<NodeId> {
        self.verify(tls.peer_certificates()).map(|peer| peer.identity.node)
    }

    /// The owner of a certificate chain, under the conditions of [`Self::authenticate`].
    pub(super) fn verify(&self, chain: Option<&[CertificateDer<'_>]>) -> Option<Caller> {
        let peer = self.endpoint.identify_peer(chain).ok()??;
        let expired = peer.validity == ExpiryStatus::Expired && self.enforces_expiry();
        (!peer.removed && !expired).then_some(peer)
    }

    /// This node's id.
    pub(super) fn node(&self) -> NodeId {
        self.endpoint.node()
    }

    /// Whether to reject peers with expired certificates. If this node's own certificate looks
    /// expired, its clock is ahead or the managers have been down too long to renew it. Tunnels
    /// must keep working then, so this node accepts expired peers.
    fn enforces_expiry(&self) -> bool {
        let times = TimeSources {
            system: clock::wall(),
            build: clock::build_time(),
            ..TimeSources::default()
        };
        check_expiry(self.not_after, &times) != ExpiryStatus::Expired
    }
}
