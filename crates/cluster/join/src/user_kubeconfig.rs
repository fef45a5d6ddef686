//! The kubeconfig that a user gets, and the values that go into it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_machinery::duration::parse_setting;
use api_machinery::names::{is_dns1123_label, is_dns1123_subdomain};
use api_machinery::terminal;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::certificates::CertificatePair;
use crate::token_command::read_cluster_info;

/// Keeps a certificate well within the 64 KiB of a TLS handshake message.
const MAX_NAME_BYTES: usize = 256;
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn parse_name(text: &str) -> Result<String> {
    ensure!((1..=MAX_NAME_BYTES).contains(&text.len()), "must have 1 to {MAX_NAME_BYTES} bytes");
    ensure!(terminal::escape(text) == text, "must not contain control characters");
    ensure!(text.trim() == text, "must not begin or end with a space");
    Ok(text.to_owned())
}

pub(crate) fn parse_namespace(text: &str) -> Result<String> {
    let problems = is_dns1123_label(text);
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(text.to_owned())
}

pub(crate) fn parse_lifetime(text: &str) -> Result<Duration> {
    let lifetime = match text.strip_suffix('d').map(str::parse::<u32>) {
        Some(Ok(days)) => Duration::from_hours(24 * u64::from(days)),
        _ => parse_setting(text).map_err(|_| anyhow!("must be a duration such as 8h or 90d"))?,
    };
    ensure!(lifetime.as_secs() > 0, "must be at least 1s");
    Ok(lifetime)
}

/// The URL that nodes join with, and the CA.
pub(crate) async fn wait_for_cluster_info(client: &kube::Client) -> Result<(String, String)> {
    let deadline = tokio::time::Instant::now() + SERVER_TIMEOUT;
    let mut backoff = transport::retry::Backoff::from_millis(50, 1000);

    loop {
        let response = tokio::time::timeout_at(deadline, read_cluster_info(client)).await;
        match response.context("timed out waiting for cluster-info")? {
            Ok(found) => return Ok(found),
            // A new server is ready a moment before its controllers publish the ConfigMap.
            Err(error) if is_not_found(&error) => backoff.wait().await,
            Err(error) => return Err(error),
        }
    }
}

fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 404)
}

/// The host of `https://HOST[:PORT]`, as a certificate would name it.
pub(crate) fn parse_host(url: &str) -> Option<String> {
    let address = url.strip_prefix("https://")?.trim_end_matches('/');
    let parsed: http::uri::Authority = address.parse().ok()?;
    let rest = address.strip_prefix(parsed.host())?;
    if !rest.is_empty() {
        rest.strip_prefix(':')?.parse::<std::num::NonZeroU16>().ok()?;
    }

    if let Ok(ip) = parsed.host().trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(ip.to_string());
    }
    let name = parsed.host().trim_end_matches('.').to_ascii_lowercase();
    is_dns1123_subdomain(&name).is_empty().then_some(name)
}

/// A kubeconfig with one context.
pub(crate) struct UserKubeconfig<'a> {
    pub user: &'a str,
    pub cluster_name: &'a str,
    pub server: &'a str,
    /// The CA, in PEM.
    pub authority: &'a str,
    pub namespace: Option<&'a str>,
    pub credential: Option<&'a CertificatePair>,
}

impl UserKubeconfig<'_> {
    pub fn render(&self) -> String {
        // A JSON string is a YAML string, whatever it contains.
        let quote = |text: &str| terminal::json(&text.into());
        let server = quote(self.server);
        let ca = STANDARD.encode(self.authority);
        let cluster = quote(self.cluster_name);
        let namespace = quote(self.namespace.unwrap_or("default"));
        // Unique, so that kubectl can merge the files of several users and clusters.
        let entry = quote(&format!("{}@{}", self.user, self.cluster_name));
        let user = match self.credential {
            Some(credential) => format!(
                "\n    client-certificate-data: {}\n    client-key-data: {}",
                STANDARD.encode(&credential.certificate),
                STANDARD.encode(&credential.key)
            ),
            None => " {}".to_owned(),
        };

        format!(
            "apiVersion: v1
kind: Config
clusters:
- name: {cluster}
  cluster:
    server: {server}
    certificate-authority-data: {ca}
contexts:
- name: {entry}
  context:
    cluster: {cluster}
    user: {entry}
    namespace: {namespace}
current-context: {entry}
users:
- name: {entry}
  user:{user}
"
        )
    }
}
