//! The gossip thread: runs chitchat, restarts it if it exits, and publishes the member list.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use async_channel::Receiver;
use chitchat::transport::UdpTransport;
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
    ProtocolVersion, spawn_chitchat,
};
use skep_base::time::{Span, Time};
use skep_os::entropy;
use skep_os::reactor::{self, Socket};
use smol::future::FutureExt as _;
use tokio::net::with_datagram;
use tokio::runtime::Runtime;

use super::counters::Counter;
use super::seal::Salt;
use super::session::SessionLayer;
use super::shared::SharedState;
use super::transport::GossipTransport;
use super::{Member, generation};

/// Round interval. Each round contacts up to three live peers and one dead one.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a dead node is remembered. It is no longer gossiped after half this time.
const DEAD_GRACE: Duration = Duration::from_secs(30);
/// Tombstone lifetime.
const DELETED_GRACE: Duration = Duration::from_secs(60);
/// Failure threshold: mean intervals without a heartbeat before a node is considered dead.
const PHI: f64 = 8.0;
/// Sample window of the failure detector.
const SAMPLES: usize = 100;
/// Longer intervals are not sampled.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// After this node itself stalled, peers are not reported dead for this long.
const STALL_GRACE: Span = Span::from_secs(2);
/// After chitchat starts, peers not yet known to be alive keep their previous state for this long.
const START_GRACE: Span = Span::from_secs(4);
/// Interval for contacting one address without a live member and refreshing the member list.
const SEED_INTERVAL: Duration = Duration::from_secs(2);
/// Initial and maximum restart backoff.
const RESTART_MIN: Duration = Duration::from_millis(200);
const RESTART_MAX: Duration = Duration::from_secs(30);

/// Starts the thread.
pub(super) fn spawn(
    shared: Arc<SharedState>,
    socket: Socket<UdpSocket>,
    wakeups: Receiver<()>,
) -> io::Result<JoinHandle<()>> {
    let salt = salt()?;
    let work = move || {
        let runtime = Runtime::with_timer(|deadline| Box::pin(reactor::sleep_until(deadline)));
        reactor::block_on(runtime.run(run(shared, Arc::new(socket), wakeups, salt)));
    };
    thread::Builder::new().name("gossip".to_owned()).spawn(work)
}

fn salt() -> io::Result<Salt> {
    entropy::bytes().map(Salt)
}

/// Keeps chitchat running until the owner stops it.
async fn run(
    shared: Arc<SharedState>,
    socket: Arc<Socket<UdpSocket>>,
    wakeups: Receiver<()>,
    mut salt: Salt,
) {
    let (mut last_generation, mut backoff) = (0, RESTART_MIN);
    loop {
        let started_at = shared.config.clock.mono();
        last_generation = generation::next_generation(&shared.config.state_dir, last_generation);
        let exit = match ChitchatRun::start(&shared, &socket, salt, last_generation).await {
            Ok(running) => running.run_until_exit(&wakeups).await,
            Err(reason) => RunExit::Failed(reason),
        };
        match exit {
            RunExit::Stopped => return,
            RunExit::Superseded => {
                shared.counters.add(Counter::GenerationRenewed);
                log::info!(
                    "restarting gossip: other nodes have newer data for this node's generation \
                     {last_generation}, which is expected after restoring a backup"
                );
            }
            RunExit::Failed(reason) => {
                shared.counters.add(Counter::Restarted);
                log::warn!("gossip exited and is restarting: {reason}");
                let was_stable = shared.config.clock.mono().since(started_at) > Span::from_secs(60);
                backoff = if was_stable { RESTART_MIN } else { (backoff * 2).min(RESTART_MAX) };
                wait(&wakeups, backoff).await;
            }
        }
        // Each run needs a fresh salt, so wait until entropy is available.
        salt = loop {
            if shared.is_stopped() {
                return;
            }
            match self::salt() {
                Ok(salt) => break salt,
                Err(_) => wait(&wakeups, RESTART_MAX).await,
            }
        };
    }
}

/// Sleeps for `span`, or until the owner sends a wake-up.
async fn wait(wakeups: &Receiver<()>, span: Duration) {
    let woken = async {
        match wakeups.recv().await {
            Ok(()) | Err(_) => {}
        }
    };
    woken.or(tokio::time::sleep(span)).await;
}

/// One run of chitchat.
struct ChitchatRun {
    shared: Arc<SharedState>,
    transport: Arc<GossipTransport>,
    handle: ChitchatHandle,
    local_id: ChitchatId,
    started_at: Time,
    /// Round-robin index of the next address to contact.
    seed_index: usize,
}

/// Why [`ChitchatRun`] ended.
enum RunExit {
    /// The owner stopped it.
    Stopped,
    /// Peers ignore this generation, so a new one is needed.
    Superseded,
    /// chitchat panicked or failed.
    Failed(String),
}

/// Why [`ChitchatRun`] woke up.
enum WakeReason {
    /// The desired state changed, or a beacon arrived.
    ConfigChanged,
    /// The live peers or their values changed.
    MembersChanged,
    /// Time for a round.
    Round,
    /// chitchat exited.
    Exited(String),
}

impl ChitchatRun {
    async fn start(
        shared: &Arc<SharedState>,
        socket: &Arc<Socket<UdpSocket>>,
        salt: Salt,
        generation: u64,
    ) -> Result<Self, String> {
        let started_at = shared.record_start();
        let config = &shared.config;
        let local_id = ChitchatId::new(config.node.as_str(), generation, config.advertise);
        let session = SessionLayer::new(&config.cluster, shared.keys(), salt);
        let transport =
            GossipTransport::new(Arc::clone(socket), session, local_id.clone(), Arc::clone(shared));
        let transport = Arc::new(transport);
        let values = shared.values().into_iter().collect();
        let chitchat =
            spawn_chitchat(chitchat_config(shared, local_id.clone()), values, &UdpTransport);
        let handle = with_datagram(Arc::clone(&transport) as _, chitchat).await;
        let handle = handle.map_err(|error| error.to_string())?;
        transport.set_state(handle.chitchat());
        Ok(Self {
            shared: Arc::clone(shared),
            transport,
            handle,
            local_id,
            started_at,
            seed_index: 0,
        })
    }

    /// Applies the desired state and publishes members, until chitchat exits or the owner stops it.
    async fn run_until_exit(mut self, wakeups: &Receiver<()>) -> RunExit {
        let mut watcher = self.handle.chitchat().lock().await.live_nodes_watcher();
        let exited = self.handle.termination_watcher();
        let mut exited = Box::pin(async move {
            let exited = exited.await;
            WakeReason::Exited(
                exited.map_or_else(|error| error.to_string(), |()| "no reason".to_owned()),
            )
        });
        let mut round = tokio::time::interval(SEED_INTERVAL);
        loop {
            if self.shared.is_stopped() {
                return RunExit::Stopped;
            }
            if self.shared.is_superseded() {
                // Wait for its loop to exit, or it would consume datagrams meant for the next run.
                return match self.handle.shutdown().await {
                    Ok(()) => RunExit::Superseded,
                    Err(error) => RunExit::Failed(error.to_string()),
                };
            }
            let config_changed = async {
                match wakeups.recv().await {
                    // The sender is in `shared`.
                    Ok(()) | Err(_) => WakeReason::ConfigChanged,
                }
            };
            let changed = async {
                // The sender is in chitchat, whose exit is handled below.
                match watcher.changed().await {
                    Ok(()) => WakeReason::MembersChanged,
                    Err(_) => std::future::pending().await,
                }
            };
            let rounds = async {
                round.tick().await;
                WakeReason::Round
            };
            match (&mut exited).or(config_changed).or(changed).or(rounds).await {
                WakeReason::Exited(reason) => return RunExit::Failed(reason),
                WakeReason::ConfigChanged => {
                    self.transport.link.lock().rotate(self.shared.keys());
                    self.set_values().await;
                    self.contact_beacon_sources();
                    self.publish_members().await;
                }
                WakeReason::MembersChanged => self.publish_members().await,
                WakeReason::Round => {
                    self.publish_members().await;
                    self.contact_seed();
                }
            }
        }
    }

    /// Reconciles this node's published values with the desired ones.
    async fn set_values(&self) {
        let desired = self.shared.values();
        let mut chitchat = self.handle.chitchat().lock_arc().await;
        let state = chitchat.self_node_state();
        let removed: Vec<String> = state
            .key_values()
            .filter(|(key, _)| !desired.contains_key(*key))
            .map(|(key, _)| key.to_owned())
            .collect();
        for key in removed {
            state.delete(&key);
        }
        for (key, value) in desired {
            state.set(key, value);
        }
    }

    async fn publish_members(&self) {
        let now = self.shared.config.clock.mono();
        let resumed = self.shared.since_stall(now).is_some_and(|since| since < STALL_GRACE);
        let previous = self.shared.members();
        let chitchat = self.handle.chitchat().lock_arc().await;
        let heartbeats = self.shared.heartbeats(|id| chitchat.node_state(id).is_some());
        let nodes = self.shared.nodes();
        let mut members = newest_members(&chitchat, &heartbeats, |id| {
            id.node_id != self.local_id.node_id && nodes.is_admitted(&id.node_id)
        });
        drop(chitchat);
        if resumed {
            keep_alive_after_stall(&mut members, &previous);
        }
        if now.since(self.started_at) < START_GRACE {
            let admitted = previous.iter().filter(|old| nodes.is_admitted(&old.node));
            keep_state_after_start(&mut members, admitted);
        }
        self.shared.publish_members(members.into_values().collect());
    }

    /// Starts one round with each source of a beacon. If it fails, the source sends another beacon.
    fn contact_beacon_sources(&self) {
        for source in self.shared.take_uncontacted_beacons() {
            let address = SocketAddr::new(source, self.local_id.gossip_advertise_addr.port());
            log_err!(debug, self.handle.gossip(address), "cannot contact the source of a beacon");
        }
    }

    /// Contacts one address that has no live member.
    fn contact_seed(&mut self) {
        let members = self.shared.members();
        let has_live_member = |address: &SocketAddr| {
            members.iter().any(|member| member.alive && member.address == *address)
        };
        let mut addresses = self.shared.addresses();
        addresses.retain(|address| {
            *address != self.local_id.gossip_advertise_addr && !has_live_member(address)
        });
        self.seed_index = self.seed_index.wrapping_add(1);
        let Some(seed_index) = self.seed_index.checked_rem(addresses.len()) else { return };
        log_err!(debug, self.handle.gossip(addresses[seed_index]), "cannot contact a gossip seed");
    }
}

/// One member per node: its newest live generation, or else its newest.
fn newest_members(
    chitchat: &Chitchat,
    heartbeats: &BTreeMap<ChitchatId, Time>,
    include: impl Fn(&ChitchatId) -> bool,
) -> BTreeMap<String, Member> {
    let alive = chitchat.live_nodes().map(|id| (id, true));
    let dead = chitchat.dead_nodes().map(|id| (id, false));
    let mut members: BTreeMap<String, Member> = BTreeMap::new();
    for (id, alive) in alive.chain(dead).filter(|(id, _)| include(id)) {
        let Some(state) = chitchat.node_state(id) else { continue };
        let newer = members
            .get(&*id.node_id)
            .is_none_or(|other| (alive, id.generation_id) > (other.alive, other.generation));
        if newer {
            let member = member(id, state, alive, heartbeats.get(id).copied());
            members.insert(member.node.clone(), member);
        }
    }
    members
}

/// Keeps previously live members alive after a local stall, since missed heartbeats then say
/// nothing about them.
fn keep_alive_after_stall(members: &mut BTreeMap<String, Member>, previous: &[Member]) {
    for old in previous.iter().filter(|old| old.alive) {
        let member = members.get_mut(&old.node);
        if let Some(member) = member.filter(|member| member.generation == old.generation) {
            member.alive = true;
        }
    }
}

/// Keeps the previous state of members that a new run does not yet know to be alive. Its failure
/// detector lists a member as dead until it has sampled an interval between two heartbeats.
fn keep_state_after_start<'a>(
    members: &mut BTreeMap<String, Member>,
    previous: impl Iterator<Item = &'a Member>,
) {
    for old in previous {
        if members.get(&old.node).is_none_or(|new| old.alive && !new.alive) {
            members.insert(old.node.clone(), old.clone());
        }
    }
}

fn member(id: &ChitchatId, state: &NodeState, alive: bool, last_seen: Option<Time>) -> Member {
    let values = state.key_values().map(|(key, value)| (key.to_owned(), value.to_owned()));
    Member {
        node: id.node_id.to_string(),
        address: id.gossip_advertise_addr,
        alive,
        last_seen,
        values: values.collect(),
        generation: id.generation_id,
    }
}

fn chitchat_config(shared: &SharedState, local_id: ChitchatId) -> ChitchatConfig {
    let config = &shared.config;
    ChitchatConfig {
        chitchat_id: local_id,
        cluster_id: config.cluster.clone(),
        gossip_interval: INTERVAL,
        listen_addr: config.listen,
        seed_nodes: shared.addresses().iter().map(SocketAddr::to_string).collect(),
        failure_detector_config: FailureDetectorConfig::new(
            PHI,
            SAMPLES,
            SAMPLE_INTERVAL_MAX,
            INTERVAL,
            DEAD_GRACE,
        ),
        marked_for_deletion_grace_period: DELETED_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
        // The other version adds compression, but `compact` is shorter.
        protocol_version: ProtocolVersion::V0,
    }
}

#[cfg(test)]
mod tests;
