//! The Raft state machine of one member (Ongaro and Ousterhout 2014, "paper"; Ongaro's 2014
//! "thesis"), with pre-vote, check-quorum, ReadIndex reads, pipelined appends, learners,
//! single-server membership changes, chunked snapshots and leadership transfer.
//!
//! It performs no I/O: it consumes [`Input`]s, produces [`Output`]s, and takes the time as an
//! argument. Commands are opaque to it.
//!
//! A cluster of one member commits a command as soon as the caller has written it to the disk:
//!
//! ```
//! use skep_base::{id::NodeId, time::Time};
//! use skep_raft::Raft;
//! use skep_raft::io::{Config, Input, Output, Payload, Recovered, Timing};
//!
//! let config = Config {
//!     id: NodeId::new(1),
//!     seed: [0; 32],
//!     epoch: 0,
//!     timing: Timing::default(),
//!     uncommitted_bytes_max: 1 << 20,
//!     in_flight_bytes_max: 1 << 20,
//! };
//! let now = Time(0);
//! let mut outputs = Vec::new();
//! let mut raft = Raft::new(config, Recovered::default(), now)?;
//! raft.bootstrap(now, &mut outputs);
//! raft.propose(now, b"hello".as_slice().into())?;
//! raft.flush(now, &mut outputs);
//!
//! let mut committed = Vec::new();
//! while !outputs.is_empty() {
//!     for output in std::mem::take(&mut outputs) {
//!         match output {
//!             // A real caller syncs `write` to its disk first.
//!             Output::Persist { ticket, write: _ } => {
//!                 raft.step(now, Input::Persisted { ticket }, &mut outputs);
//!             }
//!             Output::Committed { entries } => committed.extend(entries),
//!             // With more members, it also delivers each `Output::Send`.
//!             _ => {}
//!         }
//!     }
//! }
//! assert_eq!(committed.last().unwrap().payload, Payload::Command(b"hello".as_slice().into()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! **Messages that wait for the disk** are derived from state rather than queued, so they are
//! bounded: one vote, one acknowledgement (the highest) and one snapshot. [`Raft::flush`] releases
//! them. Votes and acknowledgements are sent only when term, vote and entries are durable, and only
//! then does a candidate count its own vote or a leader its own log. A leader sends entries only
//! when its term is durable. A candidate campaigns with its last *durable* index, so it may request
//! votes before its own is durable: if it crashes and campaigns again in the same term, earlier
//! grants remain valid.
//!
//! **A sole voter** becomes leader immediately, treats its whole log as committed, and persists its
//! term with its first entry.
//!
//! **Writes are issued only on demand** (`write_due`), so a failing disk causes no retry loop.
//!
//! **Invariants:** `delivered` <= `commit` <= the last log index. Entries at or below `commit` are
//! never truncated. A member becomes leader at most once per term.

mod check_quorum;
pub mod codec;
mod election;
mod follower;
pub mod io;
mod leader;
mod log;
mod members;
mod progress;
mod quorum;
mod read;
mod receive;
mod replicate;
mod snapshot;
#[cfg(test)]
mod tests;
mod timeouts;
mod writes;

use std::sync::Arc;

/// Size limit of a disk write. A single entry may exceed it.
const WRITE_BYTES_MAX: u64 = 2 << 20;

use skep_base::encoding::wire::HardState;
use skep_base::id::NodeId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};

use self::election::VoteTally;
use self::follower::FollowerState;
use self::io::{
    Body, Config, Entry, Input, Members, Message, Output, PROPOSAL_BYTES_MAX, Payload,
    ProposeError, RecoverError, Recovered, Ticket, Write,
};
use self::leader::Leader;
use self::log::Log;
use self::timeouts::Delays;
use self::writes::Writes;

/// Messages with a higher term are ignored. Elections cannot realistically reach it.
pub(crate) const TERM_MAX: u64 = 1 << 62;

/// Highest index accepted from another member.
pub(crate) const INDEX_MAX: u64 = 1 << 62;

/// A member's Raft role.
#[derive(Debug)]
enum Role {
    Follower,
    /// Running a pre-vote (thesis 9.6).
    PreCandidate {
        granted: VoteTally,
    },
    Candidate {
        granted: VoteTally,
    },
    Leader(Box<Leader>),
}

/// Whether the log is possibly truncated, so that acknowledged entries may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truncation {
    None,
    /// The extent is unknown: no leader confirmed by a quorum has made contact since startup.
    Unbounded,
    /// Until the log is durable through this index.
    Until(u64),
}

/// One Raft member.
#[derive(Debug)]
pub struct Raft {
    config: Config,
    rng: Rng,
    term: u64,
    vote: Option<NodeId>,
    commit: u64,
    /// The last index emitted as [`Output::Committed`].
    delivered: u64,
    log: Log,
    writes: Writes,
    role: Role,
    leader: Option<NodeId>,
    /// Time of the last contact with that leader.
    last_leader_contact: Option<Time>,
    /// The election deadline.
    election_at: Option<Time>,
    delays: Delays,
    follower: FollowerState,
    truncation: Truncation,
    /// A write is needed.
    write_due: bool,
    /// After a failed write, optional writes wait until this time.
    retry_at: Time,
    /// The initial role has been announced.
    started: bool,
    /// The cluster moved to a newer epoch without this member.
    retired: bool,
    /// A pending new epoch, and the index of its first entry, which is not durable yet.
    pending_epoch: Option<(u64, u64)>,
}

impl Raft {
    /// Starts from recovered state. Committed entries are emitted as [`Output::Committed`] on the
    /// first step, which [`Raft::deadline`] requests.
    ///
    /// # Errors
    /// When the entries do not follow the snapshot. The node must not continue.
    pub fn new(config: Config, recovered: Recovered, now: Time) -> Result<Self, RecoverError> {
        let Recovered { hard_state, snapshot, entries, truncated_after: truncation } = recovered;
        let term = hard_state.term.max(snapshot.as_ref().map_or(0, |it| it.term));
        let term = entries.last().map_or(term, |last| term.max(last.term));
        let log = Log::new(snapshot, entries, term)?;
        let commit = hard_state.commit.clamp(log.base(), log.last());
        let vote = hard_state.vote.filter(|_| hard_state.term == term);
        let mut raft = Self {
            rng: Rng::from_entropy(config.seed),
            term,
            vote,
            commit,
            delivered: log.base(),
            writes: Writes::new(log.last(), hard_state),
            log,
            role: Role::Follower,
            leader: None,
            last_leader_contact: None,
            election_at: None,
            delays: Delays::default(),
            follower: FollowerState::default(),
            truncation: truncation.map_or(Truncation::None, |_index| Truncation::Unbounded),
            write_due: false,
            retry_at: now,
            started: false,
            retired: false,
            pending_epoch: None,
            config,
        };
        raft.follower.confirmation_read_id = raft.rng.next_u64();
        raft.follower.reads =
            read::FollowerReads::new(raft.follower.confirmation_read_id.wrapping_add(1));
        raft.election_at = Some(raft.election_timeout(now));
        raft.lead_as_sole_voter(now, &mut Vec::new());
        Ok(raft)
    }

    /// Processes an input. Never blocks or fails.
    pub fn step(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        if self.retired {
            return;
        }
        self.update_confirmation(now);
        match input {
            Input::Tick => self.tick(now, out),
            Input::Message { from, message } => self.receive(now, from, message, out),
            Input::Persisted { ticket } => self.handle_persisted(now, ticket, out),
            Input::PersistFailed { ticket } => self.handle_persist_failed(now, ticket, out),
            Input::Reachable { peer } => self.handle_reachable(peer, out),
        }
        self.update_confirmation(now);
        self.flush(now, out);
    }

    /// When to call [`Raft::step`] with [`Input::Tick`] even if nothing happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        if !self.started {
            return Some(Time(0));
        }
        if self.retired {
            return None;
        }
        match &self.role {
            Role::Leader(leader) => self.heartbeat_deadline(leader),
            Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. } => {
                [self.election_at, self.follower.reads.due()].into_iter().flatten().min()
            }
        }
    }

    /// Appends a command in memory and returns its index. [`Raft::flush`] then writes and sends it.
    ///
    /// # Errors
    /// When the proposal is refused; the state is then unchanged.
    pub fn propose(&mut self, now: Time, data: Arc<[u8]>) -> Result<u64, ProposeError> {
        self.may_propose()?;
        if data.len() > PROPOSAL_BYTES_MAX {
            return Err(ProposeError::TooLarge(data.len()));
        }
        let payload = Payload::Command(data);
        let uncommitted = self.log.bytes(self.commit, self.log.last());
        let limit = self.config.uncommitted_bytes_max;
        if uncommitted > 0 && uncommitted.saturating_add(log::entry_size(&payload)) > limit {
            return Err(ProposeError::Full);
        }
        // A quorum can commit without this disk, so bound its backlog separately.
        if self.undurable_bytes() > follower::UNDURABLE_BYTES_MAX {
            return Err(ProposeError::Full);
        }
        Ok(self.append(now, payload))
    }

    /// Bytes of entries that are not durable here yet.
    fn undurable_bytes(&self) -> u64 {
        self.log.bytes(self.writes.durable(), self.log.last())
    }

    /// Emits all pending output: votes and acknowledgements that became durable, appends, one
    /// [`Output::Persist`] for everything new (group commit), and committed entries.
    pub fn flush(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.retired {
            return;
        }
        if !self.started {
            self.started = true;
            self.announce_role(out);
        }
        if self.log.members_index() <= self.writes.durable() && !self.follower.is_restoring() {
            self.lead_as_sole_voter(now, out);
        }
        self.flush_votes(now, out);
        self.flush_acks(out);
        self.replicate(now, out);
        self.write(now, out);
        self.deliver(now, out);
    }

    /// Writes new state to disk, if a write is needed.
    fn write(&mut self, now: Time, out: &mut Vec<Output>) {
        let clears_truncation = self.should_clear_truncation();
        let clear_now = clears_truncation && !self.is_only_voter() && now >= self.retry_at;
        if !std::mem::take(&mut self.write_due) && !clear_now {
            return;
        }
        let last = self.log.last();
        let mut through = self.writes.queued();
        // A torn write must not leave the commit index past the end of the log.
        let current =
            HardState { term: self.term, vote: self.vote, commit: self.commit.min(through) };
        let mut old = self.writes.queued_hard_state();
        let term_or_vote_changed = (current.term, current.vote) != (old.term, old.vote);
        // A sole voter's whole log counts as committed on restart.
        let commit = current.commit != old.commit && through < last && !self.is_only_voter();
        if through >= last && !term_or_vote_changed && !clears_truncation {
            return;
        }
        let mut hard_state = (term_or_vote_changed || commit).then_some(current);
        loop {
            // Each write is atomic.
            let entries = self.log.batch(through, WRITE_BYTES_MAX);
            through = entries.last().map_or(last, |entry| entry.index);
            let clears_truncation = clears_truncation && through == last;
            old = hard_state.unwrap_or(old);
            let ticket = self.writes.submit(now, through, old, clears_truncation);
            let write = Write::Log { hard_state: hard_state.take(), entries, clears_truncation };
            out.push(Output::Persist { ticket, write });
            if through >= last {
                return;
            }
        }
    }

    /// Requests a write of term and vote, unless one is queued.
    fn request_hard_state_write(&mut self) {
        let queued = self.writes.queued_hard_state();
        self.write_due |= (queued.term, queued.vote) != (self.term, self.vote);
    }

    /// Whether the current term and vote are durable.
    fn is_hard_state_durable(&self) -> bool {
        let current = self.writes.hard_state();
        (current.term, current.vote) == (self.term, self.vote)
    }

    /// Handles completion of all writes through `ticket`.
    fn handle_persisted(&mut self, now: Time, ticket: Ticket, out: &mut Vec<Output>) {
        self.delays.votes.record(now, self.writes.stalled_for(now));
        let was_saving_vote = self.is_saving_vote();
        let done = self.writes.mark_persisted(ticket);
        if was_saving_vote && !self.is_saving_vote() {
            self.wait_for_votes(now);
        }
        if done.truncation_cleared {
            self.truncation = Truncation::None;
        }
        self.install_snapshot(done.ticket, out);
        self.finish_epoch_change();
        self.maybe_commit(out);
    }

    /// Handles the failure of all writes from `ticket` on: truncates the log to what is durable or
    /// committed. A leader with other voters steps down. A sole voter continues in a new term,
    /// since entries of the old one may have been seen.
    fn handle_persist_failed(&mut self, now: Time, ticket: Ticket, out: &mut Vec<Output>) {
        if !self.writes.discard_from(ticket) {
            return;
        }
        self.retry_at = now + WRITE_RETRY_DELAY;
        self.write_due = false;
        self.follower.on_persist_failed(ticket);
        self.truncate(self.writes.queued().max(self.commit));
        self.finish_epoch_change();
        match &self.role {
            Role::Leader(_) if self.is_only_voter() => {
                self.fail_reads(out);
                self.role = Role::Follower;
                self.lead_as_sole_voter(now, out);
            }
            Role::Leader(_) | Role::Candidate { .. } => {
                self.become_follower(now, self.term, None, out)
            }
            Role::Follower | Role::PreCandidate { .. } => {}
        }
    }

    /// Appends an entry of this leader.
    fn append(&mut self, now: Time, payload: Payload) -> u64 {
        let entry = Entry { index: self.log.last() + 1, term: self.term, payload };
        let index = entry.index;
        let is_members = matches!(entry.payload, Payload::Members(_));
        self.log.push(entry);
        self.write_due = true;
        if is_members {
            self.sync_peers(now);
        }
        index
    }

    /// Truncates the log after `through`.
    fn truncate(&mut self, through: u64) {
        assert!(through >= self.commit, "invariant: committed entries are never truncated");
        self.log.truncate(through);
        self.writes.truncate(through);
        self.follower.truncate(through);
    }

    /// Emits newly committed entries.
    fn deliver(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.commit <= self.delivered {
            return;
        }
        self.follower.drop_stale_snapshot(self.commit);
        let entries = self.log.entries(self.delivered, self.commit);
        let was_member = self.log.members_at(self.delivered).contains(self.config.id);
        self.delivered = self.commit;
        let is_member = self.log.members_at(self.commit).contains(self.config.id);
        out.push(Output::Committed { entries });
        if was_member && !is_member && !self.log.members().contains(self.config.id) {
            out.push(Output::Removed);
        }
        self.on_members_committed(now, out);
    }

    fn send(&self, to: NodeId, body: Body, out: &mut Vec<Output>) {
        let message = Message { epoch: self.config.epoch, term: self.term, body };
        out.push(Output::Send { to, message });
    }

    /// A uniformly random duration in `min..=max`.
    fn random_span(&mut self, min: Span, max: Span) -> Span {
        Span(min.0.saturating_add(self.rng.below(max.0.saturating_sub(min.0).saturating_add(1))))
    }

    /// Whether this member is the only voter.
    fn is_only_voter(&self) -> bool {
        self.log.members().is_sole_voter(self.config.id) && !self.is_replaying_sole_voter()
    }

    /// Whether the log only says that this member is the only voter because it is incomplete. A
    /// former manager that is added again receives the entries from when it led alone. A real sole
    /// voter has voted for itself, or has an entry of the current term.
    fn is_replaying_sole_voter(&self) -> bool {
        self.truncation != Truncation::None
            && self.log.members().is_sole_voter(self.config.id)
            && self.vote != Some(self.config.id)
            && self.log.last_term() < self.term
    }
}

/// How long optional writes wait after a failed write.
const WRITE_RETRY_DELAY: Span = Span::from_secs(1);

/// Accessors.
impl Raft {
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.config.id
    }

    /// The current term.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// The known leader of the current term.
    #[must_use]
    pub const fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    #[must_use]
    pub const fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The persisted term. A sole voter with a full disk may lead in a later term, which must not
    /// be revealed: after a crash another leader may reuse that number.
    #[must_use]
    pub const fn durable_term(&self) -> u64 {
        self.writes.hard_state().term
    }

    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        self.is_only_voter()
    }

    /// The latest membership.
    #[must_use]
    pub fn members(&self) -> &Members {
        self.log.members()
    }

    /// Whether a node is a member, or its removal is uncommitted. Until that commits, its log and
    /// vote may still be needed.
    #[must_use]
    pub fn is_participant(&self, id: NodeId) -> bool {
        let at = self.log.members_index();
        let was_member = || self.log.members_at(at.saturating_sub(1)).contains(id);
        self.log.members().contains(id) || (at > self.commit && was_member())
    }

    /// The membership as of `index`, for a snapshot.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn members_at(&self, index: u64) -> &Members {
        self.log.members_at(index)
    }

    /// Term of a retained entry, for a snapshot.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        self.log.term(index)
    }

    /// The commit index.
    #[must_use]
    pub const fn commit(&self) -> u64 {
        self.commit
    }

    /// The last durable index. The commit index may be ahead of it if a quorum outpaces this disk;
    /// snapshots may cover only durable entries.
    #[must_use]
    pub const fn durable_index(&self) -> u64 {
        self.writes.durable()
    }

    /// Index of the last entry.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.log.last()
    }

    /// The entries after `index`, committed or not. `index` must not precede the snapshot.
    #[must_use]
    pub fn entries_after(&self, index: u64) -> Vec<Entry> {
        self.log.entries(index, self.log.last())
    }

    /// Index of the first retained entry.
    #[must_use]
    #[cfg(test)]
    pub(crate) const fn first_index(&self) -> u64 {
        self.log.base() + 1
    }

    /// Whether a newer epoch started without this member. It and its log then no longer
    /// participate.
    #[must_use]
    pub const fn is_retired(&self) -> bool {
        self.retired
    }

    /// Epoch of the cluster.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.config.epoch
    }

    /// Raises the epoch to the store's. A lower one is ignored.
    pub fn set_epoch(&mut self, epoch: u64) {
        self.config.epoch = self.config.epoch.max(epoch);
    }
}
