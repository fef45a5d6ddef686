//! The monitor program's numbers that differ between x86-64 and arm64. This crate only compares them with those of `libc`.

const IS_ARM64: bool = cfg!(target_arch = "aarch64");

pub const SYS_KEYCTL: i64 = if IS_ARM64 { 219 } else { 250 };
pub const SYS_RT_SIGACTION: i64 = if IS_ARM64 { 134 } else { 13 };
pub const SYS_SECCOMP: i64 = if IS_ARM64 { 277 } else { 317 };
pub const O_DIRECTORY: i32 = if IS_ARM64 { 0x4000 } else { 0x1_0000 };
pub const O_NOFOLLOW: i32 = if IS_ARM64 { 0x8000 } else { 0x2_0000 };
