//! The allocator (ADR 30).
//!
//! The API server allocates trees of many small objects, for which libc's allocator is a fifth slower than mimalloc. But mimalloc
//! keeps pages for each thread and size, which more than doubles a small heap. So each process uses one of the two.

#![expect(unsafe_code, reason = "an allocator cannot be written without it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::c_void;
use std::io;
use std::ptr;
use std::sync::atomic::{AtomicU8, Ordering};

use mimalloc::MiMalloc;
use rustix::mm::Advice;

/// For `#[global_allocator]` of the program.
#[derive(Debug)]
pub struct Allocator {
    /// A process whose first argument is one of these uses libc's allocator.
    pub compact_commands: &'static [&'static str],
}

const UNDECIDED: u8 = 0;
const MIMALLOC: u8 = 1;
const LIBC: u8 = 2;

/// Decided by the first allocation. Starting a thread allocates, so there is only one thread then.
static HEAP: AtomicU8 = AtomicU8::new(UNDECIDED);

#[inline]
fn uses_mimalloc() -> bool {
    HEAP.load(Ordering::Relaxed) == MIMALLOC
}

impl Allocator {
    /// Whether to allocate with mimalloc.
    #[inline]
    fn picks_mimalloc(&self) -> bool {
        uses_mimalloc() || self.decide()
    }

    #[inline(never)]
    fn decide(&self) -> bool {
        if HEAP.load(Ordering::Relaxed) == LIBC {
            return false;
        }

        // Reading the arguments allocates. All of that is freed again before the heap can change.
        HEAP.store(LIBC, Ordering::Relaxed);
        let is_compact = std::env::args_os()
            .nth(1)
            .is_some_and(|command| self.compact_commands.iter().any(|compact| command == *compact));

        if !is_compact {
            HEAP.store(MIMALLOC, Ordering::Relaxed);
        }
        !is_compact
    }
}

// SAFETY: the heap does not change while a block exists, so each block returns to the allocator that it came from. The callers'
// contracts are the same as those of both allocators.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if !self.picks_mimalloc() {
            // SAFETY: see above.
            return unsafe { System.alloc(layout) };
        }
        // `MiMalloc` takes the slower path of aligned allocations for all of them, though every block is aligned to a word.
        if layout.align() <= size_of::<usize>() {
            return mi_malloc(layout.size()).cast();
        }
        // SAFETY: see above.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        unsafe {
            if self.picks_mimalloc() { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: see above.
        unsafe { free(block.cast()) }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: see above.
        unsafe {
            if uses_mimalloc() {
                MiMalloc.realloc(block, layout, size)
            } else {
                System.realloc(block, layout, size)
            }
        }
    }
}

/// Neither allocator needs a block's layout. Without that argument, each of the binary's many calls is shorter.
#[inline(never)]
unsafe fn free(block: *mut c_void) {
    // SAFETY: the caller owns the block, and both free aligned and other blocks alike.
    unsafe { if uses_mimalloc() { mi_free(block) } else { libc::free(block) } }
}

// As mimalloc.h declares them.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_malloc(size: usize) -> *mut c_void;
    fn mi_free(block: *mut c_void);
}

/// Configures the allocator. Call it before starting threads.
pub fn configure_allocator() {
    // An arena for each thread would bring the gaps back.
    #[cfg(target_env = "gnu")]
    // SAFETY: it only sets a parameter.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1)
    };

    // With transparent huge pages always on, a few small allocations would occupy 2 MiB.
    if let Err(error) = disable_huge_pages() {
        tracing::debug!(%error, "failed to disable transparent huge pages for the allocator");
    }
}

/// Returns the free pages of this thread's heap to the kernel.
pub(super) fn release_thread_heap() {
    if uses_mimalloc() {
        mi_collect(true);
    }
}

/// Returns the free pages of libc's heap, which all threads share, to the kernel.
pub(super) fn release_shared_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it touches only free blocks.
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Takes back this thread's blocks that other threads have freed. mimalloc does that only after many allocations, so a thread
/// that allocates a few large buffers for others would pile them up for seconds.
pub fn reuse_freed_memory() {
    if uses_mimalloc() {
        mi_collect(false);
    }
}

/// Mappings of at least this size are mimalloc's arenas.
const MIN_ARENA_BYTES: usize = 64 << 20;

fn disable_huge_pages() -> io::Result<()> {
    let maps = crate::files::read_lossy("/proc/self/maps")?;
    for (start, length) in maps.lines().filter_map(parse_arena) {
        // SAFETY: this advice changes how pages are backed, not their contents.
        unsafe {
            rustix::mm::madvise(
                ptr::with_exposed_provenance_mut::<c_void>(start),
                length,
                Advice::LinuxNoHugepage,
            )?;
        }
    }
    Ok(())
}

/// Start and length of the mapping in this line of `/proc/PID/maps`, if it is an arena of the allocator.
fn parse_arena(line: &str) -> Option<(usize, usize)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [range, "rw-p", _offset, _device, _inode] = fields[..] else { return None };

    let (start, end) = range.split_once('-')?;
    let start = usize::from_str_radix(start, 16).ok()?;
    let length = usize::from_str_radix(end, 16).ok()?.checked_sub(start)?;
    (length >= MIN_ARENA_BYTES).then_some((start, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No test has this name, so as a filter it selects no other.
    const COMPACT: &str = "with-a-compact-heap";

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator { compact_commands: &[COMPACT] };

    #[test]
    fn only_large_anonymous_mappings_are_arenas() {
        assert_eq!(
            parse_arena("7f0000000000-7f0040000000 rw-p 00000000 00:00 0 "),
            Some((0x7f00_0000_0000, 1 << 30))
        );
        assert_eq!(
            parse_arena("7f0000000000-7f0040000000 rw-p 00000000 fe:00 123    /usr/bin/my skiff"),
            None
        );
        assert_eq!(parse_arena("7f0040000000-7f0040001000 rw-p 00000000 00:00 0"), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "only a new process chooses again")]
    fn the_first_argument_chooses_the_heap() {
        let is_compact = std::env::args().nth(1).is_some_and(|first| first == COMPACT);
        assert_eq!(uses_mimalloc(), !is_compact);

        // SAFETY: it only reads counters.
        let in_libc = || unsafe { libc::mallinfo2() }.hblkhd;
        let block = std::hint::black_box(vec![0_u8; 100 << 20]);
        assert_eq!(in_libc() >= block.len(), is_compact);

        if !is_compact {
            let tests = ["the_first_argument_chooses_the_heap", "freed_memory_is_returned_to_the_kernel"];
            let output = std::process::Command::new("/proc/self/exe")
                .args([COMPACT, "--test-threads=1"])
                .args(tests)
                .output()
                .expect("the tests run");
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("ok. 2 passed"), "{report}");
        }
    }
}
