//! The gossip session layer: converts between messages and encrypted datagrams, without I/O.
//!
//! Each member picks a random salt at every start, and every datagram is bound to the salts of its
//! sender and receiver. A recorded datagram therefore cannot be replayed to another member or after
//! a restart, and within one run each counter is accepted once. Salts are exchanged in a handshake:
//!
//! ```text
//! A → B  Hello    carries A's salt; not bound to a receiver, changes no state
//! B → A  Welcome  bound to A's salt, so it cannot be a replay; its header carries B's salt
//! A → B  Data …   bound to B's salt; its header gives B the salt of A
//! ```
//! A datagram addressed to this member's salt from before a restart gets a Hello in response.
//!
//! Message content is handled in `compact` and `filter`. This layer only excludes outsiders: a
//! member with the key can impersonate others.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_base::time::{Span, Time};

use super::MESSAGE_BYTES_MAX;
use super::counters::{Counter, Counters};
use super::fragments::{self, Reassembler, Reassembly, UNFRAGMENTED_BYTES_MAX};
use super::seal::{COUNTER_MAX, DatagramKind, Header, Keys, Salt, SenderKey};
use super::window::ReplayWindow;

/// Maximum datagram size; fits an Ethernet frame with headroom for tunnels.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1_400;

/// Maximum peer addresses tracked, with LRU eviction.
const PEERS_MAX: usize = 1_024;
/// Maximum senders with a replay window, with LRU eviction.
const SENDERS_MAX: usize = 1_024;
/// Maximum size of a message queued during a handshake. Larger ones are dropped; gossip
/// retransmits.
const QUEUED_BYTES_MAX: usize = 4_096;
/// Minimum interval between Hellos to one address.
const HELLO_INTERVAL: Span = Span::from_millis(200);
/// Global handshake rate limit: burst size and refill interval. Handshakes beyond it are ignored.
const HANDSHAKE_BURST: u64 = 128;
const HANDSHAKE_REFILL_INTERVAL: Span = Span::from_millis(10);

/// An outgoing datagram and its destination.
pub type Datagram = (SocketAddr, Vec<u8>);

/// The session state of one member for one run.
pub struct SessionLayer {
    cluster: String,
    keys: Keys,
    salt: Salt,
    /// The counter of the next datagram.
    next_counter: u64,
    sender_key: SenderKey,
    peers: BTreeMap<SocketAddr, PeerState>,
    senders: BTreeMap<Salt, Sender>,
    reassembler: Reassembler,
    handshake_limiter: HandshakeLimiter,
}

/// Handshake state for one peer address.
struct PeerState {
    salt: Option<Salt>,
    last_hello: Option<Time>,
    queued: Option<Vec<u8>>,
    last_used: Time,
}

/// A sender that has authenticated during this run.
struct Sender {
    /// Derived keys, by cluster key number.
    keys: BTreeMap<u32, SenderKey>,
    window: ReplayWindow,
    last_used: Time,
}

/// The token bucket that limits handshakes.
struct HandshakeLimiter {
    tokens: u64,
    refilled_at: Time,
}

impl HandshakeLimiter {
    fn try_acquire(&mut self, now: Time) -> bool {
        let new = now.since(self.refilled_at).0 / HANDSHAKE_REFILL_INTERVAL.0;
        if new > 0 {
            self.tokens = self.tokens.saturating_add(new).min(HANDSHAKE_BURST);
            self.refilled_at = now;
        }
        let has_token = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        has_token
    }
}

impl SessionLayer {
    /// Creates a session layer with no peers. The salt must be freshly generated.
    #[must_use]
    pub fn new(cluster: &str, keys: Keys, salt: Salt) -> Self {
        Self {
            sender_key: SenderKey::derive(&keys.primary, &salt, cluster),
            cluster: cluster.to_owned(),
            keys,
            salt,
            next_counter: 0,
            peers: BTreeMap::new(),
            senders: BTreeMap::new(),
            reassembler: Reassembler::default(),
            handshake_limiter: HandshakeLimiter { tokens: HANDSHAKE_BURST, refilled_at: Time(0) },
        }
    }

    /// Replaces the keys. Datagrams encrypted with any other key are rejected afterwards.
    pub(crate) fn rotate(&mut self, keys: Keys) {
        self.sender_key = SenderKey::derive(&keys.primary, &self.salt, &self.cluster);
        self.keys = keys;
        for sender in self.senders.values_mut() {
            // Clear even unchanged key numbers, whose secret may differ.
            sender.keys.clear();
        }
    }

    /// Returns the datagrams to send for `message`, or a Hello if the peer's salt is unknown.
    pub fn send(&mut self, now: Time, to: SocketAddr, message: &[u8]) -> Vec<Datagram> {
        let salt = self.peer_mut(now, to).salt;
        if let Some(receiver) = salt {
            return self.encrypt_message(to, &receiver, message);
        }
        if message.len() <= QUEUED_BYTES_MAX {
            self.peer_mut(now, to).queued = Some(message.to_owned());
        }
        self.send_hello(now, to).into_iter().collect()
    }

    /// Whether the peer has responded with its salt.
    pub(super) fn is_established(&self, peer: SocketAddr) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.salt.is_some())
    }

    /// Processes a datagram. Returns the message it completes, if any, and the datagrams to send in
    /// response.
    pub fn receive(
        &mut self,
        now: Time,
        from: SocketAddr,
        datagram: &mut [u8],
        counters: &Counters,
    ) -> (Option<Vec<u8>>, Vec<Datagram>) {
        let header = match Header::read(datagram) {
            Some(header) if datagram.len() <= DATAGRAM_BYTES_MAX => header,
            Some(_) | None => {
                counters.add(Counter::Malformed);
                return (None, Vec::new());
            }
        };
        let is_for_us = header.kind == DatagramKind::Hello || self.salt.is_receiver_of(&header);
        if !is_for_us {
            // Addressed to another member, or to this one before a restart.
            counters.add(Counter::WrongReceiver);
            return (None, self.send_hello(now, from).into_iter().collect());
        }
        if header.salt == self.salt {
            counters.add(Counter::Forged);
            return (None, Vec::new());
        }
        let plaintext = match self.open(now, &header, datagram) {
            Ok(plaintext) => plaintext,
            Err(counter) => {
                counters.add(counter);
                return (None, Vec::new());
            }
        };
        if header.kind == DatagramKind::Hello {
            return (None, self.reply_to_hello(now, from, header.salt));
        }
        let replies = self.record_peer_salt(now, from, header.salt);
        let message = match header.kind {
            DatagramKind::Hello | DatagramKind::Welcome => None,
            DatagramKind::Data => Some(plaintext),
            DatagramKind::Fragment => {
                match self.reassembler.add_fragment(now, header.salt, header.counter, &plaintext) {
                    Reassembly::Complete(message) => Some(message),
                    Reassembly::Incomplete => None,
                    Reassembly::Malformed => {
                        counters.add(Counter::Malformed);
                        None
                    }
                }
            }
        };
        (message, replies)
    }

    /// Authenticates and decrypts a datagram, rejecting replays.
    fn open(
        &mut self,
        now: Time,
        header: &Header,
        datagram: &mut [u8],
    ) -> Result<Vec<u8>, Counter> {
        let cached = self.senders.get(&header.salt);
        if cached.is_some_and(|sender| !sender.window.is_fresh(header.counter)) {
            return Err(Counter::Replayed);
        }
        let is_hello = header.kind == DatagramKind::Hello;
        let receiver = if is_hello { Salt::UNBOUND } else { self.salt };
        let (mut key_id, mut derived, mut plaintext) = (None, None, None);
        for key in self.keys.with_tag(header.key) {
            key_id = Some(key.number);
            let mut copy = datagram.to_owned();
            let cached = cached.and_then(|sender| sender.keys.get(&key.number));
            let opened = match cached {
                Some(sender) => sender.open(header, &receiver, &mut copy).map(<[u8]>::to_owned),
                None => {
                    let sender = SenderKey::derive(key, &header.salt, &self.cluster);
                    let opened = sender.open(header, &receiver, &mut copy).map(<[u8]>::to_owned);
                    derived = opened.is_some().then_some(sender);
                    opened
                }
            };
            if opened.is_some() {
                plaintext = opened;
                break;
            }
        }
        let Some(key_id) = key_id else { return Err(Counter::UnknownKey) };
        let Some(plaintext) = plaintext else { return Err(Counter::Forged) };
        // A Hello is not bound to a receiver and may be a replay, so it proves nothing about its
        // sender.
        if is_hello && cached.is_none() {
            return Ok(plaintext);
        }
        let sender = self.sender_mut(now, header.salt);
        sender.window.accept(header.counter);
        if let Some(derived) = derived {
            sender.keys.insert(key_id, derived);
        }
        Ok(plaintext)
    }

    /// Records the peer's salt, and sends the message queued for it.
    fn record_peer_salt(&mut self, now: Time, address: SocketAddr, salt: Salt) -> Vec<Datagram> {
        let peer = self.peer_mut(now, address);
        peer.salt = Some(salt);
        let queued = peer.queued.take();
        queued.map_or_else(Vec::new, |message| self.encrypt_message(address, &salt, &message))
    }

    /// Responds to a Hello, and sends our own Hello if the peer's salt has changed.
    fn reply_to_hello(&mut self, now: Time, to: SocketAddr, receiver: Salt) -> Vec<Datagram> {
        if !self.handshake_limiter.try_acquire(now) {
            return Vec::new();
        }
        let mut replies = Vec::new();
        replies.extend(
            self.seal(DatagramKind::Welcome, &receiver, &[]).map(|datagram| (to, datagram)),
        );
        let peer = self.peers.get(&to);
        // Not for a peer that we never send to: its first message gives us its salt.
        if peer.is_some_and(|peer| peer.salt != Some(receiver)) {
            replies.extend(self.send_hello(now, to));
        }
        replies
    }

    fn send_hello(&mut self, now: Time, to: SocketAddr) -> Option<Datagram> {
        if let Some(peer) = self.peers.get_mut(&to) {
            if peer.last_hello.is_some_and(|sent_at| now.since(sent_at) < HELLO_INTERVAL) {
                return None;
            }
            peer.last_hello = Some(now);
        }
        if !self.handshake_limiter.try_acquire(now) {
            return None;
        }
        self.seal(DatagramKind::Hello, &Salt::UNBOUND, &[]).map(|datagram| (to, datagram))
    }

    fn encrypt_message(
        &mut self,
        to: SocketAddr,
        receiver: &Salt,
        message: &[u8],
    ) -> Vec<Datagram> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Vec::new();
        }
        let mut datagrams = Vec::new();
        if message.len() <= UNFRAGMENTED_BYTES_MAX {
            datagrams.extend(self.seal(DatagramKind::Data, receiver, &[message]));
        } else {
            for (header, fragment) in fragments::split(message) {
                datagrams.extend(self.seal(DatagramKind::Fragment, receiver, &[&header, fragment]));
            }
        }
        datagrams.into_iter().map(|datagram| (to, datagram)).collect()
    }

    /// `None` once the counter is exhausted, after 2^48 datagrams.
    fn seal(
        &mut self,
        kind: DatagramKind,
        receiver: &Salt,
        plaintext: &[&[u8]],
    ) -> Option<Vec<u8>> {
        let counter = self.next_counter;
        if counter > COUNTER_MAX {
            return None;
        }
        self.next_counter += 1;
        let key = self.keys.primary.tag();
        Some(self.sender_key.seal((kind, key), (self.salt, counter), receiver, plaintext))
    }

    fn peer_mut(&mut self, now: Time, address: SocketAddr) -> &mut PeerState {
        if !self.peers.contains_key(&address) && self.peers.len() >= PEERS_MAX {
            let oldest = self.peers.iter().min_by_key(|(_, peer)| peer.last_used);
            if let Some(oldest) = oldest.map(|(address, _)| *address) {
                self.peers.remove(&oldest);
            }
        }
        let new = PeerState { salt: None, last_hello: None, queued: None, last_used: now };
        let peer = self.peers.entry(address).or_insert(new);
        peer.last_used = now;
        peer
    }

    fn sender_mut(&mut self, now: Time, salt: Salt) -> &mut Sender {
        if !self.senders.contains_key(&salt) && self.senders.len() >= SENDERS_MAX {
            let oldest = self.senders.iter().min_by_key(|(_, sender)| sender.last_used);
            if let Some(oldest) = oldest.map(|(salt, _)| *salt) {
                self.senders.remove(&oldest);
            }
        }
        let new = Sender { keys: BTreeMap::new(), window: ReplayWindow::default(), last_used: now };
        let sender = self.senders.entry(salt).or_insert(new);
        sender.last_used = now;
        sender
    }
}

impl_debug!(SessionLayer { keys, next_counter, .. });

#[cfg(test)]
mod tests;
