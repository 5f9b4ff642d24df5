//! A set of the blocks of one file. It takes at most 8 KiB for each GiB.

use std::ops::Range;

use crate::rounds::blocks;

#[derive(Clone, Debug, Default)]
pub(crate) struct BlockSet(Vec<u32>);

impl BlockSet {
    pub(crate) fn insert(&mut self, block: u32) {
        let at = block as usize / 32;
        self.0.resize(self.0.len().max(at + 1), 0);
        self.0[at] |= 1 << (block % 32);
    }

    /// Inserts every block that holds one of these bytes.
    pub(super) fn insert_bytes(&mut self, bytes: Range<u64>) {
        if !bytes.is_empty() {
            (blocks::containing(bytes.start)..blocks::count(bytes.end))
                .for_each(|it| self.insert(it));
        }
    }

    pub(super) fn insert_all(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    pub(super) fn remove_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
    }

    pub(crate) fn contains(&self, block: u32) -> bool {
        self.0.get(block as usize / 32).is_some_and(|it| it & (1 << (block % 32)) != 0)
    }

    pub(super) fn count(&self) -> u32 {
        self.0.iter().map(|it| it.count_ones()).sum()
    }

    /// The first member from this block on.
    pub(crate) fn next(&self, mut block: u32) -> Option<u32> {
        loop {
            match self.0.get(block as usize / 32)? >> (block % 32) {
                0 => block = (block | 31) + 1,
                word => return Some(block + word.trailing_zeros()),
            }
        }
    }
}
