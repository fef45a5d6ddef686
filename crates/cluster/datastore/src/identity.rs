//! Recognizes a cluster's etcd by any of the cluster's CAs.
//!
//! etcd is marked with the hash of the first CA of the first server. A server that has this CA also records its other ones, so
//! that the etcd stays the cluster's when the CAs are reordered or the first one is dropped.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use offload::PathExt;
use sha2::{Digest as _, Sha256};
use store::{Compare, EtcdOptions, EtcdStore, Store, StoreError, Txn};

const ALIAS_PREFIX: &str = "/skiff/cluster-ca/";
/// How often a CA file that the API server reloads is read.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

/// The hashes of the certificates in a PEM bundle, and of the former CAs if it is a server's CA file.
fn ca_hashes(bundle: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(bundle);
    let mut all: Vec<Vec<u8>> = pki::rotation::certificates(&text).iter().map(|der| der.to_vec()).collect();
    if let Ok(file) = pki::KeyFile::parse(&text) {
        all.extend(file.retired);
    }

    all.iter().map(|der| hex::encode(Sha256::digest(der))).collect()
}

/// Opens an etcd that is unused, or known by one of the CAs in `bundle`. `options` has the identity of a new one.
pub async fn open(options: EtcdOptions, bundle: &str) -> Result<EtcdStore, StoreError> {
    let own = ca_hashes(bundle.as_bytes());
    let owner = EtcdStore::owner(&options).await?.unwrap_or_else(|| options.identity.clone());

    let opened = EtcdStore::open(EtcdOptions { identity: owner.clone(), ..options.clone() }).await;
    let store = match opened {
        opened if own.contains(&owner) => opened?,
        Ok(store) if has_alias(&store, &own).await? => store,
        Err(error @ (StoreError::Unavailable(_) | StoreError::OutcomeUnknown(_))) => return Err(error),
        // Fails with the error for another cluster's etcd.
        _ => return EtcdStore::open(options).await,
    };

    let others: Vec<String> = own.into_iter().filter(|hash| *hash != owner).collect();
    if let Err(error) = record_aliases(&store, &others).await {
        tracing::warn!(%error, "failed to record the cluster's CAs in etcd; keep all of them until a start has done so");
    }
    Ok(store)
}

async fn has_alias(store: &dyn Store, hashes: &[String]) -> Result<bool, StoreError> {
    for hash in hashes {
        if store.get(&format!("{ALIAS_PREFIX}{hash}")).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn record_aliases(store: &dyn Store, hashes: &[String]) -> Result<(), StoreError> {
    for hash in hashes {
        let key = format!("{ALIAS_PREFIX}{hash}");
        if store.get(&key).await?.is_none() {
            store.commit(Txn::new().when(&*key, Compare::Absent).put(&*key, "1")).await?;
        }
    }
    Ok(())
}

/// Records the CAs that are added to a file while the server runs. Never returns.
pub async fn follow_ca_file(store: &dyn Store, path: &Path, bundle: &str) {
    let mut recorded = ca_hashes(bundle.as_bytes());
    let mut is_failing = false;
    if !path.is_regular_file() {
        return std::future::pending().await;
    }

    loop {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        // The listener reports a file that it cannot load.
        let found = offload::fs::read(path).map(|bytes| ca_hashes(&bytes)).unwrap_or_default();
        if found.is_empty() || found == recorded {
            continue;
        }

        let outcome: Result<()> =
            record_aliases(store, &found).await.context("cannot record the new CAs in etcd");
        match &outcome {
            Ok(()) => recorded = found,
            Err(error) if !is_failing => tracing::warn!("{error:#}; retrying"),
            Err(_) => {}
        }
        is_failing = outcome.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotated_ca_file_still_has_the_identity_of_its_first_ca() {
        let old = pki::certificate_pem(b"old");
        let new = pki::certificate_pem(b"new");
        let file = pki::KeyFile { current: new, retired: vec![b"old".to_vec()], ..Default::default() };
        assert!(
            ca_hashes(file.to_text().as_bytes()).contains(&crate::identity(&old).expect("a certificate"))
        );
    }
}
