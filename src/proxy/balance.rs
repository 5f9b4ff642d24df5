//! Least-connections load balancing. Ties prefer local tasks, then go round robin. Tasks that
//! failed recently come last.
//!
//! The caller supplies the time. A task removed from the routing table gets no new connections, but
//! is tracked until its last one closes.

use std::net::SocketAddr;

use crate::base::id::{NodeId, TaskId};
use crate::model::protocol::route::Backend;

/// Backoff after a failed dial; doubles up to the maximum.
const REST_US_MIN: u64 = 250_000;
const REST_US_MAX: u64 = 4_000_000;

/// A backend's id within one listener, valid until its last connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BackendSlot(pub(super) u32);

/// A task that was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Picked {
    pub(super) place: BackendSlot,
    pub(super) task: TaskId,
    pub(super) addr: SocketAddr,
    /// `None` means this node.
    pub(super) node: Option<NodeId>,
    /// No other task is left to try.
    pub(super) last: bool,
}

/// The tasks of one listener.
#[derive(Debug, Default)]
pub(super) struct Balance {
    seats: Vec<Seat>,
    /// Index of the last pick, for round robin.
    cursor: usize,
    next_place: u32,
}

#[derive(Debug)]
struct Seat {
    place: BackendSlot,
    backend: Backend,
    active: u32,
    /// Whether the backend is in the routing table.
    listed: bool,
    failures: u32,
    /// The end of the backoff. Until then the backend is only a last resort.
    rests_until: u64,
}

impl Balance {
    /// Replaces the backend list. Remaining backends keep their connection counts.
    pub(super) fn update(&mut self, backends: &[Backend]) {
        for seat in &mut self.seats {
            seat.listed = backends.contains(&seat.backend);
        }
        for backend in backends {
            if !self.seats.iter().any(|seat| seat.backend == *backend) {
                let place = BackendSlot(self.next_place);
                self.next_place = self.next_place.wrapping_add(1);
                self.seats.push(Seat {
                    place,
                    backend: *backend,
                    active: 0,
                    listed: true,
                    failures: 0,
                    rests_until: 0,
                });
            }
        }
        self.seats.retain(|seat| seat.listed || seat.active > 0);
    }

    /// Chooses a task that is not among `tried` and counts a connection to it.
    pub(super) fn pick(&mut self, tried: &[BackendSlot], now: u64) -> Option<Picked> {
        let count = self.seats.len();
        let mut open = 0;
        let mut best: Option<(usize, (bool, u32, bool))> = None;
        for step in 1..=count {
            let at = (self.cursor + step) % count;
            let seat = &self.seats[at];
            if !seat.listed || tried.contains(&seat.place) {
                continue;
            }
            open += 1;
            let cost = (seat.rests_until > now, seat.active, seat.backend.node.is_some());
            if best.is_none_or(|(_, least)| cost < least) {
                best = Some((at, cost));
            }
        }
        let (at, _) = best?;
        self.cursor = at;
        let seat = &mut self.seats[at];
        seat.active += 1;
        if seat.failures > 0 {
            // This connection probes for recovery; others avoid the backend until the result is
            // known.
            seat.rests_until = now + REST_US_MAX;
        }
        let Backend { task, addr, node } = seat.backend;
        Some(Picked { place: seat.place, task, addr, node, last: open == 1 })
    }

    /// Counts a connection to a local task that another node chose, if the task accepts new
    /// connections.
    pub(super) fn take(&mut self, task: TaskId) -> Option<Picked> {
        let is_it = |seat: &&mut Seat| {
            seat.listed && seat.backend.task == task && seat.backend.node.is_none()
        };
        let seat = self.seats.iter_mut().find(is_it)?;
        seat.active += 1;
        let Backend { task, addr, node } = seat.backend;
        Some(Picked { place: seat.place, task, addr, node, last: true })
    }

    /// Counts an additional connection to a chosen backend.
    pub(super) fn share(&mut self, place: BackendSlot) {
        if let Some(seat) = self.seat(place) {
            seat.active += 1;
        }
    }

    /// Records a successful dial, which clears the backoff.
    pub(super) fn answered(&mut self, place: BackendSlot) {
        if let Some(seat) = self.seat(place) {
            (seat.failures, seat.rests_until) = (0, 0);
        }
    }

    /// Records a failed dial: starts the backoff and releases the counted connection.
    pub(super) fn failed(&mut self, place: BackendSlot, now: u64) {
        if let Some(seat) = self.seat(place) {
            let rest = (REST_US_MIN << seat.failures.min(8)).min(REST_US_MAX);
            seat.failures = seat.failures.saturating_add(1);
            seat.rests_until = now + rest;
        }
        self.ended(place);
    }

    /// Releases a counted connection.
    pub(super) fn ended(&mut self, place: BackendSlot) {
        let Some(at) = self.seats.iter().position(|seat| seat.place == place) else { return };
        let seat = &mut self.seats[at];
        seat.active = seat.active.saturating_sub(1);
        if !seat.listed && seat.active == 0 {
            self.seats.remove(at);
        }
    }

    /// Whether the backend accepts new connections.
    pub(super) fn is_listed(&self, place: BackendSlot) -> bool {
        self.seats.iter().any(|seat| seat.place == place && seat.listed)
    }

    /// Whether new connections may go to this task.
    pub(super) fn lists(&self, task: TaskId) -> bool {
        self.seats.iter().any(|seat| seat.backend.task == task && seat.listed)
    }

    fn seat(&mut self, place: BackendSlot) -> Option<&mut Seat> {
        self.seats.iter_mut().find(|seat| seat.place == place)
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

    fn balance(tasks: &[u16]) -> Balance {
        let mut balance = Balance::default();
        balance.update(&backends(tasks));
        balance
    }

    fn ports(balance: &mut Balance, count: usize) -> Vec<u16> {
        (0..count).map(|_| balance.pick(&[], 0).unwrap().addr.port()).collect()
    }

    #[test]
    fn picks_least_connections_then_round_robin() {
        let mut b = balance(&[1, 2, 3]);
        let mut seen = ports(&mut b, 6);
        seen.sort_unstable();
        assert_eq!(seen, [1, 1, 2, 2, 3, 3]);
        let two = b.seats[1].place;
        b.ended(two);
        assert_eq!(b.pick(&[], 0).unwrap().place, two);
    }

    #[test]
    fn removed_backend_is_tracked_but_not_picked() {
        let mut b = balance(&[1, 2]);
        let Picked { place: first, addr, last, .. } = b.pick(&[], 0).unwrap();
        assert!(!last);
        let other = if addr.port() == 1 { 2 } else { 1 };
        b.update(&backends(&[other]));
        assert!(!b.is_listed(first));
        assert!(ports(&mut b, 5).iter().all(|port| *port == other));
        assert_eq!(b.seats.len(), 2);
        b.update(&backends(&[1, 2]));
        assert!(b.is_listed(first));
        b.update(&backends(&[other]));
        b.ended(first);
        assert_eq!(b.seats.len(), 1);
    }

    #[test]
    fn failed_backend_comes_last_until_a_probe_succeeds() {
        let mut b = balance(&[1, 2]);
        let bad = b.pick(&[], 0).unwrap().place;
        b.failed(bad, 0);
        let Picked { place: good, last, .. } = b.pick(&[bad], 0).unwrap();
        assert!(last);
        assert_ne!(bad, good);
        for _ in 0..3 {
            assert_eq!(b.pick(&[], 1).unwrap().place, good, "it rests");
        }
        assert_eq!(b.pick(&[good], 1).unwrap().place, bad, "nobody else is left");
        b.ended(bad);
        b.failed(bad, 1);
        let later = 1 + 2 * REST_US_MIN;
        assert_eq!(b.pick(&[], later).unwrap().place, bad, "one finds out");
        assert_eq!(b.pick(&[], later).unwrap().place, good, "the others wait");
        b.answered(bad);
        assert_eq!(b.pick(&[], later).unwrap().place, bad);
    }

    #[test]
    fn none_is_left_when_all_were_tried() {
        let mut b = balance(&[1, 2]);
        let one = b.pick(&[], 0).unwrap().place;
        let two = b.pick(&[one], 0).unwrap().place;
        assert_eq!(b.pick(&[one, two], 0), None);
        assert_eq!(balance(&[]).pick(&[], 0), None);
    }
}
