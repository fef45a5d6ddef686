//! Requests that are authenticated with the server token, in both directions.
//!
//! A request is `{nonce, proof, body}` and its response `{proof, body}`, over TLS with the CA that the proofs are bound to.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::failover::API_SERVER_NAME;
use api_client::kubeconfig::Endpoint;
use api_client::options::BaseContext;
use api_machinery::entropy::Entropy;
use api_machinery::terminal::escape;
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use serde_json::{Value, json};
use tokio::time::Instant;
use transport::retry::Backoff;

pub use crate::discovery::CLUSTER_INFO_OPERATION as CLUSTER_INFO;
use crate::discovery::{self, JOIN_PATH};
use crate::server_token::{Prover, ServerToken, TokenKey, random_hex};

/// The operation that enables the bootstrap token of [`TokenKey::agent_token`].
pub const AGENT_TOKEN: &str = "agent-token";
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request is retried while the server is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_mins(10);
const RETRY: Backoff = Backoff::from_millis(250, 1_000);

/// The response to [`CLUSTER_INFO`]: the public CA, in the form of the ConfigMap.
pub fn cluster_info(authority: &str) -> Value {
    json!({"data": {"kubeconfig": controllers::bootstrap_tokens::cluster_info::kubeconfig("", authority)}})
}

/// A connection to a server. Its CA is trustworthy only once a call has succeeded.
pub struct Session {
    /// The server's URL.
    pub server: String,
    /// The server's CA, in PEM.
    pub authority: String,
    /// The key for that CA.
    pub key: TokenKey,
    client: kube::Client,
    entropy: Entropy,
}

impl Session {
    /// Reads the server's CA, and checks it if the token pins one. Retries until the server responds; `None` at shutdown.
    pub async fn open(server: &str, token: &ServerToken, base: &BaseContext) -> Result<Option<Session>> {
        let found = discovery::cluster_info(server, || base.clock.now(), &base.shutdown).await?;
        let Some((kubeconfig, _)) = found else { return Ok(None) };
        let authority = discovery::extract_ca(server, token.pin.as_ref(), &kubeconfig)?;

        // Nodes have serving certificates of the same CA, but not for this name.
        let endpoint = Endpoint {
            tls_server_name: Some(API_SERVER_NAME.to_owned()),
            ..Endpoint::new(server, authority.as_bytes())
        };
        let client = api_client::connect::anonymous(&endpoint).context("--server")?;

        let key = token.derive_key(&authority);
        let entropy = base.entropy.clone();
        Ok(Some(Session { server: server.to_owned(), authority, key, client, entropy }))
    }

    /// Sends a request, and retries it while the server is unavailable.
    pub async fn call(&self, operation: &str, body: &Value) -> Result<Value> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut backoff = RETRY;
        let mut logged = String::new();
        let server = self.server.as_str();

        loop {
            let nonce = random_hex(&self.entropy);
            let request =
                json!({"nonce": nonce, "proof": self.key.prove(Prover::Client, &nonce), "body": body});
            let sent = tokio::time::timeout(REQUEST_TIMEOUT, self.send(operation, &request)).await;
            let why = match sent.unwrap_or_else(|_| Err(anyhow!("the request timed out"))) {
                Err(error) => format!("{error:#}"),
                Ok((status, response))
                    if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS =>
                {
                    error_message(status, &response)
                }
                Ok((status, response)) => return self.verify_response(&nonce, status, response),
            };

            ensure!(Instant::now() < deadline, "cannot join {server}: {why}");
            if why != logged {
                tracing::info!(server, why, "cannot join yet; retrying");
                logged = why;
            }
            backoff.wait().await;
        }
    }

    async fn send(&self, operation: &str, body: &Value) -> Result<(StatusCode, Value)> {
        let request =
            http::Request::post(format!("{JOIN_PATH}{operation}")).header("content-type", "application/json");
        let response = self.client.send(request.body(body.to_string().into_bytes().into())?).await;
        let response = response.map_err(|error| anyhow!(discovery::format_error_chain(&error)))?;

        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| anyhow!("cannot read the response: {error}"))?.to_bytes();
        Ok((status, untrusted_json::from_slice(&body).unwrap_or_default()))
    }

    fn verify_response(&self, nonce: &str, status: StatusCode, mut response: Value) -> Result<Value> {
        let server = &self.server;
        match status {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED => bail!(
                "{server} rejected the token. It must be that server's --token or the contents of its \
                 DATA_DIR/server/token; an agent can also use a token from `skiff token create`"
            ),
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                bail!("{server} is not a `skiff server`, and takes no server token; use a bootstrap token")
            }
            _ => bail!("cannot join {server}: {}", error_message(status, &response)),
        }

        ensure!(
            self.key.verify(Prover::Server, nonce, response["proof"].str_or_empty()),
            "{server} could not prove that it has the token; the connection may be intercepted"
        );
        Ok(response["body"].take())
    }
}

fn error_message(status: StatusCode, response: &Value) -> String {
    response["message"].as_str().map_or_else(|| format!("HTTP {status}"), escape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_without_the_servers_proof_is_refused() {
        let key = |secret| {
            ServerToken::parse(secret, None).expect("valid").expect("a server token").derive_key("CA")
        };
        let session = Session {
            server: "https://192.0.2.1:6443".to_owned(),
            authority: "CA".to_owned(),
            key: key("right"),
            client: api_client::connect::unverified("https://192.0.2.1:6443").expect("a client"),
            entropy: Entropy::seeded(1),
        };
        let accept =
            |proof: &str| session.verify_response("n", StatusCode::OK, json!({"proof": proof, "body": 7}));
        assert_eq!(accept(&session.key.prove(Prover::Server, "n")).expect("proven"), 7);
        for proof in
            [String::new(), session.key.prove(Prover::Client, "n"), key("wrong").prove(Prover::Server, "n")]
        {
            assert!(accept(&proof).expect_err("unproven").to_string().contains("could not prove"));
        }
    }
}
