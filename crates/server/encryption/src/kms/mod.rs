//! The client of a [KMS v2 plugin](https://kubernetes.io/docs/tasks/administer-cluster/kms-provider/).
//!
//! The plugin encrypts one random seed per key ID, and each value gets a key that is derived from that seed. So a write never
//! calls the plugin, and a read does only for a seed that it has not seen.

pub mod messages;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use offload::Mutex;
use prost::Message as _;
use ring::hkdf;
use store::Random;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::messages::{
    DECRYPT, DecryptRequest, DecryptResponse, ENCRYPT, EncryptRequest, EncryptResponse, EncryptedObject,
    STATUS, StatusResponse,
};
use crate::ciphers::{Algorithm, Decrypted};
use crate::config::KmsConfig;
use crate::metrics;

/// The first bytes of a value, up to the provider's name.
pub(crate) const PREFIX: &str = "k8s:enc:kms:v2:";
/// As upstream, writes go on for this long after the plugin last confirmed its key.
const WRITE_TTL: Duration = Duration::from_mins(3);
/// A seed is decrypted by the plugin again after this time.
const READ_TTL: Duration = Duration::from_hours(24);
/// A seed that the plugin refused is not sent again for this long.
const FAILURE_TTL: Duration = Duration::from_secs(3);
const MAX_CACHED_SEEDS: usize = 4096;
/// The length of a seed, of the HKDF info, and of a derived key.
const SEED_BYTES: usize = 32;
const SOURCE_IS_KEY: i32 = 0;
const SOURCE_IS_SEED: i32 = 1;
/// The limit on a key ID and on an encrypted seed.
const MAX_FIELD_BYTES: usize = 1 << 10;
const MAX_ANNOTATION_BYTES: usize = 32 << 10;

type Seed = Arc<[u8]>;

/// A failed call to the plugin. Each has the plugin's message, as one line of bounded length.
#[derive(Clone, Debug, thiserror::Error)]
enum CallError {
    #[error("{0}")]
    Failed(String),
    /// No call was made, because the last one got no response.
    #[error("{0}")]
    Unreachable(String),
}

/// A connection to a plugin, and the seeds that it has encrypted or decrypted.
pub(crate) struct Plugin {
    pub config: KmsConfig,
    connection: grpc::Connection,
    state: Mutex<State>,
    /// Held during a Decrypt call, so that concurrent reads of one seed make one call.
    decrypting: tokio::sync::Mutex<()>,
    /// Notified when a read finds the plugin unreachable.
    failed: Arc<Notify>,
    entropy: Entropy,
}

#[derive(Default)]
struct State {
    writer: Option<WriteSeed>,
    /// The outcome of each Decrypt call, and when it expires.
    seeds: BTreeMap<EncryptResponse, (Result<Seed, CallError>, Instant)>,
    /// Why the last call failed, until a probe succeeds.
    failure: Option<String>,
    /// Whether that call got no response. Reads then fail at once instead of waiting for the timeout.
    is_unreachable: bool,
    probed: Option<Instant>,
}

#[derive(Clone)]
struct WriteSeed {
    seed: Seed,
    encrypted: EncryptResponse,
    expires: Instant,
}

impl Plugin {
    pub fn new(config: KmsConfig, failed: Arc<Notify>) -> Plugin {
        Plugin {
            connection: grpc::Connection::new(&config.socket),
            config,
            state: Mutex::default(),
            decrypting: tokio::sync::Mutex::default(),
            failed,
            entropy: Entropy::from_os(),
        }
    }

    /// Why the plugin is unhealthy, if it is.
    pub fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    /// The key of new values.
    pub fn key_id(&self) -> Option<String> {
        self.state.lock().writer.as_ref().map(|writer| writer.encrypted.key_id.clone())
    }

    /// Checks the plugin unless it was healthy within `interval`, and follows a change of its key.
    pub async fn probe(&self, interval: Duration, random: &Random) {
        if self.failure().is_none()
            && self.state.lock().probed.is_some_and(|probed| probed.elapsed() < interval)
        {
            return;
        }

        let name = &self.config.name;
        let failure = self.confirm_key(random).await.err().map(|error| format!("{error:#}"));

        let mut state = self.state.lock();
        match (&failure, &state.failure) {
            (Some(error), None) => tracing::error!(name, error, "the KMS plugin is unhealthy"),
            (None, Some(_)) => {
                tracing::info!(name, "the KMS plugin is healthy");
                state.seeds.retain(|_, (seed, _)| seed.is_ok());
            }
            _ => {}
        }
        state.failure = failure;
        state.probed = Some(Instant::now());
    }

    /// Like upstream's `isKMSv2ProviderHealthyAndMaybeRotateDEK`, creates a new seed only when the plugin's key ID changes.
    async fn confirm_key(&self, random: &Random) -> Result<()> {
        let status: StatusResponse = self.call(STATUS, ()).await?;
        if status.healthz != "ok" {
            bail!("got unexpected healthz status: {:?}", sanitize_message(&status.healthz));
        }
        if !["v2", "v2beta1"].contains(&&*status.version) {
            bail!("expected KMSv2 API version v2, got {:?}", sanitize_message(&status.version));
        }

        let expires = Instant::now() + WRITE_TTL;
        if let Some(writer) = &mut self.state.lock().writer
            && writer.encrypted.key_id == status.key_id
        {
            writer.expires = expires;
            return Ok(());
        }

        let mut seed = vec![0; SEED_BYTES];
        random(&mut seed)?;
        let request = EncryptRequest { plaintext: seed.clone(), uid: self.entropy.uuid() };
        let encrypted: EncryptResponse = self.call(ENCRYPT, request).await?;
        validate_encrypted_seed(&encrypted)?;
        if encrypted.key_id != status.key_id {
            bail!("Encrypt returned another key ID than Status");
        }

        let seed = Seed::from(seed);
        let mut state = self.state.lock();
        state.cache_seed(encrypted.clone(), Ok(seed.clone()));
        state.writer = Some(WriteSeed { seed, encrypted, expires });
        Ok(())
    }

    async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, CallError>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let began = Instant::now();
        let response = self.connection.unary(method, request, self.config.timeout).await;
        metrics::record_kms_call(&self.config.name, method, response.as_ref().err(), began.elapsed());

        self.state.lock().is_unreachable =
            matches!(response, Err(grpc::Error::Unavailable(_) | grpc::Error::Deadline(_)));
        response.map_err(|error| CallError::Failed(sanitize_message(&error.to_string())))
    }

    /// Encrypts a value with the current seed.
    pub fn encrypt(&self, context: &str, value: &[u8], random: &Random) -> Result<Vec<u8>> {
        let writer = self.state.lock().writer.clone().filter(|writer| Instant::now() < writer.expires);
        let Some(WriteSeed { seed, encrypted, .. }) = writer else {
            let failure = self.failure().unwrap_or_else(|| "no response".to_owned());
            return Err(self.provider_error(&failure));
        };

        let mut info = [0; SEED_BYTES];
        random(&mut info)?;
        let key = derive_key(&seed, &info).context("cannot derive a key")?;
        let data = [&info[..], &Algorithm::AesGcm.encrypt(&key, context, value, random)?].concat().into();

        let EncryptResponse { ciphertext: source, key_id, annotations } = encrypted;
        Ok(EncryptedObject { data, key_id, source, annotations, source_type: SOURCE_IS_SEED }.encode_to_vec())
    }

    /// Decrypts a value. It is stale if a new one would have another key ID or format.
    pub async fn decrypt(&self, context: &str, stored: Bytes) -> Result<Decrypted> {
        let EncryptedObject { data, key_id, source, annotations, source_type } =
            EncryptedObject::decode(stored).map_err(|_| anyhow!("it is not a KMS v2 object"))?;
        let encrypted = EncryptResponse { ciphertext: source, key_id, annotations };
        validate_encrypted_seed(&encrypted)?;

        let source = self.decrypt_seed(&encrypted).await.map_err(|error| self.provider_error(&error))?;
        let value = match source_type {
            SOURCE_IS_KEY => Algorithm::AesGcm.decrypt(&source, context, &data),
            SOURCE_IS_SEED => decrypt_with_seed(&source, context, &data),
            other => bail!("unknown encryptedDEKSourceType: {other}"),
        };

        let is_current = self.state.lock().is_write_key(&encrypted.key_id);
        let value = value.context("it does not decrypt")?.into();
        Ok(Decrypted { value, is_stale: !is_current || source_type != SOURCE_IS_SEED })
    }

    async fn decrypt_seed(&self, encrypted: &EncryptResponse) -> Result<Seed, CallError> {
        if let Some(known) = self.cached_seed(encrypted) {
            return known;
        }
        let _only_call = self.decrypting.lock().await;
        if let Some(known) = self.cached_seed(encrypted) {
            return known;
        }

        let EncryptResponse { ciphertext, key_id, annotations } = encrypted.clone();
        let request = DecryptRequest { ciphertext, uid: self.entropy.uuid(), key_id, annotations };
        let seed =
            self.call(DECRYPT, request).await.map(|found: DecryptResponse| Seed::from(found.plaintext));

        let mut state = self.state.lock();
        if state.is_unreachable
            && let Err(error) = &seed
        {
            state.failure = Some(error.to_string());
            self.failed.notify_one();
        }
        state.cache_seed(encrypted.clone(), seed.clone());
        seed
    }

    /// The outcome of decrypting a seed, if it needs no call.
    fn cached_seed(&self, encrypted: &EncryptResponse) -> Option<Result<Seed, CallError>> {
        let state = self.state.lock();
        if let Some(writer) = &state.writer
            && writer.encrypted == *encrypted
        {
            return Some(Ok(writer.seed.clone()));
        }

        match state.seeds.get(encrypted) {
            Some((seed, expires)) if Instant::now() < *expires => Some(seed.clone()),
            _ if state.is_unreachable => {
                state.failure.clone().map(|message| Err(CallError::Unreachable(message)))
            }
            _ => None,
        }
    }

    fn provider_error(&self, error: &dyn std::fmt::Display) -> anyhow::Error {
        anyhow!("KMS provider {:?} failed: {error}", self.config.name)
    }
}

impl State {
    fn is_write_key(&self, key_id: &str) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.encrypted.key_id == key_id)
    }

    fn cache_seed(&mut self, encrypted: EncryptResponse, seed: Result<Seed, CallError>) {
        if self.seeds.len() >= MAX_CACHED_SEEDS {
            self.seeds.pop_first();
        }
        let expires = Instant::now() + if seed.is_ok() { READ_TTL } else { FAILURE_TTL };
        self.seeds.insert(encrypted, (seed, expires));
    }
}

/// A plugin's text as one line of bounded length.
fn sanitize_message(text: &str) -> String {
    text.chars().take(300).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// Applies the limits of upstream's `ValidateEncryptedObject`, so that its API server can read what is written.
fn validate_encrypted_seed(encrypted: &EncryptResponse) -> Result<()> {
    for (name, length) in [("key ID", encrypted.key_id.len()), ("encrypted seed", encrypted.ciphertext.len())]
    {
        if !(1..=MAX_FIELD_BYTES).contains(&length) {
            bail!("the {name} has {length} bytes, and must have 1 to {MAX_FIELD_BYTES}");
        }
    }

    let annotations = &encrypted.annotations;
    let annotation_bytes: usize = annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
    if annotation_bytes > MAX_ANNOTATION_BYTES {
        bail!("the annotations exceed {MAX_ANNOTATION_BYTES} bytes");
    }
    if !annotations.keys().all(|name| is_qualified_domain(name)) {
        bail!("the name of an annotation is not a fully qualified domain name");
    }
    Ok(())
}

fn is_qualified_domain(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    name.contains('.') && api_machinery::names::is_dns1123_subdomain(name).is_empty()
}

/// `data` begins with the HKDF info from which its key is derived.
fn decrypt_with_seed(seed: &[u8], context: &str, data: &[u8]) -> Option<Vec<u8>> {
    let (info, encrypted) = data.split_at_checked(SEED_BYTES)?;
    Algorithm::AesGcm.decrypt(&derive_key(seed, info)?, context, encrypted)
}

/// HKDF-Expand with SHA-256.
fn derive_key(seed: &[u8], info: &[u8]) -> Option<[u8; SEED_BYTES]> {
    if seed.len() < SEED_BYTES {
        return None;
    }

    let mut key = [0; SEED_BYTES];
    let seed = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed);
    seed.expand(&[info], hkdf::HKDF_SHA256).ok()?.fill(&mut key).ok()?;
    Some(key)
}
