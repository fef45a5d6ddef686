//! Requests to an API server, which may itself be restarting.

use std::time::Duration;

use api_machinery::terminal::escape;
use apiserver::cluster_upgrade::UPGRADE_PATH;
use futures::future::BoxFuture;
use http::Request;
use http::request::Builder;
use serde_json::Value;
use tokio::time::Instant;

use super::plan::Machine;
use super::protocol::{Operation, Status};

pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a request is repeated while its target is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed request. The messages may be a node's, and are escaped.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("the server could not find the requested resource")]
    NotFound,
    #[error("only a cluster administrator can upgrade the cluster: {0}")]
    Forbidden(String),
    #[error("{0}")]
    Refused(String),
    #[error("invalid request")]
    Request(#[from] http::Error),
    #[error("invalid response")]
    Response(#[from] serde_json::Error),
}

impl From<kube::Error> for CallError {
    fn from(error: kube::Error) -> CallError {
        let kube::Error::Api(status) = error else {
            return CallError::Unavailable(escape(&join::format_error_chain(&error)));
        };

        let message = escape(&status.message);
        match status.code {
            401 | 403 => CallError::Forbidden(message),
            404 | 405 => CallError::NotFound,
            429 | 500.. => CallError::Unavailable(message),
            _ => CallError::Refused(message),
        }
    }
}

type Response<'a> = BoxFuture<'a, Result<Value, CallError>>;

pub struct Client(pub kube::Client);

impl Client {
    pub fn send(&self, request: Builder, body: &[u8]) -> Response<'_> {
        let request = request.body(body.to_vec());
        Box::pin(async move {
            let text = self.0.request_text(request?).await?;
            Ok(serde_json::from_str(&text)?)
        })
    }

    pub fn get(&self, path: &str) -> Response<'_> {
        self.send(Request::get(path), &[])
    }

    /// Sends one request below [`UPGRADE_PATH`].
    pub fn call(&self, path: &str, body: &[u8]) -> Response<'_> {
        self.send(Request::post(format!("{UPGRADE_PATH}{path}")), body)
    }

    /// Performs an operation, with retries.
    pub async fn perform(
        &self,
        machine: &Machine,
        operation: Operation,
        body: &[u8],
    ) -> Result<Value, CallError> {
        let path = machine.path(&operation);
        retry(&|| self.call(&path, body)).await
    }

    /// Reads a machine's status, without retries.
    pub async fn read_status(&self, machine: &Machine) -> Result<Status, CallError> {
        let response = self.call(&machine.path(&Operation::Status), &[]).await?;
        Ok(serde_json::from_value(response)?)
    }
}

/// Repeats a request while its target is unavailable.
pub async fn retry<'a>(request: &dyn Fn() -> Response<'a>) -> Result<Value, CallError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request().await {
            Err(CallError::Unavailable(_)) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            outcome => return outcome,
        }
    }
}
