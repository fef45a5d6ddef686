//! The standard print macros, without their panic when a write fails, as it does on a full disk or a closed pipe.
//!
//! A crate that prints replaces the standard ones everywhere with `#[macro_use] extern crate printing;`. A command then finishes
//! its work, such as an upgrade or a key rotation, and `main` reports lost output at the end.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write as _};
use std::sync::OnceLock;

static FIRST_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Why output is missing from standard output, if any is. A reader such as `head` that leaves early does not count.
pub fn lost_output() -> Option<&'static io::Error> {
    FIRST_ERROR.get().filter(|error| error.kind() != ErrorKind::BrokenPipe)
}

#[doc(hidden)]
pub fn write_stdout(text: Arguments<'_>) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = stdout.write_fmt(text).and_then(|()| stdout.flush()) {
        FIRST_ERROR.get_or_init(|| error);
    }
}

#[doc(hidden)]
#[expect(clippy::let_underscore_must_use, reason = "there is nowhere left to report the failure")]
pub fn write_stderr(text: Arguments<'_>) {
    let _ = io::stderr().write_fmt(text);
}

/// Prints to standard output.
#[macro_export]
macro_rules! print {
    ($($text:tt)+) => { $crate::write_stdout(format_args!($($text)+)) };
}

/// Prints a line to standard output.
#[macro_export]
macro_rules! println {
    () => { $crate::write_stdout(format_args!("\n")) };
    ($($text:tt)+) => { $crate::write_stdout(format_args!("{}\n", format_args!($($text)+))) };
}

/// Prints to standard error.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)+) => { $crate::write_stderr(format_args!($($text)+)) };
}

/// Prints a line to standard error.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::write_stderr(format_args!("\n")) };
    ($($text:tt)+) => { $crate::write_stderr(format_args!("{}\n", format_args!($($text)+))) };
}
