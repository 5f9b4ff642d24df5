//! The global allocator: the C library's, plus a small cache of freed mid-sized blocks.
//!
//! musl calls mmap and munmap for every such block. Gossip allocates several per message, which was
//! a third of its cost. The cache holds at most [`SLOTS`] blocks in each of three size classes. An
//! allocator that retains everything left a manager 6 MiB larger after a brief peak of 900 tasks.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

/// The size classes. An allocation is rounded up to the first that fits.
const SIZE_CLASSES: [usize; 3] = [16 << 10, 32 << 10, 64 << 10];

/// Smaller blocks share pages and are not cached.
const UNCACHED_BYTES_MAX: usize = 8 << 10;

/// Cache slots per size class.
const SLOTS: usize = 3;

/// The alignment that the C library guarantees for every block.
const ALIGN_MAX: usize = 8;

/// Makes glibc return freed memory to the kernel, as musl does. Call this before starting threads.
///
/// By default, glibc gives threads their own arenas, and raises its mmap threshold to the size of
/// the largest freed block. A manager then retains the memory of its snapshots, and keeps growing.
pub fn limit_retained_memory() {
    #[cfg(target_env = "gnu")]
    for (option, value) in [(nix::libc::M_ARENA_MAX, 1), (nix::libc::M_MMAP_THRESHOLD, 64 << 10)] {
        // SAFETY: `mallopt` takes no pointers. If it fails, glibc keeps its default.
        unsafe { nix::libc::mallopt(option, value) };
    }
}

/// The allocator.
#[derive(Debug)]
pub struct Heap {
    cache: [[AtomicPtr<u8>; SLOTS]; SIZE_CLASSES.len()],
}

impl Heap {
    /// Creates an allocator with an empty cache.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            cache: [const { [const { AtomicPtr::new(ptr::null_mut()) }; SLOTS] };
                SIZE_CLASSES.len()],
        }
    }

    /// The cache slots for `layout` and its rounded-up layout, if it is cacheable.
    fn slots(&self, layout: Layout) -> Option<(&[AtomicPtr<u8>; SLOTS], Layout)> {
        if layout.size() <= UNCACHED_BYTES_MAX || layout.align() > ALIGN_MAX {
            return None;
        }
        let class = SIZE_CLASSES.iter().position(|size| layout.size() <= *size)?;
        let rounded = Layout::from_size_align(SIZE_CLASSES[class], ALIGN_MAX).ok()?;
        Some((&self.cache[class], rounded))
    }
}

impl Default for Heap {
    fn default() -> Self {
        Self::new()
    }
}

fn take(slots: &[AtomicPtr<u8>; SLOTS]) -> Option<*mut u8> {
    // The swap gives the caller exclusive ownership.
    let taken = |slot: &AtomicPtr<u8>| slot.swap(ptr::null_mut(), Ordering::Acquire);
    slots.iter().map(taken).find(|block| !block.is_null())
}

// SAFETY: every block comes from `System`, with the size that `slots` derives from its layout,
// which is the same in `alloc` and `dealloc`. A block is owned by either one slot or its user,
// never both: each transfer is a single atomic operation.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match self.slots(layout) {
            Some((slots, rounded)) => {
                // SAFETY: the caller guarantees a valid `layout`; `rounded` has a non-zero size.
                take(slots).unwrap_or_else(|| unsafe { System.alloc(rounded) })
            }
            // SAFETY: the caller guarantees a valid `layout`.
            None => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some((slots, rounded)) = self.slots(layout) else {
            // SAFETY: the caller guarantees a valid `layout`.
            return unsafe { System.alloc_zeroed(layout) };
        };
        match take(slots) {
            Some(block) => {
                // SAFETY: the block is at least as large as the layout.
                unsafe { block.write_bytes(0, layout.size()) };
                block
            }
            // SAFETY: `rounded` has a non-zero size.
            None => unsafe { System.alloc_zeroed(rounded) },
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some((slots, rounded)) = self.slots(layout) else {
            // SAFETY: the caller guarantees that the block came from `alloc` with this layout, and
            // so from `System`.
            return unsafe { System.dealloc(block, layout) };
        };
        let put = |slot: &AtomicPtr<u8>| {
            let (none, success) = (ptr::null_mut(), Ordering::Release);
            slot.compare_exchange(none, block, success, Ordering::Relaxed).is_ok()
        };
        if !slots.iter().any(put) {
            // SAFETY: it was allocated with this layout.
            unsafe { System.dealloc(block, rounded) };
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `size` does not overflow with this alignment.
        let new = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        match (self.slots(layout), self.slots(new)) {
            // SAFETY: the caller upholds the `realloc` contract, and both layouts go to `System`
            // unchanged.
            (None, None) => unsafe { System.realloc(block, layout, size) },
            (Some((_, old)), Some((_, rounded))) if old == rounded => block,
            _ => {
                // SAFETY: the caller guarantees that the new size is valid.
                let other = unsafe { self.alloc(new) };
                if !other.is_null() {
                    // SAFETY: the blocks are distinct, and both cover the copied length.
                    unsafe { ptr::copy_nonoverlapping(block, other, layout.size().min(size)) };
                    // SAFETY: the caller guarantees that the old block was allocated with `layout`.
                    unsafe { self.dealloc(block, layout) };
                }
                other
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_base::rng::Rng;

    use super::*;

    /// Allocates a block and fills it with `fill`.
    fn alloc_filled(heap: &Heap, size: usize, fill: u8) -> (*mut u8, Layout) {
        let layout = Layout::from_size_align(size, 1).unwrap();
        // SAFETY: the layout has a non-zero size, and the block has that size.
        let block = unsafe { heap.alloc(layout) };
        assert!(!block.is_null());
        // SAFETY: as above.
        unsafe { block.write_bytes(fill, size) };
        (block, layout)
    }

    fn free(heap: &Heap, block: *mut u8, layout: Layout) {
        // SAFETY: the tests free each block once, with its layout.
        unsafe { heap.dealloc(block, layout) }
    }

    fn is_filled_with(block: *const u8, size: usize, fill: u8) -> bool {
        // SAFETY: the tests read only bytes that they have initialized.
        unsafe { std::slice::from_raw_parts(block, size) }.iter().all(|byte| *byte == fill)
    }

    #[test]
    fn freed_block_is_reused_and_zeroed_on_request() {
        let heap = Heap::new();
        let (first, layout) = alloc_filled(&heap, 16_384, 7);
        let shorter = Layout::from_size_align(9_000, 1).unwrap();
        free(&heap, first, layout);
        // SAFETY: the layout has a non-zero size.
        let reused = unsafe { heap.alloc_zeroed(shorter) };
        assert!(reused == first && is_filled_with(reused, 9_000, 0));
        // Growing within the size class does not move the block.
        // SAFETY: it was allocated with this layout.
        assert_eq!(unsafe { heap.realloc(reused, shorter, 16_384) }, reused);
        free(&heap, reused, layout);
        let all: Vec<_> = (0..SLOTS + 2).map(|_| alloc_filled(&heap, 65_536, 1)).collect();
        all.iter().for_each(|(block, layout)| free(&heap, *block, *layout));
        assert!(heap.cache[2].iter().all(|slot| !slot.load(Ordering::Relaxed).is_null()));
    }

    #[test]
    fn concurrent_allocations_do_not_alias() {
        let heap = Heap::new();
        std::thread::scope(|scope| {
            for fill in 1..=4 {
                let heap = &heap;
                scope.spawn(move || {
                    let mut rng = Rng::new(u64::from(fill));
                    let mut size = || usize::try_from(rng.below(100_000)).unwrap() + 1;
                    for _ in 0..2_000 {
                        let (before, after) = (size(), size());
                        let (block, layout) = alloc_filled(heap, before, fill);
                        std::thread::yield_now();
                        assert!(is_filled_with(block, before, fill));
                        // SAFETY: this thread owns the block and does not use the old pointer
                        // again.
                        let block = unsafe { heap.realloc(block, layout, after) };
                        assert!(is_filled_with(block, before.min(after), fill));
                        free(heap, block, Layout::from_size_align(after, 1).unwrap());
                    }
                });
            }
        });
    }
}
