//! Puts the providers of an EncryptionConfiguration between the API server and its store.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Result, bail};
use apiserver::Foreign;
use apiserver::catalog::Catalog;
use apiserver::storage_keys::{REGISTRY, prefix_of};
use encryption::{ConfigFile, EncryptedStore, KeyLayout};
use small_code::CollectBTree;
use store::{EmbeddedStore, Item, KEYS_PREFIX, ListOptions, PROVIDER_PREFIX, Store};

const SECRETS: &str = "/registry/secrets/";
/// Reading all Secrets would delay the start.
const CHECKED_SECRETS: usize = 100;
const KMS_PREFIX: &[u8] = b"k8s:enc:kms:";
const API_SERVER_LEASES: &str = "/registry/leases/kube-system/apiserver-";
const IDENTITY_LABEL: &[u8] = b"apiserver.kubernetes.io/identity";
/// Skiff's API servers renew their Leases every five seconds, and upstream's every ten (`IdentityLeaseRenewIntervalPeriod`).
const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_secs(12);
const ADVICE: &str = "pass --encryption-provider-config (to `skiff server` as --kube-apiserver-arg=encryption-provider-config=FILE)";

/// The prefixes that the data directory's own key encrypts.
pub fn encrypted_prefixes() -> Vec<String> {
    vec![SECRETS.to_owned(), KEYS_PREFIX.to_owned()]
}

/// Wraps a store. `etcd_prefix` stands for `/registry/` in etcd, and `has_own_key` says whether there is a data directory.
pub async fn wrap(
    store: Arc<dyn Store>,
    file: Option<ConfigFile>,
    etcd_prefix: String,
    has_own_key: bool,
) -> Arc<dyn Store> {
    let mut resources = Vec::new();
    if file.is_some() {
        for name in Catalog::built_in().stored().into_keys() {
            let prefix = prefix_of(&name.group, &name.plural);
            resources.push((prefix, (name.group.to_string(), name.plural.to_string())));
        }
    }

    let foreign = LazyLock::new(|| Foreign::new(Catalog::built_in()));
    let layout = KeyLayout {
        resources: resources.into_iter().collect_btree(),
        etcd_prefix,
        self_encrypted: if has_own_key { encrypted_prefixes() } else { Vec::new() },
        translate: Arc::new(move |key, value| foreign.read(key, value)),
    };
    Arc::new(EncryptedStore::open(store, layout, file).await)
}

/// Refuses an embedded store with objects that only an EncryptionConfiguration can decrypt.
pub fn require_no_encrypted_objects(store: &EmbeddedStore) -> Result<()> {
    // A list would expand every value at once.
    let (_, entries) = store.entries();
    let mut encrypted =
        entries.iter().filter(|(key, value)| key.starts_with(REGISTRY) && value.starts_with(PROVIDER_PREFIX));
    if let Some((first, _)) = encrypted.next() {
        bail!(
            "{} objects in the store, such as {:?}, are encrypted by an EncryptionConfiguration; {ADVICE}",
            encrypted.count() + 1,
            first
        );
    }
    Ok(())
}

/// Refuses an etcd whose other servers have an EncryptionConfiguration. This one would fail to read their Secrets, and would store
/// new ones without their encryption.
pub async fn require_no_encrypted_secrets(store: &dyn Store) -> Result<()> {
    let secrets = store.list(SECRETS, ListOptions { at: None, limit: CHECKED_SECRETS, after: None }).await?;
    if let Some(secret) = secrets.items.iter().find(|secret| secret.value.starts_with(PROVIDER_PREFIX)) {
        bail!(
            "Secrets in etcd, such as {:?}, are encrypted by an EncryptionConfiguration; {ADVICE}",
            secret.key
        );
    }
    Ok(())
}

/// Refuses an EncryptionConfiguration that decrypts none of the Secrets while another server runs: each server would write
/// Secrets that the other cannot read. A server that is alone starts, so that the Secrets of a lost key can be deleted.
pub async fn require_the_keys_of_other_servers(raw: &dyn Store, decrypting: &dyn Store) -> Result<()> {
    let secrets = raw.list(SECRETS, ListOptions { at: None, limit: CHECKED_SECRETS, after: None }).await?;
    let mut unreadable_key = None;
    for secret in &secrets.items {
        // A KMS plugin may only be down, which the readiness check `kms-providers` reports.
        if !secret.value.starts_with(PROVIDER_PREFIX) || secret.value.starts_with(KMS_PREFIX) {
            continue;
        }

        let Some(decrypted) = decrypting.get(&secret.key).await? else { continue };
        if store::unreadable::reason(&decrypted.value).is_none() {
            return Ok(());
        }
        unreadable_key = Some(&secret.key);
    }

    if let Some(key) = unreadable_key
        && is_another_server_running(raw).await?
    {
        bail!(
            "this server's EncryptionConfiguration cannot decrypt the Secrets in etcd, such as {key:?}; give every server \
             the same keys. If the key is lost, stop the other servers, start this one and delete those Secrets"
        );
    }
    Ok(())
}

/// Waits for a renewal, because a server that crashed leaves its Lease behind.
async fn is_another_server_running(store: &dyn Store) -> Result<bool> {
    let before = list_server_leases(store).await?;
    if before.is_empty() {
        return Ok(false);
    }

    tokio::time::sleep(LEASE_RENEWAL_TIMEOUT).await;
    Ok(list_server_leases(store).await?.iter().any(|lease| !before.contains(lease)))
}

/// An add-on may give its own Lease such a name, but not the label. In JSON and in protobuf, the label is plain text.
async fn list_server_leases(store: &dyn Store) -> Result<Vec<Item>> {
    let mut leases = store.list(API_SERVER_LEASES, ListOptions::default()).await?.items;
    leases.retain(|lease| {
        let has_label = lease.value.windows(IDENTITY_LABEL.len()).any(|bytes| bytes == IDENTITY_LABEL);
        has_label || lease.value.starts_with(PROVIDER_PREFIX)
    });
    Ok(leases)
}
