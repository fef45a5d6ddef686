//! What a Skiff process has whatever its command: its log, threads, tasks and hidden arguments.
//!
//! It knows no command.

pub(crate) mod captured_warnings;
pub(crate) mod logging;
pub(crate) mod panic_check;
pub(crate) mod secret_arguments;
pub(crate) mod tasks;
pub(crate) mod thread_floor;
