//! Deletes while etcd's NOSPACE alarm is raised, under which etcd rejects every transaction that contains a put.
//!
//! Such a delete can write neither its ID nor a fence, so it is not repeated after a lost response.

use tokio::time::timeout_at;

use super::cluster::Attempts;
use super::failure::Failure;
use super::messages::{DeleteRangeRequest, DeleteRangeResponse, HasHeader, TxnResponse, header_revision};
use super::{EtcdClient, TXN, txn};
use crate::api::{Compare, Outcome, Txn};
use crate::error::StoreError;

const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";

impl EtcdClient {
    /// Commits a transaction that only deletes.
    pub(super) async fn delete_without_space(&self, txn: &Txn) -> Result<Outcome, StoreError> {
        let request = self.keyspace.map_txn(txn::request_without_id(txn, &self.codec.cipher)?);
        match self.send_once::<_, TxnResponse>(TXN, request).await {
            Ok(response) if response.succeeded => {
                Ok(Outcome::Committed { revision: header_revision(response.header) })
            }
            Ok(response) => {
                txn::find_conflict(txn, self.compared_values(response), &self.codec).ok_or_else(|| {
                    StoreError::Unsuitable("etcd rejected a transaction whose conditions hold".to_owned())
                })
            }
            Err(StoreError::DiskFull(_)) => self.delete_without_txn(txn).await,
            Err(error) => Err(error),
        }
    }

    /// Once its file is larger than the quota, etcd 3.4 rejects every transaction, and accepts only plain deletes. The
    /// conditions can be checked beforehand, because no key can be written while the alarm is raised.
    async fn delete_without_txn(&self, txn: &Txn) -> Result<Outcome, StoreError> {
        let mut compared = Vec::new();
        for (key, _) in &txn.compares {
            match self.range(txn::get_request(key)).await {
                Ok(mut response) => compared.push(response.kvs.pop()),
                Err(failure) => return Err(self.to_store_error(failure, 0).await),
            }
        }
        if let Some(conflict) = txn::find_conflict(txn, compared, &self.codec) {
            return Ok(conflict);
        }

        let mut revision = None;
        for key in txn.ops.iter().map(|op| op.key()) {
            let request = DeleteRangeRequest { key: self.keyspace.to_etcd_key(key.as_bytes().into()) };
            let response: DeleteRangeResponse = match self.send_once(DELETE_RANGE, request).await {
                Err(error) if revision.is_some() => {
                    return Err(StoreError::OutcomeUnknown(error.to_string()));
                }
                response => response?,
            };

            let must_exist =
                txn.compares.iter().any(|(other, compare)| other == key && *compare != Compare::Absent);
            // Of several concurrent deletes, one succeeds.
            if revision.is_none() && must_exist && response.deleted == 0 {
                return Ok(Outcome::Conflict { key: key.clone(), current: None });
            }
            revision = Some(header_revision(response.header));
        }
        Ok(Outcome::Committed { revision: revision.unwrap_or_default() })
    }

    /// Sends a request to the first member that does not refuse it.
    async fn send_once<Q, A>(&self, path: &'static str, request: Q) -> Result<A, StoreError>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + HasHeader + Default + 'static,
    {
        let mut attempts = Attempts::new(&self.cluster, self.cluster.call_timeout());
        while let Some(member) = attempts.next_member().await {
            match timeout_at(attempts.deadline(), self.cluster.call(member, path, request.clone())).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(failure @ Failure::Refused(_))) => {
                    attempts.record_failure(member, &failure);
                    continue;
                }
                Ok(Err(failure @ Failure::Unknown(_))) => attempts.record_failure(member, &failure),
                Ok(Err(failure)) => return Err(self.to_store_error(failure, 0).await),
                Err(_) => attempts.record_overdue(member),
            }
            return Err(StoreError::OutcomeUnknown(attempts.message()));
        }

        Err(StoreError::Unavailable(attempts.message()))
    }
}
