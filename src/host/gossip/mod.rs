//! Gossip membership: runs chitchat on a dedicated thread, with every datagram encrypted.
//!
//! ```text
//! chitchat (crate)      membership and values: anti-entropy, phi-accrual failure detector
//! compat/tokio          the tokio API that chitchat uses, implemented on smol
//! transport             encoding (`wire`, `compact`) and validation (`filter`)
//! session               handshakes, replay protection and fragmentation
//! seal                  ChaCha20-Poly1305 under the cluster's key
//! UDP
//! ```
//! Gossip is a hint and never decides anything alone. An attacker without the key can do no more
//! than drop traffic. One with the key can send well-formed lies, but cannot crash a process or
//! exhaust memory (`filter`).
//!
//! This module does not decide whether a node is Down, and does not interpret addresses or routes.
//! Each node is reported once, by its newest live generation.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use async_channel::Receiver;
use async_io::Async;
use nix::sys::socket::SockType;
use skep_base::time::Time;
use skep_os::clock::Clock;
use skep_os::reactor::Socket;

use crate::net::address;

mod beacon;
mod compact;
mod counters;
mod filter;
mod fragments;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod generation;
mod ping;
mod seal;
pub mod session;
mod shared;
mod supervisor;
mod transport;
mod window;
mod wire;

pub use counters::{Counter, Counters};
pub use ping::ping;
pub use seal::{Key, Keys, Salt};
pub use shared::AdmittedNodes;
use shared::SharedState;

/// The gossip port, the same on every node.
pub const PORT: u16 = 7946;

/// Maximum message size (chitchat's own limit).
pub(crate) const MESSAGE_BYTES_MAX: usize = 65_507;
/// Maximum key length.
pub(crate) const KEY_BYTES_MAX: usize = 64;
/// Maximum value length.
pub const VALUE_BYTES_MAX: usize = 16 << 10;
/// Maximum keys per node.
pub(crate) const KEYS_MAX: usize = 32;
/// Maximum total bytes of keys and values per node.
pub const STATE_BYTES_MAX: usize = 32 << 10;

/// Gossip configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's id: letters and digits, at most 32.
    pub node: String,
    /// The cluster id; members of other clusters are ignored.
    pub cluster: String,
    pub listen: SocketAddr,
    /// The address that peers send to; not `0.0.0.0`.
    pub advertise: SocketAddr,
    /// Initial peers. [`Gossip::set_seeds`] replaces them.
    pub seeds: Vec<SocketAddr>,
    /// The directory of the generation file; created if missing.
    pub state_dir: PathBuf,
    /// The clock for [`Member::last_seen`].
    pub clock: Clock,
}

/// Why gossip cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address cannot be bound.
    #[error("cannot listen on {address}/udp for gossip")]
    Listen { address: SocketAddr, source: io::Error },
    /// Peers could not reach this node, or would reject its id.
    #[error("gossip cannot start: {0}")]
    Config(&'static str),
    /// Spawning the thread or reading entropy failed.
    #[error("gossip cannot start")]
    System(#[source] io::Error),
}

/// Why a value was rejected. The existing values are unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// Keys are letters, digits and `._-/:`.
    #[error("a key must have 1 to {KEY_BYTES_MAX} characters: letters, digits or ._-/:")]
    Key,
    /// The value is too long.
    #[error("a value must not exceed {VALUE_BYTES_MAX} bytes")]
    Value,
    /// All values together are too long, or too many.
    #[error("a node may set at most {KEYS_MAX} values, {STATE_BYTES_MAX} bytes in total")]
    Full,
}

/// A peer known to gossip; never the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub node: String,
    /// Its advertised gossip address; unverified.
    pub address: SocketAddr,
    /// Whether the failure detector considers it alive.
    pub alive: bool,
    /// When its heartbeat last advanced, as reported by any peer; `None` before the second
    /// heartbeat. Reacts faster than `alive`, which waits for several missed heartbeats. For a live
    /// member it is at most a second or two old.
    pub last_seen: Option<Time>,
    /// The values it has published.
    pub values: BTreeMap<String, String>,
    /// Its generation, which increases with each start.
    pub generation: u64,
}

/// A running gossip instance. Dropping it stops gossip.
pub struct Gossip {
    shared: Arc<SharedState>,
    changes: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl Gossip {
    /// Starts gossip with a new generation.
    ///
    /// # Errors
    /// The address cannot be bound, or the configuration is invalid.
    pub fn start(config: Config, keys: Keys) -> Result<Self, StartError> {
        if !filter::is_valid_node_id(&config.node) {
            return Err(StartError::Config("the node id must be alphanumeric"));
        }
        if !filter::is_unicast(config.advertise) {
            return Err(StartError::Config("the advertise address is not a unicast address"));
        }
        let listen = |source| StartError::Listen { address: config.listen, source };
        let socket = address::bind_socket(config.listen, SockType::Datagram).map_err(listen)?;
        let socket = Socket::new(Async::new(UdpSocket::from(socket)).map_err(listen)?);
        let (shared, wakeups, changes) = SharedState::new(config, keys);
        let shared = Arc::new(shared);
        let thread = supervisor::spawn(Arc::clone(&shared), socket, wakeups);
        let thread = thread.map_err(StartError::System)?;
        Ok(Self { shared, changes, thread: Some(thread) })
    }

    /// Publishes a value to all members.
    ///
    /// # Errors
    /// A limit is exceeded; nothing is changed.
    pub fn set(&self, key: &str, value: &str) -> Result<(), SetError> {
        if !filter::is_valid_key(key) {
            return Err(SetError::Key);
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(SetError::Value);
        }
        self.shared.change_values(|values| {
            if values.get(key).is_some_and(|previous| previous == value) {
                return Ok(false);
            }
            let others = values.iter().filter(|(other, _)| *other != key);
            let (count, bytes) = others
                .fold((1, key.len() + value.len()), |(count, bytes), (key, value)| {
                    (count + 1, bytes + key.len() + value.len())
                });
            if count > KEYS_MAX || bytes > STATE_BYTES_MAX {
                return Err(SetError::Full);
            }
            values.insert(key.to_owned(), value.to_owned());
            Ok(true)
        })
    }

    /// Removes a published value.
    pub fn remove(&self, key: &str) {
        let removed: Result<(), SetError> =
            self.shared.change_values(|values| Ok(values.remove(key).is_some()));
        debug_assert!(removed.is_ok());
    }

    /// The known peers, each once, ordered by id. A dead node is listed as not alive for 30 seconds
    /// and then dropped.
    #[must_use]
    pub fn members(&self) -> Arc<Vec<Member>> {
        self.shared.members()
    }

    /// Coalesced notifications of changes to [`Gossip::members`], ignoring [`Member::last_seen`].
    #[must_use]
    pub fn changes(&self) -> Receiver<()> {
        self.changes.clone()
    }

    /// Replaces the keys; see [`Keys`] for rotation without downtime.
    pub fn rotate(&self, keys: Keys) {
        self.shared.set_keys(keys);
    }

    /// Sets the admitted nodes. Others are no longer reported or accepted from peers.
    pub fn admit(&self, nodes: AdmittedNodes) {
        self.shared.set_nodes(nodes);
    }

    /// Replaces the seed addresses. Those without a live member are contacted periodically, which
    /// heals a partition after both sides have forgotten each other.
    pub fn set_seeds(&self, addresses: Vec<SocketAddr>) {
        self.shared.set_addresses(addresses);
    }

    /// Sets the addresses with which this node starts no round. It still responds to them.
    pub fn avoid(&self, addresses: BTreeSet<IpAddr>) {
        self.shared.set_avoided(addresses);
    }

    /// Broadcasts this node's address on its LAN, so that members contact it. Does not block.
    pub fn send_beacon(&self) -> io::Result<()> {
        beacon::broadcast(&self.shared.config.cluster, self.shared.config.advertise)
    }

    /// The sources of the beacons received since the last call, which [`Gossip::changes`] signals.
    /// They are unverified.
    pub fn take_beacon_sources(&self) -> Vec<IpAddr> {
        self.shared.take_unreported_beacons()
    }

    /// Traffic and drop counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Stops gossip. There is no leave message; peers detect the failure themselves.
    pub fn stop(mut self) {
        self.shutdown();
    }

    /// Asks the thread to exit, and returns whether it has. Dropping `self` then does not wait.
    pub fn poll_stop(&self) -> bool {
        self.shared.stop();
        self.thread.as_ref().is_none_or(|thread| thread.is_finished())
    }

    fn shutdown(&mut self) {
        self.shared.stop();
        if let Some(thread) = self.thread.take() {
            // The thread returns nothing, and a panic is already logged.
            drop(thread.join());
        }
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("config", &self.shared.config).finish_non_exhaustive()
    }
}
