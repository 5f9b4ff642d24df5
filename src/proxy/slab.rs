//! A generational slab and an intrusive timer queue for connections and sessions.
//!
//! A [`Slab`] reuses slots, and a [`Key`] includes a generation, so an event for a removed entry
//! finds nothing. A [`TimerQueue`] links entries of one slab in deadline order, which gives timers
//! without allocation or search.

/// No entry.
const NONE: u32 = u32::MAX;

/// An empty slab frees its memory if it has more slots than this.
const RETAINED_SLOTS_MAX: usize = 64;

/// Identifies one entry until it is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) index: u32,
    pub(super) generation: u32,
}

/// Entries by key.
#[derive(Debug)]
pub(super) struct Slab<T> {
    entries: Vec<Entry<T>>,
    free: u32,
    len: usize,
    /// Shared by all slots, so that old keys stay stale after the memory is freed.
    generation: u32,
}

#[derive(Debug)]
struct Entry<T> {
    generation: u32,
    next_free: u32,
    value: Option<T>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), free: NONE, len: 0, generation: 0 }
    }
}

impl<T> Slab<T> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn insert(&mut self, value: T) -> Key {
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        self.len += 1;
        if self.free == NONE {
            let index = u32::try_from(self.entries.len()).unwrap_or(NONE);
            self.entries.push(Entry { generation, next_free: NONE, value: Some(value) });
            return Key { index, generation };
        }
        let index = self.free;
        let entry = &mut self.entries[index as usize];
        self.free = entry.next_free;
        (entry.generation, entry.value) = (generation, Some(value));
        Key { index, generation }
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<T> {
        let entry = self.entries.get_mut(key.index as usize)?;
        if entry.generation != key.generation {
            return None;
        }
        let value = entry.value.take()?;
        entry.next_free = self.free;
        self.free = key.index;
        self.len -= 1;
        if self.len == 0 && self.entries.len() > RETAINED_SLOTS_MAX {
            self.entries = Vec::new();
            self.free = NONE;
        }
        Some(value)
    }

    pub(super) fn get(&self, key: Key) -> Option<&T> {
        let entry = self.entries.get(key.index as usize)?;
        if entry.generation == key.generation { entry.value.as_ref() } else { None }
    }

    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut T> {
        let entry = self.entries.get_mut(key.index as usize)?;
        if entry.generation == key.generation { entry.value.as_mut() } else { None }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, &T)> {
        (0u32..).zip(&self.entries).filter_map(|(index, entry)| {
            let key = Key { index, generation: entry.generation };
            entry.value.as_ref().map(|value| (key, value))
        })
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.iter().map(|(key, _)| key).collect()
    }

    fn get_by_index(&mut self, index: u32) -> Option<&mut T> {
        self.entries.get_mut(index as usize)?.value.as_mut()
    }
}

/// An entry's intrusive list node.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueNode {
    prev: u32,
    next: u32,
    key: Key,
    /// The deadline, in microseconds.
    deadline: u64,
    queued: bool,
}

impl QueueNode {
    pub(super) const fn new() -> Self {
        let key = Key { index: NONE, generation: 0 };
        Self { prev: NONE, next: NONE, key, deadline: 0, queued: false }
    }
}

/// An entry that can be in a [`TimerQueue`].
pub(super) trait Queued {
    fn queue_node(&mut self) -> &mut QueueNode;
}

/// An intrusive list of entries in deadline order.
#[derive(Debug)]
pub(super) struct TimerQueue {
    first: u32,
    last: u32,
}

impl Default for TimerQueue {
    fn default() -> Self {
        Self { first: NONE, last: NONE }
    }
}

impl TimerQueue {
    /// Appends an entry that is in no queue. `deadline` must not be before the last entry's
    /// deadline.
    pub(super) fn push<T: Queued>(&mut self, slab: &mut Slab<T>, key: Key, deadline: u64) {
        let last = self.last;
        let Some(value) = slab.get_mut(key) else { return };
        debug_assert!(!value.queue_node().queued, "entry is already queued");
        *value.queue_node() = QueueNode { prev: last, next: NONE, key, deadline, queued: true };
        match slab.get_by_index(last) {
            Some(value) => value.queue_node().next = key.index,
            None => self.first = key.index,
        }
        self.last = key.index;
    }

    /// Unlinks an entry, which must be in this queue or in none.
    pub(super) fn remove<T: Queued>(&mut self, slab: &mut Slab<T>, key: Key) {
        let Some(value) = slab.get_mut(key) else { return };
        let node = *value.queue_node();
        if !node.queued {
            return;
        }
        value.queue_node().queued = false;
        match slab.get_by_index(node.prev) {
            Some(value) => value.queue_node().next = node.next,
            None => self.first = node.next,
        }
        match slab.get_by_index(node.next) {
            Some(value) => value.queue_node().prev = node.prev,
            None => self.last = node.prev,
        }
    }

    /// The first entry and its deadline.
    pub(super) fn first<T: Queued>(&self, slab: &mut Slab<T>) -> Option<(Key, u64)> {
        let node = *slab.get_by_index(self.first)?.queue_node();
        node.queued.then_some((node.key, node.deadline))
    }

    /// The earliest deadline.
    pub(super) fn next_deadline<T: Queued>(&self, slab: &mut Slab<T>) -> Option<u64> {
        self.first(slab).map(|(_, deadline)| deadline)
    }

    /// Pops the first entry if its deadline has passed.
    pub(super) fn pop_expired<T: Queued>(&mut self, slab: &mut Slab<T>, now: u64) -> Option<Key> {
        let Some((key, deadline)) = self.first(slab) else {
            // The queue is empty, or its head left the slab without being unlinked. Drop the list
            // rather than let the caller loop forever.
            *self = Self::default();
            return None;
        };
        if deadline > now {
            return None;
        }
        self.remove(slab, key);
        Some(key)
    }
}

/// The earlier of two optional deadlines.
pub(super) fn earliest(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::{Index, IndexMut};

    use super::*;

    /// For the tests of all components. Panics on a stale key.
    impl<T> Index<Key> for Slab<T> {
        type Output = T;
        fn index(&self, key: Key) -> &T {
            self.get(key).unwrap()
        }
    }

    impl<T> IndexMut<Key> for Slab<T> {
        fn index_mut(&mut self, key: Key) -> &mut T {
            self.get_mut(key).unwrap()
        }
    }

    #[derive(Debug)]
    struct Item(u32, QueueNode);

    impl Queued for Item {
        fn queue_node(&mut self) -> &mut QueueNode {
            &mut self.1
        }
    }

    #[test]
    fn key_is_stale_after_removal() {
        let mut slab = Slab::default();
        let first = slab.insert('a');
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert('b');
        assert_eq!(second.index, first.index);
        assert_eq!((slab.get(first), slab.get(second)), (None, Some(&'b')));
        assert_eq!(slab.remove(first), None);
        assert_eq!(slab.len(), 1);
    }

    #[test]
    fn empty_slab_frees_memory_and_old_keys_stay_stale() {
        let mut slab = Slab::default();
        let keys: Vec<Key> = (0..1_000).map(|n| slab.insert(n)).collect();
        for key in &keys {
            slab.remove(*key);
        }
        assert_eq!(slab.entries.capacity(), 0);
        slab.insert(7);
        assert!(keys.iter().all(|key| slab.get(*key).is_none()));
    }

    #[test]
    fn queue_recovers_from_a_dangling_head() {
        let mut slab = Slab::default();
        let mut queue = TimerQueue::default();
        let removed = slab.insert(Item(0, QueueNode::new()));
        queue.push(&mut slab, removed, 10);
        slab.remove(removed);
        let next = slab.insert(Item(1, QueueNode::new()));
        assert_eq!(next.index, removed.index);
        assert_eq!(queue.pop_expired(&mut slab, 20), None);
        queue.push(&mut slab, next, 30);
        assert_eq!(queue.pop_expired(&mut slab, 30), Some(next));
        assert_eq!(queue.pop_expired(&mut slab, 30), None);
    }

    #[test]
    fn queue_keeps_its_order_after_removals() {
        let mut slab = Slab::default();
        let mut queue = TimerQueue::default();
        let keys: Vec<Key> = (0..6).map(|n| slab.insert(Item(n, QueueNode::new()))).collect();
        for (deadline, key) in (10..).zip(&keys) {
            queue.push(&mut slab, *key, deadline);
        }
        for removed in [0, 3, 5] {
            queue.remove(&mut slab, keys[removed]);
            queue.remove(&mut slab, keys[removed]);
        }
        queue.push(&mut slab, keys[3], 20);
        let mut seen = Vec::new();
        assert_eq!(queue.pop_expired(&mut slab, 10), None);
        while let Some(key) = queue.pop_expired(&mut slab, 20) {
            seen.push(slab[key].0);
        }
        assert_eq!(seen, [1, 2, 4, 3]);
        assert_eq!(queue.first(&mut slab), None);
        queue.push(&mut slab, keys[0], 30);
        assert_eq!(queue.first(&mut slab), Some((keys[0], 30)));
    }
}
