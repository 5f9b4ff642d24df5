//! The simulation's event queue, ordered by time and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use skep_base::time::Time;

struct Queued<E> {
    at: Time,
    sequence: u64,
    event: E,
}

impl<E> PartialEq for Queued<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}
impl<E> Eq for Queued<E> {}
impl<E> PartialOrd for Queued<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for Queued<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

/// Pending events.
pub(crate) struct Queue<E> {
    heap: BinaryHeap<Reverse<Queued<E>>>,
    sequence: u64,
}

impl<E> Queue<E> {
    pub(crate) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), sequence: 0 }
    }

    pub(crate) fn push(&mut self, at: Time, event: E) {
        self.sequence += 1;
        self.heap.push(Reverse(Queued { at, sequence: self.sequence, event }));
    }

    pub(crate) fn next_at(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse(queued)| queued.at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, E)> {
        self.heap.pop().map(|Reverse(queued)| (queued.at, queued.event))
    }

    /// Removes and returns all events that match `predicate`, in order.
    pub(crate) fn take_matching(&mut self, predicate: impl Fn(&E) -> bool) -> Vec<(Time, E)> {
        let mut all = std::mem::take(&mut self.heap).into_sorted_vec();
        // Sorted by `Reverse`: the last one comes first.
        all.reverse();
        let mut taken = Vec::new();
        for Reverse(queued) in all {
            if predicate(&queued.event) {
                taken.push((queued.at, queued.event));
            } else {
                self.heap.push(Reverse(queued));
            }
        }
        taken
    }
}
