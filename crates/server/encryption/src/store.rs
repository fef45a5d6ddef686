//! A store that encrypts the values of another one.
//!
//! A value that cannot be decrypted is replaced by an [`unreadable`] marker, so it is not mistaken for a deleted one and
//! delays no other. Its key is remembered. Once it decrypts, because a plugin is back or a key was added, the same bytes are
//! stored again: the new revision carries the object to every cache and watcher.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use offload::Mutex;
use small_code::SpawnBoxedInSet;
use store::{
    Compare, DATA_KEYS_PREFIX, EncryptionKey, Item, ListOptions, Listing, Op, Outcome, PROVIDER_PREFIX,
    Random, Revision, Space, Store, StoreError, Translate, Txn, Watch, unreadable,
};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::ciphers::Decrypted;
use crate::config::ConfigFile;
use crate::metrics;
use crate::providers::{Chain, Providers, unknown_provider_error};

const REGISTRY: &str = "/registry/";
/// How long a start waits for the plugins. It then continues without them, since a plugin may run in a pod.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks of the file, and of a plugin that is unhealthy.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between checks of a healthy plugin.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The backoff between attempts to decrypt unreadable values while nothing has changed.
const RECOVERY_BACKOFF: Backoff = Backoff::from_millis(2_000, 60_000);

/// The key layout of the underlying store.
pub struct KeyLayout {
    /// The API group and resource of each key prefix, such as `/registry/minions/`. Custom resources need no entry.
    pub resources: BTreeMap<String, (String, String)>,
    /// The prefix that replaces `/registry/` in etcd. The etcd key is the authenticated data of a value.
    pub etcd_prefix: String,
    /// The prefixes under which the underlying store encrypts and authenticates values itself.
    pub self_encrypted: Vec<String>,
    /// Converts a decrypted value, which upstream's API server may have written.
    pub translate: Translate,
}

impl KeyLayout {
    /// The group and resource of a key. Data keys count as Secrets; other keys that name no object have none.
    fn resource<'a>(&'a self, key: &'a str) -> Option<(&'a str, &'a str)> {
        if key.starts_with(DATA_KEYS_PREFIX) {
            return Some(("", "secrets"));
        }

        let below = key.strip_prefix(REGISTRY)?;
        let mut prefixes = below.match_indices('/').take(2).map(|(slash, _)| &key[..=REGISTRY.len() + slash]);
        if let Some((group, resource)) = prefixes.find_map(|prefix| self.resources.get(prefix)) {
            return Some((group, resource));
        }

        // A custom resource is stored below its group, which always has a dot.
        let (group, rest) = below.split_once('/')?;
        let (resource, _) = rest.split_once('/')?;
        if group.contains('.') { Some((group, resource)) } else { None }
    }

    fn authenticated_data<'a>(&self, key: &'a str) -> Cow<'a, str> {
        match key.strip_prefix(REGISTRY) {
            Some(below) if self.etcd_prefix != REGISTRY => format!("{}{below}", self.etcd_prefix).into(),
            _ => key.into(),
        }
    }

    fn record_transformation(&self, key: &str, direction: &str, provider: &str, succeeded: bool) {
        let resource = match self.resource(key).unwrap_or_default() {
            ("", resource) => Cow::Borrowed(resource),
            (group, resource) => format!("{resource}.{group}").into(),
        };
        metrics::record_transformation(&resource, direction, provider, succeeded);
    }
}

/// A store whose values are encrypted as an EncryptionConfiguration says.
pub struct EncryptedStore {
    shared: Arc<Shared>,
    /// Aborted when the store is dropped.
    _maintenance: JoinSet<()>,
}

impl std::fmt::Debug for EncryptedStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("EncryptedStore")
    }
}

struct Shared {
    store: Arc<dyn Store>,
    layout: KeyLayout,
    providers: Mutex<Arc<Providers>>,
    /// The keys whose values could not be decrypted.
    undecrypted: Mutex<BTreeSet<Arc<str>>>,
    /// Whether there are plugins or reloads. Without them no value can become readable later.
    is_dynamic: bool,
    wake: Arc<Notify>,
    random: Random,
}

#[derive(PartialEq)]
enum Reload {
    Applied,
    Unchanged,
}

#[derive(PartialEq)]
enum Recovery {
    Done,
    StillUnreadable,
}

impl EncryptedStore {
    /// Wraps a store. Without a file nothing is encrypted, and encrypted values are unreadable.
    pub async fn open(store: Arc<dyn Store>, layout: KeyLayout, file: Option<ConfigFile>) -> EncryptedStore {
        let wake = Arc::new(Notify::new());
        let configuration = file.as_ref().map(|file| file.configuration.clone()).unwrap_or_default();
        let providers = Arc::new(Providers::new(configuration, &Providers::default(), &wake));
        let shared = Arc::new(Shared {
            store,
            layout,
            providers: Mutex::new(providers.clone()),
            undecrypted: Mutex::default(),
            is_dynamic: !providers.plugins.is_empty() || file.as_ref().is_some_and(|file| file.reload),
            wake,
            random: store::system_random(),
        });

        let deadline = Instant::now() + STARTUP_TIMEOUT;
        let mut backoff = Backoff::from_millis(100, 500);
        while shared.probe_plugins(&providers).await.is_err() && Instant::now() < deadline {
            backoff.wait().await;
        }
        if !providers.is_empty() {
            shared.refresh_data_keys(&providers).await;
        }

        let mut maintenance = JoinSet::new();
        if shared.is_dynamic
            && let Some(file) = file
        {
            maintenance.spawn_boxed(shared.clone().maintain(file));
        }
        EncryptedStore { shared, _maintenance: maintenance }
    }
}

impl Shared {
    fn providers(&self) -> Arc<Providers> {
        self.providers.lock().clone()
    }

    fn chain<'a>(&self, providers: &'a Providers, key: &str) -> Option<&'a Chain> {
        if providers.is_empty() {
            return None;
        }
        let (group, resource) = self.layout.resource(key)?;
        providers.chain_for(group, resource)
    }

    /// Replaces a stored value by its plaintext, or by a marker.
    async fn decrypt_in_place(&self, providers: &Providers, key: &Arc<str>, value: &mut Bytes) {
        if !value.starts_with(PROVIDER_PREFIX) && self.chain(providers, key).is_none() {
            return;
        }

        // Boxed, so that reads of other values do not carry the state of a gRPC call.
        *value = match Box::pin(self.decrypt(providers, key, value)).await {
            Ok(decrypted) => decrypted.value,
            Err(error) => {
                if self.is_dynamic {
                    self.undecrypted.lock().insert(key.clone());
                }
                unreadable::marker(&format!("{error:#}"))
            }
        };
    }

    /// The plaintext of a stored value, and whether a write would encrypt it differently.
    async fn decrypt(&self, providers: &Providers, key: &str, stored: &Bytes) -> Result<Decrypted> {
        let layout = &self.layout;
        let chain = self.chain(providers, key);
        if !stored.starts_with(PROVIDER_PREFIX) {
            let chain = match chain {
                Some(chain) if unreadable::reason(stored).is_none() => chain,
                _ => return Ok(Decrypted { value: stored.clone(), is_stale: false }),
            };
            if chain.has_identity() || layout.self_encrypted.iter().any(|prefix| key.starts_with(prefix)) {
                return Ok(Decrypted { value: stored.clone(), is_stale: chain.encrypts() });
            }
            bail!("it is not encrypted, and its resource has no identity provider");
        }

        let chain = chain.ok_or_else(|| unknown_provider_error(stored))?;
        let context = layout.authenticated_data(key);
        let mut decrypted = chain.decrypt(&context, stored).await;
        // A snapshot may have been restored under another prefix.
        if decrypted.is_err()
            && context != key
            && let Ok(mut moved) = chain.decrypt(key, stored).await
        {
            moved.is_stale = true;
            decrypted = Ok(moved);
        }
        layout.record_transformation(key, "from_storage", chain.label(stored), decrypted.is_ok());

        let Decrypted { value, is_stale } = decrypted?;
        let value = (layout.translate)(key, value).map_err(anyhow::Error::msg)?;
        Ok(Decrypted { value, is_stale })
    }

    async fn probe_plugins(&self, providers: &Providers) -> Result<()> {
        for plugin in &providers.plugins {
            plugin.probe(PROBE_INTERVAL, &self.random).await;
        }
        match providers.failure_message() {
            Some(message) => bail!(message),
            None => Ok(()),
        }
    }

    /// Follows the file and the plugins, and recovers unreadable values.
    async fn maintain(self: Arc<Self>, file: ConfigFile) {
        let mut backoff = RECOVERY_BACKOFF;
        let mut next_recovery = Instant::now();
        let mut reload_error = None;
        loop {
            let is_idle = !file.reload
                && self.providers().failure_message().is_none()
                && self.undecrypted.lock().is_empty();
            tokio::select! {
                () = tokio::time::sleep(if is_idle { PROBE_INTERVAL } else { CHECK_INTERVAL }) => {}
                () = self.wake.notified() => {}
            }

            let mut has_changed = false;
            if file.reload {
                // Errors are compared as text, so that each is logged once.
                let reloaded = self.reload(&file).await.map_err(|error| format!("{error:#}"));
                has_changed = reloaded == Ok(Reload::Applied);
                if let Err(error) = &reloaded
                    && Some(error) != reload_error.as_ref()
                {
                    tracing::error!(
                        error,
                        "failed to reload the encryption configuration; keeping the old one"
                    );
                    metrics::record_reload(false);
                }
                reload_error = reloaded.err();
            }

            let providers = self.providers();
            let healthy_before = providers.healthy_plugin_count();
            let key_ids = providers.key_ids();
            if let Err(error) = self.probe_plugins(&providers).await {
                tracing::debug!(error = error.to_string(), "KMS plugins are unhealthy");
            }
            if has_changed || providers.key_ids() != key_ids {
                self.refresh_data_keys(&providers).await;
            }

            if has_changed
                || providers.healthy_plugin_count() > healthy_before
                || self.undecrypted.lock().is_empty()
            {
                backoff.reset();
            } else if Instant::now() < next_recovery {
                continue;
            }
            self.recover_unreadable(&providers).await;
            next_recovery = Instant::now() + backoff.next_delay();
        }
    }

    /// Applies the file if it has changed. As upstream, it is refused while a plugin that it adds is unhealthy.
    async fn reload(&self, file: &ConfigFile) -> Result<Reload> {
        let configuration = ConfigFile::read(&file.path, true)?.configuration;
        let current = self.providers();
        if configuration == current.configuration {
            return Ok(Reload::Unchanged);
        }

        let providers = Providers::new(configuration, &current, &self.wake);
        for plugin in &providers.plugins {
            if !current.plugins.iter().any(|known| Arc::ptr_eq(known, plugin)) {
                plugin.probe(Duration::ZERO, &self.random).await;
                if let Some(failure) = plugin.failure() {
                    bail!("KMS provider {:?} is unhealthy: {failure}", plugin.config.name);
                }
            }
        }

        *self.providers.lock() = Arc::new(providers);
        tracing::info!(file = %file.path.display(), "reloaded the encryption configuration");
        metrics::record_reload(true);
        Ok(Reload::Applied)
    }

    /// Encrypts stale data keys again. They are not objects, so users cannot rewrite them before they remove an old key.
    async fn refresh_data_keys(&self, providers: &Providers) {
        if let Err(error) = self.rewrite_stale_data_keys(providers).await {
            tracing::warn!(%error, "failed to encrypt the key of the history again; keep the old key until a restart");
        }
    }

    async fn rewrite_stale_data_keys(&self, providers: &Providers) -> Result<(), StoreError> {
        let listing = self.store.list(DATA_KEYS_PREFIX, ListOptions::default()).await?;
        for Item { key, value: stored, mod_revision } in listing.items {
            let Some(chain) = self.chain(providers, &key) else { continue };
            let Ok(Decrypted { value, is_stale: true }) = self.decrypt(providers, &key, &stored).await else {
                continue;
            };

            let encrypted = chain
                .encrypt(&key, &value, &self.random)
                .map_err(|error| StoreError::Encryption(format!("{error:#}")))?;
            let txn = Txn::new().when(key.clone(), Compare::ModRevision(mod_revision)).put(key, encrypted);
            self.store.commit(txn).await?;
        }
        Ok(())
    }

    /// Stores the values again that were unreadable and now decrypt.
    async fn recover_unreadable(&self, providers: &Providers) {
        let mut keys = std::mem::take(&mut *self.undecrypted.lock()).into_iter();
        for key in keys.by_ref() {
            let outcome = self.republish(providers, &key).await;
            if outcome != Ok(Recovery::Done) {
                self.undecrypted.lock().insert(key);
            }
            if let Err(error) = outcome {
                tracing::warn!(%error, "failed to recover unreadable objects; retrying");
                break;
            }
        }
        self.undecrypted.lock().extend(keys);
    }

    async fn republish(&self, providers: &Providers, key: &Arc<str>) -> Result<Recovery, StoreError> {
        let stored = self.store.get(key).await?.filter(|item| unreadable::reason(&item.value).is_none());
        let Some(Item { value, mod_revision, .. }) = stored else { return Ok(Recovery::Done) };
        if self.decrypt(providers, key, &value).await.is_err() {
            return Ok(Recovery::StillUnreadable);
        }

        // After a conflict, the other write has published the object.
        let txn = Txn::new().when(key.clone(), Compare::ModRevision(mod_revision)).put(key.clone(), value);
        self.store.commit(txn).await?;
        Ok(Recovery::Done)
    }
}

#[async_trait]
impl Store for EncryptedStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        let mut found = self.shared.store.get(key).await?;
        if let Some(item) = &mut found {
            self.shared.decrypt_in_place(&self.shared.providers(), &item.key, &mut item.value).await;
        }
        Ok(found)
    }

    async fn create_revision(&self, key: &str) -> Result<Option<Revision>, StoreError> {
        self.shared.store.create_revision(key).await
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        let mut listing = self.shared.store.list(prefix, options).await?;
        let providers = self.shared.providers();
        for item in &mut listing.items {
            self.shared.decrypt_in_place(&providers, &item.key, &mut item.value).await;
        }
        Ok(listing)
    }

    async fn commit(&self, mut txn: Txn) -> Result<Outcome, StoreError> {
        let shared = &*self.shared;
        let providers = self.shared.providers();
        for op in &mut txn.ops {
            if let Op::Put(key, value) = op
                && let Some(chain) = shared.chain(&providers, key)
            {
                let encrypted = chain.encrypt(&shared.layout.authenticated_data(key), value, &shared.random);
                shared.layout.record_transformation(
                    key,
                    "to_storage",
                    chain.write_label(),
                    encrypted.is_ok(),
                );
                *value = encrypted
                    .map_err(|error| StoreError::Encryption(format!("cannot encrypt: {error:#}")))?;
            }
        }

        let mut outcome = shared.store.commit(txn).await?;
        if let Outcome::Conflict { current: Some(item), .. } = &mut outcome {
            shared.decrypt_in_place(&providers, &item.key, &mut item.value).await;
        }
        Ok(outcome)
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        let state = (self.shared.store.watch(prefix, after).await?, self.shared.clone());
        Ok(Watch::new(stream::unfold(state, |(mut watch, shared)| async move {
            let mut next = watch.next_batch().await?;
            let providers = shared.providers();
            for event in next.as_mut().map(|batch| &mut batch.events[..]).unwrap_or_default() {
                if let Some(value) = &mut event.value {
                    shared.decrypt_in_place(&providers, &event.key, value).await;
                }
            }
            Some((next, (watch, shared)))
        })))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.shared.store.compact(revision).await
    }

    fn current_revision(&self) -> Revision {
        self.shared.store.current_revision()
    }

    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        self.shared.store.newest_revision().await
    }

    fn has_shared_barrier(&self) -> bool {
        self.shared.store.has_shared_barrier()
    }

    fn packed(&self, key: &str, revision: Revision) -> Option<store::Packed> {
        self.shared.store.packed(key, revision)
    }

    async fn is_stale(&self, key: &str) -> Result<bool, StoreError> {
        let shared = &*self.shared;
        let providers = self.shared.providers();
        if shared.chain(&providers, key).is_some()
            && let Some(item) = shared.store.get(key).await?
            && shared.decrypt(&providers, key, &item.value).await.is_ok_and(|decrypted| decrypted.is_stale)
        {
            return Ok(true);
        }
        shared.store.is_stale(key).await
    }

    fn encryption_health(&self) -> Option<Result<(), String>> {
        if !self.shared.is_dynamic {
            return None;
        }
        match self.shared.providers().failure_message() {
            Some(message) => Some(Err(message)),
            None => Some(Ok(())),
        }
    }

    async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.shared.store.set_keys(keys).await
    }

    async fn reencrypt(&self) -> Result<(), StoreError> {
        self.shared.store.reencrypt().await
    }

    fn is_encrypted(&self, key: &str) -> bool {
        self.shared.chain(&self.shared.providers(), key).is_some_and(Chain::encrypts)
    }

    fn space(&self) -> Space {
        self.shared.store.space()
    }

    async fn check(&self) -> Result<(), StoreError> {
        self.shared.store.check().await
    }
}
