//! The compressed form of a binary's unwinding tables (ADR 50). `cargo xtask pack-tables` writes it, and the binary reads one
//! function from it when a panic or a backtrace passes that function.
//!
//! It is not stored data: a binary reads only its own. Addresses are offsets from the binary's ELF header.
//!
//! Reading runs inside the unwinder, so it must not panic.

mod block;
mod encoding;
mod function;
mod lsda;
mod tables;

pub use block::Block;
pub use function::{FrameEntry, FrameRules, Function, Personality};
pub use tables::{Tables, pack};

/// The type of the ELF program header that locates the tables. It is in the range for operating systems, and Linux ignores it.
pub const SEGMENT_TYPE: u32 = 0x6534_5b1f;
