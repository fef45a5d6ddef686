//! The device cgroup of cgroup v2, which is an eBPF program. libcgroups has one only together with libbpf and libelf.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use offload::fs::File;

use super::setup::check;

const BPF_PROG_LOAD: i32 = 5;
const BPF_PROG_ATTACH: i32 = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// Programs of child cgroups apply in addition, and cannot replace this one.
const BPF_F_ALLOW_MULTI: u32 = 2;

const LOAD_WORD: u8 = 0x61;
const JUMP_IF_ANY_BIT: u8 = 0x45;
const JUMP_IF_NOT_EQUAL: u8 = 0x55;
const MOVE: u8 = 0xb7;
const EXIT: u8 = 0x95;

/// Registers. `REQUEST` has the device's kind in its low half, and the access in its high half.
const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
const REQUEST: u8 = 2;
const MAJOR: u8 = 3;
const MINOR: u8 = 4;

/// The kind of a device node, with the kernel's bit for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceKind {
    /// A block device.
    Block = 1,
    /// A character device.
    Character = 2,
}

/// Devices that a cgroup may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedDevice {
    /// Their kind.
    pub kind: DeviceKind,
    /// `None` matches any.
    pub major: Option<i32>,
    /// `None` matches any.
    pub minor: Option<i32>,
    /// Some of `r`, `w` and `m` (mknod).
    pub access: String,
}

/// `struct bpf_insn`.
#[repr(C)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    value: i32,
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions: *const Instruction,
    license: *const libc::c_char,
}

fn compile(allowed: &[AllowedDevice]) -> Vec<Instruction> {
    let instruction = |code, registers, value| Instruction { code, registers, offset: 0, value };
    let load =
        |register, offset| Instruction { offset, ..instruction(LOAD_WORD, CONTEXT << 4 | register, 0) };
    let verdict = |allow: bool| [instruction(MOVE, RESULT, allow.into()), instruction(EXIT, 0, 0)];
    let mut program = vec![load(REQUEST, 0), load(MAJOR, 4), load(MINOR, 8)];
    for device in allowed {
        let mut permitted_bits = device.kind as i32;
        for (letter, bit) in [('m', 1 << 16), ('r', 2 << 16), ('w', 4 << 16)] {
            if device.access.contains(letter) {
                permitted_bits |= bit;
            }
        }
        let mut mismatches = vec![instruction(JUMP_IF_ANY_BIT, REQUEST, i32::MAX & !permitted_bits)];
        mismatches.extend(device.major.map(|major| instruction(JUMP_IF_NOT_EQUAL, MAJOR, major)));
        mismatches.extend(device.minor.map(|minor| instruction(JUMP_IF_NOT_EQUAL, MINOR, minor)));
        // Each jumps over the later ones and the verdict, to the next device.
        for (jump, skipped) in mismatches.iter_mut().rev().zip(2..) {
            jump.offset = skipped;
        }
        program.extend(mismatches);
        program.extend(verdict(true));
    }
    program.extend(verdict(false));
    program
}

/// Denies the cgroup at `directory` all devices except `allowed`, for as long as it exists.
#[expect(unsafe_code, reason = "rustix has no bpf call")]
pub fn attach(directory: &Path, allowed: &[AllowedDevice]) -> io::Result<()> {
    let instructions = compile(allowed);
    let load = LoadAttributes {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: instructions.len() as u32,
        instructions: instructions.as_ptr(),
        license: c"Apache-2.0".as_ptr(),
    };
    // SAFETY: the attributes point to live buffers of the stated lengths, and the result is a new descriptor.
    let program = unsafe {
        let descriptor = check(libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &load, size_of_val(&load)))?;
        OwnedFd::from_raw_fd(descriptor as i32)
    };
    let cgroup = File::open(directory)?;
    let attach =
        [cgroup.as_raw_fd() as u32, program.as_raw_fd() as u32, BPF_CGROUP_DEVICE, BPF_F_ALLOW_MULTI];
    // SAFETY: these attributes hold no pointer.
    check(unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, &attach, size_of_val(&attach)) }).map(drop)
}
