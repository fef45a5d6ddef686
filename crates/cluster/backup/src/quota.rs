//! Sizes the store's limits for this machine, and applies them to either store.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use api_machinery::quantity::Quantity;
use data_dir::layout::EMBEDDED_STORE;
use datastore::Datastore;
use serde::Deserialize;
use serde::de::IgnoredAny;
use store::quota::QuotaStore;
use store::{Counting, EmbeddedStore, Limits, Store};

/// The variable that sets the quota.
pub const VARIABLE: &str = "SKIFF_STORE_QUOTA";
/// A new cluster needs about half of this.
const MIN_QUOTA: u64 = 1 << 20;
/// The largest default, which is also the most that etcd recommends.
const MAX_DEFAULT_QUOTA: u64 = 8 << 30;
/// Enough for about 8,000 single deletes.
const RESERVE_BYTES: u64 = 4 << 20;

/// A quota that is no size, or too small for a cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a size of at least 1Mi, such as 2Gi")]
pub struct InvalidQuota;

/// Parses `--store-quota`.
pub fn parse(text: &str) -> Result<u64, InvalidQuota> {
    let bytes = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.units()).ok());
    bytes.filter(|bytes| *bytes >= MIN_QUOTA).ok_or(InvalidQuota)
}

/// The quota of [`VARIABLE`], for a command that has no flag for it.
pub fn from_environment() -> Result<Option<u64>> {
    let text = std::env::var_os(VARIABLE).unwrap_or_default();
    if text.is_empty() {
        return Ok(None);
    }

    let quota = parse(&text.to_string_lossy()).map_err(|error| anyhow!("{VARIABLE}: {error}"))?;
    Ok(Some(quota))
}

/// Whether a stored object has a deletion timestamp.
fn is_terminating(value: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        deletion_timestamp: Option<IgnoredAny>,
    }

    serde_json::from_slice::<Object>(value).is_ok_and(|object| object.metadata.deletion_timestamp.is_some())
}

/// A store whose limits can be enforced.
pub enum LimitedStore {
    /// The embedded store, which enforces the limits itself.
    Embedded {
        /// The store that has the limits.
        embedded: Arc<EmbeddedStore>,
        /// The API server's view of it.
        api_store: Arc<dyn Store>,
    },
    /// An etcd, behind a wrapper that enforces the quota.
    Shared(Arc<QuotaStore>),
}

impl LimitedStore {
    /// Wraps `store`, which is the API server's view of `datastore`.
    pub fn new(datastore: &Datastore, store: Arc<dyn Store>) -> LimitedStore {
        match datastore {
            Datastore::Embedded(embedded) => {
                LimitedStore::Embedded { embedded: embedded.clone(), api_store: store }
            }
            Datastore::Etcd(_) => LimitedStore::Shared(Arc::new(QuotaStore::new(store, is_terminating))),
        }
    }

    /// The store for the API server.
    pub fn store(&self) -> Arc<dyn Store> {
        match self {
            LimitedStore::Embedded { api_store, .. } => api_store.clone(),
            LimitedStore::Shared(store) => store.clone(),
        }
    }

    /// Enforces the limits. Call it after the API server has started, which must work in a store that exceeds them.
    /// `memory` is what the server may use.
    pub async fn enforce(&self, quota: Option<u64>, memory: u64, data_dir: Option<&Path>) -> Result<()> {
        let quota_bytes = quota.unwrap_or((memory / 4).clamp(MIN_QUOTA, MAX_DEFAULT_QUOTA));
        // The default protects the memory. A quota that the user chose may be meant for the disk.
        let counting = if quota.is_some() { Counting::Stored } else { Counting::Resident };
        if quota_bytes > memory / 2 {
            tracing::warn!(
                "--store-quota is more than half of the memory limit; the server may run out of memory"
            );
        }

        tracing::info!(quota_bytes, "enforcing the store's quota");
        let store = match self {
            LimitedStore::Embedded { embedded, .. } => embedded,
            LimitedStore::Shared(store) => {
                store.enforce(quota_bytes, counting);
                return Ok(());
            }
        };

        let directory = data_dir.map(|data_dir| data_dir.join(EMBEDDED_STORE));
        let available = Arc::new(move || {
            // Some file systems report no size.
            let disk = host::system::disk(directory.as_deref()?).ok().filter(|disk| disk.total > 0)?;
            Some(disk.available + disk.reserved)
        });
        let limits = Limits {
            quota_bytes,
            counting,
            history_bytes: memory / 8,
            reserve_bytes: RESERVE_BYTES,
            available,
            is_terminating,
        };
        Ok(store.set_limits(limits).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_metadata_marks_an_object_as_terminating() {
        assert!(is_terminating(br#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"},"kind":"Pod"}"#));
        assert!(!is_terminating(
            br#"{"metadata":{"labels":{"deletionTimestamp":"a"}},"data":{"deletionTimestamp":"a"}}"#
        ));
    }

    #[test]
    fn a_quota_is_a_quantity() {
        assert_eq!(["2Gi", "1048576", "500M"].map(parse), [Ok(2 << 30), Ok(1 << 20), Ok(500_000_000)]);
        assert!(["", "0", "-1Gi", "500m", "2GB"].map(parse).iter().all(Result::is_err));
    }
}
