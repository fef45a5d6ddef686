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
    pub(crate) async fn get(&self, client: &EtcdClient, timeout: Duration) -> Result<Revision, StoreError> {
        let ticket = self.tickets.fetch_add(1, Ordering::AcqRel);
        let timed_out = |_| StoreError::Unavailable(format!("no response within {timeout:.1?}"));
        let waiting = tokio::time::timeout(timeout, self.last_read.lock());
        let mut last_read = waiting.await.map_err(timed_out)?;
        if last_read.last_ticket >= ticket {
            return last_read.result.clone();
        }

        let last_ticket = self.tickets.load(Ordering::Acquire) - 1;
        let result = watchable_revision(client, timeout).await;
        *last_read = LastRead { last_ticket, result: result.clone() };
        result
    }
}

/// A caller that arrives during a health check shares its result.
#[derive(Debug, Default)]
pub(crate) struct HealthCheck {
    last: Mutex<Option<LastCheck>>,
}

#[derive(Debug)]
struct LastCheck {
    finished: Instant,
    result: Result<(), StoreError>,
}

impl HealthCheck {
    /// Succeeds if a quorum serves a read in time, or is serving other requests slowly.
    pub(crate) async fn run(&self, client: &EtcdClient) -> Result<(), StoreError> {
        let arrived = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(check) = &*last
            && check.finished > arrived
        {
            return check.result.clone();
        }

        let time_left = HEALTH_CHECK_TIMEOUT.saturating_sub(arrived.elapsed());
        let result = match read_txn_id_key(client, time_left).await {
            Ok(_) => Ok(()),
            // A slow etcd would fail every server's check, so addresses and agents would only move from one to the next.
            Err(StoreError::Unavailable(_)) if client.cluster.is_only_slow() => Ok(()),
            Err(error) => Err(error),
        };

        *last = Some(LastCheck { finished: Instant::now(), result: result.clone() });

        result
    }
}

/// The newest revision that a watch will reach. One that sees only this cluster's keys does not learn of other clusters'
/// revisions, so after those a key is written.
async fn watchable_revision(client: &EtcdClient, timeout: Duration) -> Result<Revision, StoreError> {
    let mut response = read_txn_id_key(client, timeout).await?;
    let newest = header_revision(response.header);
    if client.sees_all_keys {
        return Ok(newest);
    }

    client.observe_revision(response.kvs.pop().map_or(0, |last| from_etcd_revision(last.mod_revision)));
    if client.current_revision() < newest {
        let success = vec![txn::put_op(txn::TXN_ID_KEY, Bytes::new())];
        let request = client.keyspace.map_txn(TxnRequest { success, ..TxnRequest::default() });
        match client.cluster.call_with_failover::<_, TxnResponse>(timeout, TXN, request, Cost::Low).await {
            Ok(response) => client.observe_revision(header_revision(response.header)),
            // Reads must work in a full etcd. Other servers' deletes may then show a moment late.
            Err(Failure::Final(StoreError::DiskFull(_))) => {}
            Err(failure) => return Err(client.to_store_error(failure, 0).await),
        }
    }
    Ok(client.current_revision())
}

async fn read_txn_id_key(client: &EtcdClient, timeout: Duration) -> Result<RangeResponse, StoreError> {
    let known = client.cluster.revision();
    let mut request = RangeRequest { keys_only: true, ..txn::get_request(txn::TXN_ID_KEY) };
    client.keyspace.map_range(&mut request);
    let response: RangeResponse =
        match client.cluster.call_with_failover(timeout, RANGE, request, Cost::Low).await {
            Ok(response) => response,
            Err(failure) => return Err(Box::pin(client.to_store_error(failure, 0)).await),
        };

    let newest = header_revision(response.header);
    if newest < known {
        return Err(StoreError::Unsuitable(format!(
            "etcd went back from revision {known} to {newest}, as after a restore from a backup: restart every API server"
        )));
    }
    Ok(response)
}
