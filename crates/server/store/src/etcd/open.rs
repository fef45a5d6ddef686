//! Checks at start that etcd is recent enough, undamaged, used by this cluster, and readable with its keys.

use std::time::Duration;

use tokio::time::Instant;

use super::cluster::{CALL_TIMEOUT, Cost, RETRY_BACKOFF};
use super::failure::Failure;
use super::keyspace::REGISTRY;
use super::messages::{self, RangeRequest, RangeResponse, StatusRequest, StatusResponse};
use super::options::EtcdOptions;
use super::transport::STATUS;
use super::{EtcdClient, RANGE, txn};
use crate::api::{Compare, Outcome, Txn};
use crate::cipher::{Cipher, OpenError};
use crate::error::StoreError;
use crate::revision::Revision;

/// The oldest supported etcd version.
const MIN_ETCD_VERSION: (u32, u32) = (3, 4);
/// The key that holds the identity of the owning cluster.
const CLUSTER_ID_KEY: &str = "/skiff/cluster";
/// The key of a canary value, encrypted like any other.
pub(super) const CANARY_KEY: &str = "/skiff/encryption";
/// The canary's plaintext. It is stored, so it must not change.
const CANARY_TEXT: &[u8] = b"these keys are the cluster's";
/// The stored canary of a cluster without encryption.
const UNENCRYPTED_CANARY: &[u8] = b"nothing is encrypted";
/// The timeout of a member's status request, as long as another member responds within it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs all checks, and returns whether this server may read all keys in etcd. Waits for an etcd that is starting or
/// electing a leader.
pub(crate) async fn check(client: &EtcdClient, options: &EtcdOptions) -> Result<bool, StoreError> {
    retry_until_available(options, || check_once(client, options)).await
}

pub(crate) async fn read_owner(
    client: &EtcdClient,
    options: &EtcdOptions,
) -> Result<Option<String>, StoreError> {
    retry_until_available(options, || async {
        check_members(client).await?;
        match read_value(client, CLUSTER_ID_KEY).await? {
            Some(owner) => Ok(Some(String::from_utf8_lossy(&owner).into_owned())),
            None => refuse_foreign_objects(client, options).await.map(|()| None),
        }
    })
    .await
}

async fn retry_until_available<T, F: Future<Output = Result<T, StoreError>>>(
    options: &EtcdOptions,
    attempt: impl Fn() -> F,
) -> Result<T, StoreError> {
    let deadline = Instant::now() + options.timeout;
    let mut reported = false;
    let mut backoff = RETRY_BACKOFF;

    loop {
        let outcome = attempt().await;
        let Err(StoreError::Unavailable(why) | StoreError::OutcomeUnknown(why)) = &outcome else {
            return outcome;
        };
        if Instant::now() >= deadline {
            return outcome;
        }

        if !reported {
            reported = true;
            tracing::warn!("waiting up to {:.0?} for etcd: {why}", options.timeout);
        }
        backoff.wait().await;
    }
}

async fn check_once(client: &EtcdClient, options: &EtcdOptions) -> Result<bool, StoreError> {
    check_members(client).await?;

    let sees_all_keys = may_read(client, vec![0], vec![0]).await?;
    let root = client.keyspace.root().as_bytes();
    if !sees_all_keys && !may_read(client, root.into(), messages::prefix_end(root)).await? {
        return Err(client.permission_error("etcdserver: permission denied"));
    }

    claim_for_cluster(client, options).await?;
    check_encryption_keys(client, options).await?;
    Ok(sees_all_keys)
}

/// Whether the etcd user's roles cover this range of etcd's keys.
async fn may_read(client: &EtcdClient, key: Vec<u8>, range_end: Vec<u8>) -> Result<bool, StoreError> {
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    match client
        .cluster
        .call_with_failover::<_, RangeResponse>(CALL_TIMEOUT, RANGE, request, Cost::High)
        .await
    {
        Ok(_) => Ok(true),
        Err(Failure::Denied(_)) => Ok(false),
        Err(failure) => Err(client.to_store_error(failure, 0).await),
    }
}

/// Checks all members that respond. At least one must.
async fn check_members(client: &EtcdClient) -> Result<(), StoreError> {
    match check_members_within(client, STATUS_TIMEOUT).await {
        Err(StoreError::Unavailable(_)) => check_members_within(client, CALL_TIMEOUT).await,
        checked => checked,
    }
}

async fn check_members_within(client: &EtcdClient, limit: Duration) -> Result<(), StoreError> {
    let requested = client.cluster.members().iter().map(|member| async move {
        let status = client.cluster.call::<_, StatusResponse>(member, STATUS, StatusRequest {});
        let timed_out = |_| Err(Failure::Unknown(format!("no response within {limit:.1?}")));
        (&*member.address, tokio::time::timeout(limit, status).await.unwrap_or_else(timed_out))
    });

    let mut responding = 0;
    let mut unresponsive = Vec::new();
    for (address, response) in futures::future::join_all(requested).await {
        match response {
            Ok(status) => {
                check_member_status(address, &status)?;
                responding += 1;
            }
            // Newer versions show the status only to the root user.
            Err(Failure::Denied(_)) => responding += 1,
            Err(Failure::Final(error)) => return Err(error),
            Err(failure) => unresponsive.push(format!("{address}: {}", failure.message())),
        }
    }

    if responding == 0 {
        return Err(StoreError::Unavailable(unresponsive.join("; ")));
    }
    for member in &unresponsive {
        tracing::warn!("an etcd member does not respond: {member}");
    }
    Ok(())
}

fn check_member_status(address: &str, status: &StatusResponse) -> Result<(), StoreError> {
    let mut numbers = status.version.split(['.', '-', '+']).map_while(|part| part.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next()).unwrap_or_default();
    if version < MIN_ETCD_VERSION {
        return Err(StoreError::Unsuitable(format!(
            "the etcd at {address} has version {:?}, which is too old: at least {}.{} is needed",
            status.version, MIN_ETCD_VERSION.0, MIN_ETCD_VERSION.1
        )));
    }

    if let Some(alarm) = status.errors.iter().find(|error| error.contains("CORRUPT")) {
        return Err(StoreError::Unsuitable(format!(
            "the etcd at {address} reports that a member's data is damaged ({}); replace that member, then disarm the alarm",
            alarm.trim()
        )));
    }
    for alarm in status.errors.iter().filter(|error| error.contains("NOSPACE")) {
        tracing::error!(
            member = address,
            alarm = alarm.trim(),
            "etcd has no space left and accepts only deletes; delete objects, defragment it, then disarm the alarm"
        );
    }
    Ok(())
}

/// Marks an empty etcd as this cluster's. One with another mark is refused, as is one with objects and no mark unless
/// it is adopted.
async fn claim_for_cluster(client: &EtcdClient, options: &EtcdOptions) -> Result<(), StoreError> {
    let ours = &*options.identity;
    if let Some(theirs) = read_value(client, CLUSTER_ID_KEY).await? {
        return check_same_cluster(ours, &theirs);
    }

    refuse_foreign_objects(client, options).await?;
    let claim = Txn::new().when(CLUSTER_ID_KEY, Compare::Absent).put(CLUSTER_ID_KEY, ours.to_owned());
    if try_commit(client, &claim).await? {
        return Ok(());
    }

    // Another server wrote its mark first.
    let theirs = read_value(client, CLUSTER_ID_KEY).await?.unwrap_or_default();
    check_same_cluster(ours, &theirs)
}

async fn refuse_foreign_objects(client: &EtcdClient, options: &EtcdOptions) -> Result<(), StoreError> {
    let registry = RangeRequest {
        range_end: messages::prefix_end(REGISTRY.as_bytes()),
        count_only: true,
        ..txn::get_request(REGISTRY)
    };
    let objects = match client.range(registry).await {
        Ok(response) => response.count,
        Err(failure) => return Err(client.to_store_error(failure, 0).await),
    };

    if objects > 0 && !options.adopt {
        return Err(StoreError::Unsuitable(format!(
            "this etcd holds {objects} keys under {} that belong to another cluster; use another etcd or key prefix",
            client.keyspace.registry()
        )));
    }
    Ok(())
}

fn check_same_cluster(ours: &str, theirs: &[u8]) -> Result<(), StoreError> {
    if theirs == ours.as_bytes() {
        return Ok(());
    }
    Err(StoreError::Unsuitable(format!(
        "this etcd belongs to cluster {}, and this server to cluster {ours}; servers of one cluster share its certificate \
         authority: copy the first server's credentials, or use another etcd or key prefix",
        String::from_utf8_lossy(theirs)
    )))
}

/// Checks that this server has the cluster's encryption keys, so that all servers can read each other's writes. The
/// first server decides whether the cluster encrypts at all.
async fn check_encryption_keys(client: &EtcdClient, options: &EtcdOptions) -> Result<(), StoreError> {
    let first_key = options.encryption.keys.first();
    let cipher = &client.codec.cipher;
    if read_value(client, CANARY_KEY).await?.is_none() {
        let canary = if first_key.is_some() { seal_canary(cipher)? } else { UNENCRYPTED_CANARY.to_vec() };
        try_commit(client, &Txn::new().when(CANARY_KEY, Compare::Absent).put(CANARY_KEY, canary)).await?;
    }

    let Some((sealed, revision)) = read_with_revision(client, CANARY_KEY).await? else {
        return Err(StoreError::Unavailable(format!("{CANARY_KEY} has gone")));
    };

    let Some(first_key) = first_key else {
        return if sealed == UNENCRYPTED_CANARY { Ok(()) } else { Err(missing_key_error("keys")) };
    };
    if sealed == UNENCRYPTED_CANARY {
        let why =
            "this cluster encrypts nothing in etcd, and this server would; start it without encryption keys";
        return Err(StoreError::InvalidOptions(why.to_owned()));
    }

    match cipher.open(CANARY_KEY, &sealed) {
        Ok(text) if text == CANARY_TEXT => {}
        Err(OpenError::UnknownKey(id)) => return Err(missing_key_error(&format!("key {id}"))),
        Ok(_) | Err(OpenError::Damaged) => return Err(missing_key_error("a different key with the same ID")),
    }

    // After a key rotation, the canary must not keep the old key in use.
    if !sealed.starts_with(&first_key.id.to_le_bytes()) {
        let rewrite =
            Txn::new().when(CANARY_KEY, Compare::ModRevision(revision)).put(CANARY_KEY, seal_canary(cipher)?);
        try_commit(client, &rewrite).await?;
    }
    Ok(())
}

pub(super) fn seal_canary(cipher: &Cipher) -> Result<Vec<u8>, StoreError> {
    let mut sealed = Vec::new();
    cipher
        .seal(CANARY_KEY, CANARY_TEXT, &mut sealed)
        .map_err(|error| StoreError::io("encrypting a value", error))?;
    Ok(sealed)
}

fn missing_key_error(which: &str) -> StoreError {
    StoreError::InvalidOptions(format!(
        "this cluster's data in etcd is encrypted with {which}, which this server does not have; copy the encryption keys from another server of the cluster"
    ))
}

async fn read_value(client: &EtcdClient, key: &str) -> Result<Option<bytes::Bytes>, StoreError> {
    Ok(read_with_revision(client, key).await?.map(|(value, _)| value))
}

async fn read_with_revision(
    client: &EtcdClient,
    key: &str,
) -> Result<Option<(bytes::Bytes, Revision)>, StoreError> {
    match client.range(txn::get_request(key)).await {
        Ok(response) => {
            let found = response.kvs.into_iter().next();
            Ok(found.map(|found| (found.value, messages::from_etcd_revision(found.mod_revision))))
        }
        Err(failure) => Err(client.to_store_error(failure, 0).await),
    }
}

/// Whether the conditions held.
async fn try_commit(client: &EtcdClient, txn: &Txn) -> Result<bool, StoreError> {
    Ok(matches!(client.commit(txn).await?, Outcome::Committed { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(version: &str, errors: &[&str]) -> StatusResponse {
        let errors = errors.iter().map(|error| (*error).to_owned()).collect();
        StatusResponse { header: None, version: version.to_owned(), file_bytes: 0, errors }
    }

    #[test]
    fn old_or_damaged_members_are_rejected() {
        let check_status = |version: &str, errors: &[&str]| {
            check_member_status("https://a:2379", &status(version, errors)).map_err(|error| error.to_string())
        };
        for good in ["3.4.23", "3.5.0", "3.6.0-rc.1", "4.0.0", "3.4.0+git"] {
            assert_eq!(check_status(good, &[]), Ok(()), "{good}");
        }
        for old in ["3.3.27", "2.3.8", "3", "", "nonsense"] {
            let words = check_status(old, &[]).expect_err(old);
            assert!(words.contains("too old") && words.contains("https://a:2379"), "{words}");
        }
        let words = check_status("3.4.23", &["memberID:81 alarm:CORRUPT "]).expect_err("damaged");
        assert!(words.contains("damaged") && words.contains("memberID:81"), "{words}");
        assert_eq!(check_status("3.4.23", &["memberID:81 alarm:NOSPACE "]), Ok(()), "reads still work");
    }
}
