//! The device cgroup of cgroup v2, which is an eBPF program.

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

impl Instruction {
    fn new(code: u8, registers: u8, value: i32) -> Self {
        Self { code, registers, offset: 0, value }
    }

    /// Loads a field of `struct bpf_cgroup_dev_ctx`.
    fn load_from_context(register: u8, offset: i16) -> Self {
        Self { code: LOAD_WORD, registers: CONTEXT << 4 | register, offset, value: 0 }
    }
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
    let mut program = vec![
        Instruction::load_from_context(REQUEST, 0),
        Instruction::load_from_context(MAJOR, 4),
        Instruction::load_from_context(MINOR, 8),
    ];
    for device in allowed {
        program.extend(jumps_on_mismatch(device));
        program.extend(verdict(true));
    }
    program.extend(verdict(false));
    program
}

fn jumps_on_mismatch(device: &AllowedDevice) -> Vec<Instruction> {
    let mut permitted_bits = device.kind as i32;
    for (letter, bit) in [('m', 1 << 16), ('r', 2 << 16), ('w', 4 << 16)] {
        if device.access.contains(letter) {
            permitted_bits |= bit;
        }
    }

    let mut jumps = vec![Instruction::new(JUMP_IF_ANY_BIT, REQUEST, i32::MAX & !permitted_bits)];
    if let Some(major) = device.major {
        jumps.push(Instruction::new(JUMP_IF_NOT_EQUAL, MAJOR, major));
    }
    if let Some(minor) = device.minor {
        jumps.push(Instruction::new(JUMP_IF_NOT_EQUAL, MINOR, minor));
    }

    // Each jumps over the later ones and the verdict, to the next device.
    for (jump, skipped) in jumps.iter_mut().rev().zip(2..) {
        jump.offset = skipped;
    }
    jumps
}

fn verdict(allow: bool) -> [Instruction; 2] {
    [Instruction::new(MOVE, RESULT, allow.into()), Instruction::new(EXIT, 0, 0)]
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
