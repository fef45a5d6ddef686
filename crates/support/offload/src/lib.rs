//! Keeps calls that can block off the async workers. An SD card can take seconds for a `stat`, and a share can take forever.
//!
//! Such a call runs on another thread. If it is slow, the worker's other tasks go on without the calling one. That task
//! waits as a whole: its timeouts and the other branches of its `select!` do not run meanwhile. Where that matters, use
//! `small_code::spawn_blocking`.
//!
//! `cargo xtask tidy` and clippy reject the standard library's equivalents in the code of the daemons.

mod file;
pub mod fs;
mod hand_off;
pub mod keyed_lock;
mod locks;
pub mod log_queue;
mod path;
mod replace;
mod slow_disk;
#[cfg(test)]
mod tests;

pub use hand_off::{in_place, renew_wait_budget, stop_helper};
pub use locks::{IoMutex, IoMutexGuard, Mutex, MutexGuard, RwLock, RwLockReadGuard};
pub use path::PathExt;
pub use replace::replace_file;
