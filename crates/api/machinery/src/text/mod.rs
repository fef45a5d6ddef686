//! Text for people: safe to print, and safe to paste.

pub mod terminal;
pub mod shell;

