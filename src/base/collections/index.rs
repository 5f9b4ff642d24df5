//! A counted B+ tree that maps an entry's rank (its position in key order) to its slot (its
//! position in the map's `Vec`). It sees keys only through a comparison callback.

use std::cmp::Ordering;
use std::mem;
use std::ops::Range;

/// The most slots in a leaf or children in a branch.
const MAX_WIDTH: usize = 32;
const MIN_WIDTH: usize = MAX_WIDTH / 4;

/// The most entries that a sorted map shifts to avoid building a tree.
const MAX_SHIFT: usize = 16;

/// Compares the key in a slot with the key being searched for.
type Compare<'a> = &'a dyn Fn(usize) -> Ordering;

#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) rank: usize,
    pub(super) slot: usize,
}

/// Has no tree while the entries are sorted. Each `len` argument is the map's current length.
#[derive(Clone, Debug)]
pub(super) struct Index(Option<Box<Node>>);

impl Index {
    pub(super) const SORTED: Self = Self(None);

    /// Returns the position of a key, or the rank at which to insert it.
    pub(super) fn search(&self, len: usize, compare: Compare<'_>) -> Result<Position, usize> {
        let Some(mut node) = self.0.as_deref() else {
            return binary_search(0..len, compare).map(|rank| Position { rank, slot: rank });
        };
        let mut offset = 0;
        while !node.children.is_empty() {
            let found = binary_search(1..node.width(), |at| compare(node.children[at].first));
            node = &node.children[found.unwrap_or_else(|next| next - 1)];
            offset += node.offset;
        }
        match binary_search(0..node.len, |at| compare(node.slots[at])) {
            Ok(at) => Ok(Position { rank: offset + at, slot: node.slots[at] }),
            Err(at) => Err(offset + at),
        }
    }

    /// Returns the slot at which the map must insert the new entry.
    pub(super) fn insert(&mut self, len: usize, rank: usize) -> usize {
        if self.can_shift(len, rank) {
            return rank;
        }
        self.edit(len, rank, &|slots, at| slots.insert(at, len));
        len
    }

    /// Whether the map can insert or remove at `rank` by shifting the entries after it.
    pub(super) fn can_shift(&self, len: usize, rank: usize) -> bool {
        self.0.is_none() && len - rank <= MAX_SHIFT
    }

    /// Records a `Vec::swap_remove`. `last_rank` is the rank of the entry in the last slot.
    pub(super) fn swap_remove(&mut self, len: usize, removed: Position, last_rank: usize) {
        self.edit(len, last_rank, &|slots, at| slots[at] = removed.slot);
        self.edit(len, removed.rank, &|slots, at| {
            slots.remove(at);
        });
    }

    /// Sorts the entries with at most `len` swaps, and drops the tree.
    pub(super) fn sort(&mut self, swap: &mut dyn FnMut(usize, usize)) {
        let Some(root) = &self.0 else { return };
        let mut sources: Vec<usize> = self.slots(0..root.len).collect();
        for start in 0..sources.len() {
            // Follows one cycle of the permutation.
            let mut at = start;
            while sources[at] != start {
                let source = mem::replace(&mut sources[at], at);
                swap(at, source);
                at = source;
            }
            sources[at] = at;
        }
        self.0 = None;
    }

    pub(super) fn slots(&self, ranks: Range<usize>) -> Slots<'_> {
        Slots { root: self.0.as_deref(), ranks, leaf: &[] }
    }

    fn edit(&mut self, len: usize, rank: usize, change: &dyn Fn(&mut Vec<usize>, usize)) {
        let root = self.0.get_or_insert_with(|| Box::new(Node::sorted(0..len)));
        root.edit(rank, change);
        if root.width() > MAX_WIDTH {
            let right = root.split();
            **root = Node::new(Vec::new(), vec![mem::take(root), right]);
        } else if root.children.len() == 1 {
            **root = root.children.remove(0);
        } else if root.len == 0 {
            self.0 = None;
        }
    }
}

fn binary_search(
    mut range: Range<usize>,
    compare: impl Fn(usize) -> Ordering,
) -> Result<usize, usize> {
    while range.start < range.end {
        let middle = range.start.midpoint(range.end);
        match compare(middle) {
            Ordering::Less => range.start = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => range.end = middle,
        }
    }
    Err(range.start)
}

/// A leaf has only `slots` and a branch only `children`. All leaves have the same depth.
#[derive(Clone, Debug, Default)]
struct Node {
    slots: Vec<usize>,
    children: Vec<Node>,
    /// The slot of the smallest key in this subtree.
    first: usize,
    /// The number of slots in this subtree.
    len: usize,
    /// The number of slots below the siblings to the left.
    offset: usize,
}

impl Node {
    fn new(slots: Vec<usize>, children: Vec<Self>) -> Self {
        let mut node = Self { slots, children, first: 0, len: 0, offset: 0 };
        node.recount();
        node
    }

    /// Builds the tree of sorted entries, level by level from the leaves.
    fn sorted(mut slots: Range<usize>) -> Self {
        let mut level: Vec<Self> = even_widths(slots.len())
            .map(|width| Self::new(slots.by_ref().take(width).collect(), Vec::new()))
            .collect();
        while level.len() > 1 {
            let mut nodes = level.into_iter();
            level = even_widths(nodes.len())
                .map(|width| Self::new(Vec::new(), nodes.by_ref().take(width).collect()))
                .collect();
        }
        level.pop().unwrap_or_default()
    }

    fn width(&self) -> usize {
        self.slots.len() + self.children.len()
    }

    fn recount(&mut self) {
        self.len = self.slots.len();
        for child in &mut self.children {
            child.offset = self.len;
            self.len += child.len;
        }
        self.first = match self.children.first() {
            Some(child) => child.first,
            None => self.slots.first().copied().unwrap_or(0),
        };
    }

    /// Which child contains `rank`, or `None` in a leaf.
    fn child_at(&self, rank: usize) -> Option<usize> {
        self.children.partition_point(|child| child.offset <= rank).checked_sub(1)
    }

    /// The slots from `rank` to the end of its leaf.
    fn leaf_from(&self, rank: usize) -> &[usize] {
        match self.child_at(rank) {
            Some(at) => self.children[at].leaf_from(rank - self.children[at].offset),
            None => &self.slots[rank..],
        }
    }

    /// Applies `change` to the leaf that contains `rank`, and rebalances the path to it.
    fn edit(&mut self, rank: usize, change: &dyn Fn(&mut Vec<usize>, usize)) {
        if let Some(at) = self.child_at(rank) {
            let child = &mut self.children[at];
            child.edit(rank - child.offset, change);
            self.rebalance(at);
        } else {
            change(&mut self.slots, rank);
        }
        self.recount();
    }

    fn rebalance(&mut self, mut at: usize) {
        if self.children[at].width() < MIN_WIDTH {
            at = at.saturating_sub(1);
            let mut right = self.children.remove(at + 1);
            let left = &mut self.children[at];
            left.slots.append(&mut right.slots);
            left.children.append(&mut right.children);
            left.recount();
        }
        if self.children[at].width() > MAX_WIDTH {
            let right = self.children[at].split();
            self.children.insert(at + 1, right);
        }
    }

    /// Splits off the right half.
    fn split(&mut self) -> Self {
        let slots = self.slots.split_off(self.slots.len() / 2);
        let children = self.children.split_off(self.children.len() / 2);
        self.slots.shrink_to(MAX_WIDTH);
        self.recount();
        Self::new(slots, children)
    }
}

/// Divides `len` items evenly among as few nodes as possible.
fn even_widths(len: usize) -> impl Iterator<Item = usize> {
    let nodes = len.div_ceil(MAX_WIDTH);
    (0..nodes).map(move |node| (len + node) / nodes)
}

/// Iterates over the slots of a range of ranks.
#[derive(Clone, Debug)]
pub(super) struct Slots<'a> {
    root: Option<&'a Node>,
    ranks: Range<usize>,
    /// The rest of the current leaf.
    leaf: &'a [usize],
}

impl Iterator for Slots<'_> {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        let rank = self.ranks.next()?;
        let Some(root) = self.root else { return Some(rank) };
        if self.leaf.is_empty() {
            self.leaf = root.leaf_from(rank);
        }
        self.leaf.split_off_first().copied()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl DoubleEndedIterator for Slots<'_> {
    fn next_back(&mut self) -> Option<usize> {
        let rank = self.ranks.next_back()?;
        Some(self.root.map_or(rank, |root| root.leaf_from(rank)[0]))
    }
}

#[cfg(test)]
impl Index {
    /// Asserts that the tree is balanced, and returns its height.
    pub(super) fn checked_height(&self) -> usize {
        fn height(node: &Node, min_width: usize) -> usize {
            assert!((min_width..=MAX_WIDTH).contains(&node.width()));
            let mut heights = node.children.iter().map(|child| height(child, MIN_WIDTH));
            let first = heights.next().unwrap_or(0);
            assert!(heights.all(|height| height == first));
            first + 1
        }
        self.0.as_ref().map_or(0, |root| height(root, 1))
    }
}
