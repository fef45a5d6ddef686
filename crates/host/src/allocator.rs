//! The global allocator: mimalloc, behind a small cache of freed blocks for each busy thread.
//!
//! mimalloc hands out all free blocks of a page before it reuses one, so a new block is rarely in the CPU's cache. Here the
//! block that was freed last is used first. See ADR 30.

#![expect(unsafe_code, reason = "an allocator cannot be written without it")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_void;
use std::ptr;

use mimalloc::MiMalloc;

const WORD: usize = size_of::<usize>();
/// Larger blocks are not cached.
const MAX_CACHED_SIZE: usize = 8 << 10;
const CLASSES: usize = SizeClass::of_size(MAX_CACHED_SIZE).index + 1;
/// The most bytes that a thread caches in one size class.
const CLASS_BYTES: usize = 32 << 10;
/// The most blocks that a thread caches in one size class. Each may keep a page from being released.
const CLASS_BLOCKS: usize = 256;

unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_malloc(size: usize) -> *mut c_void;
    fn mi_free(block: *mut c_void);
}

/// A range of sizes whose blocks are interchangeable, because all are allocated with the largest.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SizeClass {
    index: usize,
    size: usize,
}

impl SizeClass {
    /// These are mimalloc's own classes, so rounding up wastes no more memory than it does.
    #[inline]
    const fn of_size(size: usize) -> SizeClass {
        let words = size.div_ceil(WORD);
        if words <= 1 {
            return SizeClass { index: 0, size: WORD };
        }
        if words <= 8 {
            let pairs = words.div_ceil(2);
            return SizeClass { index: pairs, size: pairs * 2 * WORD };
        }
        // Four classes for each power of two.
        let shift = (words - 1).ilog2() as usize - 2;
        let steps = (words - 1) >> shift;
        SizeClass { index: shift * 4 + steps - 3, size: ((steps + 1) << shift) * WORD }
    }

    #[inline]
    fn of(layout: Layout) -> Option<SizeClass> {
        (layout.size() <= MAX_CACHED_SIZE && layout.align() <= WORD)
            .then(|| SizeClass::of_size(layout.size()))
    }
}

/// A stack of free blocks, linked through their first words.
struct FreeList {
    top: Cell<*mut u8>,
    /// How many more blocks it takes. It is zero until the thread enables its cache.
    room: Cell<usize>,
}

thread_local! {
    // It has no destructor, so it is usable at any time in a thread's life.
    static CACHE: [FreeList; CLASSES] =
        const { [const { FreeList { top: Cell::new(ptr::null_mut()), room: Cell::new(0) } }; CLASSES] };
    static EXIT: EmptyOnExit = const { EmptyOnExit };
}

impl FreeList {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let block = self.top.get();
        if block.is_null() {
            return None;
        }
        // SAFETY: `push` wrote the link, and nothing else has had the block since.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.room.set(self.room.get() + 1);
        Some(block)
    }

    /// Takes the block unless the list is full.
    ///
    /// # Safety
    /// The block was allocated in this list's size class, and is no longer used.
    #[inline]
    unsafe fn push(&self, block: *mut u8) -> bool {
        let Some(room) = self.room.get().checked_sub(1) else { return false };
        // SAFETY: a block of any class has a word, and is aligned for one.
        unsafe { block.cast::<*mut u8>().write(self.top.replace(block)) };
        self.room.set(room);
        true
    }
}

/// Returns this thread's cached blocks to mimalloc, and lets each list take `room(size of its blocks)` from now on.
fn reset_cache(room: fn(usize) -> usize) {
    CACHE.with(|cache| {
        let mut class = SizeClass::of_size(0);
        for list in cache {
            while let Some(block) = list.pop() {
                // SAFETY: it came from mimalloc, and the list owned it.
                unsafe { mi_free(block.cast()) };
            }
            list.room.set(room(class.size));
            class = SizeClass::of_size(class.size + 1);
        }
    });
}

struct EmptyOnExit;

impl Drop for EmptyOnExit {
    fn drop(&mut self) {
        reset_cache(|_| 0);
    }
}

/// Releases this thread's cached blocks and free pages. The first call enables its cache, so only threads that release
/// memory regularly have one.
pub(crate) fn release() {
    // This fails in a thread that is exiting, whose cache then stays disabled.
    if EXIT.try_with(|_| ()).is_ok() {
        reset_cache(|size| (CLASS_BYTES / size).min(CLASS_BLOCKS));
    }
    mi_collect(true);
}

/// For `#[global_allocator]` of the program.
#[derive(Debug)]
pub struct Allocator;

// SAFETY: every block comes from mimalloc, which aligns all of them to at least a word and frees them from any thread. A
// block whose layout has a size class always has the full size of that class.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match SizeClass::of(layout) {
            Some(class) => {
                CACHE.with(|cache| cache[class.index].pop()).unwrap_or_else(|| mi_malloc(class.size).cast())
            }
            // SAFETY: the caller's contract is the same.
            None => unsafe { MiMalloc.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same, and a block that is not null has the layout's size.
        unsafe {
            if SizeClass::of(layout).is_none() {
                return MiMalloc.alloc_zeroed(layout);
            }
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller gives up a block that was allocated with this layout.
        unsafe {
            if !SizeClass::of(layout).is_some_and(|class| CACHE.with(|cache| cache[class.index].push(block)))
            {
                mi_free(block.cast());
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the block has `layout`, and that the new size is valid with its alignment.
        unsafe {
            let resized = Layout::from_size_align_unchecked(size, layout.align());
            match SizeClass::of(resized) {
                None => MiMalloc.realloc(block, layout, size),
                class if class == SizeClass::of(layout) => block,
                Some(_) => {
                    let moved = self.alloc(resized);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    unsafe extern "C" {
        safe fn mi_good_size(size: usize) -> usize;
        fn mi_usable_size(block: *const c_void) -> usize;
    }

    fn cached_blocks() -> usize {
        // SAFETY: a block in a list holds the link to the next one.
        let next = |block: &*mut u8| (!block.is_null()).then(|| unsafe { block.cast::<*mut u8>().read() });
        let length = |list: &FreeList| std::iter::successors(Some(list.top.get()), next).count() - 1;
        CACHE.with(|cache| cache.iter().map(length).sum())
    }

    #[test]
    fn size_classes_are_consecutive_and_those_of_mimalloc() {
        let mut previous = SizeClass::of_size(1);
        for size in 1..=MAX_CACHED_SIZE {
            let class = SizeClass::of_size(size);
            assert_eq!(class.size, mi_good_size(size), "{size}");
            assert_eq!(class.index, previous.index + usize::from(size > previous.size), "{size}");
            previous = class;
        }
    }

    #[test]
    fn the_block_that_was_freed_last_is_reused_first() {
        release();
        let (first, second) = (vec![1_u8; 97], vec![2_u8; 100]);
        let addresses = [second.as_ptr(), first.as_ptr()];
        drop((first, second));
        let zeroed = [vec![0_u8; 112], vec![0_u8; 98]];
        assert_eq!([zeroed[0].as_ptr(), zeroed[1].as_ptr()], addresses);
        assert!(zeroed.iter().flatten().all(|byte| *byte == 0));
    }

    #[test]
    fn the_cache_is_off_at_first_then_bounded_and_emptied_at_exit() {
        static AT_EXIT: AtomicUsize = AtomicUsize::new(usize::MAX);
        struct Last;
        impl Drop for Last {
            fn drop(&mut self) {
                release();
                drop(std::hint::black_box(vec![0_u8; 64]));
                AT_EXIT.store(cached_blocks(), Ordering::SeqCst);
            }
        }
        thread_local!(static LAST: Last = const { Last });
        let test = || {
            // Destructors run in the reverse order of first use.
            LAST.with(|_| ());
            let churn = |size: usize| drop(std::hint::black_box(vec![vec![1_u8; size]; 5000]));
            churn(16);
            assert_eq!(cached_blocks(), 0);
            for (size, most) in [(16, CLASS_BLOCKS), (4096, CLASS_BYTES / 4096)] {
                release();
                churn(size);
                assert_eq!(cached_blocks(), most);
            }
        };
        thread::spawn(test).join().expect("it passed");
        assert_eq!(AT_EXIT.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn blocks_keep_their_content_when_they_are_resized_and_change_threads() {
        let resize = |block: &mut Vec<u8>, fill: u8, size: usize| {
            assert!(block.iter().all(|byte| *byte == fill));
            block.reserve_exact(size.saturating_sub(block.len()));
            block.resize(size, fill);
            block.shrink_to_fit();
            let needed = if size <= MAX_CACHED_SIZE { SizeClass::of_size(size).size } else { size };
            // SAFETY: the vector is not empty, so this is a block of mimalloc.
            assert!(unsafe { mi_usable_size(block.as_ptr().cast()) } >= needed, "{size}");
        };
        let size = |seed: usize| 1 + (seed.wrapping_mul(0x9e37_79b9) >> 7) % (4 << (seed % 13));
        let (sender, receiver) = mpsc::sync_channel::<(usize, Vec<u8>)>(64);
        thread::scope(|scope| {
            scope.spawn(move || {
                release();
                for (number, mut block) in receiver {
                    resize(&mut block, number as u8, size(number * 3));
                    resize(&mut block, number as u8, 1);
                }
            });
            release();
            for number in 0..20_000 {
                let mut block = vec![number as u8; size(number)];
                resize(&mut block, number as u8, size(number * 7 + 1));
                sender.send((number, block)).expect("received");
            }
            drop(sender);
        });
    }
}
