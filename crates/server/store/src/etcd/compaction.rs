//! Compaction of a shared etcd, by upstream's protocol: the version of one key is a logical clock, and the server that
//! advances it compacts. The others wait for the next round.

use std::sync::atomic::{AtomicI64, Ordering};

use super::cluster::Cost;
use super::failure::Failure;
use super::messages::{
    self, CompactionRequest, CompactionResponse, CompareResult, CompareTarget, PutRequest, RangeResponse,
    Request, Target, TxnRequest, TxnResponse, from_etcd_revision, to_etcd_revision,
};
use super::{EtcdClient, RANGE, TXN, txn};
use crate::error::StoreError;
use crate::revision::Revision;

/// Upstream's `compactRevKey`, so that its API servers on the same etcd take part. It has no prefix, because compaction affects all
/// clusters in an etcd.
const COMPACTION_KEY: &str = "compact_rev_key";
const COMPACT: &str = "/etcdserverpb.KV/Compact";

#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The version of the compaction key when it was last read.
    key_version: AtomicI64,
}

impl EtcdClient {
    /// Compacts, unless another server has done so since the last check.
    pub(crate) async fn compact(&self, until: Revision) -> Result<(), StoreError> {
        let current = self.newest.get(self, self.cluster.call_timeout()).await?;
        if until > current {
            return Err(StoreError::Future { requested: until, current });
        }
        if !self.claim_compaction(until).await? {
            return Ok(());
        }

        let request = CompactionRequest { revision: to_etcd_revision(until) };
        let timeout = self.cluster.call_timeout();
        let response: Result<CompactionResponse, _> =
            self.cluster.call_with_failover(timeout, COMPACT, request, Cost::High).await;
        match response {
            Ok(_) | Err(Failure::Compacted) => Ok(()),
            Err(failure) => Err(self.to_store_error(failure, until).await),
        }
    }

    /// Advances the logical clock, unless another server has. Returns whether this server should compact.
    async fn claim_compaction(&self, until: Revision) -> Result<bool, StoreError> {
        let known = self.compaction.key_version.load(Ordering::Acquire);
        let put = PutRequest { key: COMPACTION_KEY.into(), value: until.to_string().into(), lease: 0 };
        let request = TxnRequest {
            compare: vec![messages::Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Version.into(),
                key: COMPACTION_KEY.into(),
                target_union: Some(Target::Version(known)),
            }],
            success: vec![Request::Put(put).into()],
            failure: vec![Request::Range(txn::get_request(COMPACTION_KEY)).into()],
        };

        // A retry after a lost response conflicts with the first attempt. This round is then skipped, which is
        // harmless.
        let timeout = self.cluster.call_timeout();
        let response: TxnResponse =
            match self.cluster.call_with_failover(timeout, TXN, request, Cost::Low).await {
                Ok(response) => response,
                // A full etcd needs compaction most. A role that is limited to a prefix does not cover the key.
                Err(Failure::Final(StoreError::DiskFull(_)) | Failure::Denied(_)) => return Ok(true),
                Err(failure) => return Err(self.to_store_error(failure, until).await),
            };

        if response.succeeded {
            self.compaction.key_version.store(known + 1, Ordering::Release);
            return Ok(true);
        }

        let found = txn::read_values(response).into_iter().next().flatten();
        self.compaction.key_version.store(found.map_or(0, |found| found.version), Ordering::Release);
        Ok(false)
    }

    /// The last known compaction revision; 0 if it is unknown.
    pub(crate) async fn compacted_revision(&self) -> Revision {
        let timeout = self.cluster.read_timeout();
        let request = txn::get_request(COMPACTION_KEY);
        let response = self.cluster.call_with_failover(timeout, RANGE, request, Cost::Low).await;

        let Ok(RangeResponse { kvs, .. }) = response else { return 0 };
        let Some(found) = kvs.last() else { return 0 };
        String::from_utf8_lossy(&found.value).parse().map_or(0, from_etcd_revision)
    }
}
