//! The files of a node: where they are in the data directory, and the operations that all their users share.
//!
//! It knows no pod and no runtime's format.

pub mod files;
pub mod io_error;
pub mod paths;
