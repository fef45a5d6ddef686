//! Discovers an OIDC provider and keeps its keys current.
//!
//! Keys are fetched when a token needs them and they are old, or when none of them verifies it. A fetch runs in a task, so a
//! client cannot cancel it. While the provider is down the last keys stay in use, as upstream's do.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::clock::Clock;
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION};
use http::{Request, Uri};
use http_client::Client;
use http_client::redirect::Redirects;
use jiff::Timestamp;
use offload::Mutex;
use serde_json::Value;
use small_code::SpawnBoxedInSet;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::jwt::{Jwt, Key};
use crate::cache::hash_label;
use crate::review_client::truncate_message;

/// Older keys are fetched again before they are used, so that a removed key stops working.
pub const MAX_KEY_AGE: Duration = Duration::from_secs(60);
/// Tokens that no key verifies cause a burst of fetches, and then one in each interval.
pub const FETCH_INTERVAL: Duration = Duration::from_secs(5);
pub const FETCH_BURST: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a token waits for a fetch.
const MAX_WAIT: Duration = Duration::from_secs(5);
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// Where a provider is, and how it is verified.
#[derive(Clone, PartialEq, Eq)]
pub struct Location {
    pub issuer: String,
    /// Empty for the well-known path below the issuer.
    pub discovery_url: String,
    pub authorities: String,
}

/// An OIDC provider.
pub struct Provider {
    shared: Arc<Shared>,
    tasks: Mutex<JoinSet<()>>,
}

struct Shared {
    location: Location,
    client: Client,
    state: Mutex<State>,
    /// Notified at the end of each fetch.
    fetched: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// `None` until a fetch has succeeded.
    keys: Option<Arc<Vec<Key>>>,
    /// Changes with the keys.
    generation: u64,
    jwks_uri: Option<String>,
    /// When the last fetch ended.
    checked: Option<Instant>,
    error: Option<String>,
    is_fetching: bool,
    /// When the whole burst of fetches is available again.
    replenished: Option<Instant>,
    last_fetches: LastFetches,
}

/// What the metrics report about a provider.
#[derive(Clone, Default)]
pub struct LastFetches {
    pub success: Option<Timestamp>,
    pub failure: Option<Timestamp>,
    pub key_set_hash: Option<String>,
}

struct KeySet {
    jwks_uri: String,
    keys: Vec<Key>,
    hash: String,
}

impl Provider {
    pub fn new(location: Location) -> Result<Provider> {
        let client = Client::new(location.authorities.as_bytes())?;
        let shared = Shared { location, client, state: Mutex::default(), fetched: watch::Sender::new(()) };
        Ok(Provider { shared: Arc::new(shared), tasks: Mutex::default() })
    }

    pub fn location(&self) -> &Location {
        &self.shared.location
    }

    /// A number that changes when the keys do.
    pub fn generation(&self) -> u64 {
        self.shared.state.lock().generation
    }

    pub fn last_fetches(&self) -> LastFetches {
        self.shared.state.lock().last_fetches.clone()
    }

    /// Verifies a signature, and returns the generation of the keys that did.
    pub async fn verify(&self, token: &Jwt<'_>) -> Result<u64> {
        let (is_old, is_healthy) = {
            let state = self.shared.state.lock();
            (state.checked.is_none_or(|checked| checked.elapsed() >= MAX_KEY_AGE), state.error.is_none())
        };

        let fetch = if is_old { self.start_fetch() } else { None };
        // No token with a known key waits for a provider that is known to be down.
        let has_waited = is_healthy && wait_for_fetch(fetch).await;
        let verified = self.verify_with_current_keys(token);
        if verified.is_ok() || has_waited {
            return verified;
        }

        // The provider may have added the token's key since the last fetch.
        if !wait_for_fetch(self.start_fetch()).await {
            return verified;
        }
        self.verify_with_current_keys(token)
    }

    fn verify_with_current_keys(&self, token: &Jwt<'_>) -> Result<u64> {
        let state = self.shared.state.lock();
        let keys = state.keys.clone();
        let generation = state.generation;
        let error = state.error.clone();
        drop(state);

        let Some(keys) = keys else { bail!("oidc: authenticator not initialized") };
        if token.is_signed_by(&keys) {
            return Ok(generation);
        }

        let why = match error {
            Some(error) => format!("fetching keys {error}"),
            None => "failed to verify id token signature".to_owned(),
        };
        bail!("oidc: verify token: failed to verify signature: {why}")
    }

    /// Starts a fetch or joins the running one. `None` if there have been too many.
    pub fn start_fetch(&self) -> Option<watch::Receiver<()>> {
        let mut state = self.shared.state.lock();
        if !state.is_fetching {
            let now = Instant::now();
            let replenished = state.replenished.map_or(now, |time| time.max(now)) + FETCH_INTERVAL;
            if replenished > now + FETCH_INTERVAL * FETCH_BURST {
                return None;
            }

            state.replenished = Some(replenished);
            state.is_fetching = true;
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn_boxed(self.shared.clone().refresh());
        }
        Some(self.shared.fetched.subscribe())
    }

    /// Fetches a document with this provider's CAs.
    pub async fn get(&self, url: &str, access_token: &str) -> Result<Bytes> {
        self.shared.get(url, access_token).await
    }
}

/// Waits a limited time for a fetch. Returns whether there was one.
async fn wait_for_fetch(fetch: Option<watch::Receiver<()>>) -> bool {
    let Some(mut fetch) = fetch else { return false };
    if tokio::time::timeout(MAX_WAIT, fetch.changed()).await.is_err() {
        tracing::debug!("the OIDC provider is slow; continuing with the known keys");
    }
    true
}

impl Shared {
    async fn refresh(self: Arc<Self>) {
        // After a failure the provider is discovered again.
        let known = self.state.lock().jwks_uri.take();
        let result = self.fetch_keys(known).await;

        let mut state = self.state.lock();
        let issuer = self.location.issuer.as_str();
        let last_error = state.error.take();
        match result {
            Ok(KeySet { jwks_uri, keys, hash }) => {
                let is_changed = state.keys.as_deref() != Some(&keys);
                if is_changed && keys.is_empty() {
                    tracing::error!(
                        issuer,
                        "the OIDC provider has no RSA key of 2048 bits or more, and no P-256 or P-384 key"
                    );
                } else if is_changed || last_error.is_some() {
                    tracing::info!(issuer, keys = keys.len(), "fetched the keys of an OIDC provider");
                }

                if is_changed {
                    state.generation += 1;
                }
                state.keys = Some(Arc::new(keys));
                state.jwks_uri = Some(jwks_uri);
                state.last_fetches.key_set_hash = Some(hash);
                state.last_fetches.success = Some(Clock::system().now());
            }
            Err(error) => {
                let error = truncate_message(format!("{error:#}"));
                if last_error.as_ref() != Some(&error) {
                    tracing::error!(issuer, error, "failed to fetch the keys of an OIDC provider");
                }
                state.error = Some(error);
                state.last_fetches.failure = Some(Clock::system().now());
            }
        }

        state.checked = Some(Instant::now());
        state.is_fetching = false;
        self.fetched.send_replace(());
    }

    async fn fetch_keys(&self, jwks_uri: Option<String>) -> Result<KeySet> {
        let jwks_uri = match jwks_uri {
            Some(known) => known,
            None => self.discover().await?,
        };
        let document = self.get(&jwks_uri, "").await?;
        let set = untrusted_json::from_slice(&document).unwrap_or_default();
        let keys = Key::from_key_set(&set)
            .context("oidc: failed to decode keys: the document is not a JSON Web Key Set")?;
        Ok(KeySet { jwks_uri, keys, hash: hash_label(&document) })
    }

    /// The URL of the key set.
    async fn discover(&self) -> Result<String> {
        let Location { issuer, discovery_url, .. } = &self.location;
        let well_known =
            format!("{}/.well-known/openid-configuration", issuer.strip_suffix('/').unwrap_or(issuer));
        let url = if discovery_url.is_empty() { &well_known } else { discovery_url };
        let body = self.get(url, "").await?;
        let document: Value =
            untrusted_json::from_slice(&body).context("oidc: failed to decode provider discovery object")?;

        let found = document["issuer"].str_or_empty();
        if found != issuer {
            bail!(
                "oidc: issuer did not match the issuer returned by provider, expected {issuer:?} got {found:?}"
            );
        }
        Ok(document["jwks_uri"].as_str().context("oidc: the discovery document has no jwks_uri")?.to_owned())
    }

    /// Follows redirects, but never to plain HTTP and never with the access token.
    async fn get(&self, url: &str, access_token: &str) -> Result<Bytes> {
        let without_query = |url: &str| url.split('?').next().unwrap_or_default().to_owned();
        let Ok(uri) = url.parse::<Uri>() else { bail!("{:?} is not an https URL", without_query(url)) };
        let mut request = Request::get(uri).header(ACCEPT, "application/json, */*");
        if !access_token.is_empty() {
            request = request.header(AUTHORIZATION, format!("Bearer {access_token}"));
        }

        let mut request = request.body(Bytes::new())?;
        let mut redirects = Redirects::default();
        loop {
            let shown = without_query(&request.uri().to_string());
            if request.uri().scheme_str() != Some("https") {
                bail!("{shown:?} is not an https URL");
            }

            let response = self.client.send(request.clone(), MAX_DOCUMENT_BYTES, REQUEST_TIMEOUT).await?;
            if response.status().is_success() {
                return Ok(response.into_body());
            }
            if !redirects.follow(&mut request, response.status(), response.headers())? {
                bail!("Get {shown:?}: {}", response.status());
            }
            request.headers_mut().remove(AUTHORIZATION);
        }
    }
}
