//! Errors that prevent a server from starting.

use store::StoreError;

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store could not be read.
    #[error("failed to load the watch cache from the store")]
    Store(#[from] StoreError),
    /// The removals of users and nodes could not be read or applied.
    #[error("failed to load which certificates are revoked: {0:#}")]
    Access(anyhow::Error),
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
    /// The same, because a watch cache is still behind the store. Another attempt may succeed.
    #[error("failed to write {what}: {error}")]
    CacheBehind {
        /// Its kind and name.
        what: String,
        /// The cause.
        error: String,
    },
}

impl StartError {
    /// For a request that failed to write the bootstrap object `what`.
    pub(crate) fn of_request(what: String, failure: &kube::Error) -> Self {
        let error = failure.to_string();
        if let kube::Error::Api(status) = failure
            && let Some(details) = &status.details
            && details.causes.iter().any(|cause| cause.reason == RESOURCE_VERSION_TOO_LARGE)
        {
            return Self::CacheBehind { what, error };
        }
        Self::Bootstrap { what, error }
    }
}

/// The cause that marks a request for a resource version which the watch cache has not reached.
pub(crate) const RESOURCE_VERSION_TOO_LARGE: &str = "ResourceVersionTooLarge";
