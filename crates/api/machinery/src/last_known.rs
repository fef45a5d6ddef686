//! How an administrator reads the last known state from a server whose store has no quorum.

/// The request header with which a client accepts that state, and the response header that marks it. Other API servers ignore it.
pub const HEADER: &str = "skiff-last-known";

/// Stands for [`HEADER`] at the start of a request's path. kubectl cannot send a header, but its `--server` may have a path.
pub const PATH_PREFIX: &str = "/last-known";
