//! The ordered map.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{self, Bound, RangeBounds, RangeFull};
use std::{fmt, mem, vec};

use super::entry::{Entry, VacantEntry};
use super::index::{Index, Position};
use super::iter::{IntoKeys, Iter, IterMut, Keys, Values, ValuesMut};

/// An ordered map with the interface of [`std::collections::BTreeMap`].
#[derive(Clone)]
pub struct BTreeMap<K, V> {
    pub(super) entries: Vec<(K, V)>,
    pub(super) index: Index,
}

impl<K, V> BTreeMap<K, V> {
    pub const fn new() -> Self {
        Self { entries: Vec::new(), index: Index::SORTED }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.index.slots(0..self.len()), &self.entries)
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.index.slots(0..self.len()), &self.entries)
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.index.slots(0..self.len()), &self.entries)
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(self.sorted().iter_mut())
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.sorted().iter_mut())
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Is compiled once per map type rather than once per closure.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.sorted().retain_mut(|(key, value)| keep(key, value));
        self.shrink();
    }

    pub fn extract_if(
        &mut self,
        all: RangeFull,
        mut extract: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        self.sorted().extract_if(all, move |(key, value)| extract(key, value))
    }

    fn sorted(&mut self) -> &mut Vec<(K, V)> {
        self.index.sort(&mut |a, b| self.entries.swap(a, b));
        &mut self.entries
    }

    pub(super) fn insert_at(&mut self, rank: usize, key: K, value: V) -> &mut V {
        let slot = self.index.insert(self.len(), rank);
        self.entries.insert(slot, (key, value));
        &mut self.entries[slot].1
    }

    /// Frees memory once three quarters of the capacity are unused.
    fn shrink(&mut self) {
        let needed = self.len() + 1;
        if self.entries.capacity() / 4 > needed {
            self.entries.shrink_to(2 * needed);
        }
    }
}

impl<K: Ord, V> BTreeMap<K, V> {
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, usize>
    where
        K: Borrow<Q>,
    {
        let entries = self.entries.as_slice();
        self.index.search(entries.len(), &move |slot| entries[slot].0.borrow().cmp(key))
    }

    /// The number of keys less than `key`, or less than or equal to it if `inclusive`.
    fn rank<Q: Ord + ?Sized>(&self, key: &Q, inclusive: bool) -> usize
    where
        K: Borrow<Q>,
    {
        match self.search(key) {
            Ok(found) => found.rank + usize::from(inclusive),
            Err(rank) => rank,
        }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.entries[self.search(key).ok()?.slot].1)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (key, value) = &self.entries[self.search(key).ok()?.slot];
        Some((key, value))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let slot = self.search(key).ok()?.slot;
        Some(&mut self.entries[slot].1)
    }

    pub fn range<Q: Ord + ?Sized>(&self, range: impl RangeBounds<Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let start = match range.start_bound() {
            Bound::Included(key) => self.rank(key, false),
            Bound::Excluded(key) => self.rank(key, true),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(key) => self.rank(key, true),
            Bound::Excluded(key) => self.rank(key, false),
            Bound::Unbounded => self.len(),
        };
        Iter(self.index.slots(start..end), &self.entries)
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok(found) => Entry::Occupied(&mut self.entries[found.slot].1),
            Err(rank) => Entry::Vacant(VacantEntry { map: self, key, rank }),
        }
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(found) => Some(mem::replace(&mut self.entries[found.slot].1, value)),
            Err(rank) => {
                self.insert_at(rank, key, value);
                None
            }
        }
    }

    pub fn append(&mut self, other: &mut Self) {
        self.extend(mem::take(other));
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_at(self.search(key).ok()?).1)
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_at(self.search(key).ok()?))
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let slot = self.index.slots(0..self.len()).next()?;
        Some(self.remove_at(Position { rank: 0, slot }))
    }

    /// Takes O(n).
    pub fn split_off(&mut self, key: &K) -> Self {
        let rank = self.rank(key, false);
        Self { entries: self.sorted().split_off(rank), index: Index::SORTED }
    }

    fn remove_at(&mut self, position: Position) -> (K, V) {
        self.shrink();
        let len = self.len();
        if self.index.can_shift(len, position.rank) {
            return self.entries.remove(position.slot);
        }
        let last_rank = self.rank(&self.entries[len - 1].0, false);
        self.index.swap_remove(len, position, last_rank);
        self.entries.swap_remove(position.slot)
    }
}

impl<K, V> Default for BTreeMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for BTreeMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for BTreeMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().zip(other).all(|(a, b)| a == b)
    }
}

impl<K: Eq, V: Eq> Eq for BTreeMap<K, V> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for BTreeMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for BTreeMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> ops::Index<&Q> for BTreeMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry found for key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for BTreeMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for BTreeMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for BTreeMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for BTreeMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(mut self) -> Self::IntoIter {
        self.sorted();
        self.entries.into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a BTreeMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut BTreeMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
