//! The errors of the store. Where containerd has a well-known phrase they use it: people and `skiff why` search for it.

use std::io;
use std::path::{Path, PathBuf};

use http::StatusCode;

/// Why an operation failed. The text includes the causes, and never credentials.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("image {0:?}: not found")]
    ImageNotFound(String),
    #[error("more than one image has an ID that starts with {0:?}")]
    AmbiguousId(String),
    #[error("invalid reference format {name:?}: {reason}")]
    InvalidReference { name: String, reason: &'static str },
    #[error("invalid digest: must be sha256: and 64 lower-case hexadecimal digits")]
    InvalidDigest,
    #[error("invalid {what}: {cause}")]
    InvalidJson { what: &'static str, cause: serde_json::Error },
    #[error("invalid image: {0}")]
    InvalidImage(&'static str),
    #[error("{what} exceeds the limit of {limit}")]
    LimitExceeded { what: &'static str, limit: u64 },
    #[error("Docker schema 1 manifests are not supported: push the image again with a current tool")]
    Schema1,
    #[error("not a container image: unsupported media type {0:?}")]
    UnsupportedMediaType(String),
    #[error("no match for platform in manifest: the node is {node}, and the image is for {:?}", .offered.join(", "))]
    NoMatchingPlatform { node: String, offered: Vec<String> },
    #[error("unexpected commit digest {actual}, expected {expected}")]
    DigestMismatch { expected: String, actual: String },
    #[error("{digest} failed size validation: expected {expected} bytes")]
    SizeMismatch { digest: String, expected: u64 },
    #[error("wrong diff id calculated on extraction: {actual}, expected {expected}")]
    DiffIdMismatch { expected: String, actual: String },
    #[error("failed to extract layer {diff_id}: {cause}")]
    Extract { diff_id: String, cause: io::Error },
    #[error("failed to read the archive: {0}")]
    Archive(io::Error),
    #[error("the archive has no {0:?}: it is incomplete, or not a Docker or OCI image archive")]
    MissingMember(String),
    #[error("the layer {0} was removed meanwhile; try again")]
    MissingLayer(String),
    #[error("the image {0} has no name with a repository and a tag; save it by such a name")]
    Unnamed(String),
    #[error("failed to do request: {0}")]
    Request(http_client::CallError),
    #[error("the download was interrupted: {0}")]
    Interrupted(http_client::exchange::BoxError),
    #[error("{url}: not found")]
    NotInRegistry { url: String },
    #[error(
        "pull access denied, repository does not exist or may require authorization: {url}: {status}{detail}"
    )]
    AccessDenied { url: String, status: StatusCode, detail: String },
    #[error("unexpected status from {url}: {status}{detail}")]
    UnexpectedStatus { url: String, status: StatusCode, detail: String },
    #[error("invalid response from the registry: {0}")]
    InvalidResponse(&'static str),
    #[error("invalid response from the registry: {0}")]
    Redirect(http_client::redirect::RedirectError),
    #[error("invalid credentials: {0}")]
    InvalidCredentials(&'static str),
    /// One error for each endpoint, in the order in which they were tried.
    #[error("{}", .0.iter().map(Error::to_string).collect::<Vec<_>>().join("; "))]
    AllEndpointsFailed(Vec<Error>),
    #[error("{0:#}")]
    Configuration(anyhow::Error),
    #[error(transparent)]
    Record(#[from] host::files::damage::FileError),
    #[error("the stored layer {0:?} was found to be damaged meanwhile; try again")]
    DamagedLayer(PathBuf),
    #[error("{0:?} cannot be used both inside and outside a user namespace: use another data directory")]
    OtherNamespace(PathBuf),
    #[error("{path:?}: {cause}")]
    Disk { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Error {
    /// Whether the image is not in the store or, for a pull, not in the registry.
    pub fn is_not_found(&self) -> bool {
        match self {
            Error::ImageNotFound(_) | Error::NotInRegistry { .. } => true,
            Error::AllEndpointsFailed(errors) => errors.iter().all(Error::is_not_found),
            _ => false,
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Error::Disk { cause, .. } | Error::Archive(cause) if is_disk_full(cause))
    }

    /// Whether a download may succeed if it is resumed. Error statuses and lost requests have been retried already.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Error::Interrupted(_)
                | Error::Request(
                    http_client::CallError::Transport { .. } | http_client::CallError::Timeout(_)
                )
        )
    }
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

pub(crate) fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

pub(crate) fn check_limit(what: &'static str, amount: u64, limit: u64) -> Result<()> {
    if amount > limit { Err(Error::LimitExceeded { what, limit }) } else { Ok(()) }
}

/// Names the file that an I/O error is about.
pub(crate) trait AtPath<T> {
    fn at_path(self, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> AtPath<T> for Result<T, E> {
    fn at_path(self, path: &Path) -> Result<T> {
        self.map_err(|cause| Error::Disk { path: path.to_owned(), cause: cause.into() })
    }
}
