//! `skiff history`: who changed which field of an object and when, and putting a version back.
//!
//! On the server, the `recorder` queues the API server's committed writes and appends them, as encrypted `record`s, to
//! the `segments` in the data directory. Each record has the state before and after, so none depends on another.
//!
//! The `command` reads them through the API, computes the `diff`s of the `timeline`, and prints them as `text`. A
//! `revert` is an ordinary write.

pub mod command;
mod diff;
pub mod options;
pub mod record;
mod recorder;
mod revert;
mod segments;
mod text;
mod timeline;
