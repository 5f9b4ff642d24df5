//! Least-connections load balancing. Ties prefer local tasks, then go round robin. Tasks that
//! failed recently come last.
//!
//! Preferring local tasks on a tie saves a hop under light load, while many clients still spread
//! over all tasks. Always preferring local tasks would confine a node's clients to that node's tasks. A
//! proxy counts only its own connections: those of its clients, and those that peers send to its
//! tasks.
//!
//! The caller supplies the time. A task removed from the routing table gets no new connections, but
//! is tracked until its last one closes.

use std::net::SocketAddr;

use skep_base::id::{NodeId, TaskId};
use skep_model::protocol::route::Backend;

/// Backoff after a failed dial; doubles up to the maximum.
const BACKOFF_US_MIN: u64 = 250_000;
const BACKOFF_US_MAX: u64 = 4_000_000;

/// A backend's id within one balancer, valid until its last connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BackendSlot(pub(crate) u32);

impl BackendSlot {
    /// The slot of a task that is dialled at its own address, which its successor may borrow. The
    /// high bit separates it from the slots of a balancer.
    pub(super) fn of_task(task: TaskId) -> Self {
        let bytes = task.0.0.to_be_bytes().map(u32::from);
        Self(bytes.iter().fold(0, |hash: u32, byte| hash.wrapping_mul(257) ^ byte) | (1 << 31))
    }
}

/// The backend that a balancer chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Picked {
    pub(crate) slot: BackendSlot,
    pub(crate) task: TaskId,
    pub(crate) addr: SocketAddr,
    /// `None` means this node.
    pub(crate) node: Option<NodeId>,
    /// No other task is left to try.
    pub(crate) last: bool,
}

/// The backends of one published port or service address.
#[derive(Debug, Default)]
pub(super) struct Balancer {
    entries: Vec<Entry>,
    /// Index of the last pick, for round robin.
    cursor: usize,
    next_slot: u32,
}

#[derive(Debug)]
struct Entry {
    slot: BackendSlot,
    backend: Backend,
    active: u32,
    /// Whether the backend is in the routing table.
    listed: bool,
    failures: u32,
    /// The end of the backoff. Until then the backend is only a last resort.
    backoff_until: u64,
}

impl Balancer {
    /// Replaces the backend list. Remaining backends keep their connection counts.
    pub(super) fn update(&mut self, backends: &[Backend]) {
        for entry in &mut self.entries {
            entry.listed = backends.contains(&entry.backend);
        }
        for backend in backends {
            if !self.entries.iter().any(|entry| entry.backend == *backend) {
                let slot = BackendSlot(self.next_slot);
                self.next_slot = self.next_slot.wrapping_add(1);
                self.entries.push(Entry {
                    slot,
                    backend: *backend,
                    active: 0,
                    listed: true,
                    failures: 0,
                    backoff_until: 0,
                });
            }
        }
        self.entries.retain(|entry| entry.listed || entry.active > 0);
    }

    /// Chooses a task that is not among `tried` and counts a connection to it.
    pub(super) fn pick(&mut self, tried: &[BackendSlot], now: u64) -> Option<Picked> {
        let count = self.entries.len();
        let mut candidates = 0;
        let mut best: Option<(usize, (bool, u32, bool))> = None;
        for step in 1..=count {
            let index = (self.cursor + step) % count;
            let entry = &self.entries[index];
            if !entry.listed || tried.contains(&entry.slot) {
                continue;
            }
            candidates += 1;
            let cost = (entry.backoff_until > now, entry.active, entry.backend.node.is_some());
            if best.is_none_or(|(_, least)| cost < least) {
                best = Some((index, cost));
            }
        }
        let (index, _) = best?;
        self.cursor = index;
        let entry = &mut self.entries[index];
        entry.active += 1;
        if entry.failures > 0 {
            // This connection probes for recovery; others avoid the backend until the result is
            // known.
            entry.backoff_until = now + BACKOFF_US_MAX;
        }
        let Backend { task, addr, node } = entry.backend;
        Some(Picked { slot: entry.slot, task, addr, node, last: candidates == 1 })
    }

    /// Counts a connection to a local task that another node chose, if the task accepts new
    /// connections.
    pub(super) fn pick_local(&mut self, task: TaskId) -> Option<Picked> {
        let matches = |entry: &&mut Entry| {
            entry.listed && entry.backend.task == task && entry.backend.node.is_none()
        };
        let entry = self.entries.iter_mut().find(matches)?;
        entry.active += 1;
        let Backend { task, addr, node } = entry.backend;
        Some(Picked { slot: entry.slot, task, addr, node, last: true })
    }

    /// Counts an additional connection to a chosen backend.
    pub(super) fn add_connection(&mut self, slot: BackendSlot) {
        if let Some(entry) = self.entry(slot) {
            entry.active += 1;
        }
    }

    /// Records a successful dial, which clears the backoff.
    pub(super) fn record_success(&mut self, slot: BackendSlot) {
        if let Some(entry) = self.entry(slot) {
            (entry.failures, entry.backoff_until) = (0, 0);
        }
    }

    /// Records a failed dial: starts the backoff and releases the counted connection.
    pub(super) fn record_failure(&mut self, slot: BackendSlot, now: u64) {
        if let Some(entry) = self.entry(slot) {
            let backoff = (BACKOFF_US_MIN << entry.failures.min(8)).min(BACKOFF_US_MAX);
            entry.failures = entry.failures.saturating_add(1);
            entry.backoff_until = now + backoff;
        }
        self.release(slot);
    }

    /// Releases a counted connection.
    pub(super) fn release(&mut self, slot: BackendSlot) {
        let Some(index) = self.entries.iter().position(|entry| entry.slot == slot) else { return };
        let entry = &mut self.entries[index];
        entry.active = entry.active.saturating_sub(1);
        if !entry.listed && entry.active == 0 {
            self.entries.remove(index);
        }
    }

    /// Whether any backend is in the routing table.
    pub(super) fn has_backends(&self) -> bool {
        self.entries.iter().any(|entry| entry.listed)
    }

    /// Whether the backend accepts new connections.
    pub(super) fn is_listed(&self, slot: BackendSlot) -> bool {
        self.entries.iter().any(|entry| entry.slot == slot && entry.listed)
    }

    /// Whether new connections may go to this task.
    pub(super) fn lists_task(&self, task: TaskId) -> bool {
        self.entries.iter().any(|entry| entry.backend.task == task && entry.listed)
    }

    fn entry(&mut self, slot: BackendSlot) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.slot == slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backends(tasks: &[u16]) -> Vec<Backend> {
        let backend = |t: &u16| Backend {
            task: TaskId::new(u128::from(*t)),
            addr: SocketAddr::from(([10, 0, 0, 2], *t)),
            node: None,
        };
        tasks.iter().map(backend).collect()
    }

    fn balancer(tasks: &[u16]) -> Balancer {
        let mut balancer = Balancer::default();
        balancer.update(&backends(tasks));
        balancer
    }

    fn ports(balancer: &mut Balancer, count: usize) -> Vec<u16> {
        (0..count).map(|_| balancer.pick(&[], 0).unwrap().addr.port()).collect()
    }

    #[test]
    fn picks_least_connections_then_round_robin() {
        let mut b = balancer(&[1, 2, 3]);
        let mut seen = ports(&mut b, 6);
        seen.sort_unstable();
        assert_eq!(seen, [1, 1, 2, 2, 3, 3]);
        let two = b.entries[1].slot;
        b.release(two);
        assert_eq!(b.pick(&[], 0).unwrap().slot, two);
    }

    #[test]
    fn removed_backend_is_tracked_but_not_picked() {
        let mut b = balancer(&[1, 2]);
        let Picked { slot: first, addr, last, .. } = b.pick(&[], 0).unwrap();
        assert!(!last);
        let other = if addr.port() == 1 { 2 } else { 1 };
        b.update(&backends(&[other]));
        assert!(!b.is_listed(first));
        assert!(ports(&mut b, 5).iter().all(|port| *port == other));
        assert_eq!(b.entries.len(), 2);
        b.update(&backends(&[1, 2]));
        assert!(b.is_listed(first));
        b.update(&backends(&[other]));
        b.release(first);
        assert_eq!(b.entries.len(), 1);
    }

    #[test]
    fn failed_backend_comes_last_until_a_probe_succeeds() {
        let mut b = balancer(&[1, 2]);
        let bad = b.pick(&[], 0).unwrap().slot;
        b.record_failure(bad, 0);
        let Picked { slot: good, last, .. } = b.pick(&[bad], 0).unwrap();
        assert!(last);
        assert_ne!(bad, good);
        for _ in 0..3 {
            assert_eq!(b.pick(&[], 1).unwrap().slot, good, "the failed backend is backed off");
        }
        assert_eq!(b.pick(&[good], 1).unwrap().slot, bad, "it is the last resort");
        b.release(bad);
        b.record_failure(bad, 1);
        let later = 1 + 2 * BACKOFF_US_MIN;
        assert_eq!(b.pick(&[], later).unwrap().slot, bad, "one connection probes it");
        assert_eq!(b.pick(&[], later).unwrap().slot, good, "others avoid it during the probe");
        b.record_success(bad);
        assert_eq!(b.pick(&[], later).unwrap().slot, bad);
    }

    #[test]
    fn none_is_left_when_all_were_tried() {
        let mut b = balancer(&[1, 2]);
        let one = b.pick(&[], 0).unwrap().slot;
        let two = b.pick(&[one], 0).unwrap().slot;
        assert_eq!(b.pick(&[one, two], 0), None);
        assert_eq!(balancer(&[]).pick(&[], 0), None);
    }
}
