//! Entries that this leader has proposed and that are not committed yet.
//!
//! **Invariant:** their indexes are consecutive and follow the committed one.

use std::collections::VecDeque;

use skep_base::id::RequestId;
use skep_model::entry::Entry;

use crate::command::CommandError;
use crate::store::Applied;

/// Maximum number of entries in flight. At the limit, clients are asked to retry.
pub(super) const IN_FLIGHT_MAX: usize = 1_024;

/// Bytes in flight at which no new work starts: a quarter of the Raft layer's limit.
pub(super) const IN_FLIGHT_BYTES_THRESHOLD: u64 = 4 << 20;

/// An entry in flight.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) index: u64,
    /// `None` for entries that do not affect the store, such as membership changes.
    pub(super) proposal: Option<Proposal>,
    /// Refusals to send once this entry is committed. The node's `PENDING_MAX` bounds them.
    pub(super) refusals: Vec<(RequestId, CommandError)>,
    bytes: u64,
}

/// A proposed store entry.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) entry: Entry,
    /// What it did to the planned store.
    pub(super) applied: Applied,
    /// The requests waiting for its commit.
    pub(super) waiting: Vec<RequestId>,
}

/// All entries in flight.
#[derive(Debug, Default)]
pub(super) struct InFlightQueue {
    queue: VecDeque<InFlight>,
    bytes: u64,
    /// An entry was added in this step.
    added_this_step: bool,
}

impl InFlightQueue {
    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= IN_FLIGHT_MAX || self.bytes >= IN_FLIGHT_BYTES_THRESHOLD
    }

    /// Whether something was proposed in this step.
    pub(super) const fn has_new(&self) -> bool {
        self.added_this_step
    }

    /// Marks the end of a step.
    pub(super) const fn mark_flushed(&mut self) {
        self.added_this_step = false;
    }

    /// Appends an entry.
    pub(super) fn push(&mut self, index: u64, bytes: usize, proposal: Option<Proposal>) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        debug_assert!(self.queue.back().is_none_or(|last| last.index + 1 == index));
        self.bytes = self.bytes.saturating_add(bytes);
        self.queue.push_back(InFlight { index, proposal, refusals: Vec::new(), bytes });
        self.added_this_step = true;
    }

    /// Attaches a retried request to its in-flight entry. Returns false if there is none.
    pub(super) fn attach_retry(&mut self, request: RequestId) -> bool {
        let mut proposal = self.queue.iter_mut().filter_map(|it| it.proposal.as_mut());
        proposal.find(|proposal| proposal.entry.request == request).is_some_and(|proposal| {
            proposal.waiting.push(request);
            true
        })
    }

    /// Holds a refusal until all entries in flight are committed. Returns it if there are none.
    pub(super) fn defer_refusal(
        &mut self,
        request: RequestId,
        error: CommandError,
    ) -> Option<CommandError> {
        let Some(last) = self.queue.back_mut() else { return Some(error) };
        last.refusals.push((request, error));
        None
    }

    pub(super) fn has_refusal(&self, request: RequestId) -> bool {
        self.queue.iter().flat_map(|entry| &entry.refusals).any(|(it, _)| *it == request)
    }

    /// The entry at this index, if it is the oldest.
    pub(super) fn pop(&mut self, index: u64) -> Option<InFlight> {
        let entry = self.queue.pop_front_if(|entry| entry.index == index)?;
        self.bytes -= entry.bytes;
        Some(entry)
    }

    /// The store's entry at this index.
    pub(super) fn get(&self, index: u64) -> Option<&Proposal> {
        let first = self.queue.front()?.index;
        let offset = usize::try_from(index.checked_sub(first)?).ok()?;
        self.queue.get(offset)?.proposal.as_ref()
    }

    /// Drops all entries and returns the waiting requests.
    pub(super) fn abort_all(&mut self) -> Vec<RequestId> {
        let mut requests = Vec::new();
        for entry in std::mem::take(self).queue {
            requests.extend(entry.proposal.into_iter().flat_map(|proposal| proposal.waiting));
            requests.extend(entry.refusals.into_iter().map(|(request, _)| request));
        }
        requests
    }
}
