//! State shared by all of a node's peer connections: credentials, trust store and clocks.

use std::sync::Arc;

use rustls::client::{ClientSessionMemoryCache, Resumption};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use skep_base::id::NodeId;
use skep_base::sync::RwLock;
use skep_base::time::Wall;
use skep_model::protocol::peer::{Caller, CertificateId};
use skep_model::security::validity::{TimeSources, check_expiry};
use skep_os::clock;

use super::tls::{self, AcceptPolicy};
use crate::pki::{Credentials, PkiError, Trust};

/// The size of the client's session cache. rustls reserves 8 tickets for each server, and a manager
/// calls up to 100 nodes.
const TICKETS_MAX: usize = 8 * 128;

/// Time sources of an endpoint.
#[derive(Clone)]
pub struct Clocks {
    /// The system's clock.
    pub system: Arc<dyn Fn() -> Wall + Send + Sync>,
    /// When this program was built.
    pub build: Wall,
}

impl Default for Clocks {
    /// The host's clocks.
    fn default() -> Self {
        Self { system: Arc::new(clock::wall), build: clock::build_time() }
    }
}

impl_debug!(Clocks { build, .. });

/// A node's TLS endpoint. Clones share state.
#[derive(Clone, Debug)]
pub struct Endpoint {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    trust: Trust,
    clocks: Clocks,
    current: RwLock<Arc<TlsConfigs>>,
}

/// The TLS configuration for one certificate. It owns the session cache, because resuming an older
/// session would present the older certificate.
#[derive(Debug)]
pub(super) struct TlsConfigs {
    pub(super) node: NodeId,
    pub(super) client: Arc<ClientConfig>,
    /// Like `client`, but without the post-quantum key exchange. Only [`super::resume`] uses it.
    pub(super) resuming_client: Arc<ClientConfig>,
    /// The session cache of both clients.
    pub(super) sessions: Arc<ClientSessionMemoryCache>,
    pub(super) server: Arc<ServerConfig>,
}

impl Endpoint {
    /// Creates an endpoint that authenticates with `credentials`. `trust` may be updated at any
    /// time.
    pub fn new(credentials: &Credentials, trust: Trust, clocks: Clocks) -> Result<Self, PkiError> {
        let current = RwLock::new(Arc::new(TlsConfigs::new(credentials, &trust)?));
        Ok(Self { shared: Arc::new(Shared { trust, clocks, current }) })
    }

    /// Uses these credentials for new connections. Their roots are presented to peers, but the
    /// trusted roots only change through [`Self::trust`].
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), PkiError> {
        let current = Arc::new(TlsConfigs::new(credentials, &self.shared.trust)?);
        *self.shared.current.write() = current;
        Ok(())
    }

    /// The trust store.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.shared.trust
    }

    /// This node's ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.current().node
    }

    /// The client and server TLS configurations, for code that manages its own connections.
    #[must_use]
    pub fn configs(&self) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
        let current = self.current();
        (Arc::clone(&current.client), Arc::clone(&current.server))
    }

    /// The configurations for the proxy's tunnels, of which there can be many thousands. They send
    /// no roots, which the peer would keep for each tunnel.
    ///
    /// # Errors
    /// If rustls rejects the key of `credentials`.
    pub fn tunnel_configs(
        &self,
        credentials: &Credentials,
    ) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>), PkiError> {
        let certificate = tls::leaf_only(credentials).map_err(|err| unusable(&err))?;
        let (client, server) = self.configs();
        let (mut client, mut server) = (ClientConfig::clone(&client), ServerConfig::clone(&server));
        client.client_auth_cert_resolver = certificate.clone();
        server.cert_resolver = certificate;
        Ok((Arc::new(client), Arc::new(server)))
    }

    pub(super) fn current(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.shared.current.read())
    }

    /// Identifies a peer by its certificates. Returns `None` if it presented none.
    ///
    /// # Errors
    /// The certificate does not chain to a trusted root.
    pub fn identify_peer(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Result<Option<Caller>, PkiError> {
        let Some(leaf) = chain.and_then(<[_]>::first) else { return Ok(None) };
        let trust = &self.shared.trust;
        let verified = trust.verify(leaf)?;
        let clocks = &self.shared.clocks;
        let times = TimeSources {
            system: (clocks.system)(),
            build: clocks.build,
            ..TimeSources::default()
        };
        let (node, issued) = (verified.identity.node, verified.validity.not_before);
        Ok(Some(Caller {
            identity: verified.identity,
            validity: check_expiry(verified.validity.not_after, &times),
            removed: trust.is_removed(node),
            demoted: trust.is_demoted(node, issued),
            certificate: CertificateId { root: verified.root, issued },
        }))
    }
}

impl TlsConfigs {
    fn new(credentials: &Credentials, trust: &Trust) -> Result<Self, PkiError> {
        let failed = |err| unusable(&err);
        let clients = tls::clients(AcceptPolicy::Trusted(trust.clone()), Some(credentials));
        let sessions = Arc::new(ClientSessionMemoryCache::new(TICKETS_MAX));
        let with_cache = |mut config: ClientConfig| {
            config.resumption = Resumption::store(sessions.clone());
            Arc::new(config)
        };
        let [client, resuming_client] = clients.map_err(failed)?.map(with_cache);
        let server = tls::server(trust.clone(), credentials);
        Ok(Self {
            node: credentials.verified().identity.node,
            client,
            resuming_client,
            sessions,
            server: Arc::new(server.map_err(failed)?),
        })
    }
}

fn unusable(err: &rustls::Error) -> PkiError {
    PkiError::Create { what: "a TLS configuration", reason: err.to_string() }
}
