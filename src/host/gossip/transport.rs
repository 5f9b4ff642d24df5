//! The UDP transport under chitchat: encrypts outgoing messages, and decrypts and validates
//! incoming ones.
//!
//! Invariant: sending and receiving never return an error, because an error from `recv_from` would
//! terminate the gossip loop. Failed datagrams are counted and dropped.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use chitchat::{Chitchat, ChitchatId};
use skep_base::sync::Mutex;
use skep_os::reactor::Socket;
use tokio::net::{Boxed, Datagram};

use super::compact::{self, DecodedMessage, TaggedDigest};
use super::counters::Counter;
use super::filter::{FilteredMessage, MessageFilter};
use super::session::{DATAGRAM_BYTES_MAX, SessionLayer};
use super::shared::SharedState;
use super::{MESSAGE_BYTES_MAX, beacon, wire};

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(10);
/// Consecutive useless datagrams after which the receiver yields to other gossip tasks.
const YIELD_AFTER_DATAGRAMS: usize = 32;
/// Maximum number of peers whose last digest is cached.
const PEER_DIGESTS_MAX: usize = 512;

/// The transport for one generation of gossip.
pub(super) struct GossipTransport {
    socket: Arc<Socket<UdpSocket>>,
    pub(super) link: Mutex<SessionLayer>,
    local_id: ChitchatId,
    /// chitchat's state, set once it is running.
    state: OnceLock<Arc<tokio::sync::Mutex<Chitchat>>>,
    /// The last digest received from each address.
    peer_digests: Mutex<BTreeMap<SocketAddr, TaggedDigest>>,
    shared: Arc<SharedState>,
}

impl GossipTransport {
    pub(super) fn new(
        socket: Arc<Socket<UdpSocket>>,
        link: SessionLayer,
        local_id: ChitchatId,
        shared: Arc<SharedState>,
    ) -> Self {
        Self {
            socket,
            link: Mutex::new(link),
            local_id,
            state: OnceLock::new(),
            peer_digests: Mutex::default(),
            shared,
        }
    }

    /// Sets the state that messages are validated against. Until then, all messages are dropped.
    pub(super) fn set_state(&self, state: Arc<tokio::sync::Mutex<Chitchat>>) {
        // Set once for each carrier.
        drop(self.state.set(state));
    }

    /// Sends datagrams without blocking.
    fn send_datagrams(&self, datagrams: Vec<(SocketAddr, Vec<u8>)>) {
        let is_dual_stack = self.socket.get_ref().local_addr().is_ok_and(|local| local.is_ipv6());
        for (to, datagram) in datagrams {
            let counters = &self.shared.counters;
            let to = match to.ip() {
                IpAddr::V4(ip) if is_dual_stack => {
                    SocketAddr::from((ip.to_ipv6_mapped(), to.port()))
                }
                IpAddr::V4(_) | IpAddr::V6(_) => to,
            };
            match self.socket.get_ref().send_to(&datagram, to) {
                Ok(bytes) => {
                    counters.add(Counter::Sent);
                    counters.add_many(Counter::SentBytes, bytes);
                }
                // Gossip retransmits anyway, and waiting for buffer space would delay receiving.
                Err(_) => counters.add(Counter::SendFailed),
            }
        }
    }

    /// Decrypts a datagram and sends any handshake replies. Returns a complete, authenticated
    /// message.
    fn decrypt(&self, from: SocketAddr, datagram: &mut [u8]) -> Option<Vec<u8>> {
        let counters = &self.shared.counters;
        counters.add(Counter::Received);
        counters.add_many(Counter::ReceivedBytes, datagram.len());
        let now = self.shared.record_iteration();
        let (message, replies) = self.link.lock().receive(now, from, datagram, counters);
        self.send_datagrams(replies);
        message
    }

    fn cache_digest(&self, from: SocketAddr, digest: TaggedDigest) {
        let mut peer_digests = self.peer_digests.lock();
        if peer_digests.len() >= PEER_DIGESTS_MAX && !peer_digests.contains_key(&from) {
            // The next digests refill the cache.
            peer_digests.clear();
        }
        peer_digests.insert(from, digest);
    }

    /// Decodes and filters a message, and re-encodes it for chitchat.
    async fn validate(&self, from: SocketAddr, message: &[u8]) -> Option<Vec<u8>> {
        let counters = &self.shared.counters;
        let FilteredMessage { message, advanced, superseded, dropped } = {
            // The lock is never held across an await, so this does not wait.
            let state = self.state.get()?.lock().await;
            let states = state.node_states();
            let read = compact::read(message, &self.shared.config.cluster, states.keys());
            let Some(DecodedMessage { message, tagged_digest: digest }) = read else {
                counters.add(Counter::ProtocolViolation);
                return None;
            };
            if let Some(digest) = digest {
                self.cache_digest(from, digest);
            }
            let nodes = self.shared.nodes();
            MessageFilter { local_id: &self.local_id, nodes: &nodes, states }.apply(message)
        };
        counters.add_many(Counter::ItemsDropped, dropped);
        self.shared.record_heartbeats(advanced);
        if superseded {
            self.shared.record_superseded();
        }
        Some(wire::write(&message))
    }
}

impl Datagram for GossipTransport {
    fn send_to<'a>(&'a self, message: &'a [u8], to: SocketAddr) -> Boxed<'a, io::Result<usize>> {
        let now = self.shared.record_iteration();
        let decoded = wire::read(message).filter(|message| !message.is_empty());
        let is_avoided = |it: &wire::Message| {
            matches!(it, wire::Message::Syn { .. }) && self.shared.is_avoided(to.ip())
        };
        let encoded = decoded.filter(|it| !is_avoided(it)).and_then(|message| {
            let peer_digests = self.peer_digests.lock();
            let (empty, peer_digest) = (TaggedDigest::new(), peer_digests.get(&to));
            if peer_digest
                .is_some_and(|peer_digest| compact::is_redundant_syn_ack(&message, peer_digest))
            {
                return None;
            }
            compact::write(&message, peer_digest.unwrap_or(&empty))
        });
        if let Some(encoded) = encoded {
            let datagrams = self.link.lock().send(now, to, &encoded);
            self.send_datagrams(datagrams);
        }
        Box::pin(async { Ok(message.len()) })
    }

    fn recv_from<'a>(&'a self, buffer: &'a mut [u8]) -> Boxed<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(async {
            // One extra byte, to detect oversized datagrams.
            let mut datagram = [0; DATAGRAM_BYTES_MAX + 1];
            let mut count: usize = 0;
            loop {
                count += 1;
                // Anyone can flood the socket faster than we can decrypt.
                if count.is_multiple_of(YIELD_AFTER_DATAGRAMS) {
                    smol::future::yield_now().await;
                }
                let received = self.socket.read_with(|socket| socket.recv_from(&mut datagram));
                let Ok((len, from)) = received.await else {
                    // A delayed error for an earlier send (host unreachable), or out of memory.
                    tokio::time::sleep(ERROR_DELAY).await;
                    continue;
                };
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                if beacon::is_beacon(&datagram[..len]) {
                    self.shared.receive_beacon(from.ip(), &datagram[..len]);
                    continue;
                }
                let Some(message) = self.decrypt(from, &mut datagram[..len]) else { continue };
                let Some(message) = self.validate(from, &message).await else { continue };
                if let Some(target) = buffer.get_mut(..message.len()) {
                    target.copy_from_slice(&message);
                    return Ok((message.len(), from));
                }
            }
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }
}

const _: () = assert!(MESSAGE_BYTES_MAX <= 65_507);
