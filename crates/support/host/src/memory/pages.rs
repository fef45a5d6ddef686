//! Unmaps pages outside the heap that were used once: the depths of a stack, and the binary's code.

#![expect(unsafe_code, reason = "this advice discards memory")]

use std::cell::OnceCell;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::{io, ptr, slice};

use rustix::io::Errno;
use rustix::mm::Advice;

/// Releases the part of this thread's stack that only earlier calls have used.
#[inline(never)]
pub(super) fn release_stack() {
    /// Enough for the calls from here to the kernel, also without optimisation.
    const MARGIN_BYTES: usize = 4 << 10;
    /// Without a limit, the main thread's stack is said to reach down to the next mapping, and a new one may appear there.
    const MAX_DEPTH_BYTES: usize = 8 << 20;
    thread_local!(static STACK: OnceCell<Option<Range<usize>>> = const { OnceCell::new() });

    let Some(stack) = STACK.with(|stack| stack.get_or_init(find_stack).clone()) else { return };
    let position = (&raw const stack).addr();
    if stack.contains(&position) {
        // SAFETY: stacks grow down, so no frame is that low.
        unsafe { discard(stack.start.max(position - MAX_DEPTH_BYTES)..position - MARGIN_BYTES) };
    }
}

/// This thread's stack, without its guard. For the main thread, libc needs `/proc`.
fn find_stack() -> Option<Range<usize>> {
    let mut attributes = MaybeUninit::uninit();
    let (mut start, mut length) = (ptr::null_mut(), 0);
    // SAFETY: the attributes are read and destroyed only after they were initialised.
    unsafe {
        if libc::pthread_getattr_np(libc::pthread_self(), attributes.as_mut_ptr()) != 0 {
            return None;
        }
        libc::pthread_attr_getstack(attributes.as_ptr(), &raw mut start, &raw mut length);
        libc::pthread_attr_destroy(attributes.as_mut_ptr());
    }
    Some(start.expose_provenance()..start.addr() + length)
}

/// Unmaps the binary's code and constants. They stay in the page cache, where the kernel finds those that are still used, and
/// reclaims the others first.
pub(super) fn release_code() {
    unsafe extern "C" fn release_segments(
        program: *mut libc::dl_phdr_info,
        _: usize,
        _: *mut c_void,
    ) -> c_int {
        // SAFETY: libc passes a description of a loaded object, with that many headers.
        let (base, segments) = unsafe {
            let program = &*program;
            (program.dlpi_addr as usize, slice::from_raw_parts(program.dlpi_phdr, program.dlpi_phnum.into()))
        };

        for segment in segments {
            if segment.p_type == libc::PT_LOAD && segment.p_flags & libc::PF_W == 0 {
                let start = base + segment.p_vaddr as usize;
                // SAFETY: a segment that was never writable has the same contents when it is read from the file again.
                unsafe { discard(start..start + segment.p_filesz as usize) };
            }
        }
        // The first object is the program itself.
        1
    }

    // SAFETY: the callback has the signature that libc expects, and takes no data.
    unsafe { libc::dl_iterate_phdr(Some(release_segments), ptr::null_mut()) };
}

/// Unmaps the pages that lie wholly in `range`.
///
/// # Safety
///
/// Nothing may depend on what was written to them.
unsafe fn discard(range: Range<usize>) {
    // SAFETY: it only reads a constant of the process.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let start = range.start.next_multiple_of(page);
    let length = (range.end - range.end % page).saturating_sub(start);

    // SAFETY: the caller's contract.
    match unsafe {
        rustix::mm::madvise(ptr::with_exposed_provenance_mut(start), length, Advice::LinuxDontNeed)
    } {
        // The main thread's stack is mapped only as far as it has grown. The advice still applies to that part.
        Ok(()) | Err(Errno::NOMEM) => {}
        Err(error) => tracing::debug!(error = %io::Error::from(error), "failed to release unused pages"),
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::os::unix::fs::FileExt;

    use super::*;

    fn is_mapped(address: usize) -> bool {
        // SAFETY: it only reads a constant of the process.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let mut entry = [0; 8];
        let pages = std::fs::File::open("/proc/self/pagemap").expect("the page map");
        pages.read_exact_at(&mut entry, (address / page * size_of::<u64>()) as u64).expect("an entry");
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    /// Returns the address of the lowest byte that it has used.
    #[inline(never)]
    fn use_stack() -> usize {
        let mut frame = [1_u8; 400 << 10];
        black_box(&mut frame).as_ptr().addr()
    }

    #[test]
    fn a_stack_shrinks_to_the_frames_in_use() {
        let mut kept = [7_u8; 100 << 10];
        black_box(&mut kept);
        let deep = use_stack();
        assert!(is_mapped(deep));

        release_stack();
        assert!(!is_mapped(deep));
        assert!(black_box(&kept).iter().all(|&byte| byte == 7));
    }

    #[test]
    fn constants_are_unmapped_and_read_again_while_variables_stay() {
        // Its middle is further from any other constant than the kernel maps around a fault.
        static CONSTANT: [u8; 5 << 20] = [3; 5 << 20];
        static VARIABLE: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(1);
        let middle = &CONSTANT[CONSTANT.len() / 2];
        assert_eq!(*black_box(middle), 3);
        VARIABLE.store(2, std::sync::atomic::Ordering::Relaxed);

        release_code();
        assert!(!is_mapped(ptr::from_ref(middle).addr()));
        assert_eq!(*black_box(middle), 3);
        assert_eq!(black_box(&VARIABLE).load(std::sync::atomic::Ordering::Relaxed), 2);
    }
}
