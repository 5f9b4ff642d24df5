//! Recovers a manager from its snapshot and log.

use std::sync::Arc;

use skep_base::id::{ClusterId, NodeId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span};
use skep_model::cluster::BootstrapOptions;
use skep_model::entry::Change;
use skep_model::object::Object;
use skep_raft::Raft;
use skep_raft::io::{self as raft, Members, Payload, Snapshot, Timing};

use super::feature_level::TooOld;
use super::{LeaderState, Leadership, Manager};
use crate::codec;
use crate::store::{Feed, SnapshotError, Store};

/// Limit on proposed but uncommitted bytes. Background work stops well below it
/// ([`super::in_flight`]), leaving capacity for user requests.
const UNCOMMITTED_BYTES_MAX: u64 = 16 << 20;

/// Limit on bytes in flight to one follower.
const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

/// A manager's static configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// This manager's node.
    pub node: NodeId,
    pub cluster: ClusterId,
    /// Seed of its ids and jitter.
    pub seed: [u8; 32],
    /// Worker reports are batched for this long before they are logged.
    pub report_batch: Span,
    /// Minimum log growth, in bytes, between snapshots.
    pub snapshot_after_bytes: u64,
    /// Address that others reach this node at.
    pub advertise: String,
    /// The highest supported feature level, at which a new cluster starts.
    pub feature_level: u32,
    /// Raft timing.
    pub timing: Timing,
}

/// Why the state on disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The snapshot is unreadable.
    #[error("cannot read the snapshot at index {index}")]
    Snapshot {
        /// Its last index.
        index: u64,
        source: SnapshotError,
    },
    /// The log is invalid.
    #[error("cannot use the log")]
    Log(#[source] raft::RecoverError),
    /// This release is too old for the cluster.
    #[error(transparent)]
    TooOld(#[from] TooOld),
}

impl Manager {
    /// Creates a manager from its recovered state, which is empty for a joining manager.
    ///
    /// # Errors
    /// If this release cannot read the log. The node must then stop.
    pub fn new(
        config: Config,
        mut recovered: raft::Recovered,
        now: Now,
    ) -> Result<Self, RecoverError> {
        let (mut committed, mut term, mut members) = (Store::default(), 0, Members::default());
        migrate_single_manager_log(&config, &mut recovered);
        let state_bytes = recovered.snapshot.as_ref().map_or(0, |it| it.data.len() as u64);
        if let Some(snapshot) = recovered.snapshot.as_ref() {
            if snapshot.index > 0 {
                committed = Store::restore(&snapshot.data)
                    .map_err(|source| RecoverError::Snapshot { index: snapshot.index, source })?;
            }
            (term, members) = (snapshot.term, snapshot.members.clone());
        }
        // Give Raft a different random stream than the one used for ids.
        let seed = config.seed.map(|byte| byte ^ 0x5a);
        let raft_config = raft::Config {
            id: config.node,
            seed,
            epoch: epoch(&committed, &recovered),
            timing: config.timing,
            uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
            in_flight_bytes_max: IN_FLIGHT_BYTES_MAX,
        };
        let raft = Raft::new(raft_config, recovered, now.mono).map_err(RecoverError::Log)?;
        let mut manager = Self {
            rng: Rng::from_entropy(config.seed),
            raft,
            members,
            feed: Feed::new(&committed),
            committed,
            committed_term: term,
            bytes_since_snapshot: 0,
            state_bytes,
            reads: Vec::new(),
            bootstrap_description: None,
            bootstrap_options: BootstrapOptions::default(),
            disk_backoff: None,
            urgent_ticket: None,
            last_disk_error: String::new(),
            halted: false,
            replace_after: None,
            may_be_replaced: true,
            leadership: Leadership::Follower,
            leader: LeaderState::default(),
            pending: Vec::new(),
            config,
        };
        // What is known to be committed is applied at once.
        let mut pending = Vec::new();
        manager.flush(now, &mut pending);
        manager.pending = pending;
        manager.check_level()?;
        Ok(manager)
    }
}

/// Makes this manager the sole voter of a log that predates membership entries.
fn migrate_single_manager_log(config: &Config, recovered: &mut raft::Recovered) {
    let has_data = recovered.snapshot.is_some() || !recovered.entries.is_empty();
    let has_members = recovered.snapshot.as_ref().is_some_and(|s| !s.members.voters.is_empty())
        || recovered.entries.iter().any(|entry| matches!(entry.payload, Payload::Members(_)));
    if !has_data || has_members {
        return;
    }
    let members = Members { voters: [config.node].into(), ..Members::default() };
    match &mut recovered.snapshot {
        Some(snapshot) => snapshot.members = members,
        None => {
            let data = Arc::from([]);
            recovered.snapshot = Some(Snapshot { index: 0, term: 0, members, data });
        }
    }
}

/// The highest epoch on disk. Uncommitted entries count too, because other nodes may have seen
/// them.
///
/// Forcing a new cluster writes the membership before the epoch. After a crash between the two, the
/// membership entry implies the new epoch, because nothing else removes several members at once.
/// With two managers this is undetectable but harmless, since each has all committed entries.
fn epoch(committed: &Store, recovered: &raft::Recovered) -> u64 {
    let mut epoch = committed.cluster().map_or(0, |cluster| cluster.epoch);
    let mut members = recovered.snapshot.as_ref().map(|snapshot| &snapshot.members);
    for entry in &recovered.entries {
        match &entry.payload {
            Payload::Command(data) => {
                let changes = codec::decode_entry(data).map_or(Vec::new(), |entry| entry.changes);
                for change in changes {
                    if let Change::Put(Object::Cluster(cluster)) = change {
                        epoch = epoch.max(cluster.epoch);
                    }
                }
            }
            Payload::Members(next) => {
                let before = members.replace(next);
                epoch += u64::from(before.is_some_and(|before| before.count_removed(next) > 1));
            }
            Payload::Noop => {}
        }
    }
    epoch
}
