//! Gives libgcc's unwinder the entries of the compressed tables, one function at a time (ADR 50).
//!
//! `build.rs` has the linker send three of libgcc's functions here. Every way to unwind looks its frames up through the first:
//! a panic, `resume_unwind` and a backtrace. In a binary whose tables are not compressed, libgcc does the lookup as usual.

#![expect(
    unsafe_code,
    reason = "the unwinder's interface is C, and the tables are in the binary's own memory"
)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::{ptr, slice};

use libc::{Elf64_Ehdr, Elf64_Phdr};
use unwind_tables::{SEGMENT_TYPE, Tables};

/// libgcc's `dwarf_eh_bases`. Neither architecture has pointers that count from the text or the data.
#[repr(C)]
struct Bases {
    text: usize,
    data: usize,
    function: usize,
}

unsafe extern "C" {
    /// The linker defines this as the binary's first byte.
    static __ehdr_start: Elf64_Ehdr;

    fn __real__Unwind_Find_FDE(address: *const c_void, bases: *mut Bases) -> *const u8;
}

/// A function that has been looked up.
#[derive(Clone)]
struct KnownFunction {
    code: Range<u64>,
    /// Never freed, since the unwinder does not say when it is done with it.
    fde: &'static [u8],
}

/// In the order of their addresses. The lock also keeps threads that panic together from holding a block each.
static KNOWN_FUNCTIONS: Mutex<Vec<KnownFunction>> = Mutex::new(Vec::new());

/// Returns the FDE of the function that has this address, or null.
///
/// # Safety
///
/// `bases` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap__Unwind_Find_FDE(address: *const c_void, bases: *mut Bases) -> *const u8 {
    let Some(tables) = compressed_tables() else {
        // SAFETY: the caller's contract is the same.
        return unsafe { __real__Unwind_Find_FDE(address, bases) };
    };

    let base = (&raw const __ehdr_start).addr() as u64;
    let Some(function) = find_function(tables, base, (address.addr() as u64).wrapping_sub(base)) else {
        return ptr::null();
    };

    // SAFETY: the caller provides it for this.
    unsafe { bases.write(Bases { text: 0, data: 0, function: (base + function.code.start) as usize }) };
    function.fde.as_ptr()
}

/// A static binary's start-up code registers `.eh_frame`, which libgcc then reads. It may be gone, and libgcc finds it without.
#[unsafe(no_mangle)]
extern "C" fn __wrap___register_frame_info(_eh_frame: *const c_void, _object: *mut c_void) {}

/// Its counterpart at the exit.
#[unsafe(no_mangle)]
extern "C" fn __wrap___deregister_frame_info(_eh_frame: *const c_void) -> *mut c_void {
    ptr::null_mut()
}

fn compressed_tables() -> Option<Tables<'static>> {
    let image = ptr::with_exposed_provenance::<u8>((&raw const __ehdr_start).expose_provenance());
    // SAFETY: the first segment maps the file from its start, with the ELF header and the program headers.
    let segments = unsafe {
        let header = &*image.cast::<Elf64_Ehdr>();
        slice::from_raw_parts(image.add(header.e_phoff as usize).cast::<Elf64_Phdr>(), header.e_phnum.into())
    };

    let tables = segments.iter().find(|segment| segment.p_type == SEGMENT_TYPE)?;
    let first = segments.iter().find(|segment| segment.p_type == libc::PT_LOAD)?;
    let offset = (tables.p_vaddr - first.p_vaddr) as usize;
    // SAFETY: `cargo xtask pack-tables` writes that header only for bytes within a read-only segment.
    Some(Tables(unsafe { slice::from_raw_parts(image.add(offset), tables.p_memsz as usize) }))
}

fn find_function(tables: Tables<'_>, base: u64, offset: u64) -> Option<KnownFunction> {
    let mut known = KNOWN_FUNCTIONS.lock().unwrap_or_else(PoisonError::into_inner);
    let position = known.partition_point(|function| function.code.end <= offset);
    if let Some(function) = known.get(position)
        && function.code.contains(&offset)
    {
        return Some(function.clone());
    }

    let block = tables.block_for(offset)?;
    let function = block.find(offset)?;
    let entry = function.to_frame_entry(base);

    let function = KnownFunction { code: function.code, fde: &entry.bytes.leak()[entry.fde_offset..] };
    known.insert(position, function.clone());
    Some(function)
}
