//! Image credential provider plugins: invoking them and caching their responses. If a plugin fails, the image is pulled
//! without its credentials.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_client::Context;
use api_machinery::duration::parse_nanoseconds;
use api_machinery::image_name::ImageName;
use cri::messages::AuthConfig;
use host::process::{Command, Runner};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use offload::Mutex;
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};
use small_code::CollectBTree;

use super::account::{Account, fetch_service_account};
use super::{Credentials, keyring};
use crate::config::Provider;
use crate::shared::tokens::TokenManager;

const EXEC_TIMEOUT: Duration = Duration::from_secs(60);

impl Provider {
    fn matches_repository(&self, repository: &str) -> bool {
        self.config.match_images.iter().any(|pattern| keyring::pattern_matches(pattern, repository))
    }

    async fn send_request(
        &self,
        runner: &dyn Runner,
        repository: &str,
        account: Option<&Account>,
    ) -> anyhow::Result<Response> {
        let version = &self.config.api_version;
        let mut request =
            json!({"apiVersion": version, "kind": "CredentialProviderRequest", "image": repository});
        if let Some(account) = account {
            request["serviceAccountToken"] = json!(account.token);
            if !account.annotations.is_empty() {
                request["serviceAccountAnnotations"] = json!(account.annotations);
            }
        }

        let mut command = Command::new(&self.program)
            .args(&self.config.args)
            .stdin(request.to_string())
            .timeout(EXEC_TIMEOUT);
        command.env =
            self.config.env.iter().map(|entry| ((&entry.name).into(), (&entry.value).into())).collect_btree();
        let output = runner.run(&command).await?;

        // The output is not quoted: it may hold credentials.
        let response: Response = serde_json::from_slice(&output.stdout)
            .map_err(|_| anyhow!("error decoding credential provider plugin response from stdout"))?;
        if response.api_version != *version || response.kind != "CredentialProviderResponse" {
            bail!(
                "the plugin's response is {} {}, expected {version} CredentialProviderResponse",
                response.api_version,
                response.kind
            );
        }

        let returns_token =
            |account: &Account| response.auth.values().any(|login| login.password == account.token);
        if !self.caches_by_token() && account.is_some_and(returns_token) {
            // It would be cached for other pods, and beyond the token's expiry.
            bail!(
                "the service account token was returned as the password, which is not allowed when the \
                        service account cache type is not set to 'Token'"
            );
        }
        Ok(response)
    }

    fn caches_by_token(&self) -> bool {
        self.config.token_attributes.as_ref().is_some_and(|attributes| attributes.caches_by_token())
    }

    /// The service account part of the cache key, and the latest expiry of the entry.
    fn account_key_and_expiry(&self, account: Option<&Account>) -> (String, Timestamp) {
        let Some(account) = account else { return (String::new(), Timestamp::MAX) };
        let identity = &account.identity;
        let annotations = &account.annotations;
        if self.caches_by_token() {
            let token = hex::encode(Sha256::digest(&account.token));
            return (json!([identity, annotations, token]).to_string(), account.renew_at);
        }
        (json!([identity, annotations]).to_string(), Timestamp::MAX)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<String>,
    #[serde(default, deserialize_with = "logins_or_null")]
    auth: BTreeMap<String, Login>,
}

/// Go writes a map that was never filled as null.
fn logins_or_null<'de, D: serde::Deserializer<'de>>(input: D) -> Result<BTreeMap<String, Login>, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

#[derive(Deserialize, Clone, Copy)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

impl CacheKeyType {
    fn key(self, repository: &str) -> String {
        match self {
            Self::Image => repository.to_owned(),
            Self::Registry => ImageName::split(repository).full_registry().to_owned(),
            // This cannot collide with a registry, whose name has a dot, a port or a capital, or is `localhost`.
            Self::Global => "global".to_owned(),
        }
    }
}

#[derive(Deserialize, Clone)]
struct Login {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

type Logins = BTreeMap<String, Login>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    /// The image, its registry or everything, as the response's `cacheKeyType` says.
    scope: String,
    /// Empty without a service account.
    account: String,
}

struct CacheEntry {
    expires_at: Timestamp,
    logins: Logins,
}

type Cache = BTreeMap<CacheKey, CacheEntry>;

pub(crate) struct CredentialProviders {
    runner: Arc<dyn Runner>,
    all: Vec<(Provider, Mutex<Cache>)>,
}

impl CredentialProviders {
    pub fn new(all: Vec<Provider>, runner: Arc<dyn Runner>) -> Self {
        Self { runner, all: all.into_iter().map(|provider| (provider, Mutex::default())).collect() }
    }

    /// The plugins' credentials for a pod and a repository, in configuration order.
    pub async fn credentials(
        &self,
        context: &Context,
        tokens: &TokenManager,
        pod: &Pod,
        repository: &str,
    ) -> Vec<Credentials> {
        let mut credentials = Vec::new();
        for (provider, cache) in &self.all {
            if !provider.matches_repository(repository) {
                continue;
            }

            let program = provider.program.display();
            let account = match &provider.config.token_attributes {
                None => None,
                Some(attributes) => match fetch_service_account(context, tokens, pod, attributes).await {
                    Ok(account) => account,
                    Err(reason) if reason.is_expected() => {
                        tracing::debug!(%program, repository, %reason, "skipping credential provider");
                        continue;
                    }
                    Err(error) => {
                        tracing::warn!(%program, repository, %error, "skipping credential provider");
                        continue;
                    }
                },
            };

            let now = context.clock.now();
            match self.get_or_fetch_logins(provider, cache, repository, account.as_ref(), now).await {
                Ok(logins) => {
                    let holder =
                        account.map(|account| format!("serviceaccount {}", account.identity.join("/")));
                    for auth in logins {
                        credentials.push(Credentials { auth, holder: holder.clone() });
                    }
                }
                Err(error) => {
                    tracing::warn!(%program, repository, error = error.to_string(), "failed to get credentials from a credential provider");
                }
            }
        }
        credentials
    }

    /// A plugin's credentials, from the cache if they have not expired.
    async fn get_or_fetch_logins(
        &self,
        provider: &Provider,
        cache: &Mutex<Cache>,
        repository: &str,
        account: Option<&Account>,
        now: Timestamp,
    ) -> anyhow::Result<Vec<AuthConfig>> {
        let (holder, latest_expiry) = provider.account_key_and_expiry(account);
        let logins = match cached_logins(cache, repository, &holder, now) {
            Some(logins) => logins,
            None => {
                let response = provider.send_request(self.runner.as_ref(), repository, account).await?;
                let cache_duration = match &response.cache_duration {
                    // An invalid duration disables caching.
                    Some(text) => SignedDuration::from_nanos(parse_nanoseconds(text).unwrap_or(0)),
                    None => provider.config.default_cache_duration.unwrap_or_default(),
                };
                let expires_at = now.checked_add(cache_duration).unwrap_or(Timestamp::MAX).min(latest_expiry);

                let mut cache = cache.lock();
                cache.retain(|_, entry| entry.expires_at > now);
                if expires_at > now {
                    let key = CacheKey { scope: response.cache_key_type.key(repository), account: holder };
                    cache.insert(key, CacheEntry { expires_at, logins: response.auth.clone() });
                }
                response.auth
            }
        };

        let by_pattern = logins.into_iter().map(|(server, Login { username, password })| {
            // Plugins name registries as Docker's configuration does, with a scheme too.
            (keyring::server_pattern(&server), AuthConfig { username, password, ..AuthConfig::default() })
        });
        Ok(keyring::matching_credentials(by_pattern, repository))
    }
}

fn cached_logins(cache: &Mutex<Cache>, repository: &str, holder: &str, now: Timestamp) -> Option<Logins> {
    let cache = cache.lock();
    for key_type in [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global] {
        let key = CacheKey { scope: key_type.key(repository), account: holder.to_owned() };
        if let Some(entry) = cache.get(&key)
            && entry.expires_at > now
        {
            return Some(entry.logins.clone());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use host::process::{Output, ProcessError};
    use serde_json::Value;

    use super::super::testing::{context, make_account, pod};
    use super::*;
    use crate::config::ProviderConfiguration;
    use crate::config::credential_providers::VERSIONS;
    use crate::fake_api::FakeApi;

    /// A fake plugin that returns a set response and records its requests.
    struct Programs {
        reply: Value,
        requested: Mutex<Vec<Value>>,
    }

    #[async_trait]
    impl Runner for Programs {
        async fn output(&self, command: &Command) -> Result<Output, ProcessError> {
            assert_eq!(command.args, ["get", "-v"]);
            assert_eq!(command.env[std::ffi::OsStr::new("REGION")], "north");
            let request: Value = serde_json::from_slice(&command.stdin).expect("JSON");
            // `TOKEN` in the response stands for the request's token.
            let token = request["serviceAccountToken"].as_str().unwrap_or_default().to_owned();
            self.requested.lock().push(request);
            let stdout = self.reply.to_string().replace("TOKEN", &token).into_bytes();
            Ok(Output { status: 0, stdout, stderr: Vec::new() })
        }
    }

    fn reported(change: &Value) -> anyhow::Result<Vec<Provider>> {
        let directory = tempfile::tempdir().expect("a directory");
        host::files::write_atomic(&directory.path().join("ecr"), b"", 0o755).expect("a program");
        host::files::write_atomic(&directory.path().join("notes"), b"", 0o644).expect("a file");
        let item = json!({"name": "ecr", "matchImages": ["*.example"], "defaultCacheDuration": "10m",
            "apiVersion": VERSIONS[0], "args": ["get", "-v"], "env": [{"name": "REGION", "value": "north"}]});
        let item = api_machinery::patch::merge::apply(&item, change);
        let item: ProviderConfiguration = serde_json::from_value(item)?;
        Provider::load_all(&[item], directory.path())
    }

    /// A node with one plugin.
    struct Node {
        programs: Arc<Programs>,
        providers: CredentialProviders,
        context: Context,
        tokens: TokenManager,
    }

    impl Node {
        fn new(change: &Value, reply: Value) -> Self {
            let api = FakeApi::default();
            make_account(&api, "sa", "u1");
            make_account(&api, "other", "u2");
            let programs = Arc::new(Programs { reply, requested: Mutex::default() });
            let providers = CredentialProviders::new(reported(change).expect("sound"), programs.clone());
            Self { programs, providers, context: context(&api), tokens: TokenManager::default() }
        }

        async fn credentials(&self, pod: &Pod, image: &str) -> Vec<Credentials> {
            self.providers.credentials(&self.context, &self.tokens, pod, image).await
        }

        /// This field of every request.
        fn requested(&self, field: &str) -> Vec<String> {
            let requested = self.programs.requested.lock();
            requested.iter().map(|request| request[field].as_str().unwrap_or("-").to_owned()).collect()
        }
    }

    #[test]
    fn a_wrong_configuration_names_the_field() {
        reported(&json!({})).expect("sound");
        for (change, detail) in [
            (json!({"name": "missing"}), "providers[0].name: plugin binary executable"),
            (json!({"name": "notes"}), "providers[0].name: plugin binary executable"),
            (json!({"matchImages": []}), "providers[0].matchImages: Required value"),
            (json!({"matchImages": [], "apiVersion": "v1"}), "[providers[0].apiVersion: Unsupported value"),
            (json!({"colour": "red"}), "unknown field `colour`"),
        ] {
            let error = reported(&change).expect_err(detail).to_string();
            assert!(error.starts_with(detail), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_cached_by_their_key_type_and_duration() {
        let reply = |kind: &str, cache_duration: Value| {
            json!({"apiVersion": VERSIONS[0], "kind": "CredentialProviderResponse", "cacheKeyType": kind,
                "cacheDuration": cache_duration,
                "auth": {"*.example": {"username": "u", "password": "p"}, "https://b.example/x": {"username": "x"}}})
        };
        // The response's cache settings, and the requests that reach the plugin.
        let cases = [
            ("Image", json!("1m"), "a.example/x a.example/y b.example/x a.example/x"),
            ("Registry", json!(null), "a.example/x b.example/x"),
            ("Global", json!("1m"), "a.example/x a.example/x"),
            ("Global", json!("0s"), "a.example/x a.example/x a.example/y b.example/x a.example/x"),
        ];
        for (kind, cache_duration, expected) in cases {
            let node = Node::new(&json!({}), reply(kind, cache_duration));
            let mut users = Vec::new();
            for (wait, image) in [
                (0, "a.example/x"),
                (59, "a.example/x"),
                (0, "a.example/y"),
                (0, "b.example/x"),
                (1, "a.example/x"),
                (0, "c.other/x"),
            ] {
                tokio::time::advance(Duration::from_secs(wait)).await;
                let found = node.credentials(&pod("p", Some("sa")), image).await;
                assert!(found.iter().all(|found| found.holder.is_none()), "they are the node's");
                users.push(found.into_iter().map(|found| found.auth.username).collect::<String>());
            }
            assert_eq!(users, ["u", "u", "u", "xu", "u", ""]);
            assert_eq!(node.requested("image").join(" "), expected, "{kind}");
            assert_eq!(node.requested("serviceAccountToken")[0], "-");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cached_responses_are_not_shared_between_service_accounts() {
        let wants = |kind: &str| {
            json!({"tokenAttributes": {"serviceAccountTokenAudience": "r", "cacheType": kind,
                "requireServiceAccount": false, "requiredServiceAccountAnnotationKeys": null,
                "optionalServiceAccountAnnotationKeys": ["a"]}})
        };
        let reply = |password: &str| {
            json!({"apiVersion": VERSIONS[0], "kind": "CredentialProviderResponse", "cacheKeyType": "Global",
                "auth": {"*.example": {"username": "u", "password": password}}})
        };
        let p = "token-of-3600-r-u1-p";
        let q = "token-of-3600-r-u1-q";
        let other = "token-of-3600-r-u2-o";
        let cases = [
            ("ServiceAccount", "secret", vec![p, other, "-"], "secret"),
            ("Token", "secret", vec![p, q, other, "-"], "secret"),
            ("Token", "TOKEN", vec![p, q, other, "-"], p),
            // Each is refused, and none kept.
            ("ServiceAccount", "TOKEN", vec![p, q, other, "-", p], ""),
        ];
        for (kind, password, expected, shown) in cases {
            let node = Node::new(&wants(kind), reply(password));
            let mut holders = Vec::new();
            for (name, account) in [("p", Some("sa")), ("q", Some("sa")), ("o", Some("other")), ("s", None)] {
                let found = node.credentials(&pod(name, account), "a.example/x").await;
                holders.extend(found.into_iter().map(|found| found.holder.unwrap_or_default()));
            }
            let again = node.credentials(&pod("p", Some("sa")), "a.example/x").await;
            assert_eq!(again.into_iter().map(|found| found.auth.password).collect::<String>(), shown);
            assert_eq!(node.requested("serviceAccountToken"), expected, "{kind} {password}");
            let request = node.programs.requested.lock()[0].clone();
            assert_eq!(request["serviceAccountAnnotations"], json!({"a": "1"}));
            let [sa, other] = ["serviceaccount n/sa/u1", "serviceaccount n/other/u2"];
            assert_eq!(holders, if shown.is_empty() { vec![""] } else { vec![sa, sa, other, ""] });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_responses_give_no_credentials() {
        let strange = [
            json!("nothing"),
            json!({"apiVersion": "v1", "kind": "CredentialProviderResponse", "cacheKeyType": "Image", "auth": {"*.example": {}}}),
            json!({"apiVersion": VERSIONS[0], "kind": "CredentialProviderResponse", "cacheKeyType": "Moon", "auth": {"*.example": {}}}),
        ];
        for reply in strange {
            let node = Node::new(&json!({}), reply);
            assert!(node.credentials(&pod("p", None), "a.example/x").await.is_empty());
            assert_eq!(node.requested("image"), ["a.example/x"]);
        }
    }

    #[test]
    fn a_response_may_have_null_for_no_logins() {
        let text = r#"{"cacheKeyType": "Global", "auth": null}"#;
        let response: Response = serde_json::from_str(text).expect("a response");
        assert!(response.auth.is_empty());
    }
}
