//! A client for the administration of one etcd member: membership, leadership, and a lock that serializes changes.
//!
//! Nothing is retried, and no other member is tried.

use std::time::Duration;

use bytes::Bytes;

use super::messages::{PutRequest, Request, ResponseHeader, TxnRequest, TxnResponse};
use super::options::EtcdTls;
use super::transport::{Member, STATUS};
use super::{RANGE, TXN, txn};
use crate::api::Compare;
use crate::error::StoreError;

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than an election, or than a few slow fsyncs.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Defragmentation copies the whole database.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_mins(5);

/// A member of an etcd cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EtcdMember {
    /// Its ID, which is never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Its name; empty until it has started.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Where other members reach it.
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    /// Where clients reach it; empty until it has started.
    #[prost(string, repeated, tag = "4")]
    pub client_urls: Vec<String>,
    /// Whether it receives data without voting.
    #[prost(bool, tag = "5")]
    pub is_learner: bool,
}

/// What a member reports about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its ID.
    pub id: u64,
    /// The leader's ID.
    pub leader: u64,
    /// Its etcd version.
    pub version: String,
    /// The size of its database file, which the quota limits.
    pub file_bytes: u64,
    /// The part of that which holds data.
    pub used_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(string, tag = "2")]
    version: String,
    #[prost(uint64, tag = "3")]
    file_bytes: u64,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(string, repeated, tag = "8")]
    errors: Vec<String>,
    #[prost(uint64, tag = "9")]
    used_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct AlarmRequest {
    #[prost(int32, tag = "1")]
    action: i32,
    #[prost(uint64, tag = "2")]
    member: u64,
    #[prost(int32, tag = "3")]
    alarm: i32,
}

const ACTION_DEACTIVATE: i32 = 2;
const ALARM_NOSPACE: i32 = 1;

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct MemberListResponse {
    #[prost(message, repeated, tag = "2")]
    members: Vec<EtcdMember>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct MemberAddRequest {
    #[prost(string, repeated, tag = "1")]
    peer_urls: Vec<String>,
    #[prost(bool, tag = "2")]
    is_learner: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct MemberAddResponse {
    #[prost(message, repeated, tag = "3")]
    members: Vec<EtcdMember>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct MemberUpdateRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, repeated, tag = "2")]
    peer_urls: Vec<String>,
}

/// The requests whose only field is the ID of a member or a lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct IdRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(uint64, tag = "2")]
    id: u64,
}

/// A connection to one member. Every error is [`StoreError::Unavailable`], with etcd's message.
#[derive(Clone, Debug)]
pub struct EtcdAdmin(Member);

impl EtcdAdmin {
    /// A client of the member at this URL. It connects on first use.
    pub fn new(url: &str, tls: &EtcdTls) -> Result<EtcdAdmin, StoreError> {
        Member::new(url, Some(tls), None).map(EtcdAdmin)
    }

    /// A client for [`Self::status`] and [`Self::known_members`] that works without a quorum.
    #[must_use]
    pub fn without_quorum(&self) -> EtcdAdmin {
        EtcdAdmin(self.0.without_quorum())
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, StoreError>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.call_within(CALL_TIMEOUT, path, request).await
    }

    async fn call_within<Q, A>(
        &self,
        limit: Duration,
        path: &'static str,
        request: Q,
    ) -> Result<A, StoreError>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let reason = match tokio::time::timeout(limit, self.0.unary(path, request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(failure)) => failure.message(),
            Err(_) => format!("no response within {limit:.0?}"),
        };
        Err(StoreError::Unavailable(format!("{}: {reason}", self.0.address)))
    }

    /// The member's status. A learner responds too.
    pub async fn status(&self) -> Result<MemberStatus, StoreError> {
        let StatusResponse { header, version, leader, file_bytes, used_bytes, .. } =
            self.call_within(READ_TIMEOUT, STATUS, ()).await?;
        Ok(MemberStatus {
            id: header.map_or(0, |header| header.member_id),
            leader,
            version,
            file_bytes,
            used_bytes,
        })
    }

    /// Rewrites the member's database without its free pages. The member serves nothing meanwhile.
    pub async fn defragment(&self) -> Result<(), StoreError> {
        self.call_within(DEFRAGMENT_TIMEOUT, "/etcdserverpb.Maintenance/Defragment", ()).await
    }

    /// If a NOSPACE alarm is raised, defragments the member, and disarms its alarm if its file then has at most `limit`
    /// bytes. Returns whether it did. The size in use that etcd reports is no guide: only writes update it.
    pub async fn reclaim_space(&self, limit: u64) -> Result<bool, StoreError> {
        let mut status: StatusResponse = self.call(STATUS, ()).await?;
        if !status.errors.iter().any(|error| error.contains("NOSPACE")) {
            return Ok(false);
        }

        if status.file_bytes > limit {
            self.defragment().await?;
            status = self.call(STATUS, ()).await?;
        }
        if status.file_bytes > limit {
            return Ok(false);
        }

        let member = status.header.map_or(0, |header| header.member_id);
        let request = AlarmRequest { action: ACTION_DEACTIVATE, member, alarm: ALARM_NOSPACE };
        self.call::<_, ()>("/etcdserverpb.Maintenance/Alarm", request).await?;
        Ok(true)
    }

    /// Succeeds if the member votes, has a quorum and has applied all that was committed.
    pub async fn check(&self) -> Result<(), StoreError> {
        self.call_within(READ_TIMEOUT, RANGE, txn::get_request(txn::TXN_ID_KEY)).await
    }

    /// The current members. Fails without a quorum.
    pub async fn members(&self) -> Result<Vec<EtcdMember>, StoreError> {
        // The list is read from the member's own state, which the check brings up to date.
        self.check().await?;
        self.known_members().await
    }

    /// The members as this one last knew them.
    pub async fn known_members(&self) -> Result<Vec<EtcdMember>, StoreError> {
        let response: MemberListResponse = self.call("/etcdserverpb.Cluster/MemberList", ()).await?;
        Ok(response.members)
    }

    /// Adds a learner, and returns all members.
    pub async fn add_learner(&self, peer_url: &str) -> Result<Vec<EtcdMember>, StoreError> {
        let request = MemberAddRequest { peer_urls: vec![peer_url.to_owned()], is_learner: true };
        let response: MemberAddResponse = self.call("/etcdserverpb.Cluster/MemberAdd", request).await?;
        Ok(response.members)
    }

    /// Lets a learner vote. Fails until it has caught up.
    pub async fn promote(&self, id: u64) -> Result<(), StoreError> {
        self.call("/etcdserverpb.Cluster/MemberPromote", IdRequest { id }).await
    }

    /// Removes a member.
    pub async fn remove(&self, id: u64) -> Result<(), StoreError> {
        self.call("/etcdserverpb.Cluster/MemberRemove", IdRequest { id }).await
    }

    /// Changes the URL at which the others reach a member.
    pub async fn set_peer_url(&self, id: u64, peer_url: &str) -> Result<(), StoreError> {
        let request = MemberUpdateRequest { id, peer_urls: vec![peer_url.to_owned()] };
        self.call("/etcdserverpb.Cluster/MemberUpdate", request).await
    }

    /// Transfers the leadership, which this member must have.
    pub async fn move_leader(&self, id: u64) -> Result<(), StoreError> {
        self.call("/etcdserverpb.Maintenance/MoveLeader", IdRequest { id }).await
    }

    /// Takes the lock `key` for at most `duration`. Returns its lease, or `None` if another client holds it.
    pub async fn try_lock(&self, key: &str, duration: Duration) -> Result<Option<u64>, StoreError> {
        let request = LeaseGrantRequest { seconds: duration.as_secs() };
        let LeaseGrantResponse { id } = self.call("/etcdserverpb.Lease/LeaseGrant", request).await?;

        let absent = txn::condition(key, Compare::Absent);
        let put = Request::Put(PutRequest { key: key.into(), value: Bytes::new(), lease: id });
        let request = TxnRequest { compare: vec![absent], success: vec![put.into()], failure: Vec::new() };

        let outcome = self.call::<_, TxnResponse>(TXN, request).await;
        if outcome.as_ref().is_ok_and(|response| response.succeeded) {
            return Ok(Some(id));
        }

        // After an error the lock may have been taken all the same.
        self.unlock(id).await?;
        outcome?;
        Ok(None)
    }

    /// Releases a lock.
    pub async fn unlock(&self, lease: u64) -> Result<(), StoreError> {
        self.call("/etcdserverpb.Lease/LeaseRevoke", IdRequest { id: lease }).await
    }
}
