//! Errors that prevent a server from starting.

use store::StoreError;

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store could not be read.
    #[error("failed to load the watch cache from the store")]
    Store(#[from] StoreError),
    /// The audit log could not be opened.
    #[error("{0}")]
    Audit(String),
    /// A bootstrap object could not be written.
    #[error("failed to write {what}: {error}")]
    Bootstrap {
        /// Its kind and name.
        what: String,
        /// The cause.
        error: String,
    },
}
