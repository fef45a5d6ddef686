//! What a Skiff process has whatever its command: its log, threads, tasks and hidden arguments.
//!
//! It knows no command.

pub(crate) mod tasks;
pub(crate) mod panic_check;
pub(crate) mod thread_floor;
pub(crate) mod secret_arguments;
pub(crate) mod logging;
pub(crate) mod captured_warnings;

