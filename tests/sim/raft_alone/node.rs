//! A simulated Raft member: its state machine, disk, clock and applied state.

use std::collections::BTreeMap;

use skep_base::id::{NodeId, RequestId};
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_raft::Raft;
use skep_raft::io::{Config, Output, Timing, Write};

use super::check::AppliedState;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::faults::{ArmedCrash, send_fail_point};
use crate::random::random_bytes;

/// Fail points. A member may crash before or after each.
pub(crate) const FAIL_POINTS: &[&str] = &[
    "persist log",
    "persist vote",
    "persist snapshot",
    "fdatasync",
    "save",
    "send vote",
    "send vote reply",
    "send append",
    "send append ok",
    "send append rejected",
    "send heartbeat",
    "send heartbeat reply",
    "send snapshot",
    "send snapshot reply",
    "send read",
    "send read reply",
    "send timeout now",
    "committed",
    "restored",
    "leads",
    "follows",
    "propose",
    "change members",
];

/// Name of the fail point for `output`.
pub(crate) const fn fail_point_of(output: &Output) -> &'static str {
    match output {
        Output::Persist { write: Write::Log { entries, .. }, .. } if entries.is_empty() => {
            "persist vote"
        }
        Output::Persist { write: Write::Log { .. }, .. } => "persist log",
        Output::Persist { write: Write::Snapshot { .. }, .. } => "persist snapshot",
        Output::Send { message, .. } => send_fail_point(&message.body),
        Output::Committed { .. } => "committed",
        Output::Restored { .. } => "restored",
        Output::BecameLeader { .. } => "leads",
        Output::BecameFollower { .. } => "follows",
        Output::ReadReady { .. } | Output::ReadFailed { .. } => "read ready",
        Output::SnapshotNeeded { .. } => "want snapshot",
        Output::CaughtUp { .. } => "caught up",
        Output::Removed => "removed",
    }
}

pub(crate) struct Node {
    pub id: NodeId,
    pub raft: Option<Raft>,
    pub disk: Disk,
    pub clock: Clock,
    /// Process incarnation. Events for other incarnations are dropped.
    pub incarnation: u64,
    /// The process is paused until this time.
    pub frozen_until: Time,
    /// The state machine's deadline in true time.
    pub wake_at: Option<Time>,
    pub applied: AppliedState,
    pub armed_crash: Option<ArmedCrash>,
    /// Uncommitted proposals: index → term.
    pub pending: BTreeMap<u64, u64>,
    /// Pending reads and the minimum index each must see.
    pub reads: BTreeMap<RequestId, u64>,
    /// A snapshot is being saved.
    pub saving: bool,
    pub is_leader: bool,
    /// The member was removed and will rejoin with a new id.
    pub leaving: bool,
    pub wipe_count: u128,
}

impl Node {
    pub(crate) fn new(index: usize, clock_rng: &mut Rng, fsync: Span) -> Self {
        Self {
            id: NodeId::new(index as u128 + 1),
            raft: None,
            disk: Disk::new(fsync),
            clock: Clock::new(clock_rng, Time(0)),
            incarnation: 0,
            frozen_until: Time(0),
            wake_at: None,
            applied: AppliedState::default(),
            armed_crash: None,
            pending: BTreeMap::new(),
            reads: BTreeMap::new(),
            saving: false,
            is_leader: false,
            leaving: false,
            wipe_count: 0,
        }
    }

    /// Starts the process from the state on disk.
    pub(crate) fn start(&mut self, rng: &mut Rng, now: Time) {
        let config = Config {
            id: self.id,
            seed: random_bytes(rng),
            epoch: 1,
            timing: Timing::default(),
            uncommitted_bytes_max: 4 << 20,
            in_flight_bytes_max: 1 << 20,
        };
        let recovered = self.disk.recover();
        self.applied =
            recovered.snapshot.as_ref().map_or_else(AppliedState::default, AppliedState::restore);
        let raft = Raft::new(config, recovered, self.clock.mono(now));
        self.raft = Some(raft.expect("the Raft log is readable"));
        self.pending.clear();
        self.reads.clear();
        (self.saving, self.is_leader) = (false, false);
        self.update_deadline(now);
    }

    /// Kills the process.
    pub(crate) fn stop(&mut self) {
        self.raft = None;
        self.wake_at = None;
        self.incarnation += 1;
        self.armed_crash = None;
        self.frozen_until = Time(0);
    }

    /// Erases the disk and assigns a new node id.
    pub(crate) fn wipe(&mut self, index: usize, fsync: Span) {
        self.wipe_count += 1;
        self.id = NodeId::new(self.wipe_count * 100 + index as u128 + 1);
        self.disk.wipe(fsync);
        self.leaving = false;
    }

    /// Recomputes `wake_at` from the state machine's deadline.
    pub(crate) fn update_deadline(&mut self, now: Time) {
        let deadline = self.raft.as_ref().and_then(Raft::deadline);
        self.wake_at =
            deadline.map(|local| self.clock.true_time_at(local).max(now).max(self.frozen_until));
    }
}
