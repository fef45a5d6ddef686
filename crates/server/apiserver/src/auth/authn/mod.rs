//! Authentication, in order: front proxy headers, client certificates, bearer tokens. A request without credentials is
//! anonymous, and by default is accepted on a few paths only.

mod bearer;
mod bootstrap_token;
mod certificate;
pub mod front_proxy;
mod impersonate;
pub mod legacy_token;
mod metrics;
mod service_account;

use std::borrow::Cow;
use std::sync::Arc;

use api_machinery::LOCAL_CONNECTION_EXTRA;
use api_machinery::clock::Clock;
use api_machinery::status::ApiError;
use auth::AuthConfig;
use auth::authn::Anonymous;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::time::Instant;

use self::bearer::TokenOrigin;
pub use self::bearer::{review_token, user_value};
pub(crate) use self::bootstrap_token::usable_token_ids;
pub use self::certificate::{ClientCertificate, PeerCertificate, expiry as certificate_ends};
pub(crate) use self::certificate::{EndedCertificate, TrustCheck};
use self::front_proxy::FrontProxy;
use self::legacy_token::UsedSecrets;
pub use self::service_account::account_user;
use crate::auth::authz::Authorizer;
use crate::auth::guesses::{GuessLimit, Source};
use crate::auth::tokens::Tokens;
use crate::types::{ANONYMOUS, LocalConnection, Lookup, RequestInfo, UserInfo};

/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The group of anonymous requests.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The paths that accept anonymous requests by default. Authorization still applies.
const ANONYMOUS_PATHS: [&str; 6] = ["/healthz", "/livez", "/readyz", "/version", "/version/", CLUSTER_INFO];
/// A joining node reads this ConfigMap to discover the cluster.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// The optional methods of authentication and authorization. Certificates and service account tokens are always enabled.
#[derive(Clone, Debug)]
pub struct Methods {
    /// Whether any anonymous request is accepted.
    pub anonymous: bool,
    /// Whether joining nodes may use bootstrap tokens.
    pub bootstrap_tokens: bool,
    /// OIDC, the token file, webhooks, anonymous paths and the chain of authorizers.
    pub sign_in: AuthConfig,
}

impl Default for Methods {
    fn default() -> Methods {
        Methods { anonymous: true, bootstrap_tokens: true, sign_in: AuthConfig::default() }
    }
}

impl Methods {
    /// Whether a joining node can discover the cluster without credentials.
    pub fn allows_discovery(&self) -> bool {
        self.allows_anonymous(CLUSTER_INFO)
    }

    fn allows_anonymous(&self, path: &str) -> bool {
        if !self.anonymous {
            return false;
        }

        match &self.sign_in.authentication.anonymous {
            Anonymous::Disabled => false,
            Anonymous::PublicPaths => ANONYMOUS_PATHS.contains(&path),
            Anonymous::Paths(paths) => paths.iter().any(|allowed| allowed == path),
            Anonymous::Everywhere => true,
        }
    }
}

/// Why a token authenticates nobody.
enum TokenFailure {
    /// The token is not valid. A TokenReview reports the reason; a request only gets a 401.
    Rejected { reason: String },
    /// The server could not decide, for example because a lookup failed.
    Internal(ApiError),
}

impl TokenFailure {
    fn rejected(reason: impl Into<String>) -> TokenFailure {
        TokenFailure::Rejected { reason: reason.into() }
    }
}

impl From<ApiError> for TokenFailure {
    fn from(error: ApiError) -> TokenFailure {
        TokenFailure::Internal(error)
    }
}

/// Authenticates requests.
pub struct Authenticator {
    pub lookup: Arc<dyn Lookup>,
    pub tokens: Arc<Tokens>,
    pub clock: Clock,
    pub methods: Methods,
    pub used: UsedSecrets,
    /// Wrong bootstrap tokens.
    pub guesses: GuessLimit,
}

impl Authenticator {
    /// Identifies the user, and applies impersonation.
    pub async fn authenticate(
        &self,
        request: &Parts,
        info: &RequestInfo,
        authorizer: &Authorizer,
    ) -> Result<UserInfo, ApiError> {
        let started = Instant::now();
        self.methods.sign_in.authentication.reload();
        let user = self.identify(request).await;
        metrics::record(&user, request.headers.contains_key(AUTHORIZATION), started.elapsed());

        impersonate::apply(user?, &request.headers, info, authorizer).await
    }

    async fn identify(&self, request: &Parts) -> Result<UserInfo, ApiError> {
        // A front proxy has a client certificate of its own, so the user in its headers must come first.
        if let Some(proxy) = request.extensions.get::<FrontProxy>()
            && let Some(user) = front_proxy::authenticate(proxy, &request.headers, self.clock.now())?
        {
            return Ok(user);
        }

        if let Some(EndedCertificate(error)) = request.extensions.get() {
            return Err(error.clone());
        }
        if let Some(PeerCertificate(certificate)) = request.extensions.get() {
            let user = certificate.user(self.clock.now())?;
            if !user.name.is_empty() {
                return Ok(user.clone());
            }
        }

        let token = match bearer::token_from_header(request.headers.get(AUTHORIZATION)) {
            Some(token) => Some(Cow::Borrowed(token)),
            None => bearer::websocket_token(&request.headers)?.map(Cow::Owned),
        };
        let Some(token) = token else {
            if !self.methods.allows_anonymous(request.uri.path()) {
                return Err(ApiError::unauthorized());
            }
            return Ok(UserInfo::new(ANONYMOUS, &[UNAUTHENTICATED]));
        };

        let (mut user, origin) = bearer::authenticate(self, &token, Source::of(request)).await?;
        if matches!(origin, TokenOrigin::Bootstrap)
            && request.uri.path().ends_with("/certificatesigningrequests")
            && request.extensions.get::<LocalConnection>().is_some()
        {
            user.extra.insert(LOCAL_CONNECTION_EXTRA.to_owned(), vec!["true".to_owned()]);
        }
        Ok(user)
    }
}

/// Compares two secrets in constant time.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let differences = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differences == 0
}
