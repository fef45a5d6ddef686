//! Linearizable reads of the newest revision, and health checks, both batched across concurrent callers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::cluster::Cost;
use super::failure::Failure;
use super::messages::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, from_etcd_revision, header_revision,
};
use super::{EtcdClient, RANGE, TXN, txn};
use crate::error::StoreError;
use crate::revision::Revision;

/// The timeout of a health check, as upstream. Load balancers take a slower server for dead.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A caller that arrives during a read waits for the next one, which serves all waiting callers.
#[derive(Debug)]
pub(crate) struct RevisionReader {
    tickets: AtomicU64,
    last_read: Mutex<LastRead>,
}

/// The last result, and the highest ticket issued before its read began.
#[derive(Debug)]
struct LastRead {
    last_ticket: u64,
    result: Result<Revision, StoreError>,
}

impl Default for RevisionReader {
    fn default() -> RevisionReader {
        RevisionReader {
            tickets: AtomicU64::new(1),
            last_read: Mutex::new(LastRead { last_ticket: 0, result: Ok(0) }),
        }
    }
}

impl RevisionReader {
    /// A revision that is not older than anything acknowledged before this call.
    pub(crate) async fn get(&self, inner: &EtcdClient, timeout: Duration) -> Result<Revision, StoreError> {
        let ticket = self.tickets.fetch_add(1, Ordering::AcqRel);
        let timed_out = |_| StoreError::Unavailable(format!("no response within {timeout:.1?}"));
        let waiting = tokio::time::timeout(timeout, self.last_read.lock());
        let mut last_read = waiting.await.map_err(timed_out)?;
        if last_read.last_ticket >= ticket {
            return last_read.result.clone();
        }
        let last_ticket = self.tickets.load(Ordering::Acquire) - 1;
        let result = watchable_revision(inner, timeout).await;
        *last_read = LastRead { last_ticket, result: result.clone() };
        result
    }
}

/// The last health check, and when it finished. A caller that arrives during a check shares its result.
#[derive(Debug, Default)]
pub(crate) struct HealthCheck(Mutex<Option<(Instant, Result<(), StoreError>)>>);

impl HealthCheck {
    /// Succeeds if a quorum serves a read in time, or is serving other requests slowly.
    pub(crate) async fn run(&self, inner: &EtcdClient) -> Result<(), StoreError> {
        let arrived = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(finished, _)| *finished > arrived) {
            return result.clone();
        }
        let result =
            read_txn_id_key(inner, HEALTH_CHECK_TIMEOUT.saturating_sub(arrived.elapsed())).await.map(drop);
        // Every server would fail alike, and addresses and agents would move from one to the next.
        let result = match result {
            Err(StoreError::Unavailable(_)) if inner.cluster.is_only_slow() => Ok(()),
            result => result,
        };
        *last = Some((Instant::now(), result.clone()));
        result
    }
}

/// The newest revision that a watch will reach. One that sees only this cluster's keys does not learn of other clusters'
/// revisions, so after those a key is written.
async fn watchable_revision(inner: &EtcdClient, timeout: Duration) -> Result<Revision, StoreError> {
    let mut response = read_txn_id_key(inner, timeout).await?;
    let newest = header_revision(response.header);
    if inner.sees_all_keys {
        return Ok(newest);
    }
    inner.observe_revision(response.kvs.pop().map_or(0, |last| from_etcd_revision(last.mod_revision)));
    if inner.current_revision() < newest {
        let request =
            TxnRequest { success: vec![txn::put_op(txn::TXN_ID_KEY, Bytes::new())], ..TxnRequest::default() };
        match inner
            .cluster
            .call_with_failover::<_, TxnResponse>(timeout, TXN, inner.keyspace.map_txn(request), Cost::Low)
            .await
        {
            Ok(response) => inner.observe_revision(header_revision(response.header)),
            // Reads must work in a full etcd. Other servers' deletes may then show a moment late.
            Err(Failure::Final(StoreError::DiskFull(_))) => {}
            Err(failure) => return Err(inner.to_store_error(failure, 0).await),
        }
    }
    Ok(inner.current_revision())
}

async fn read_txn_id_key(inner: &EtcdClient, timeout: Duration) -> Result<RangeResponse, StoreError> {
    let known = inner.cluster.revision();
    let mut request = RangeRequest { keys_only: true, ..txn::get_request(txn::TXN_ID_KEY) };
    inner.keyspace.map_range(&mut request);
    let response: RangeResponse =
        match inner.cluster.call_with_failover(timeout, RANGE, request, Cost::Low).await {
            Ok(response) => response,
            Err(failure) => return Err(Box::pin(inner.to_store_error(failure, 0)).await),
        };
    let newest = header_revision(response.header);
    if newest < known {
        return Err(StoreError::Unsuitable(format!(
            "etcd went back from revision {known} to {newest}, as after a restore from a backup: restart every API server"
        )));
    }
    Ok(response)
}
