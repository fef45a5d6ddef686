//! Authentication and authorization for the kubelet's server.
//!
//! A client is identified by its certificate, or by a TokenReview of its bearer token. Requests are authorized with
//! SubjectAccessReviews on subresources of this Node. Both results are cached. The API server's own certificate may do
//! everything, because the API server has already authorized the request.
//!
//! The review of a certificate that is revoked is denied, so it is repeated while a person stays connected with one.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::reviews::{self, RequestAttributes};
use api_machinery::go_text::bearer_token;
use http::{HeaderMap, Method, StatusCode};
use k8s_openapi::api::authentication::v1::UserInfo;
use k8s_openapi::api::authorization::v1::ResourceAttributes;
use offload::Mutex;
use pki::access::is_person;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use transport::sever::Severer;

use super::ErrorResponse;

/// How long results are cached: of a TokenReview, an allowed request and a denied one.
const AUTHENTICATED_TTL: Duration = Duration::from_secs(120);
const ALLOWED_TTL: Duration = Duration::from_secs(300);
const DENIED_TTL: Duration = Duration::from_secs(30);
/// How long the permission of a person's certificate is cached, since the API server may revoke that.
const REVOCABLE_TTL: Duration = Duration::from_secs(2);
const MAX_CACHE_ENTRIES: usize = 1024;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Authorizer {
    client: kube::Client,
    node: String,
    /// The names of clients that may do everything.
    trusted: Vec<String>,
    token_reviews: TtlCache<Option<UserInfo>>,
    access_reviews: TtlCache<bool>,
}

/// What a request needs: the verb on any one of the Node's subresources.
#[derive(Clone, Copy)]
pub(crate) struct Permission {
    verb: &'static str,
    subresources: &'static [&'static str],
}

impl Permission {
    pub fn of(method: &Method, path: &[&str]) -> Permission {
        Permission { verb: api_verb(method), subresources: subresources(path) }
    }
}

struct TtlCache<T>(Mutex<BTreeMap<String, (Instant, T)>>);

impl<T: Clone> TtlCache<T> {
    fn get(&self, key: &str) -> Option<T> {
        let cached = self.0.lock();
        cached.get(key).filter(|(until, _)| *until > Instant::now()).map(|(_, response)| response.clone())
    }

    fn put(&self, key: String, response: T, ttl: Duration) {
        let mut cached = self.0.lock();
        if cached.len() >= MAX_CACHE_ENTRIES {
            cached.retain(|_, (until, _)| *until > Instant::now());
        }
        if cached.len() >= MAX_CACHE_ENTRIES {
            cached.clear();
        }
        cached.insert(key, (Instant::now() + ttl, response));
    }
}

impl Authorizer {
    pub fn new(client: kube::Client, node: &str, trusted: Vec<String>) -> Self {
        let token_reviews = TtlCache(Mutex::default());
        let access_reviews = TtlCache(Mutex::default());
        Self { client, node: node.to_owned(), trusted, token_reviews, access_reviews }
    }

    /// Allows a request, or returns the error response. `path` has the path's segments.
    pub async fn check(
        &self,
        certificate_user: Option<&UserInfo>,
        headers: &HeaderMap,
        method: &Method,
        path: &[&str],
    ) -> Result<(), ErrorResponse> {
        let user = match certificate_user {
            Some(user) => user.clone(),
            None => self.authenticate_token(headers).await?,
        };
        let name = user.username.clone().unwrap_or_default();
        if certificate_user.is_some() && self.trusted.contains(&name) {
            return Ok(());
        }

        let is_revocable = certificate_user.is_some_and(|user| self.is_revocable(user));
        let ttl = if is_revocable { REVOCABLE_TTL } else { ALLOWED_TTL };
        self.authorize(&user, Permission::of(method, path), ttl).await
    }

    /// Whether the user of a certificate can be removed.
    pub fn is_revocable(&self, certificate_user: &UserInfo) -> bool {
        certificate_user.username.as_ref().is_some_and(|name| is_person(name) && !self.trusted.contains(name))
    }

    /// Severs a connection, and with it any shell or log stream, once its certificate is not confirmed to have the permission.
    pub async fn supervise(&self, user: &UserInfo, permission: Permission, connection: &Severer) {
        loop {
            tokio::time::sleep(REVOCABLE_TTL).await;
            if !connection.is_open() {
                return;
            }
            if let Err((_, reason)) = self.authorize(user, permission, REVOCABLE_TTL).await {
                tracing::info!(reason, "closing a connection whose certificate is no longer authorized");
                return connection.sever();
            }
        }
    }

    /// `ttl` is how long it is cached that the user has the permission.
    async fn authorize(
        &self,
        user: &UserInfo,
        permission: Permission,
        ttl: Duration,
    ) -> Result<(), ErrorResponse> {
        let Permission { verb, subresources } = permission;
        let name = user.username.as_deref().unwrap_or_default();
        for subresource in subresources {
            match self.review_access(user, verb, subresource, ttl).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, "SubjectAccessReview failed");
                    let message = format!(
                        "Authorization error (user={name}, verb={verb}, resource=nodes, subresource={subresource})"
                    );
                    return Err((StatusCode::INTERNAL_SERVER_ERROR, message));
                }
            }
        }

        let message = format!(
            "Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{}])",
            subresources.join(" ")
        );
        Err((StatusCode::FORBIDDEN, message))
    }

    async fn authenticate_token(&self, headers: &HeaderMap) -> Result<UserInfo, ErrorResponse> {
        let unauthorized = || (StatusCode::UNAUTHORIZED, "Unauthorized".to_owned());
        let header = headers.get(http::header::AUTHORIZATION).and_then(|header| header.to_str().ok());
        let token = header.and_then(bearer_token).ok_or_else(unauthorized)?;

        let key = hex::encode(Sha256::digest(token));
        if let Some(cached) = self.token_reviews.get(&key) {
            return cached.ok_or_else(unauthorized);
        }

        let review = reviews::authenticate_token(&self.client, token);
        let user = match tokio::time::timeout(REVIEW_TIMEOUT, review).await {
            Ok(Ok(user)) => user,
            Ok(Err(error)) => {
                tracing::warn!(%error, "TokenReview failed");
                return Err(unauthorized());
            }
            Err(_) => return Err(unauthorized()),
        };

        let ttl = if user.is_some() { AUTHENTICATED_TTL } else { DENIED_TTL };
        self.token_reviews.put(key, user.clone(), ttl);
        user.ok_or_else(unauthorized)
    }

    async fn review_access(
        &self,
        user: &UserInfo,
        verb: &str,
        subresource: &str,
        ttl: Duration,
    ) -> anyhow::Result<bool> {
        let user_text = serde_json::to_string(user)?;
        let key = format!("{verb} {subresource} {user_text}");
        if let Some(cached) = self.access_reviews.get(&key) {
            return Ok(cached);
        }

        let attributes = RequestAttributes::Resource(Box::new(ResourceAttributes {
            verb: Some(verb.to_owned()),
            version: Some("v1".to_owned()),
            resource: Some("nodes".to_owned()),
            subresource: Some(subresource.to_owned()),
            name: Some(self.node.clone()),
            ..ResourceAttributes::default()
        }));
        let review =
            tokio::time::timeout(REVIEW_TIMEOUT, reviews::is_authorized(&self.client, user, attributes))
                .await;
        let allowed = review.map_err(|_| crate::shared::api::RequestError::TimedOut)??;

        self.access_reviews.put(key, allowed, if allowed { ttl } else { DENIED_TTL });
        Ok(allowed)
    }
}

fn api_verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

/// The Node subresources, any one of which authorizes this path. See upstream's `GetRequestAttributes`.
fn subresources(path: &[&str]) -> &'static [&'static str] {
    match path.first().copied().unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "checkpoint" => &["checkpoint"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_has_its_own_subresource() {
        let cases: [(&str, &[&str]); 9] = [
            ("stats/summary", &["stats"]),
            ("metrics/cadvisor", &["metrics"]),
            ("logs/syslog", &["log"]),
            ("pods", &["pods", "proxy"]),
            ("runningpods", &["pods", "proxy"]),
            ("healthz/ping", &["healthz", "proxy"]),
            ("configz", &["configz", "proxy"]),
            ("exec/a/b/c", &["proxy"]),
            ("", &["proxy"]),
        ];
        for (path, expected) in cases {
            assert_eq!(subresources(&path.split('/').collect::<Vec<_>>()), expected, "{path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_review_cache_expires_and_is_bounded() {
        let cached = TtlCache(Mutex::default());
        cached.put("a".to_owned(), true, Duration::from_secs(1));
        assert_eq!(cached.get("a"), Some(true));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(cached.get("a"), None);
        for number in 0..3 * MAX_CACHE_ENTRIES {
            cached.put(number.to_string(), true, ALLOWED_TTL);
        }
        assert!(cached.0.lock().len() <= MAX_CACHE_ENTRIES);
    }
}
