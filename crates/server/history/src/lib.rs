//! `skiff history`: who changed which field of an object and when, and putting a version back.
//!
//! On the server, the `recorder` queues the API server's committed writes and appends them, as encrypted `record`s, to
//! the `segments` in the data directory. Each record has the state before and after, so none depends on another.
//!
//! The `command` reads them through the API, computes the `diff`s of the `timeline`, and prints them as `text`. A
//! `revert` is an ordinary write to the `target`: it finds the last change of `intent` and computes its `undo`, or recreates
//! the object without its old `bindings`. `contents` does that for all objects of a deleted namespace.

mod bindings;
pub mod command;
mod contents;
mod diff;
mod intent;
pub mod options;
pub mod record;
mod recorder;
mod revert;
mod segments;
mod target;
mod text;
mod timeline;
mod undo;
