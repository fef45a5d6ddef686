//! Commits a transaction exactly once, although requests and responses may be late or lost.
//!
//! Each transaction writes a value that no other does, and requires that a fence key has not changed since it was sent.
//! If its response is overdue, the fence is written. From then on the request cannot take effect, wherever it is queued,
//! and etcd's history shows whether it has. Only if it has not is it sent again.
//!
//! A new object is such a value, by its UID. Two clients may send the same update or delete, of which only one may
//! succeed, so those also write a random ID to one key.

use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::timeout_at;

use super::cluster::{Attempts, Cost};
use super::failure::Failure;
use super::messages::{KeyValue, Request, TxnRequest, TxnResponse, from_etcd_revision, header_revision};
use super::transport::Member;
use super::{EtcdClient, TXN, txn, watch};
use crate::api::{Op, Outcome, Txn};
use crate::error::StoreError;
use crate::revision::Revision;

/// A transaction uses one of this many fences, so that a fence rarely makes other transactions retry.
const FENCES: u8 = 64;

/// The result of sending a transaction once.
enum Attempt {
    Committed(Revision),
    /// A condition or the fence did not hold.
    Rejected(TxnResponse),
    /// It has not taken effect, and never will.
    Lost,
}

/// What identifies an attempt in etcd's history.
struct CommitMark<'a> {
    /// A key, and the value that only this transaction writes to it.
    key: &'a str,
    value: Bytes,
    fence: &'a str,
    /// A revision from before the attempt.
    base: Revision,
}

impl EtcdClient {
    /// Commits a transaction. Only [`StoreError::OutcomeUnknown`] leaves open whether it took effect.
    pub(super) async fn commit(&self, txn: &Txn) -> Result<Outcome, StoreError> {
        let mut id = [0; 16];
        (self.random)(&mut id).map_err(|error| StoreError::io("generating a transaction ID", error))?;
        let fence = format!("/skiff/fence/{}", id[0] % FENCES);
        let id = Bytes::copy_from_slice(&id);

        let mut attempts = Attempts::new(&self.cluster, self.cluster.call_timeout());
        while let Some(member) = attempts.next_member().await {
            let (mut request, mark) = self.marked_request(txn, &id, &fence)?;
            request.compare.push(txn::unchanged_since(&fence, mark.base));
            match self.attempt_commit(member, self.keyspace.map_txn(request), &mark, &mut attempts).await {
                Ok(Attempt::Committed(revision)) => {
                    self.is_full.store(false, Ordering::Relaxed);
                    return Ok(Outcome::Committed { revision });
                }
                Ok(Attempt::Rejected(response)) => {
                    // Without a conflict only the fence has failed, and the transaction is sent again.
                    let compared = self.compared_values(response);
                    if let Some(conflict) = txn::find_conflict(txn, compared, &self.codec) {
                        return Ok(conflict);
                    }
                }
                Ok(Attempt::Lost) => {}
                Err(StoreError::DiskFull(_)) if only_deletes(txn) => {
                    return Box::pin(self.delete_without_space(txn)).await;
                }
                Err(error) => return Err(error),
            }
        }

        Err(StoreError::Unavailable(attempts.message()))
    }

    /// The request for a transaction, and the mark that shows whether it committed.
    fn marked_request<'a>(
        &self,
        txn: &'a Txn,
        id: &Bytes,
        fence: &'a str,
    ) -> Result<(TxnRequest, CommitMark<'a>), StoreError> {
        let mark = |key, value| CommitMark { key, value, fence, base: self.cluster.revision() };
        // A server that sees only its own keys learns its newest revision from the ID key.
        if self.sees_all_keys
            && let Some(key) = txn.unique.as_deref()
        {
            let request = txn::request_without_id(txn, &self.codec.cipher)?;
            if let Some(value) = txn::written_value(&request, key) {
                return Ok((request, mark(key, value)));
            }
        }

        let request = txn::request_with_id(txn, &self.codec.cipher, id)?;
        Ok((request, mark(txn::TXN_ID_KEY, id.clone())))
    }

    /// The values that a rejected transaction read, under the store's keys.
    pub(super) fn compared_values(&self, response: TxnResponse) -> Vec<Option<KeyValue>> {
        txn::read_values(response).into_iter().map(|found| self.with_store_key(found?)).collect()
    }

    async fn attempt_commit(
        &self,
        member: &Member,
        request: TxnRequest,
        mark: &CommitMark<'_>,
        attempts: &mut Attempts<'_>,
    ) -> Result<Attempt, StoreError> {
        let mut sent = pin!(self.cluster.call::<_, TxnResponse>(member, TXN, request));
        let response = match timeout_at(attempts.overdue_at(Cost::Low), &mut sent).await {
            Ok(response) => response,
            // etcd may only be slow, so the response is still awaited.
            Err(_) => {
                attempts.record_overdue(member);
                let deadline = attempts.deadline();
                let mut resolving = Box::pin(self.fence_and_resolve(mark, attempts));
                tokio::select! {
                    biased;
                    response = &mut sent => match response {
                        Err(Failure::Unknown(_)) => return resolving.await,
                        response => response,
                    },
                    resolved = &mut resolving => match resolved {
                        Ok(attempt) => return Ok(attempt),
                        Err(error) => timeout_at(deadline, &mut sent).await.map_err(|_| error)?,
                    },
                }
            }
        };

        match response {
            Ok(response) if response.succeeded => Ok(Attempt::Committed(header_revision(response.header))),
            Ok(response) => Ok(Attempt::Rejected(response)),
            Err(failure @ Failure::Refused(_)) => {
                attempts.record_failure(member, &failure);
                Ok(Attempt::Lost)
            }
            Err(failure @ Failure::Unknown(_)) => {
                attempts.record_failure(member, &failure);
                Box::pin(self.fence_and_resolve(mark, attempts)).await
            }
            // etcd applies the transaction that crosses its quota, and returns this error for it all the same.
            Err(Failure::Final(full @ StoreError::DiskFull(_))) => {
                self.is_full.store(true, Ordering::Relaxed);
                let found = async {
                    let mut read = self.range(txn::get_request(mark.key)).await?;
                    self.find_commit_revision(mark, read.kvs.pop(), header_revision(read.header), attempts)
                        .await
                };
                match Box::pin(found).await.map_err(outcome_unknown_error)? {
                    Some(revision) => Ok(Attempt::Committed(revision)),
                    None => Err(full),
                }
            }
            Err(failure) => Err(Box::pin(self.to_store_error(failure, mark.base)).await),
        }
    }

    /// Writes the fence, and finds out whether the attempt committed before it.
    async fn fence_and_resolve(
        &self,
        mark: &CommitMark<'_>,
        attempts: &Attempts<'_>,
    ) -> Result<Attempt, StoreError> {
        // The read is in the fence's transaction, so the attempt cannot commit between the two.
        let success =
            vec![Request::Range(txn::get_request(mark.key)).into(), txn::put_op(mark.fence, Bytes::new())];
        let request = self.keyspace.map_txn(TxnRequest { success, ..TxnRequest::default() });
        let response = self
            .cluster
            .call_with_failover::<_, TxnResponse>(attempts.time_left(), TXN, request, Cost::Low)
            .await;
        let response = response.map_err(outcome_unknown_error)?;

        let fenced_at = header_revision(response.header);
        let last = txn::read_values(response).into_iter().next().flatten();
        let found = self
            .find_commit_revision(mark, last, fenced_at, attempts)
            .await
            .map_err(outcome_unknown_error)?;
        Ok(found.map_or(Attempt::Lost, Attempt::Committed))
    }

    /// The revision at which the attempt committed. `last` is the value of the mark's key at revision `now`.
    async fn find_commit_revision(
        &self,
        mark: &CommitMark<'_>,
        last: Option<KeyValue>,
        now: Revision,
        attempts: &Attempts<'_>,
    ) -> Result<Option<Revision>, Failure> {
        let is_id = mark.key == txn::TXN_ID_KEY;
        let search = match last {
            Some(last) if from_etcd_revision(last.mod_revision) <= mark.base => return Ok(None),
            Some(last) if last.value == mark.value && (is_id || last.version == 1) => {
                return Ok(Some(from_etcd_revision(last.mod_revision)));
            }
            Some(last) => watch::Search::Key(from_etcd_revision(last.mod_revision)),
            None if is_id || now <= mark.base => return Ok(None),
            // The object may have been created and deleted.
            None => watch::Search::All(now),
        };

        watch::find_write(self, mark.key, &mark.value, mark.base, search, attempts.deadline()).await
    }
}

fn only_deletes(txn: &Txn) -> bool {
    !txn.ops.is_empty() && txn.ops.iter().all(|op| matches!(op, Op::Delete(_)))
}

fn outcome_unknown_error(failure: Failure) -> StoreError {
    StoreError::OutcomeUnknown(match failure {
        Failure::Final(StoreError::Unavailable(why)) => why,
        other => other.message(),
    })
}
