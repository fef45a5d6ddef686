//! The launcher's errors reach the user as text, so each step adds what it was doing.

use std::fmt::Display;
use std::io;

pub trait Context<T> {
    /// Keeps the error's kind.
    fn context(self, what: impl Display) -> io::Result<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn context(self, what: impl Display) -> io::Result<T> {
        self.map_err(|error| prefix(&what, &error))
    }
}

fn prefix(what: &dyn Display, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

pub fn ensure(condition: bool, message: impl Display) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(message.to_string())) }
}
