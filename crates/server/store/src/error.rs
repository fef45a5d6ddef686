//! The store's error type.

use crate::revision::Revision;

/// How to recover from a damaged store.
const RECOVERY_HINT: &str = "`skiff store repair` keeps all intact objects and lists what is lost (--dry-run only lists it); or restore \
                        from a backup with `skiff snapshot list` and `skiff snapshot restore`";

/// A failed store operation. A failed comparison is not an error but an [`Outcome`](crate::Outcome).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted; the oldest is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest revision that can be read.
        oldest: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} is in the future; the current revision is {current}")]
    Future {
        /// The requested revision.
        requested: Revision,
        /// The current revision.
        current: Revision,
    },
    /// The disk or etcd is full, and nothing was written. Reads and deletes continue, and other writes resume once there
    /// is space.
    #[error("no space left on device: {0}")]
    DiskFull(String),
    /// The write would exceed the store's quota, and nothing was written.
    #[error("store quota exceeded: {0}")]
    QuotaExceeded(String),
    /// The disk failed in another way; nothing was written.
    #[error("disk: {0}")]
    Disk(String),
    /// A write may or may not have reached the disk. The store rejects writes until it is opened again.
    #[error("the store has stopped: {0}")]
    Stopped(String),
    /// A file is corrupt.
    #[error("{file} is corrupt at byte {offset}: {what}. Nothing was changed. {RECOVERY_HINT}")]
    Corrupt {
        /// Name of the file.
        file: String,
        /// The byte offset.
        offset: u64,
        /// The kind of damage.
        what: String,
    },
    /// The WAL ends before a revision that was acknowledged.
    #[error(
        "the store in {directory} has lost acknowledged writes: its WAL ends at revision {found} but had reached \
         {expected}, so the last WAL segment is truncated, damaged or missing. Nothing was changed. {RECOVERY_HINT}"
    )]
    Shortened {
        /// The store's directory.
        directory: String,
        /// The last revision in the WAL.
        found: Revision,
        /// The revision that the watermark records.
        expected: Revision,
    },
    /// The directory has held a store, but has neither WAL nor snapshot.
    #[error(
        "the store in {0} was used before, but its WAL and snapshot files are missing. Nothing was changed; restore \
         the directory from a backup (`skiff snapshot restore`), or use an empty data directory to create a new cluster"
    )]
    Emptied(String),
    /// Another process has the store open.
    #[error("{0} is in use by another process; only one server can use a data directory")]
    InUse(String),
    /// A transaction names a key twice, or is too large.
    #[error("bad transaction: {0}")]
    BadTransaction(String),
    /// The options or the key file are invalid.
    #[error("{0}")]
    InvalidOptions(String),
    /// No quorum was reached in time. Nothing was written.
    #[error("etcdserver: request timed out, the store cannot be reached or has no quorum: {0}")]
    Unavailable(String),
    /// A write timed out, and it is unknown whether it was committed.
    #[error("etcdserver: request timed out, the change may or may not have happened: {0}")]
    OutcomeUnknown(String),
    /// The datastore must not be used: it has another cluster's data, an unsupported version, or damage.
    #[error("{0}")]
    Unsuitable(String),
    /// A value could not be encrypted, or a key could not be read. Nothing was written.
    #[error("{0}")]
    Encryption(String),
    /// A stored value is encrypted with a key that was not given.
    #[error(
        "the value of {key} is encrypted with key {key_id}, which is not in the encryption key file; restore that key"
    )]
    UnknownEncryptionKey {
        /// The store key of the value.
        key: String,
        /// The id of the missing key.
        key_id: u32,
    },
}

impl StoreError {
    pub(crate) fn io(doing: impl std::fmt::Display, error: std::io::Error) -> StoreError {
        StoreError::Disk(format!("{doing}: {error}"))
    }

    pub(crate) fn stopped(why: impl Into<String>) -> StoreError {
        StoreError::Stopped(why.into())
    }

    pub(crate) fn corrupt(file: impl Into<String>, offset: u64, what: impl Into<String>) -> StoreError {
        StoreError::Corrupt { file: file.into(), offset, what: what.into() }
    }
}

pub(crate) fn is_disk_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}
