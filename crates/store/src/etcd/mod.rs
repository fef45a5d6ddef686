//! The `Store` implementation on an etcd cluster, any member of which may fail.
//!
//! It caches only the newest known revision. Reads and writes reach a quorum or fail within seconds. A write whose
//! response is lost is looked up, never repeated, and watches resume on another member. Servers that share an etcd need
//! no leader, because every write is conditional.

mod admin;
mod cluster;
mod compaction;
mod failure;
mod messages;
mod newest;
mod open;
mod options;
mod transport;
mod txn;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

pub use self::admin::{EtcdAdmin, EtcdMember, MemberStatus};
pub use self::options::{EtcdOptions, EtcdTls, Translate};

use self::cluster::{Attempts, CALL_TIMEOUT, Cluster};
use self::compaction::Compaction;
use self::failure::Failure;
use self::messages::{KeyValue, RangeRequest, RangeResponse, TxnRequest, TxnResponse, revision, signed};
use self::newest::RevisionReader;
use self::txn::ValueCodec;
use crate::api::{Item, ListOptions, Listing, Outcome, Store, Txn, Watch};
use crate::cipher::{Cipher, Random};
use crate::error::StoreError;
use crate::group;
use crate::revision::Revision;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
/// The timeout of a health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The same, including the wait for a concurrent check. Load balancers take a slower server for dead.
const HEALTH_CHECK_LIMIT: Duration = Duration::from_millis(2100);

/// A store in etcd. Dropping it closes all connections.
#[derive(Debug)]
pub struct EtcdStore(Arc<Inner>);

struct Inner {
    cluster: Cluster,
    form: ValueCodec,
    random: Random,
    newest: RevisionReader,
    compaction: Compaction,
}

impl std::fmt::Debug for Inner {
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
        open::owner(&Inner::new(options)?, options).await
    }

    /// Connects, and checks that etcd belongs to this cluster and is readable.
    ///
    /// # Errors
    /// No member responds, or etcd is too old, damaged, another cluster's, or encrypted with other keys.
    pub async fn open(options: EtcdOptions) -> Result<EtcdStore, StoreError> {
        let inner = Inner::new(&options)?;
        open::check(&inner, &options).await?;
        tracing::info!(
            revision = inner.cluster.revision(),
            "opened etcd at {}",
            options.endpoints.join(", ")
        );
        Ok(EtcdStore(Arc::new(inner)))
    }
}

/// The outcome of a transaction, after any retries.
enum TxnOutcome {
    /// Committed at this revision.
    Done(Revision),
    /// Not committed, with the compared values.
    Not(Vec<Option<KeyValue>>),
}

impl Inner {
    fn new(options: &EtcdOptions) -> Result<Inner, StoreError> {
        Ok(Inner {
            cluster: Cluster::new(options)?,
            form: ValueCodec {
                cipher: Cipher::new(&options.encryption, options.random.clone())?,
                translate: options.translate.clone(),
            },
            random: options.random.clone(),
            newest: RevisionReader::default(),
            compaction: Compaction::default(),
        })
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        let large = request.limit != 1 && !request.range_end.is_empty();
        self.cluster.read(self.cluster.read_timeout(), RANGE, request, large).await
    }

    /// Converts a failed read of revision `asked` to a store error.
    async fn failed(&self, failure: Failure, asked: Revision) -> StoreError {
        match failure {
            Failure::Compacted => StoreError::Compacted { asked, oldest: self.compacted_revision().await },
            Failure::Future => StoreError::Future { asked, current: self.cluster.revision() },
            Failure::Final(error) => error,
            Failure::Refused(words) | Failure::Unknown(words) => StoreError::Unavailable(words),
        }
    }

    /// A transaction ID of 16 random bytes.
    fn name(&self) -> Result<Bytes, StoreError> {
        let mut name = [0; 16];
        (self.random)(&mut name).map_err(|error| StoreError::io("generating a transaction ID", error))?;
        Ok(Bytes::copy_from_slice(&name))
    }

    /// Retries a transaction until its outcome is known. `again` says that a duplicate is harmless.
    async fn decide(&self, request: TxnRequest, name: &Bytes, again: bool) -> Result<TxnOutcome, StoreError> {
        let base = self.cluster.revision();
        let mut tries = Attempts::new(&self.cluster, CALL_TIMEOUT);
        let mut doubt = false;
        while let Some((member, limit)) = tries.next().await {
            let answer = self.cluster.ask::<_, TxnResponse>(&member, limit, TXN, request.clone()).await;
            match answer {
                Ok(answer) if answer.succeeded => {
                    return Ok(TxnOutcome::Done(answer.header.map_or(0, |header| revision(header.revision))));
                }
                Ok(answer) => {
                    let read = txn::read(answer);
                    return if doubt {
                        self.settle(read, name, base, &tries).await
                    } else {
                        Ok(TxnOutcome::Not(read))
                    };
                }
                Err(failure @ (Failure::Refused(_) | Failure::Unknown(_))) => {
                    tries.failed(&member, &failure);
                    doubt |= matches!(failure, Failure::Unknown(_));
                    if doubt && !again {
                        break;
                    }
                }
                Err(failure) if doubt => return Err(StoreError::OutcomeUnknown(failure.message())),
                Err(failure) => return Err(self.failed(failure, base).await),
            }
        }
        let words = tries.message();
        Err(if doubt { StoreError::OutcomeUnknown(words) } else { StoreError::Unavailable(words) })
    }

    /// Finds out whether a retry conflicted because an earlier attempt, whose response was lost, had committed.
    async fn settle(
        &self,
        mut read: Vec<Option<KeyValue>>,
        name: &Bytes,
        base: Revision,
        tries: &Attempts<'_>,
    ) -> Result<TxnOutcome, StoreError> {
        let Some(newest) = read.pop().flatten() else { return Ok(TxnOutcome::Not(read)) };
        let last = revision(newest.mod_revision);
        if newest.value == *name {
            return Ok(TxnOutcome::Done(last));
        }
        let deadline = Instant::now() + tries.left();
        match watch::find(self, name, base, last, deadline).await {
            Ok(Some(revision)) => Ok(TxnOutcome::Done(revision)),
            Ok(None) => Ok(TxnOutcome::Not(read)),
            Err(failure) => Err(StoreError::OutcomeUnknown(failure.message())),
        }
    }
}

#[async_trait]
impl Store for EtcdStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        match self.0.range(txn::get(key)).await {
            Ok(answer) => Ok(answer.kvs.into_iter().next().and_then(|found| txn::item(found, &self.0.form))),
            Err(failure) => Err(self.0.failed(failure, 0).await),
        }
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        let begin = match options.after {
            Some(after) if after >= prefix => [after.as_bytes(), &[0]].concat(),
            _ if prefix.is_empty() => vec![0],
            _ => prefix.into(),
        };
        let mut request = RangeRequest {
            key: begin,
            range_end: messages::prefix_end(prefix.as_bytes()),
            limit: i64::try_from(options.limit).unwrap_or(0),
            revision: signed(options.at.unwrap_or(0)),
            ..RangeRequest::default()
        };
        let mut at = options.at;
        loop {
            let answer = match self.0.range(request.clone()).await {
                Ok(answer) => answer,
                Err(failure) => return Err(self.0.failed(failure, at.unwrap_or(0)).await),
            };
            let listed_at = *at.get_or_insert(answer.header.map_or(0, |header| revision(header.revision)));
            let found = u64::try_from(answer.kvs.len()).unwrap_or(u64::MAX);
            let next = answer.kvs.last().map(|last| [&last.key[..], &[0]].concat());
            let items: Vec<_> = answer.kvs.into_iter().filter_map(|kv| txn::item(kv, &self.0.form)).collect();
            // Callers continue after the last item, so a page of ignored keys is skipped here.
            let Some(next) = next.filter(|_| items.is_empty() && answer.more) else {
                let remaining = revision(answer.count).saturating_sub(found);
                return Ok(Listing { revision: listed_at, items, more: answer.more, remaining });
            };
            (request.key, request.revision) = (next, signed(listed_at));
        }
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        group::check(&txn)?;
        let name = self.0.name()?;
        let request = txn::request(&txn, &self.0.form.cipher, &name)?;
        match self.0.decide(request, &name, txn::is_idempotent(&txn)).await? {
            TxnOutcome::Done(revision) => Ok(Outcome::Committed { revision }),
            TxnOutcome::Not(read) => txn::conflict(&txn, read, &self.0.form),
        }
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        // etcd silently accepts a watch from a compacted or future revision.
        let probe = RangeRequest { revision: signed(after), keys_only: true, ..txn::get(txn::TXN_ID_KEY) };
        if let Err(failure) = self.0.range(probe).await {
            return Err(self.0.failed(failure, after).await);
        }
        Ok(watch::follow(self.0.clone(), prefix, after))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.0.compact(revision).await
    }

    fn current_revision(&self) -> Revision {
        self.0.cluster.revision()
    }

    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        self.0.newest.get(&self.0.cluster, self.0.cluster.read_timeout()).await
    }

    async fn check(&self) -> Result<(), StoreError> {
        let reading = self.0.newest.get(&self.0.cluster, HEALTH_CHECK_TIMEOUT);
        match tokio::time::timeout(HEALTH_CHECK_LIMIT, reading).await {
            Ok(newest) => newest.map(|_| ()),
            Err(_) => Err(StoreError::Unavailable(format!("no response within {HEALTH_CHECK_LIMIT:.1?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_concurrent_health_check_does_not_double_the_timeout() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
        let store =
            EtcdStore(Arc::new(Inner::new(&EtcdOptions::new(vec![endpoint], "test")).expect("valid")));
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
