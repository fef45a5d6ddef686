//! Authentication: whom a front proxy vouches for, client certificates, then bootstrap tokens and tokens of service accounts;
//! whoever shows neither is anonymous, and only where anonymous requests make sense.

mod bearer;
mod bootstrap_token;
mod certificate;
pub mod front_proxy;
pub mod held_token;
mod impersonate;

use std::sync::Arc;

use api_machinery::LOCAL_CONNECTION_EXTRA;
use api_machinery::clock::Clock;
use api_machinery::status::ApiError;
use http::header::AUTHORIZATION;
use http::request::Parts;

pub use self::bearer::{account_user, review, user_value};
pub use self::certificate::{ClientCertificate, ends as certificate_ends};
use self::front_proxy::FrontProxy;
use self::held_token::Used;
use crate::authz::Authorizer;
use crate::tokens::Tokens;
use crate::types::{ANONYMOUS, LocalConnection, Lookup, PeerCertificate, UserInfo};

/// Everybody who is somebody.
pub const AUTHENTICATED: &str = "system:authenticated";
/// Everybody who is nobody.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// Where one may be nobody; what is allowed there is still for the authorizers to say.
const ANONYMOUS_PATHS: [&str; 6] = ["/healthz", "/livez", "/readyz", "/version", "/version/", CLUSTER_INFO];
/// By which a node that wants to join learns which cluster it is.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// What one may be known by besides certificates and tokens of service accounts.
#[derive(Clone, Copy, Debug)]
pub struct Methods {
    /// One may be nobody where that makes sense.
    pub anonymous: bool,
    /// Nodes that join may show a bootstrap token.
    pub bootstrap_tokens: bool,
}

impl Default for Methods {
    fn default() -> Methods {
        Methods { anonymous: true, bootstrap_tokens: true }
    }
}

/// What authentication works with.
pub struct Authenticator {
    /// Reads accounts, pods, secrets and nodes.
    pub lookup: Arc<dyn Lookup>,
    /// Checks signatures.
    pub tokens: Arc<Tokens>,
    /// The time.
    pub clock: Clock,
    /// What else one may be known by.
    pub methods: Methods,
    /// Secrets whose tokens were used.
    pub used: Used,
}

impl Authenticator {
    /// Who asks.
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

/// `extra` of every credential, by which a log can tell which one was used.
const CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Whether two secrets are the same, in a time that does not tell where they differ.
fn same(a: &[u8], b: &[u8]) -> bool {
    let differences = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differences == 0
}
