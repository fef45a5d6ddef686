//! A bare etcd client, which benchmarks use to find etcd's own limit. It has no fence, retry, failover or metrics.

use bytes::Bytes;

use super::messages::{TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, prefix_end};
use super::transport::{Member, TXN};
use super::txn;
use crate::api::Compare;
use crate::error::StoreError;

/// A connection to one member, without TLS.
#[derive(Debug)]
pub struct BareEtcdClient(Member);

impl BareEtcdClient {
    /// A client of the member at this URL. It connects on first use.
    pub fn new(url: &str) -> Result<Self, StoreError> {
        Member::new(url, None, None).map(Self)
    }

    /// Writes a key unless it exists, which is the least that creating an object takes. Returns whether it did.
    pub async fn create(&self, key: &str, value: Bytes) -> Result<bool, StoreError> {
        let request = TxnRequest {
            compare: vec![txn::condition(key, Compare::Absent)],
            success: vec![txn::put_op(key, value)],
            failure: Vec::new(),
        };

        match self.0.unary::<_, TxnResponse>(TXN, request).await {
            Ok(response) => Ok(response.succeeded),
            Err(failure) => Err(StoreError::Unavailable(failure.message())),
        }
    }

    /// Receives and discards the changes below a prefix until the watch fails.
    pub async fn watch(&self, prefix: &str) -> StoreError {
        let range_end = prefix_end(prefix.as_bytes());
        let create = WatchCreateRequest { key: prefix.into(), range_end, ..WatchCreateRequest::default() };
        let mut responses = match self.0.watch(WatchRequest { create: Some(create) }).await {
            Ok(responses) => responses,
            Err(failure) => return StoreError::Unavailable(failure.message()),
        };

        loop {
            match responses.message().await {
                Ok(Some(response)) if !response.canceled => {}
                Ok(_) => return StoreError::Unavailable("the member closed the watch".to_owned()),
                Err(status) => return StoreError::Unavailable(status.message().to_owned()),
            }
        }
    }
}
