//! The `Store` implementation on an etcd cluster, any member of which may fail.
//!
//! It caches only the newest known revision. Reads and writes reach a quorum or fail within seconds. A write whose
//! response is lost takes effect at most once, and watches resume on another member. Servers that share an etcd need
//! no leader, because every write is conditional.

mod admin;
mod auth;
mod bare;
mod cluster;
mod commit;
mod compaction;
mod encryption;
mod failure;
mod keyspace;
mod messages;
mod metrics;
mod newest;
mod nospace;
mod open;
mod options;
mod transport;
mod txn;
mod watch;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::admin::{EtcdAdmin, EtcdMember, MemberStatus};
pub use self::auth::EtcdUser;
pub use self::bare::BareEtcdClient;
pub use self::keyspace::etcd_key;
pub use self::options::{EtcdOptions, EtcdTls, Translate};

use self::cluster::{Cluster, Cost};
use self::compaction::Compaction;
use self::failure::{Failure, NOSPACE_ADVICE};
use self::keyspace::Keyspace;
use self::messages::{KeyValue, RangeRequest, RangeResponse, from_etcd_revision, to_etcd_revision};
use self::newest::{HealthCheck, RevisionReader};
use self::options::ResourceNames;
use self::transport::{RANGE, TXN};
use self::txn::ValueCodec;
use crate::api::{Item, ListOptions, Listing, Outcome, Space, Store, Txn, Watch};
use crate::cipher::{Cipher, EncryptionKey, Random};
use crate::error::StoreError;
use crate::group;
use crate::revision::Revision;

/// A store in etcd. Dropping it closes all connections.
#[derive(Debug)]
pub struct EtcdStore(Arc<EtcdClient>);

struct EtcdClient {
    cluster: Cluster,
    keyspace: Keyspace,
    /// Whether the etcd user may read all keys, including those of other clusters.
    sees_all_keys: bool,
    /// Whether reads return one member's own state instead of the quorum's.
    reads_locally: bool,
    /// The newest known revision that changed one of this cluster's keys.
    own_revision: AtomicU64,
    health: HealthCheck,
    /// Whether the NOSPACE alarm was raised at the last write or status request.
    is_full: AtomicBool,
    resource_names: ResourceNames,
    /// The task that polls etcd's status.
    polling: OnceLock<JoinSet<()>>,
    codec: ValueCodec,
    /// Shared by the writes of encrypted values, so that a change of keys can wait for them.
    encrypting: tokio::sync::RwLock<()>,
    random: Random,
    newest: RevisionReader,
    compaction: Compaction,
}

impl std::fmt::Debug for EtcdClient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Inner").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl EtcdStore {
    /// The identity of the cluster that uses this etcd, or `None` if it is unused. Writes nothing.
    ///
    /// # Errors
    /// No member responds, or etcd is too old, damaged, or holds objects that may not be adopted.
    pub async fn owner(options: &EtcdOptions) -> Result<Option<String>, StoreError> {
        open::read_owner(&EtcdClient::new(options)?, options).await
    }

    /// A store that reads what one member holds, which may be behind its cluster. It is for snapshots without a quorum, so it
    /// checks nothing and must not be written to.
    ///
    /// # Errors
    /// The options are invalid.
    pub fn member_copy(options: &EtcdOptions) -> Result<EtcdStore, StoreError> {
        let mut client = EtcdClient { reads_locally: true, ..EtcdClient::new(options)? };
        client.cluster.allow_missing_quorum();
        Ok(EtcdStore(Arc::new(client)))
    }

    /// Connects, and checks that etcd belongs to this cluster and is readable.
    ///
    /// # Errors
    /// No member responds, or etcd is too old, damaged, another cluster's, or encrypted with other keys.
    pub async fn open(options: EtcdOptions) -> Result<EtcdStore, StoreError> {
        let mut client = EtcdClient::new(&options)?;
        client.sees_all_keys = open::check(&client, &options).await?;
        if !client.sees_all_keys {
            client.newest.get(&client, client.cluster.call_timeout()).await?;
        }
        tracing::info!(
            revision = client.cluster.revision(),
            "opened etcd at {}",
            options.endpoints.join(", ")
        );

        // The client owns the task, so a strong reference would keep both alive for good.
        let client = Arc::new(client);
        let mut polling = JoinSet::new();
        polling.spawn_boxed(metrics::poll_status(Arc::downgrade(&client)));
        client.polling.get_or_init(|| polling);
        Ok(EtcdStore(client))
    }
}

impl EtcdClient {
    fn new(options: &EtcdOptions) -> Result<EtcdClient, StoreError> {
        let keyspace = Keyspace::new(&options.prefix)?;
        let mut probe = txn::get_request(txn::TXN_ID_KEY);
        keyspace.map_range(&mut probe);

        Ok(EtcdClient {
            cluster: Cluster::new(options, probe)?,
            keyspace,
            sees_all_keys: true,
            reads_locally: false,
            own_revision: AtomicU64::new(0),
            health: HealthCheck::default(),
            is_full: AtomicBool::new(false),
            resource_names: options.resource_names.clone(),
            polling: OnceLock::new(),
            encrypting: tokio::sync::RwLock::default(),
            codec: ValueCodec {
                cipher: Cipher::new(&options.encryption, options.random.clone())?,
                translate: options.translate.clone(),
            },
            random: options.random.clone(),
            newest: RevisionReader::default(),
            compaction: Compaction::default(),
        })
    }

    /// Reads a key or a range, both under the store's names.
    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse, Failure> {
        let is_single_key = request.limit == 1 || request.range_end.is_empty();
        let cost = if is_single_key { Cost::Low } else { Cost::High };

        request.serializable = self.reads_locally;
        self.keyspace.map_range(&mut request);
        if !self.sees_all_keys && request.range_end == [0] {
            let (first, end) = self.visible_keys();
            request.key = first.max(std::mem::take(&mut request.key));
            request.range_end = end;
        }

        let mut response: RangeResponse =
            self.cluster.call_with_failover(self.cluster.read_timeout(), RANGE, request, cost).await?;
        response.kvs = response.kvs.into_iter().filter_map(|found| self.with_store_key(found)).collect();
        Ok(response)
    }

    /// A value from etcd under the store's key; `None` if it belongs to another cluster.
    fn with_store_key(&self, found: KeyValue) -> Option<KeyValue> {
        Some(KeyValue { key: self.keyspace.to_store_key(found.key)?, ..found })
    }

    /// The range of etcd's keys that this server may read.
    fn visible_keys(&self) -> (Vec<u8>, Vec<u8>) {
        let root = self.keyspace.root().as_bytes();
        if self.sees_all_keys { (vec![0], vec![0]) } else { (root.into(), messages::prefix_end(root)) }
    }

    /// Records a revision that the watch reaches.
    fn observe_revision(&self, revision: Revision) {
        self.own_revision.fetch_max(revision, Ordering::AcqRel);
    }

    fn current_revision(&self) -> Revision {
        if self.sees_all_keys { self.cluster.revision() } else { self.own_revision.load(Ordering::Acquire) }
    }

    fn permission_error(&self, why: &str) -> StoreError {
        StoreError::Unsuitable(format!(
            "etcd refuses this server's credentials: {why}; its etcd user needs the permission readwrite on the prefix {}",
            self.keyspace.root()
        ))
    }

    /// Converts a failed read of the requested revision to a store error.
    async fn to_store_error(&self, failure: Failure, requested: Revision) -> StoreError {
        match failure {
            Failure::Compacted => {
                StoreError::Compacted { requested, oldest: self.compacted_revision().await }
            }
            Failure::Future => StoreError::Future { requested, current: self.cluster.revision() },
            Failure::Final(error) => error,
            Failure::Denied(why) => self.permission_error(&why),
            Failure::Refused(message) | Failure::Unknown(message) => StoreError::Unavailable(message),
        }
    }
}

#[async_trait]
impl Store for EtcdStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        let began = Instant::now();
        let response = self.0.range(txn::get_request(key)).await;
        self.0.record_request("get", key, began, response.is_err());

        match response {
            Ok(response) => {
                Ok(response.kvs.into_iter().next().and_then(|found| txn::decode_item(found, &self.0.codec)))
            }
            Err(failure) => Err(self.0.to_store_error(failure, 0).await),
        }
    }

    async fn create_revision(&self, key: &str) -> Result<Option<Revision>, StoreError> {
        match self.0.range(txn::get_request(key)).await {
            Ok(response) => Ok(response.kvs.first().map(|found| from_etcd_revision(found.create_revision))),
            Err(failure) => Err(self.0.to_store_error(failure, 0).await),
        }
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        // A key with a zero byte appended is the smallest one after it. etcd has no empty key, so a zero byte is the
        // first.
        let begin = match options.after {
            Some(after) if after >= prefix => [after.as_bytes(), &[0]].concat(),
            _ if prefix.is_empty() => vec![0],
            _ => prefix.into(),
        };
        let mut request = RangeRequest {
            key: begin,
            range_end: messages::prefix_end(prefix.as_bytes()),
            limit: i64::try_from(options.limit).unwrap_or(0),
            revision: to_etcd_revision(options.at.unwrap_or(0)),
            ..RangeRequest::default()
        };

        let mut at = options.at;
        loop {
            let began = Instant::now();
            let response = self.0.range(request.clone()).await;
            self.0.record_request("list", prefix, began, response.is_err());
            let response = match response {
                Ok(response) => response,
                Err(failure) => return Err(self.0.to_store_error(failure, at.unwrap_or(0)).await),
            };

            let listed_at = *at.get_or_insert(messages::header_revision(response.header));
            let found = u64::try_from(response.kvs.len()).unwrap_or(u64::MAX);
            let next = response.kvs.last().map(|last| [&last.key[..], &[0]].concat());
            let items: Vec<_> =
                response.kvs.into_iter().filter_map(|kv| txn::decode_item(kv, &self.0.codec)).collect();

            // Callers continue after the last item, so a page of ignored keys is skipped here.
            if items.is_empty()
                && response.more
                && let Some(next) = next
            {
                request.key = next;
                request.revision = to_etcd_revision(listed_at);
                continue;
            }

            let remaining = from_etcd_revision(response.count).saturating_sub(found);
            return Ok(Listing { revision: listed_at, items, more: response.more, remaining });
        }
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        group::validate_txn(&txn)?;

        let began = Instant::now();
        let (operation, key) = metrics::operation_and_key(&txn);
        let encrypts = txn.ops.iter().any(|op| self.0.codec.cipher.covers(op.key()));
        let _encrypting = if encrypts { Some(self.0.encrypting.read().await) } else { None };
        let outcome = self.0.commit(&txn).await;
        self.0.record_request(operation, key, began, outcome.is_err());

        if let Ok(Outcome::Committed { revision }) = outcome {
            self.0.observe_revision(revision);
        }
        outcome
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        // etcd silently accepts a watch from a compacted or future revision.
        let probe = RangeRequest {
            revision: to_etcd_revision(after),
            keys_only: true,
            ..txn::get_request(txn::TXN_ID_KEY)
        };
        if let Err(failure) = self.0.range(probe).await {
            return Err(self.0.to_store_error(failure, after).await);
        }
        Ok(watch::start_resuming(self.0.clone(), prefix, after))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.0.compact(revision).await
    }

    fn current_revision(&self) -> Revision {
        self.0.current_revision()
    }

    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        self.0.newest.get(&self.0, self.0.cluster.read_timeout()).await
    }

    fn has_shared_barrier(&self) -> bool {
        // With a role that is limited to a prefix, a barrier may need a write.
        self.0.sees_all_keys
    }

    fn space(&self) -> Space {
        if !self.0.is_full.load(Ordering::Relaxed) {
            return Space::Ample;
        }
        Space::Exhausted(format!("etcd has reached its quota (alarm NOSPACE); {NOSPACE_ADVICE}"))
    }

    async fn is_stale(&self, key: &str) -> Result<bool, StoreError> {
        self.0.is_stale(key).await
    }

    async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.0.set_keys(keys).await
    }

    async fn reencrypt(&self) -> Result<(), StoreError> {
        self.0.reencrypt().await
    }

    async fn check(&self) -> Result<(), StoreError> {
        self.0.health.run(&self.0).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_concurrent_health_check_does_not_double_the_timeout() {
        let silent = test_support::bind_tcp_blocking("127.0.0.1:0").expect("a port");
        let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
        let store =
            EtcdStore(Arc::new(EtcdClient::new(&EtcdOptions::new(vec![endpoint], "test")).expect("valid")));
        let second = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let began = Instant::now();
            store.check().await.expect_err("no response");
            began.elapsed()
        };
        let (first, elapsed) = tokio::join!(store.check(), second);
        first.expect_err("no response");
        assert!(elapsed < Duration::from_millis(2500), "{elapsed:?}");
    }
}
