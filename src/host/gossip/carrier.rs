//! The UDP transport under chitchat: encrypts outgoing messages, and decrypts and validates
//! incoming ones.
//!
//! Invariant: sending and receiving never return an error, because an error from `recv_from` would
//! terminate the gossip loop. Failed datagrams are counted and dropped.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use async_io::Async;
use chitchat::{Chitchat, ChitchatId};
use tokio::net::{Boxed, Datagram};

use super::MESSAGE_BYTES_MAX;
use super::check::{Check, Checked};
use super::compact::{self, Named, Read};
use super::counters::Counter;
use super::link::{DATAGRAM_BYTES_MAX, Link};
use super::shared::Shared;
use super::wire;

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const AFTER_ERROR: Duration = Duration::from_millis(10);
/// Consecutive useless datagrams after which the receiver yields to other gossip tasks.
const TURN: usize = 32;
/// Maximum number of peers whose last digest is cached.
const KNOWN_MAX: usize = 512;

/// The transport for one generation of gossip.
pub(super) struct Carrier {
    socket: Arc<Async<UdpSocket>>,
    link: Mutex<Link>,
    own: ChitchatId,
    /// chitchat's state, set once it is running.
    state: OnceLock<Arc<tokio::sync::Mutex<Chitchat>>>,
    /// The last digest received from each address.
    known: Mutex<BTreeMap<SocketAddr, Named>>,
    shared: Arc<Shared>,
}

impl Carrier {
    pub(super) fn new(
        socket: Arc<Async<UdpSocket>>,
        link: Link,
        own: ChitchatId,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            socket,
            link: Mutex::new(link),
            own,
            state: OnceLock::new(),
            known: Mutex::default(),
            shared,
        }
    }

    /// Sets the state that messages are validated against. Until then, all messages are dropped.
    pub(super) fn watch(&self, state: Arc<tokio::sync::Mutex<Chitchat>>) {
        // Set once for each carrier.
        drop(self.state.set(state));
    }

    /// Locks the link. Poisoning is ignored, because the link is consistent between calls.
    pub(super) fn link(&self) -> MutexGuard<'_, Link> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends datagrams without blocking.
    fn put(&self, datagrams: Vec<(SocketAddr, Vec<u8>)>) {
        let both = self.socket.get_ref().local_addr().is_ok_and(|own| own.is_ipv6());
        for (to, datagram) in datagrams {
            let counters = &self.shared.counters;
            let to = match to.ip() {
                IpAddr::V4(ip) if both => SocketAddr::from((ip.to_ipv6_mapped(), to.port())),
                IpAddr::V4(_) | IpAddr::V6(_) => to,
            };
            match self.socket.get_ref().send_to(&datagram, to) {
                Ok(bytes) => {
                    counters.add(Counter::Sent);
                    counters.add_many(Counter::SentBytes, bytes);
                }
                // Gossip retransmits anyway, and waiting for buffer space would delay receiving.
                Err(_) => counters.add(Counter::NotSent),
            }
        }
    }

    /// Decrypts a datagram and sends any handshake replies. Returns a complete, authenticated
    /// message.
    fn open(&self, from: SocketAddr, datagram: &mut [u8]) -> Option<Vec<u8>> {
        let counters = &self.shared.counters;
        counters.add(Counter::Received);
        counters.add_many(Counter::ReceivedBytes, datagram.len());
        let now = self.shared.turn();
        let (message, answers) = self.link().receive(now, from, datagram, counters);
        self.put(answers);
        message
    }

    fn learn(&self, from: SocketAddr, named: Named) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_MAX && !known.contains_key(&from) {
            // The next digests refill the cache.
            known.clear();
        }
        known.insert(from, named);
    }

    /// Decodes and filters a message, and re-encodes it for chitchat.
    async fn check(&self, from: SocketAddr, message: &[u8]) -> Option<Vec<u8>> {
        let counters = &self.shared.counters;
        let Checked { message, beating, disowned, left_out } = {
            // The lock is never held across an await, so this does not wait.
            let state = self.state.get()?.lock().await;
            let states = state.node_states();
            let read = compact::read(message, &self.shared.config.cluster, states.keys());
            let Some(Read { message, named }) = read else {
                counters.add(Counter::Refused);
                return None;
            };
            if let Some(named) = named {
                self.learn(from, named);
            }
            let nodes = self.shared.nodes();
            Check { own: &self.own, nodes: &nodes, states }.message(message)
        };
        counters.add_many(Counter::LeftOut, left_out);
        self.shared.beating(beating);
        if disowned {
            self.shared.disowned();
        }
        Some(wire::write(&message))
    }
}

impl Datagram for Carrier {
    fn send_to<'a>(&'a self, message: &'a [u8], to: SocketAddr) -> Boxed<'a, io::Result<usize>> {
        let now = self.shared.turn();
        let told = wire::read(message).filter(|message| !message.is_empty());
        let short = told.and_then(|message| {
            let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            let (nothing, said) = (Named::new(), known.get(&to));
            if said.is_some_and(|said| compact::is_no_news(&message, said)) {
                return None;
            }
            compact::write(&message, said.unwrap_or(&nothing))
        });
        if let Some(short) = short {
            let datagrams = self.link().send(now, to, &short);
            self.put(datagrams);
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
                if count.is_multiple_of(TURN) {
                    smol::future::yield_now().await;
                }
                let Ok((len, from)) = self.socket.recv_from(&mut datagram).await else {
                    // A delayed error for an earlier send (host unreachable), or out of memory.
                    tokio::time::sleep(AFTER_ERROR).await;
                    continue;
                };
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                let Some(message) = self.open(from, &mut datagram[..len]) else { continue };
                let Some(message) = self.check(from, &message).await else { continue };
                if let Some(place) = buffer.get_mut(..message.len()) {
                    place.copy_from_slice(&message);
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
