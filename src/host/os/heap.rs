//! The global allocator: the C library's, plus a small cache of freed mid-sized blocks.
//!
//! musl calls mmap and munmap for every such block. Gossip allocates several per message, which was
//! a third of its cost. The cache holds at most [`PLACES`] blocks in each of three size classes. An
//! allocator that retains everything left a manager 6 MiB larger after a brief peak of 900 tasks.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

/// The size classes. An allocation is rounded up to the first that fits.
const SIZES: [usize; 3] = [16 << 10, 32 << 10, 64 << 10];

/// Smaller blocks share pages and are not cached.
const SMALLEST: usize = 8 << 10;

/// Cache slots per size class.
const PLACES: usize = 3;

/// The alignment that the C library guarantees for every block.
const ALIGN_MAX: usize = 8;

/// The allocator.
#[derive(Debug)]
pub struct Heap {
    kept: [[AtomicPtr<u8>; PLACES]; SIZES.len()],
}

impl Heap {
    /// Creates an allocator with an empty cache.
    #[must_use]
    pub const fn new() -> Self {
        Self { kept: [const { [const { AtomicPtr::new(ptr::null_mut()) }; PLACES] }; SIZES.len()] }
    }

    /// The cache slots for `layout` and its rounded-up layout, if it is cacheable.
    fn places(&self, layout: Layout) -> Option<(&[AtomicPtr<u8>; PLACES], Layout)> {
        if layout.size() <= SMALLEST || layout.align() > ALIGN_MAX {
            return None;
        }
        let at = SIZES.iter().position(|size| layout.size() <= *size)?;
        let whole = Layout::from_size_align(SIZES[at], ALIGN_MAX).ok()?;
        Some((&self.kept[at], whole))
    }
}

impl Default for Heap {
    fn default() -> Self {
        Self::new()
    }
}

fn take(places: &[AtomicPtr<u8>; PLACES]) -> Option<*mut u8> {
    // The swap gives the caller exclusive ownership.
    let taken = |place: &AtomicPtr<u8>| place.swap(ptr::null_mut(), Ordering::Acquire);
    places.iter().map(taken).find(|piece| !piece.is_null())
}

// SAFETY: every block comes from `System`, with the size that `places` derives from its layout,
// which is the same in `alloc` and `dealloc`. A block is owned by either one slot or its user,
// never both: each transfer is a single atomic operation.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match self.places(layout) {
            // SAFETY: the caller guarantees a valid `layout`; `whole` has a non-zero size.
            Some((places, whole)) => take(places).unwrap_or_else(|| unsafe { System.alloc(whole) }),
            // SAFETY: the caller guarantees a valid `layout`.
            None => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some((places, whole)) = self.places(layout) else {
            // SAFETY: the caller guarantees a valid `layout`.
            return unsafe { System.alloc_zeroed(layout) };
        };
        match take(places) {
            Some(piece) => {
                // SAFETY: the block is at least as large as the layout.
                unsafe { piece.write_bytes(0, layout.size()) };
                piece
            }
            // SAFETY: `whole` has a non-zero size.
            None => unsafe { System.alloc_zeroed(whole) },
        }
    }

    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        let Some((places, whole)) = self.places(layout) else {
            // SAFETY: the caller guarantees that the block came from `alloc` with this layout, and
            // so from `System`.
            return unsafe { System.dealloc(piece, layout) };
        };
        let put = |place: &AtomicPtr<u8>| {
            let (none, success) = (ptr::null_mut(), Ordering::Release);
            place.compare_exchange(none, piece, success, Ordering::Relaxed).is_ok()
        };
        if !places.iter().any(put) {
            // SAFETY: it was allocated with this layout.
            unsafe { System.dealloc(piece, whole) };
        }
    }

    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `size` does not overflow with this alignment.
        let new = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        match (self.places(layout), self.places(new)) {
            // SAFETY: the caller upholds the `realloc` contract, and both layouts go to `System`
            // unchanged.
            (None, None) => unsafe { System.realloc(piece, layout, size) },
            (Some((_, old)), Some((_, whole))) if old == whole => piece,
            _ => {
                // SAFETY: the caller guarantees that the new size is valid.
                let other = unsafe { self.alloc(new) };
                if !other.is_null() {
                    // SAFETY: the blocks are distinct, and both cover the copied length.
                    unsafe { ptr::copy_nonoverlapping(piece, other, layout.size().min(size)) };
                    // SAFETY: the caller guarantees that the old block was allocated with `layout`.
                    unsafe { self.dealloc(piece, layout) };
                }
                other
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::rng::Rng;

    /// Allocates a block and fills it with `mark`.
    fn written(heap: &Heap, size: usize, mark: u8) -> (*mut u8, Layout) {
        let layout = Layout::from_size_align(size, 1).unwrap();
        // SAFETY: the layout has a non-zero size, and the block has that size.
        let piece = unsafe { heap.alloc(layout) };
        assert!(!piece.is_null());
        // SAFETY: as above.
        unsafe { piece.write_bytes(mark, size) };
        (piece, layout)
    }

    fn free(heap: &Heap, piece: *mut u8, layout: Layout) {
        // SAFETY: the tests free each block once, with its layout.
        unsafe { heap.dealloc(piece, layout) }
    }

    fn holds(piece: *const u8, size: usize, mark: u8) -> bool {
        // SAFETY: the tests read only bytes that they have initialized.
        unsafe { std::slice::from_raw_parts(piece, size) }.iter().all(|byte| *byte == mark)
    }

    #[test]
    fn freed_block_is_reused_and_zeroed_on_request() {
        let heap = Heap::new();
        let (first, layout) = written(&heap, 16_384, 7);
        let shorter = Layout::from_size_align(9_000, 1).unwrap();
        free(&heap, first, layout);
        // SAFETY: the layout has a non-zero size.
        let again = unsafe { heap.alloc_zeroed(shorter) };
        assert!(again == first && holds(again, 9_000, 0));
        // Growing within the size class does not move the block.
        // SAFETY: it was allocated with this layout.
        assert_eq!(unsafe { heap.realloc(again, shorter, 16_384) }, again);
        free(&heap, again, layout);
        let all: Vec<_> = (0..PLACES + 2).map(|_| written(&heap, 65_536, 1)).collect();
        all.iter().for_each(|(piece, layout)| free(&heap, *piece, *layout));
        assert!(heap.kept[2].iter().all(|place| !place.load(Ordering::Relaxed).is_null()));
    }

    #[test]
    fn concurrent_allocations_do_not_alias() {
        let heap = Heap::new();
        std::thread::scope(|scope| {
            for mark in 1..=4 {
                let heap = &heap;
                scope.spawn(move || {
                    let mut rng = Rng::new(u64::from(mark));
                    let mut size = || usize::try_from(rng.below(100_000)).unwrap() + 1;
                    for _ in 0..2_000 {
                        let (before, after) = (size(), size());
                        let (piece, layout) = written(heap, before, mark);
                        std::thread::yield_now();
                        assert!(holds(piece, before, mark));
                        // SAFETY: this thread owns the block and does not use the old pointer
                        // again.
                        let piece = unsafe { heap.realloc(piece, layout, after) };
                        assert!(holds(piece, before.min(after), mark));
                        free(heap, piece, Layout::from_size_align(after, 1).unwrap());
                    }
                });
            }
        });
    }
}
