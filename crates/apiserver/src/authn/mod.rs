//! Authentication, in order: front proxy headers, client certificates, bootstrap tokens, service account tokens. A
//! request without credentials is anonymous, and is accepted on a few paths only.

mod bearer;
mod bootstrap_token;
mod certificate;
pub mod front_proxy;
mod impersonate;
pub mod legacy_token;

use std::sync::Arc;

use api_machinery::LOCAL_CONNECTION_EXTRA;
use api_machinery::clock::Clock;
use api_machinery::status::ApiError;
use http::header::AUTHORIZATION;
use http::request::Parts;

pub use self::bearer::{account_user, review, user_value};
pub use self::certificate::{ClientCertificate, PeerCertificate, ends as certificate_ends};
use self::front_proxy::FrontProxy;
use self::legacy_token::UsedSecrets;
use crate::authz::Authorizer;
use crate::tokens::Tokens;
use crate::types::{ANONYMOUS, LocalConnection, Lookup, UserInfo};

/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The group of anonymous requests.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The paths that accept anonymous requests. Authorization still applies.
const ANONYMOUS_PATHS: [&str; 6] = ["/healthz", "/livez", "/readyz", "/version", "/version/", CLUSTER_INFO];
/// A joining node reads this ConfigMap to discover the cluster.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// The optional authentication methods. Certificates and service account tokens are always enabled.
#[derive(Clone, Copy, Debug)]
pub struct Methods {
    /// Whether anonymous requests are accepted on the public paths.
    pub anonymous: bool,
    /// Nodes that join may show a bootstrap token.
    pub bootstrap_tokens: bool,
}

impl Default for Methods {
    fn default() -> Methods {
        Methods { anonymous: true, bootstrap_tokens: true }
    }
}

/// Authenticates requests.
pub struct Authenticator {
    pub lookup: Arc<dyn Lookup>,
    pub tokens: Arc<Tokens>,
    pub clock: Clock,
    pub methods: Methods,
    pub used: UsedSecrets,
}

impl Authenticator {
    /// Identifies the user, and applies impersonation.
    pub async fn authenticate(&self, request: &Parts, authorizer: &Authorizer) -> Result<UserInfo, ApiError> {
        let user = self.identify(request).await?;
        impersonate::apply(user, &request.headers, authorizer).await
    }

    async fn identify(&self, request: &Parts) -> Result<UserInfo, ApiError> {
        if let Some(proxy) = request.extensions.get::<FrontProxy>()
            && let Some(user) = front_proxy::user(proxy, &request.headers, self.clock.now())?
        {
            return Ok(user);
        }
        if let Some(PeerCertificate(certificate)) = request.extensions.get() {
            let user = certificate.user(self.clock.now())?;
            if !user.name.is_empty() {
                return Ok(user.clone());
            }
        }
        match bearer::token(request.headers.get(AUTHORIZATION)) {
            Some(token) => match bootstrap_token::parse(token) {
                Some((id, secret)) if self.methods.bootstrap_tokens => {
                    let mut user = bootstrap_token::user(self, id, secret).await?;
                    let is_csr = request.uri.path().ends_with("/certificatesigningrequests");
                    if is_csr && request.extensions.get::<LocalConnection>().is_some() {
                        user.extra.insert(LOCAL_CONNECTION_EXTRA.to_owned(), vec!["true".to_owned()]);
                    }
                    Ok(user)
                }
                _ => bearer::user(self, token).await,
            },
            None if self.methods.anonymous && ANONYMOUS_PATHS.contains(&request.uri.path()) => {
                Ok(UserInfo::new(ANONYMOUS, &[UNAUTHENTICATED]))
            }
            None => Err(ApiError::unauthorized()),
        }
    }
}

/// The `extra` key that identifies the credential that was used.
const CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Compares two secrets in constant time.
fn same(a: &[u8], b: &[u8]) -> bool {
    let differences = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differences == 0
}
