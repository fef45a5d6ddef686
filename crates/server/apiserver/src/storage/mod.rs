//! Writes to the store: stored bytes, transactions, and store errors as API errors.
//!
//! Callers run in a task of the server, so a client that disconnects cannot interrupt the work that follows a commit.
//!
//! This part also owns the keys, the catalog of served resources, and the watch cache. It knows no admission and no response
//! format.

pub mod catalog;
pub(crate) mod crd;
pub mod keys;
pub mod loopback;
pub mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_machinery::apply::Tracked;
use api_machinery::encode;
use api_machinery::status::{ApiError, Cause, Reason};
use bytes::Bytes;
use serde_json::Value;
use store::{Compare, Outcome, Store, StoreError, Txn};

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Committed {
    Done(u64),
    /// A precondition failed; nothing was written.
    Conflict,
}

/// The store, and whether it accepts writes.
pub struct StorageBackend {
    pub store: Arc<dyn Store>,
    writable: AtomicBool,
}

impl StorageBackend {
    pub fn new(store: Arc<dyn Store>) -> StorageBackend {
        StorageBackend { store, writable: AtomicBool::new(true) }
    }

    /// Whether the store accepts writes, going by the last one.
    pub fn is_writable(&self) -> bool {
        self.writable.load(Ordering::Acquire)
    }

    pub async fn commit(&self, txn: Txn) -> Result<Committed, ApiError> {
        match self.commit_with_outcome(txn).await? {
            Outcome::Committed { revision } => Ok(Committed::Done(revision)),
            Outcome::Conflict { .. } => Ok(Committed::Conflict),
        }
    }

    /// Like [`StorageBackend::commit`], but tells which key conflicted.
    pub async fn commit_with_outcome(&self, txn: Txn) -> Result<Outcome, ApiError> {
        let _span = crate::types::telemetry::span("Store commit");
        let outcome = self.store.commit(txn).await;
        match &outcome {
            Ok(_) => self.writable.store(true, Ordering::Release),
            Err(StoreError::Stopped(_)) => self.writable.store(false, Ordering::Release),
            Err(_) => {}
        }
        outcome.map_err(store_error)
    }
}

pub fn encode(object: &Value) -> Result<Bytes, ApiError> {
    encode::stored(object).map_err(ApiError::internal)
}

/// Like [`encode`], with `managed_fields` as the `managedFields`.
pub fn encode_with(object: &Value, managed_fields: &Tracked) -> Result<Bytes, ApiError> {
    encode::stored_with_managed_fields(object, &managed_fields.json).map_err(ApiError::internal)
}

/// A transaction that creates an object that must not exist yet. It must have a new UID.
pub fn create_txn(key: &str, bytes: Bytes) -> Txn {
    Txn::new().when(key, Compare::Absent).put_unique(key, bytes)
}

pub fn replace_txn(key: &str, revision: u64, bytes: Bytes) -> Txn {
    Txn::new().when(key, Compare::ModRevision(revision)).put(key, bytes)
}

pub fn delete_txn(key: &str, revision: u64) -> Txn {
    Txn::new().when(key, Compare::ModRevision(revision)).delete(key)
}

/// etcd has no gRPC code of its own for a request that is too large.
const ETCD_SIZE_ERRORS: [&str; 2] =
    ["etcdserver: request is too large", "grpc: received message larger than max"];
/// The cause that marks such an error.
const TOO_LARGE: &str = "TooLargeForStorage";

pub fn store_error(error: StoreError) -> ApiError {
    match error {
        StoreError::DiskFull(_) => {
            tracing::warn!(%error, "rejected a write because the disk is full");
            let text = format!("Internal error occurred: nothing was stored: {error}");
            ApiError::new(Reason::InternalError, text).with_code(507)
        }
        StoreError::QuotaExceeded(_) => {
            ApiError::new(Reason::InternalError, format!("nothing was stored: {error}")).with_code(507)
        }
        StoreError::Compacted { .. } => {
            ApiError::expired("The resourceVersion for the provided list is too old.")
        }
        // Upstream passes etcd's message on with a bare 500. There is no Retry-After, since the write may have
        // happened.
        StoreError::Unavailable(_) | StoreError::OutcomeUnknown(_) => {
            tracing::warn!(%error, "the store is unavailable");
            ApiError::new(Reason::Unknown, error.to_string()).with_code(500)
        }
        // Clients know etcd's own message, which upstream passes on.
        StoreError::BadTransaction(message)
            if ETCD_SIZE_ERRORS.iter().any(|start| message.starts_with(start)) =>
        {
            let cause = Cause { reason: TOO_LARGE.to_owned(), message: message.clone(), ..Cause::default() };
            ApiError::new(Reason::Unknown, message).with_code(500).with_cause(cause)
        }
        StoreError::BadTransaction(_) => ApiError::new(Reason::Unknown, error.to_string()).with_code(500),
        other => {
            tracing::error!(error = %other, "the store failed");
            ApiError::internal(format_args!("the store failed: {other}"))
        }
    }
}

/// Whether etcd has refused a write for its size. `managedFields` can double that of a valid object, such as a
/// ConfigMap with many keys. Upstream then drops them, unless the request is an apply.
pub fn is_too_large(error: &ApiError) -> bool {
    error.details().is_some_and(|details| details.causes.iter().any(|cause| cause.reason == TOO_LARGE))
}
