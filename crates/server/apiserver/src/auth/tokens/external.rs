//! The client of an external signer of service account tokens (KEP-740), which keeps the private keys to itself.
//!
//! Source: the service `v1.ExternalJWTSigner` of k8s.io/externaljwt.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use grpc::Connection;
use offload::RwLock;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::keys::Verifier;
use super::{KeySet, MAX_TOKEN_BYTES, TokenKeys};

pub(super) const SIGN: &str = "/v1.ExternalJWTSigner/Sign";
pub(super) const FETCH_KEYS: &str = "/v1.ExternalJWTSigner/FetchKeys";
pub(super) const METADATA: &str = "/v1.ExternalJWTSigner/Metadata";

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server waits at its start for the signer, which is usually started at the same time.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Anyone can send a token with an unknown key ID, so the fetches that those cause are this far apart.
const MIN_FETCH_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest lifetime that a TokenRequest can ask for.
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_KEY_ID_BYTES: usize = 1024;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SignRequest {
    #[prost(string, tag = "1")]
    pub claims: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SignResponse {
    #[prost(string, tag = "1")]
    pub header: String,
    #[prost(string, tag = "2")]
    pub signature: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeysResponse {
    #[prost(message, repeated, tag = "1")]
    pub keys: Vec<Key>,
    #[prost(int64, tag = "3")]
    pub refresh_hint_seconds: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Key {
    #[prost(string, tag = "1")]
    pub id: String,
    /// `SubjectPublicKeyInfo`, in DER.
    #[prost(bytes = "vec", tag = "2")]
    pub der: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub exclude_from_oidc_discovery: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct MetadataResponse {
    #[prost(int64, tag = "1")]
    pub max_token_expiration_seconds: i64,
}

/// The only header that a signer may return.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SignedHeader {
    alg: String,
    kid: String,
    typ: String,
}

struct LastFetch {
    started: Instant,
    /// When the next one is due.
    interval: Duration,
}

pub(super) struct ExternalSigner {
    connection: Connection,
    /// Its public keys.
    pub keys: Arc<TokenKeys>,
    /// The longest lifetime that it signs.
    pub max_seconds: i64,
    /// Held during a fetch.
    last_fetch: Mutex<LastFetch>,
}

impl ExternalSigner {
    /// `endpoint` is the path of a Unix socket, or `@` and the name of an abstract one.
    pub async fn connect(endpoint: &str) -> Result<ExternalSigner> {
        let socket =
            endpoint.strip_prefix('@').map_or_else(|| endpoint.to_owned(), |name| format!("\0{name}"));
        let connection = Connection::new(Path::new(&socket));

        let started = Instant::now();
        let metadata: MetadataResponse = loop {
            match connection.unary(METADATA, (), CALL_TIMEOUT).await {
                Err(grpc::Error::Unavailable(_)) if started.elapsed() < START_TIMEOUT => {
                    sleep(MIN_FETCH_INTERVAL).await
                }
                response => break response.context("failed to get the signer's metadata")?,
            }
        };
        let max_seconds = metadata.max_token_expiration_seconds;
        ensure!(
            max_seconds >= MIN_TOKEN_SECONDS,
            "the signer's tokens last {max_seconds}s at most, and {MIN_TOKEN_SECONDS}s are needed"
        );

        let (keys, interval) = fetch_keys(&connection).await?;
        Ok(ExternalSigner {
            connection,
            keys: Arc::new(TokenKeys(RwLock::new(keys))),
            max_seconds,
            last_fetch: Mutex::new(LastFetch { started, interval }),
        })
    }

    /// Returns a token with these claims, which are JSON.
    pub async fn sign(&self, claims: &str) -> Result<String> {
        let claims = URL_SAFE_NO_PAD.encode(claims);
        let request = SignRequest { claims: claims.clone() };
        let SignResponse { header, signature } = self.connection.unary(SIGN, request, CALL_TIMEOUT).await?;
        ensure!(
            header.len() + signature.len() < MAX_TOKEN_BYTES,
            "the response exceeds {MAX_TOKEN_BYTES} bytes"
        );

        let decoded = URL_SAFE_NO_PAD.decode(&header).context("invalid header")?;
        let SignedHeader { alg, kid, typ } = serde_json::from_slice(&decoded).context("invalid header")?;
        ensure!(typ == "JWT", "the header's type is {typ:?}, not JWT");

        // A token that does not verify would fail much later, in a pod.
        self.learn_key(&kid).await;
        let keys = self.keys.get();
        let key = keys.verifiers.iter().find(|key| key.kid == kid);
        let key = key.with_context(|| format!("the signer does not list the key {kid:?}"))?;
        ensure!(key.is_published, "the key {kid:?} is excluded from OIDC discovery");
        let signed = format!("{header}.{claims}");
        let decoded = URL_SAFE_NO_PAD.decode(&signature).context("invalid signature")?;
        ensure!(key.has_signed(&alg, &signed, &decoded), "the signature is not that of the key {kid:?}");

        Ok(format!("{signed}.{signature}"))
    }

    /// Fetches the keys unless this one is known.
    pub async fn learn_key(&self, id: &str) {
        if !self.keys.get().verifiers.iter().any(|key| key.kid == id) {
            self.refresh().await;
        }
    }

    /// Fetches the keys as often as the signer asks for. Never returns.
    pub async fn follow_keys(&self) {
        loop {
            let interval = self.last_fetch.lock().await.interval;
            sleep(interval).await;
            self.refresh().await;
        }
    }

    /// Concurrent callers share one fetch. If it fails, the previous keys stay, as upstream's do.
    async fn refresh(&self) {
        let wanted = Instant::now();
        let mut last = self.last_fetch.lock().await;
        if last.started > wanted {
            return;
        }
        sleep_until(last.started + MIN_FETCH_INTERVAL).await;

        // The time is recorded afterwards, because a cancelled fetch has served nobody.
        let started = Instant::now();
        let interval = match fetch_keys(&self.connection).await {
            Ok((keys, interval)) => {
                self.keys.set(keys);
                interval
            }
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "keeping the external signer's previous keys");
                RETRY_INTERVAL
            }
        };
        *last = LastFetch { started, interval };
    }
}

/// The public keys, and how long they may be cached.
async fn fetch_keys(connection: &Connection) -> Result<(Arc<KeySet>, Duration)> {
    let response = connection.unary(FETCH_KEYS, (), CALL_TIMEOUT).await;
    let KeysResponse { keys, refresh_hint_seconds } =
        response.context("failed to fetch the signer's keys")?;
    ensure!(refresh_hint_seconds > 0, "the signer's refresh hint is not positive");
    ensure!(!keys.is_empty(), "the signer has no keys");

    let mut verifiers = Vec::new();
    for key in keys {
        ensure!(
            (1..=MAX_KEY_ID_BYTES).contains(&key.id.len()),
            "a key ID must have 1 to {MAX_KEY_ID_BYTES} bytes"
        );
        let mut verifier =
            Verifier::new(&key.der).with_context(|| format!("the signer's key {:?}", key.id))?;
        verifier.jwk["kid"] = key.id.as_str().into();
        verifier.kid = key.id;
        verifier.is_published = !key.exclude_from_oidc_discovery;
        verifiers.push(verifier);
    }

    let keys = KeySet { key: None, verifiers, signed: offload::Mutex::default() };
    Ok((Arc::new(keys), Duration::from_secs(refresh_hint_seconds.unsigned_abs())))
}
