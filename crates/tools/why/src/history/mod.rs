//! `skiff history`: who changed which field of an object and when, and putting a version back.
//!
//! The `command` reads the server's records through the API, computes the `diff`s of the `timeline`, and prints them as
//! `text`. A `revert` is an ordinary write to the `target`: it finds the last change of `intent` and computes its `undo`,
//! or recreates the object without its old `bindings`, and a PVC with the files of its deleted `volumes`. `contents`
//! does that for all objects of a deleted namespace. `forget` has the server erase an object's records.

mod bindings;
pub mod command;
mod contents;
mod forget;
mod intent;
mod revert;
mod target;
mod text;
mod timeline;
mod undo;
mod volumes;

pub use crate::explanation::diff::{FieldChange, changes, redact};
pub use crate::explanation::users::is_component;
pub use revert::{Recreation, create_again, user_fields};
pub use target::{HIDDEN_CHANGES, Page, Target, read_page};
pub use timeline::{Entry, transition};
pub use undo::{Conflict, undo};
