//! JSON patch, JSON merge patch and strategic merge patch.
//!
//! Each returns a new value; the caller validates it. Server-side apply is in [`crate::apply`].

pub mod json;
pub mod merge;
pub mod strategic;
