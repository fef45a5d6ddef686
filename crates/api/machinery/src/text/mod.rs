//! Text for people: safe to print, and safe to paste.

pub mod shell;
pub mod terminal;
