//! Whose cluster it is, what that user may do, and which processes are the cluster's.
//!
//! It knows no node and no command.

pub(crate) mod delegation;
pub(crate) mod process;
pub(crate) mod requirements;
pub(crate) mod sudo;
pub(crate) mod user_namespace;
