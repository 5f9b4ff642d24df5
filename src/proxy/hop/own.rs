//! This node's tunnel endpoint: its credentials and its listener for other proxies.

use std::sync::Arc;

use nix::sys::epoll::EpollEvent;
use rustls::{ClientConfig, ServerConfig};

use super::tls::Tls;
use crate::base::id::NodeId;
use crate::base::time::Wall;
use crate::host::os::clock;
use crate::host::peers::{Clocks, Endpoint};
use crate::host::pki::{Credentials, NodeKey, PkiError, Root, Trust};
use crate::model::protocol::control::Identity;
use crate::model::protocol::tunnel::PORT;
use crate::model::security::validity::{ExpiryStatus, TimeSources, check_expiry};
use crate::proxy::engine::Engine;
use crate::proxy::socket;
use crate::proxy::tag::Tag;

#[derive(Debug)]
pub(super) struct Own {
    pub(super) told: Identity,
    endpoint: Endpoint,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// When this node's certificate expires.
    not_after: Wall,
}

impl Own {
    pub(super) fn new(told: Identity) -> Result<Self, PkiError> {
        let key = NodeKey::from_pkcs8(told.key.clone())?;
        let roots: Result<Vec<Root>, PkiError> =
            told.roots.iter().cloned().map(Root::parse).collect();
        let credentials = Credentials::new(key, told.certificate.clone(), roots?, Wall(0))?;
        let trust = Trust::new(credentials.roots().to_vec())?;
        trust.set_removed(told.removed.iter().copied().collect());
        let endpoint = Endpoint::new(&credentials, trust, Clocks::default())?;
        let (client, server) = endpoint.configs();
        let not_after = credentials.verified().validity.not_after;
        Ok(Self { told, endpoint, client, server, not_after })
    }

    /// The peer's node id, if its certificate is current and it has not been removed.
    pub(super) fn member(&self, tls: &Tls) -> Option<NodeId> {
        let shown = self.endpoint.identify_peer(tls.shown()).ok()??;
        let expired = shown.validity == ExpiryStatus::Expired && self.judges();
        (!shown.removed && !expired).then_some(shown.identity.node)
    }

    /// Whether to enforce certificate expiry. If this node's own certificate looks expired, its
    /// clock is ahead or the managers have long been down, and the mesh must keep working.
    fn judges(&self) -> bool {
        let times = TimeSources {
            system: clock::wall(),
            build: clock::build_time(),
            ..TimeSources::default()
        };
        check_expiry(self.not_after, &times) != ExpiryStatus::Expired
    }
}

impl Engine {
    /// Installs new credentials and trust roots. Closes only the links to removed nodes.
    pub(in crate::proxy) fn identify(&mut self, told: Identity) -> bool {
        if self.hop.identity() == Some(&told) {
            return true;
        }
        let removed = told.removed.clone();
        match Own::new(told) {
            Ok(own) => self.hop.identity = Some(own),
            Err(e) => {
                log::warn!("no certificate for other nodes: {e}");
                return false;
            }
        }
        for key in self.hop.links.keys() {
            let node = self.hop.links.get(key).and_then(|link| link.node);
            if node.is_some_and(|node| removed.contains(&node)) {
                self.lose(key);
            }
        }
        self.hop_apply();
        true
    }

    /// Reconciles the listener and links after the table or credentials change.
    pub(in crate::proxy) fn hop_apply(&mut self) {
        self.hop.update(&self.table);
        let peers = self.hop.peers.values().any(|peer| peer.address.is_some());
        let wanted = peers && self.hop.identity.is_some() && !self.draining;
        if !wanted {
            self.hop_close();
        } else if self.hop.listener.is_none() {
            self.hop.tools.prepare();
            self.hop_listen();
        }
        for node in self.hop.peers.keys().copied().collect::<Vec<_>>() {
            self.follow_move(node);
            self.connect_more(node);
        }
    }

    fn hop_listen(&mut self) {
        let watched = socket::open_shared(PORT).and_then(|fd| {
            self.epoll.add(&fd, EpollEvent::new(self.listens(false), Tag::Hop.into()))?;
            Ok(fd)
        });
        match watched {
            Ok(fd) => self.hop.listener = Some(fd),
            Err(e) => log::error!("port {PORT} cannot be opened for other nodes: {e}"),
        }
    }

    /// Closes the listener and all links without a stream.
    pub(in crate::proxy) fn hop_close(&mut self) {
        if let Some(listener) = self.hop.listener.take()
            && let Err(errno) = self.epoll.delete(&listener)
        {
            log::debug!("port {PORT}: {errno}");
        }
        for key in self.hop.links.keys() {
            if self.hop.links.get(key).is_some_and(|link| link.flow.is_none()) {
                self.lose(key);
            }
        }
        if self.hop.links.len() == 0 {
            self.hop.tools.release();
        }
    }
}
