//! The error type of this crate.

use std::path::{Path, PathBuf};

/// A failure to load, issue or save certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read or written.
    #[error("{path}: {error}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path} is damaged: {why}; restore it from a backup or from another server of the cluster")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The defect.
        why: String,
    },
    /// A CA is not valid at this time.
    #[error("{path}: {why}")]
    Validity {
        /// The file.
        path: PathBuf,
        /// Which end of its validity is exceeded.
        why: &'static str,
    },
    /// A certificate cannot be issued.
    #[error("failed to issue a certificate")]
    Issue(#[from] rcgen::Error),
}

impl PkiError {
    pub(crate) fn damaged(path: &Path, why: impl ToString) -> PkiError {
        PkiError::Damaged { path: path.to_owned(), why: why.to_string() }
    }
}
