//! The global allocator. The daemon and the HTTP proxy use mimalloc, because they make many small allocations. Shims
//! use the system allocator, because there is one per container and mimalloc needs 4 MiB more.
//!
//! Every process starts with the system allocator, which also frees the blocks from before [`Allocator::use_mimalloc`].

use std::alloc::{GlobalAlloc, Layout, System};
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use mimalloc::MiMalloc;
use rustix::thread::disable_transparent_huge_pages;

/// Whether this process is a daemon and has switched to mimalloc.
static IS_DAEMON: AtomicBool = AtomicBool::new(false);
/// The start address and size of the system heap at the time of the switch to mimalloc.
static SYSTEM_HEAP_START: AtomicUsize = AtomicUsize::new(0);
static SYSTEM_HEAP_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The type to declare as `#[global_allocator]`.
#[derive(Debug)]
pub struct Allocator;

impl Allocator {
    /// Switches the process to mimalloc, unless the system heap cannot be found. Must be called first in `main`, while
    /// there is one thread and no live allocation of 128 KiB or more.
    pub fn use_mimalloc(&self) {
        let Some((start, end)) =
            fs::read_to_string("/proc/self/maps").ok().and_then(|maps| find_heap_range(&maps))
        else {
            return;
        };
        SYSTEM_HEAP_START.store(start, Ordering::Relaxed);
        SYSTEM_HEAP_BYTES.store(end - start, Ordering::Relaxed);
        // mimalloc requests huge pages, which cost 2 MiB each on first use and made up three quarters of an idle
        // daemon's memory. Containers still get them: see `allow_huge_pages`.
        let _ = disable_transparent_huge_pages(true);
        purge_small_pages();
        IS_DAEMON.store(true, Ordering::Relaxed);
    }

    /// Returns mimalloc's free pages to the kernel. By itself, it keeps tens of megabytes after a build or a pull.
    pub fn release_free_memory() {
        mimalloc::collect(true);
    }
}

/// By default, mimalloc returns only whole huge pages to the kernel, so one live block keeps 2 MiB resident.
fn purge_small_pages() {
    const ALLOW_AND_SPLIT: libc::c_long = 1;
    mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, ALLOW_AND_SPLIT);
}

/// Re-enables transparent huge pages, so that child processes do not inherit the daemon's setting.
pub(crate) fn allow_huge_pages() {
    // The call fails on kernels without transparent huge pages.
    let _ = disable_transparent_huge_pages(false);
}

/// Finds the start and end of the system heap in `/proc/self/maps`. mimalloc never allocates in that range.
///
/// The heap can have several lines. Linux 6.1 also labels the program's zeroed data as the heap if no gap follows it.
fn find_heap_range(maps: &str) -> Option<(usize, usize)> {
    let lines = maps.lines().filter(|line| line.ends_with("[heap]"));
    let mut ranges = lines.filter_map(|line| line.split(' ').next()?.split_once('-'));
    let (start, end) = ranges.next()?;
    let end = ranges.next_back().map_or(end, |last| last.1);
    Some((usize::from_str_radix(start, 16).ok()?, usize::from_str_radix(end, 16).ok()?))
}

fn is_daemon() -> bool {
    IS_DAEMON.load(Ordering::Relaxed)
}

fn is_system_block(block: *mut u8) -> bool {
    !is_daemon()
        || block.addr().wrapping_sub(SYSTEM_HEAP_START.load(Ordering::Relaxed))
            < SYSTEM_HEAP_BYTES.load(Ordering::Relaxed)
}

// SAFETY: both allocators uphold the contract, and each block is freed by its own allocator. Before the switch, all
// blocks are the system's. They lie in its heap, except for mapped blocks of 128 KiB or more, of which none exists at
// the switch. Later Rust blocks are mimalloc's and lie outside that heap. The switch happens while there is one thread,
// so every later thread sees it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { if is_daemon() { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe { if is_daemon() { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) } }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `dealloc`, and the block goes to the allocator that owns it.
        unsafe {
            if is_system_block(block) {
                System.dealloc(block, layout)
            } else {
                MiMalloc.dealloc(block, layout)
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !is_system_block(block) {
            // SAFETY: the caller upholds the contract of `realloc`, and the block belongs to mimalloc.
            return unsafe { MiMalloc.realloc(block, layout, size) };
        }
        if !is_daemon() {
            // SAFETY: the caller upholds the contract of `realloc`, and the block belongs to the system allocator.
            return unsafe { System.realloc(block, layout, size) };
        }
        // `System.realloc` might move the block out of the recorded heap range, where it would be mistaken for
        // mimalloc's.
        // SAFETY: the caller guarantees that `size` is valid for this alignment. Both blocks contain the copied bytes,
        // and the old block belongs to the system allocator.
        unsafe {
            let moved = MiMalloc.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                std::ptr::copy_nonoverlapping(block, moved, layout.size().min(size));
                System.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_is_found_among_the_maps() {
        let maps = "55d0c8a00000-55d0c8b00000 r-xp 00000000 fe:00 1 /usr/bin/swarmd\n\
                    55d0c9000000-55d0c9021000 rw-p 00000000 00:00 0                          [heap]\n\
                    7f0000000000-7f0000021000 rw-p 00000000 00:00 0\n";
        assert_eq!(find_heap_range(maps), Some((0x55d0_c900_0000, 0x55d0_c902_1000)));
        assert_eq!(find_heap_range(""), None);
    }

    #[test]
    fn a_heap_of_several_mappings_is_found_whole() {
        let maps = "555557a00000-555557a0c000 rw-p 00000000 00:00 0 [heap]\n\
                    555557a0c000-555557a2d000 rw-p 00000000 00:00 0 [heap]\n";
        assert_eq!(find_heap_range(maps), Some((0x5555_57a0_0000, 0x5555_57a2_d000)));
    }

    #[test]
    fn freed_pages_return_to_the_kernel() {
        let resident_pages = || -> usize {
            fs::read_to_string("/proc/self/statm").unwrap().split(' ').nth(1).unwrap().parse().unwrap()
        };
        purge_small_pages();
        let layout = Layout::from_size_align(16 << 10, 8).expect("valid");
        // SAFETY: each block is used within its layout and freed at most once.
        let with_blocks = unsafe {
            let blocks = [(); 4096].map(|()| MiMalloc.alloc(layout));
            blocks.iter().for_each(|block| block.write_bytes(1, layout.size()));
            let with_blocks = resident_pages();
            // Each huge page keeps a live block.
            blocks.chunks(100).flat_map(|run| &run[1..]).for_each(|block| MiMalloc.dealloc(*block, layout));
            with_blocks
        };
        Allocator::release_free_memory();
        assert!(resident_pages() + (32 << 20) / rustix::param::page_size() < with_blocks);
    }

    /// Mixes system blocks from before the switch with mimalloc blocks. The global allocator is not affected.
    #[test]
    fn blocks_are_freed_by_the_allocator_that_owns_them() {
        let layout = Layout::from_size_align(100, 8).expect("valid");
        let larger = Layout::from_size_align(300, 8).expect("valid");
        // SAFETY: each block is used within its layout and freed once.
        unsafe {
            let early = Allocator.alloc(layout);
            let grown = Allocator.alloc(layout);
            early.write_bytes(7, 100);
            grown.write_bytes(8, 100);
            // A test thread does not allocate from the main heap, so the range of these two blocks simulates that heap.
            SYSTEM_HEAP_START.store(early.addr().min(grown.addr()), Ordering::Relaxed);
            SYSTEM_HEAP_BYTES.store(early.addr().abs_diff(grown.addr()) + 100, Ordering::Relaxed);
            IS_DAEMON.store(true, Ordering::Relaxed);
            let late = Allocator.alloc_zeroed(layout);
            assert!(is_system_block(early) && is_system_block(grown) && !is_system_block(late));
            let grown = Allocator.realloc(grown, layout, 300);
            assert!(!is_system_block(grown));
            assert_eq!(std::slice::from_raw_parts(grown, 100), [8; 100]);
            assert_eq!(std::slice::from_raw_parts(late, 100), [0; 100]);
            Allocator.dealloc(early, layout);
            Allocator.dealloc(grown, larger);
            Allocator.dealloc(late, layout);
            IS_DAEMON.store(false, Ordering::Relaxed);
        }
    }
}
