//! The random numbers of a run. Each simulated subsystem draws from its own stream, whose generator
//! is derived from the run's seed and the stream's name.
//!
//! One more draw in a subsystem, or a new stream, therefore leaves the sequences of the others as
//! they are, and most recorded seeds keep reaching their bugs. A seed can still take another course
//! if a change alters the order of events. Give a new subsystem or workload a new stream.

use std::collections::BTreeMap;
use std::fmt;

use skep_base::rng::Rng;
use skep_base::time::Span;

/// A subsystem that draws random numbers. A single number is the index of a host, unless the variant
/// says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stream {
    /// The size of the cluster, and the usual speed of its network and disks.
    Cluster,
    FaultPlan,

    /// Raft messages in one direction of a link.
    RaftLink {
        from: usize,
        to: usize,
    },
    /// Messages of worker sessions in one direction of a link.
    SessionLink {
        from: usize,
        to: usize,
    },
    /// Other requests and responses in one direction of a link.
    RequestLink {
        from: usize,
        to: usize,
    },
    /// Whether managers are told that a partition has healed.
    Reachability,

    /// The seeds of a node's own state machines.
    NodeSeed(usize),
    Clock(usize),
    /// The duration of a disk's writes.
    Disk(usize),
    /// How a host goes down, and which of its unfinished work survives.
    Crash(usize),
    /// The size of a Raft member's snapshots.
    Snapshots(usize),
    /// The creation, deletion and resealing of a manager's log.
    StorageJobs(usize),
    /// The duration and outcome of the container runtime's actions.
    Runtime(usize),
    ContainerExits(usize),
    HealthChecks(usize),
    Proxy(usize),
    VolumeReports(usize),
    /// When a host connects after its start, and which manager it asks for the leader.
    Discovery(usize),
    Joins(usize),
    /// Which of a manager's responses are lost.
    Responses(usize),
    /// The stalls of a host's disk or Wi-Fi.
    Jitter(usize),

    /// The pauses of the client with this index, and the managers that it contacts.
    Client(usize),
    /// The commands of a scenario that has no workload of its own.
    Workload,
    /// The specs of that workload's services.
    ServiceSpecs,
    AutolockWorkload,
    DataWorkload,
    DeployWorkload,
    FilesWorkload,
    GroupsWorkload,
    MovesWorkload,
    RolloutWorkload,
    RotationWorkload,
    StandbyWorkload,
    /// The membership changes and leadership transfers of the Raft simulation.
    Operator,

    /// The duration and outcome of the steps of volume moves.
    MoveOperations,
    /// The duration and outcome of the steps of standby operations.
    StandbyOperations,
    /// The roots of certificate authorities.
    CaRoots,

    Accidents,
    Churn,
    Outages,
    QuorumLoss,
    Races,
    RolloutFaults,
    StaleStore,
}

/// The name from which the generator is derived. A change of a name changes the stream's numbers.
impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::FaultPlan => f.write_str("fault plan"),
            Self::RaftLink { from, to } => write!(f, "raft link {from} {to}"),
            Self::SessionLink { from, to } => write!(f, "session link {from} {to}"),
            Self::RequestLink { from, to } => write!(f, "request link {from} {to}"),
            Self::Reachability => f.write_str("reachability"),
            Self::NodeSeed(host) => write!(f, "node seed {host}"),
            Self::Clock(host) => write!(f, "clock {host}"),
            Self::Disk(host) => write!(f, "disk {host}"),
            Self::Crash(host) => write!(f, "crash {host}"),
            Self::Snapshots(host) => write!(f, "snapshots {host}"),
            Self::StorageJobs(host) => write!(f, "storage jobs {host}"),
            Self::Runtime(host) => write!(f, "runtime {host}"),
            Self::ContainerExits(host) => write!(f, "container exits {host}"),
            Self::HealthChecks(host) => write!(f, "health checks {host}"),
            Self::Proxy(host) => write!(f, "proxy {host}"),
            Self::VolumeReports(host) => write!(f, "volume reports {host}"),
            Self::Discovery(host) => write!(f, "discovery {host}"),
            Self::Joins(host) => write!(f, "joins {host}"),
            Self::Responses(host) => write!(f, "responses {host}"),
            Self::Jitter(host) => write!(f, "jitter {host}"),
            Self::Client(client) => write!(f, "client {client}"),
            Self::Workload => f.write_str("workload"),
            Self::ServiceSpecs => f.write_str("service specs"),
            Self::AutolockWorkload => f.write_str("autolock workload"),
            Self::DataWorkload => f.write_str("data workload"),
            Self::DeployWorkload => f.write_str("deploy workload"),
            Self::FilesWorkload => f.write_str("files workload"),
            Self::GroupsWorkload => f.write_str("groups workload"),
            Self::MovesWorkload => f.write_str("moves workload"),
            Self::RolloutWorkload => f.write_str("rollout workload"),
            Self::RolloutFaults => f.write_str("rollout faults"),
            Self::RotationWorkload => f.write_str("rotation workload"),
            Self::StandbyWorkload => f.write_str("standby workload"),
            Self::Operator => f.write_str("operator"),
            Self::MoveOperations => f.write_str("move operations"),
            Self::StandbyOperations => f.write_str("standby operations"),
            Self::CaRoots => f.write_str("ca roots"),
            Self::Accidents => f.write_str("accidents"),
            Self::Churn => f.write_str("churn"),
            Self::Outages => f.write_str("outages"),
            Self::QuorumLoss => f.write_str("quorum loss"),
            Self::Races => f.write_str("races"),
            Self::StaleStore => f.write_str("stale store"),
        }
    }
}

/// The generators of one run.
pub(crate) struct Random {
    seed: u64,
    generators: BTreeMap<Stream, Rng>,
}

impl Random {
    pub(crate) const fn new(seed: u64) -> Self {
        Self { seed, generators: BTreeMap::new() }
    }

    pub(crate) fn generator(&mut self, stream: Stream) -> &mut Rng {
        let seed = self.seed;
        self.generators.entry(stream).or_insert_with(|| derive_generator(seed, stream))
    }

    /// A number in `0..bound`.
    pub(crate) fn below(&mut self, stream: Stream, bound: u64) -> u64 {
        self.generator(stream).below(bound)
    }

    /// An index into a list of this length.
    pub(crate) fn index(&mut self, stream: Stream, length: usize) -> usize {
        usize::try_from(self.below(stream, length as u64)).unwrap()
    }

    /// True once in `times` draws on average.
    pub(crate) fn one_in(&mut self, stream: Stream, times: u64) -> bool {
        self.generator(stream).one_in(times)
    }

    /// One of the items, or `None` if there are none.
    pub(crate) fn pick<T: Clone>(&mut self, stream: Stream, items: &[T]) -> Option<T> {
        items.get(self.index(stream, items.len())).cloned()
    }

    /// A delay from one microsecond to `millis_max` milliseconds.
    pub(crate) fn delay(&mut self, stream: Stream, millis_max: u64) -> Span {
        Span(1 + self.below(stream, millis_max * 1_000))
    }
}

/// Mixes each byte of the stream's name into the seed.
fn derive_generator(seed: u64, stream: Stream) -> Rng {
    let mix = |mut rng: Rng, byte: u8| Rng::new(rng.next_u64() ^ u64::from(byte));
    stream.to_string().bytes().fold(Rng::new(seed), mix)
}

/// The seed of a state machine, or a key.
pub(crate) fn random_bytes(rng: &mut Rng) -> [u8; 32] {
    std::array::from_fn(|_| u8::try_from(rng.below(256)).unwrap())
}

pub(crate) fn extra_draws_leave_other_streams_unchanged() {
    let streams = [
        Stream::FaultPlan,
        Stream::RaftLink { from: 0, to: 1 },
        Stream::RaftLink { from: 1, to: 0 },
        Stream::SessionLink { from: 0, to: 1 },
        Stream::Disk(0),
        Stream::Disk(1),
        Stream::Clock(0),
        Stream::NodeSeed(0),
        Stream::Workload,
    ];
    // Draws from the streams in turn. Each draw follows an extra one from `busy`.
    let sequences = |seed: u64, busy: Option<Stream>| {
        let mut random = Random::new(seed);
        let mut sequences = BTreeMap::<Stream, Vec<u64>>::new();
        for stream in streams.into_iter().cycle().take(20 * streams.len()) {
            if let Some(busy) = busy {
                random.generator(busy).next_u64();
            }
            sequences.entry(stream).or_default().push(random.generator(stream).next_u64());
        }
        sequences
    };
    let usual = sequences(7, None);
    // The last stream stands for a new workload.
    for busy in streams.into_iter().chain([Stream::FilesWorkload]) {
        let disturbed = sequences(7, Some(busy));
        for stream in streams {
            let has_changed = disturbed[&stream] != usual[&stream];
            assert_eq!(has_changed, stream == busy, "{stream}, after extra draws from {busy}");
        }
    }

    let next_seed = sequences(8, None);
    let mut numbers: Vec<_> = usual.values().chain(next_seed.values()).flatten().collect();
    let drawn = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), drawn, "two streams or two seeds share their numbers");
}
