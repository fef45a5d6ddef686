//! Requests to the API, and to the server's endpoint for users.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::terminal::escape;
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use http::header::{CONTENT_TYPE, WARNING};
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use pki::access::{Report, USERS_PATH};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// A response of any status.
pub(crate) struct Reply {
    pub status: StatusCode,
    pub body: Value,
    /// The `Warning` headers.
    pub warnings: Vec<String>,
}

impl Reply {
    /// The body, or the server's error.
    pub fn into_result(self) -> Result<Value> {
        if self.status.is_success() {
            return Ok(self.body);
        }
        match self.body.str_field("message") {
            "" => bail!("the server responded with {}", self.status),
            message => bail!("{}", escape(message)),
        }
    }

    /// Like [`Reply::into_result`], with `None` for what does not exist.
    pub fn into_found(self) -> Result<Option<Value>> {
        if self.status == StatusCode::NOT_FOUND { Ok(None) } else { self.into_result().map(Some) }
    }
}

pub(super) async fn get(client: &kube::Client, path: &str) -> Result<Reply> {
    send(client, Method::GET, path, String::new()).await
}

pub(super) async fn send(client: &kube::Client, method: Method, path: &str, body: String) -> Result<Reply> {
    let content_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = http::Request::builder().method(method).uri(path).header(CONTENT_TYPE, content_type);
    let request = request.body(body.into_bytes().into())?;

    let exchange = async {
        let (head, body) = client.send(request).await?.into_parts();
        let body =
            Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?;
        let body = untrusted_json::from_slice(&body.to_bytes());
        // A proxy's error is no JSON.
        let body = if head.status.is_success() { body? } else { body.unwrap_or_default() };

        let warnings =
            head.headers.get_all(WARNING).iter().map(|text| String::from_utf8_lossy(text.as_bytes()));
        let warnings = warnings.map(|text| escape(text.trim_start_matches("299 - "))).collect();
        Ok(Reply { status: head.status, body, warnings })
    };
    tokio::time::timeout(TIMEOUT, exchange).await.context("the server did not respond")?
}

pub(super) async fn read_report(client: &kube::Client) -> Result<Report> {
    let report = get(client, USERS_PATH).await?.into_found();
    let report = report.context("cannot read the users, which needs an administrator's kubeconfig")?;
    let report = report
        .context("this server cannot revoke certificates; it must be a `skiff server` of 0.6 or later")?;
    Ok(serde_json::from_value(report)?)
}

/// Describes the workloads of a namespace whose pods would violate `baseline`.
pub(super) async fn find_workloads_above_baseline(
    client: &kube::Client,
    namespace: &str,
) -> Result<Vec<String>> {
    let found =
        get(client, &format!("{USERS_PATH}/above-baseline?namespace={namespace}")).await?.into_result();
    let found = found.with_context(|| format!("cannot check the workloads of {namespace}"))?;
    Ok(found.array_field("workloads").iter().map(|line| escape(line.str_or_empty())).collect())
}

/// Calls an operation that is about one user.
pub(super) async fn call(client: &kube::Client, operation: &str, name: &str) -> Result<Value> {
    let name = percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC);
    let path = format!("{USERS_PATH}/{operation}?name={name}");
    send(client, Method::POST, &path, String::new()).await?.into_result()
}

/// Tells the server of a certificate (PEM) that was signed without it.
pub(crate) async fn record_certificate(client: &kube::Client, certificate: &str) -> Result<()> {
    let path = format!("{USERS_PATH}/certificates");
    send(client, Method::POST, &path, certificate.to_owned()).await?.into_result().map(drop)
}
