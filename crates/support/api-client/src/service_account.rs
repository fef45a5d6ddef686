//! Clients that act as service accounts of `kube-system`, with tokens from the TokenRequest API that are renewed before
//! they expire. As upstream, each controller thus has only the permissions that it needs.
//!
//! Tokens in files are in `token_file`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::Api;
use crate::connect::{ConnectError, ConnectionPool};
use crate::kubeconfig::Kubeconfig;

const NAMESPACE: &str = "kube-system";
/// The requested token lifetime.
const LIFETIME: Duration = Duration::from_secs(3600);
/// A token is renewed at this age, which leaves time for retries.
const RENEW_AFTER: Duration = LIFETIME.saturating_mul(4).checked_div(5).expect("five is not zero");

/// Creates service account clients that share connections.
#[derive(Clone)]
pub struct ServiceAccountClients(Arc<Connect>);

type Connect = dyn Fn(&str) -> kube::Client + Send + Sync;

impl std::fmt::Debug for ServiceAccountClients {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Accounts").finish_non_exhaustive()
    }
}

impl ServiceAccountClients {
    /// Requests tokens with `client`, from the server that its kubeconfig names.
    ///
    /// # Errors
    /// The file cannot be read, or names no usable server.
    pub fn new(client: kube::Client, kubeconfig: &Path) -> Result<Self, ConnectError> {
        let mut config = Kubeconfig::read(kubeconfig)?;
        config.endpoint.component = Some(instrumentation::Component::ControllerManager);
        let pool = ConnectionPool::anonymous(&config.endpoint)?;

        Ok(Self(Arc::new(move |name: &str| {
            let accounts = Api::namespaced(client.clone(), NAMESPACE);
            let account = Arc::new(Account { accounts, name: name.to_owned(), cached: Mutex::default() });
            pool.client(move || {
                let account = account.clone();
                async move { account.authorization().await }
            })
        })))
    }

    /// Clients of an API server in this process, which need no tokens.
    pub fn in_process(client: impl Fn(&str) -> kube::Client + Send + Sync + 'static) -> Self {
        Self(Arc::new(client))
    }

    /// A client for this service account. If it needs a token, the account is created when it is missing.
    pub fn client(&self, name: &str) -> kube::Client {
        (self.0)(name)
    }
}

pub(crate) struct Account {
    accounts: Api<ServiceAccount>,
    name: String,
    cached: Mutex<Option<(HeaderValue, Instant)>>,
}

impl Account {
    /// The value of the `Authorization` header.
    pub(crate) async fn authorization(&self) -> kube::Result<HeaderValue> {
        let mut cached = self.cached.lock().await;
        if let Some((header, started_at)) = &*cached
            && started_at.elapsed() < RENEW_AFTER
        {
            return Ok(header.clone());
        }

        let started_at = Instant::now();
        let token = match self.request_token().await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                self.create().await?;
                self.request_token().await?
            }
            token => token?,
        };

        let mut header = HeaderValue::try_from(format!("Bearer {token}").into_bytes())
            .map_err(|error| kube::Error::Service(error.into()))?;
        header.set_sensitive(true);
        *cached = Some((header.clone(), started_at));
        Ok(header)
    }

    async fn request_token(&self) -> kube::Result<String> {
        let request = TokenRequest {
            metadata: ObjectMeta::default(),
            spec: Some(TokenRequestSpec {
                expiration_seconds: i64::try_from(LIFETIME.as_secs()).ok(),
                ..TokenRequestSpec::default()
            }),
            status: None,
        };

        let parameters = PostParams::default();
        let response: TokenRequest =
            self.accounts.create_subresource("token", &self.name, &parameters, &request).await?;
        let token = response.status.and_then(|status| status.token);
        token.ok_or_else(|| kube::Error::Service("the TokenRequest response has no token".into()))
    }

    /// Creates the service account. A concurrent creation is a success.
    async fn create(&self) -> kube::Result<()> {
        let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
        let account = ServiceAccount { metadata, ..ServiceAccount::default() };
        match self.accounts.create(&PostParams::default(), &account).await {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            created => created.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex as Log;

    use http::{Request, Response};
    use http_body_util::Full;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// A mock API on which the account does not exist until it is created, and its request log.
    fn api() -> (Api<ServiceAccount>, Arc<Log<Vec<String>>>) {
        let requested: Arc<Log<Vec<String>>> = Arc::default();
        let log = requested.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let mut requested = log.lock().expect("no test panicked");
            requested
                .push(request.uri().path().trim_start_matches("/api/v1/namespaces/kube-system/").to_owned());
            let created = requested.iter().any(|path| path == "serviceaccounts");
            let token = requested.last().is_some_and(|path| path.ends_with("/token"));
            let (code, response) = match (token, created) {
                (true, false) => {
                    (404, json!({"status": "Failure", "reason": "NotFound", "message": "", "code": 404}))
                }
                (true, true) => (
                    201,
                    json!({"metadata": {}, "spec": {"audiences": []},
                    "status": {"token": format!("t{}", requested.len()), "expirationTimestamp": "2026-01-01T00:00:00Z"}}),
                ),
                (false, _) => (201, json!({"metadata": {"name": "a"}})),
            };
            let response =
                Response::builder().status(code).body(Full::new(bytes::Bytes::from(response.to_string())));
            std::future::ready(Ok::<_, Infallible>(response.expect("a response")))
        });
        (Api::namespaced(kube::Client::new(service, "default"), NAMESPACE), requested)
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_requested_when_missing_or_old() {
        let (accounts, requested) = api();
        let account = Account { accounts, name: "a".to_owned(), cached: Mutex::default() };
        let now = async || account.authorization().await.expect("a token");
        assert_eq!(now().await, "Bearer t3", "after the account was made");
        tokio::time::advance(RENEW_AFTER / 2).await;
        assert_eq!(now().await, "Bearer t3");
        tokio::time::advance(RENEW_AFTER).await;
        assert_eq!(now().await, "Bearer t4");
        let requested = requested.lock().expect("no test panicked");
        let token = "serviceaccounts/a/token";
        assert_eq!(*requested, [token, "serviceaccounts", token, token]);
    }
}
