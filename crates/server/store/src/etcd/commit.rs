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

use super::cluster::{Attempts, CALL_TIMEOUT, Cost};
use super::failure::Failure;
use super::messages::{KeyValue, Request, TxnRequest, TxnResponse, header_revision, revision};
use super::transport::Member;
use super::{Inner, TXN, txn, watch};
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
struct Mark<'a> {
    /// A key, and the value that only this transaction writes to it.
    key: &'a str,
    value: Bytes,
    fence: &'a str,
    /// A revision from before the attempt.
    base: Revision,
}

impl Inner {
    /// Commits a transaction. Only [`StoreError::OutcomeUnknown`] leaves open whether it took effect.
    pub(super) async fn commit(&self, txn: &Txn) -> Result<Outcome, StoreError> {
        let mut id = [0; 16];
        (self.random)(&mut id).map_err(|error| StoreError::io("generating a transaction ID", error))?;
        let fence = format!("/skiff/fence/{}", id[0] % FENCES);
        let id = Bytes::copy_from_slice(&id);
        let mut attempts = Attempts::new(&self.cluster, CALL_TIMEOUT);
        while let Some(member) = attempts.next().await {
            let (mut request, mark) = self.marked_request(txn, &id, &fence)?;
            request.compare.push(txn::unchanged_since(&fence, mark.base));
            match self.attempt(member, self.keyspace.txn(request), &mark, &mut attempts).await {
                Ok(Attempt::Committed(revision)) => {
                    self.is_full.store(false, Ordering::Relaxed);
                    return Ok(Outcome::Committed { revision });
                }
                Ok(Attempt::Rejected(response)) => {
                    // Without a conflict only the fence has failed, and the transaction is sent again.
                    if let Some(conflict) = txn::conflict(txn, self.compared(response), &self.codec) {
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
    ) -> Result<(TxnRequest, Mark<'a>), StoreError> {
        let mark = |key, value| Mark { key, value, fence, base: self.cluster.revision() };
        // A server that sees only its own keys learns its newest revision from the ID key.
        if let Some(key) = txn.unique.as_deref().filter(|_| self.sees_all_keys) {
            let request = txn::without_id(txn, &self.codec.cipher)?;
            if let Some(value) = txn::written(&request, key) {
                return Ok((request, mark(key, value)));
            }
        }
        let request = txn::request(txn, &self.codec.cipher, id)?;
        Ok((request, mark(txn::TXN_ID_KEY, id.clone())))
    }

    /// The values that a rejected transaction read, under the store's keys.
    pub(super) fn compared(&self, response: TxnResponse) -> Vec<Option<KeyValue>> {
        txn::read(response).into_iter().map(|found| self.logical(found?)).collect()
    }

    async fn attempt(
        &self,
        member: &Member,
        request: TxnRequest,
        mark: &Mark<'_>,
        attempts: &mut Attempts<'_>,
    ) -> Result<Attempt, StoreError> {
        let mut sent = pin!(self.cluster.call::<_, TxnResponse>(member, TXN, request));
        let response = match timeout_at(attempts.overdue_at(Cost::Low), &mut sent).await {
            Ok(response) => response,
            // etcd may only be slow, so the response is still awaited.
            Err(_) => {
                attempts.overdue(member);
                let deadline = attempts.deadline();
                let mut resolving = Box::pin(self.resolve(mark, attempts));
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
                attempts.failed(member, &failure);
                Ok(Attempt::Lost)
            }
            Err(failure @ Failure::Unknown(_)) => {
                attempts.failed(member, &failure);
                Box::pin(self.resolve(mark, attempts)).await
            }
            // etcd applies the transaction that crosses its quota, and returns this error for it all the same.
            Err(Failure::Final(full @ StoreError::DiskFull(_))) => {
                self.is_full.store(true, Ordering::Relaxed);
                let found = async {
                    let mut read = self.range(txn::get(mark.key)).await?;
                    self.find(mark, read.kvs.pop(), header_revision(read.header), attempts).await
                };
                match Box::pin(found).await.map_err(unknown)? {
                    Some(revision) => Ok(Attempt::Committed(revision)),
                    None => Err(full),
                }
            }
            Err(failure) => Err(Box::pin(self.failed(failure, mark.base)).await),
        }
    }

    /// Writes the fence, and finds out whether the attempt committed before it.
    async fn resolve(&self, mark: &Mark<'_>, attempts: &Attempts<'_>) -> Result<Attempt, StoreError> {
        let success = vec![Request::Range(txn::get(mark.key)).into(), txn::put(mark.fence, Bytes::new())];
        let request = self.keyspace.txn(TxnRequest { success, ..TxnRequest::default() });
        let response = self.cluster.read::<_, TxnResponse>(attempts.left(), TXN, request, Cost::Low).await;
        let response = response.map_err(unknown)?;
        let fenced_at = header_revision(response.header);
        let last = txn::read(response).into_iter().next().flatten();
        let found = self.find(mark, last, fenced_at, attempts).await.map_err(unknown)?;
        Ok(found.map_or(Attempt::Lost, Attempt::Committed))
    }

    /// The revision at which the attempt committed. `last` is the value of the mark's key at revision `now`.
    async fn find(
        &self,
        mark: &Mark<'_>,
        last: Option<KeyValue>,
        now: Revision,
        attempts: &Attempts<'_>,
    ) -> Result<Option<Revision>, Failure> {
        let is_id = mark.key == txn::TXN_ID_KEY;
        let search = match last {
            Some(last) if revision(last.mod_revision) <= mark.base => return Ok(None),
            Some(last) if last.value == mark.value && (is_id || last.version == 1) => {
                return Ok(Some(revision(last.mod_revision)));
            }
            Some(last) => watch::Search::Key(revision(last.mod_revision)),
            None if is_id || now <= mark.base => return Ok(None),
            // The object may have been created and deleted.
            None => watch::Search::All(now),
        };
        watch::find(self, mark.key, &mark.value, mark.base, search, attempts.deadline()).await
    }
}

fn only_deletes(txn: &Txn) -> bool {
    !txn.ops.is_empty() && txn.ops.iter().all(|op| matches!(op, Op::Delete(_)))
}

fn unknown(failure: Failure) -> StoreError {
    StoreError::OutcomeUnknown(match failure {
        Failure::Final(StoreError::Unavailable(why)) => why,
        other => other.message(),
    })
}
