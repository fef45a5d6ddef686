//! The allocator, returning unused memory to the kernel, and the memory limit of the process.
//!
//! It concerns only this process, and knows no other.

mod allocator;
mod limit;
mod pages;
mod release;

pub use allocator::{Allocator, configure_allocator, reuse_freed_memory};
pub use limit::limit;
pub use release::{release_idle_memory, release_memory_periodically, run_off_main_thread};
