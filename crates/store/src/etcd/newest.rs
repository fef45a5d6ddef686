//! Linearizable reads of the newest revision, batched across concurrent callers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

use super::cluster::Cluster;
use super::failure::Failure;
use super::messages::{RangeRequest, RangeResponse, revision};
use super::{RANGE, txn};
use crate::error::StoreError;
use crate::revision::Revision;

/// A caller that arrives during a read waits for the next one, which serves all waiting callers.
#[derive(Debug)]
pub(crate) struct RevisionReader {
    tickets: AtomicU64,
    turn: Mutex<LastRead>,
}

/// The last result, and the highest ticket issued before its read began.
#[derive(Debug)]
struct LastRead {
    covers: u64,
    answer: Result<Revision, StoreError>,
}

impl Default for RevisionReader {
    fn default() -> RevisionReader {
        RevisionReader { tickets: AtomicU64::new(1), turn: Mutex::new(LastRead { covers: 0, answer: Ok(0) }) }
    }
}

impl RevisionReader {
    /// A revision that is not older than anything acknowledged before this call.
    pub(crate) async fn get(&self, cluster: &Cluster, timeout: Duration) -> Result<Revision, StoreError> {
        let ticket = self.tickets.fetch_add(1, Ordering::AcqRel);
        let late = |_| StoreError::Unavailable(format!("no response within {timeout:.1?}"));
        let waiting = tokio::time::timeout(timeout, self.turn.lock());
        let mut turn = waiting.await.map_err(late)?;
        if turn.covers >= ticket {
            return turn.answer.clone();
        }
        let covers = self.tickets.load(Ordering::Acquire) - 1;
        let answer = ask(cluster, timeout).await;
        *turn = LastRead { covers, answer: answer.clone() };
        answer
    }
}

async fn ask(cluster: &Cluster, timeout: Duration) -> Result<Revision, StoreError> {
    let known = cluster.revision();
    let request = RangeRequest { keys_only: true, ..txn::get(txn::TXN_ID_KEY) };
    let answer: RangeResponse = match cluster.read(timeout, RANGE, request, false).await {
        Ok(answer) => answer,
        Err(Failure::Final(error)) => return Err(error),
        Err(other) => return Err(StoreError::Unavailable(other.message())),
    };
    let newest = answer.header.map_or(0, |header| revision(header.revision));
    if newest < known {
        return Err(StoreError::Unsuitable(format!(
            "etcd went back from revision {known} to {newest}, as after a restore from a backup: restart every API server"
        )));
    }
    Ok(newest)
}
