//! The token manager: requests service account tokens for pods, caches them in memory and renews them after 80% of
//! their lifetime, or after a day, as upstream's `requiresRefresh` decides. If renewal fails, a token is used until it expires.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use api_client::{Api, Context};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use offload::Mutex;

use crate::rules::pod::{name, namespace, spec, uid};
use crate::shared::api;
use crate::shared::clock_steps::MIN_STEP;

const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;
/// If this node's clock is ahead, every new token looks expired. That must not become a loop of requests.
const MIN_AGE: Duration = Duration::from_secs(10);
/// Renewing long-lived tokens daily lets a signing key be retired long before they expire.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
const RENEW_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The parameters of a TokenRequest.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TokenSpec<'a> {
    /// Empty for the API server.
    pub audience: &'a str,
    /// In seconds.
    pub lifetime: Option<i64>,
    /// The required UID of the service account; empty for any.
    pub account: &'a str,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    pod: String,
    account: String,
    uid: String,
    audience: String,
    lifetime: i64,
}

#[derive(Debug, Clone)]
pub(crate) struct Token {
    pub text: String,
    pub renew_at: Timestamp,
    pub expires: Timestamp,
    received_at: Timestamp,
}

impl Token {
    /// A token from before the clock was set back is refused as not valid yet.
    fn is_due(&self, now: Timestamp) -> bool {
        self.renew_at <= now || now + MIN_STEP < self.received_at
    }
}

#[derive(Default)]
pub(crate) struct TokenManager {
    cache: Mutex<BTreeMap<Key, Token>>,
}

impl TokenManager {
    /// A token that is not due for renewal, requested if needed.
    pub async fn get(
        &self,
        context: &Context,
        pod: &Pod,
        token_spec: TokenSpec<'_>,
    ) -> anyhow::Result<Token> {
        let account = spec(pod).service_account_name.as_deref().unwrap_or("default");
        let key = Key {
            pod: uid(pod).to_owned(),
            account: account.to_owned(),
            uid: token_spec.account.to_owned(),
            audience: token_spec.audience.to_owned(),
            lifetime: token_spec.lifetime.unwrap_or(DEFAULT_EXPIRATION_SECONDS),
        };

        let now = context.clock.now();
        let cached = self.cache.lock().get(&key).cloned();
        if let Some(token) = &cached
            && !token.is_due(now)
        {
            return Ok(token.clone());
        }

        match request_token(context, pod, &key).await {
            Ok(token) => {
                self.cache.lock().insert(key, token.clone());
                Ok(token)
            }
            Err(error) => match cached.filter(|token| token.expires > now) {
                Some(token) => {
                    tracing::warn!(%error, account, "failed to renew a service account token; using the old one");
                    Ok(Token { renew_at: now + RENEW_RETRY_INTERVAL, ..token })
                }
                None => Err(anyhow!("failed to fetch token: {error}")),
            },
        }
    }

    pub fn forget(&self, uid: &str) {
        self.cache.lock().retain(|key, _| key.pod != uid);
    }
}

async fn request_token(context: &Context, pod: &Pod, key: &Key) -> anyhow::Result<Token> {
    let api = Api::<ServiceAccount>::namespaced(context.client.clone(), namespace(pod));
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let request = TokenRequest {
        metadata: ObjectMeta { uid: non_empty(&key.uid), ..ObjectMeta::default() },
        spec: Some(TokenRequestSpec {
            audiences: Some(non_empty(&key.audience).into_iter().collect()),
            expiration_seconds: Some(key.lifetime),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: Some(name(pod).to_owned()),
                uid: Some(uid(pod).to_owned()),
            }),
            ..TokenRequestSpec::default()
        }),
        ..TokenRequest::default()
    };

    let parameters = PostParams::default();
    let call = api.create_subresource::<_, TokenRequest>("token", &key.account, &parameters, &request);
    let status = api::with_request_timeout(call).await?.status.unwrap_or_default();
    let text =
        status.token.filter(|token| !token.is_empty()).context("the TokenRequest response has no token")?;

    let now = context.clock.now();
    let expires =
        status.expiration_timestamp.context("the TokenRequest response has no expirationTimestamp")?.0;
    let lifetime = Duration::try_from(expires.duration_since(now)).unwrap_or(Duration::ZERO);
    // If this node's clock is behind the server's, the token seems to last longer than it does.
    let lifetime = lifetime.min(Duration::from_secs(key.lifetime.unsigned_abs()));
    Ok(Token {
        text,
        renew_at: now + lifetime.mul_f64(0.8).clamp(MIN_AGE, MAX_AGE),
        expires,
        received_at: now,
    })
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_lived_token_is_renewed_after_a_day() {
        let context = crate::fake_api::FakeApi::default().context(Clock::simulated(Timestamp::UNIX_EPOCH));
        let pod = serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}});
        let pod = serde_json::from_value(pod).expect("a pod");
        let for_a_week = TokenSpec { lifetime: Some(7 * 24 * 3600), ..TokenSpec::default() };
        let token = TokenManager::default().get(&context, &pod, for_a_week).await.expect("a token");
        assert_eq!(token.renew_at.as_second(), 24 * 3600);
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_renewed_when_the_clock_is_set_back() {
        let pod = serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}});
        let pod = serde_json::from_value(pod).expect("a pod");
        let tokens = TokenManager::default();

        for now in [Timestamp::UNIX_EPOCH + Duration::from_hours(48), Timestamp::UNIX_EPOCH] {
            let context = crate::fake_api::FakeApi::default().context(Clock::simulated(now));
            let token = tokens.get(&context, &pod, TokenSpec::default()).await.expect("a token");
            assert_eq!(token.renew_at, now + Duration::from_mins(48));
        }
    }
}
