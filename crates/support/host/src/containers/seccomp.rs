//! Adds seccomp filters to this process.
#![expect(unsafe_code, reason = "neither std nor rustix offers this call")]

use std::io;

use super::setup::check;

/// Applies a filter to all threads.
pub const FLAG_TSYNC: u32 = libc::SECCOMP_FILTER_FLAG_TSYNC as u32;
/// Logs every action but "allow".
pub const FLAG_LOG: u32 = libc::SECCOMP_FILTER_FLAG_LOG as u32;
/// Leaves the mitigation of speculative store bypass off.
pub const FLAG_SPEC_ALLOW: u32 = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW as u32;
/// Only fatal signals interrupt the wait for a notification's response.
pub const FLAG_WAIT_KILLABLE_RECV: u32 = libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV as u32;

/// The annotation, of a CRI container and then of its OCI spec, that asks for [`deny_attribute_changes`].
pub const FIXED_ATTRIBUTES_ANNOTATION: &str = "skiff.dev/fixed-file-attributes";

/// System calls from this number on are the same on all architectures.
const FIRST_COMMON_SYSCALL: u32 = 424;
/// Above this are the private calls of x32 and ARM.
const LAST_COMMON_SYSCALL: u32 = 1023;

/// Adds a filter that libseccomp has exported.
pub fn load(program: &[u8], flags: u32) -> io::Result<()> {
    let (instructions, []) = program.as_chunks::<8>() else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the program ends inside an instruction"));
    };

    let decode = |&[code_0, code_1, jt, jf, k_0, k_1, k_2, k_3]: &[u8; 8]| libc::sock_filter {
        code: u16::from_ne_bytes([code_0, code_1]),
        jt,
        jf,
        k: u32::from_ne_bytes([k_0, k_1, k_2, k_3]),
    };
    add_filter(&mut Vec::from_iter(instructions.iter().map(decode)), flags)
}

/// Adds a filter that fails system calls newer than `last_known` with ENOSYS. Its error number replaces that of
/// earlier filters, and it allows nothing that they deny.
pub fn hide_newer_syscalls(last_known: u32) -> io::Result<()> {
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JGE, FIRST_COMMON_SYSCALL.max(last_known + 1), 0, 2),
        instruction(libc::BPF_JMP | libc::BPF_JGT, LAST_COMMON_SYSCALL, 1, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32, 0, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    add_filter(&mut filter, FLAG_SPEC_ALLOW)
}

/// Adds a filter that keeps files in their [projects](crate::project_quota). Outside a user namespace, the kernel lets any owner
/// of a file take it out. A filter cannot read which attributes a call changes, so it denies `chattr` altogether.
pub fn deny_attribute_changes() -> io::Result<()> {
    // Offsets in `struct seccomp_data`. The request is the lower half of the second argument.
    const NUMBER: u32 = 0;
    const ARCHITECTURE: u32 = 4;
    const REQUEST: u32 = 24;
    const IS_64_BIT: u32 = 0x8000_0000;

    const X32: u32 = 0x4000_0000;
    const FILE_SETATTR: u32 = 469;
    const IOCTL_32_BIT: u32 = 54;
    const IOCTL_X32: u32 = X32 | 514;
    const FS_IOC_FSSETXATTR: u32 = 0x401c_5820;
    const FS_IOC_SETFLAGS: u32 = 0x4008_6602;
    const FS_IOC32_SETFLAGS: u32 = 0x4004_6602;

    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
    let skip_if = |value, equal, other| instruction(libc::BPF_JMP | libc::BPF_JEQ, value, equal, other);
    let mut filter = [
        load(NUMBER),
        skip_if(FILE_SETATTR, 13, 0),
        skip_if(X32 | FILE_SETATTR, 12, 0),
        load(ARCHITECTURE),
        instruction(libc::BPF_JMP | libc::BPF_JSET, IS_64_BIT, 2, 0),
        load(NUMBER),
        skip_if(IOCTL_32_BIT, 3, 7),
        load(NUMBER),
        skip_if(libc::SYS_ioctl as u32, 1, 0),
        skip_if(IOCTL_X32, 0, 4),
        load(REQUEST),
        skip_if(FS_IOC_FSSETXATTR, 3, 0),
        skip_if(FS_IOC_SETFLAGS, 2, 0),
        skip_if(FS_IOC32_SETFLAGS, 1, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
        // Programs expect this of a file system without attributes, and carry on.
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EOPNOTSUPP as u32, 0, 0),
    ];
    add_filter(&mut filter, FLAG_SPEC_ALLOW)
}

fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt, jf, k }
}

fn add_filter(filter: &mut [libc::sock_filter], flags: u32) -> io::Result<()> {
    let len = u16::try_from(filter.len()).map_err(|_| io::Error::other("the program is too long"))?;
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    let flags = libc::c_ulong::from(flags);

    // SAFETY: `program` describes `filter`, which the kernel verifies and copies.
    check(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program) })
        .map(drop)
}
