//! The client of a webhook that a kubeconfig describes, as for audit, authentication and authorization.

mod config;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response};
use rustls::ClientConfig;

use self::config::Kubeconfig;
use crate::client::Client;
use crate::connector::ClientOptions;
use crate::credentials::{RELOAD_INTERVAL, parse_certificate};
use crate::dial::is_https;
use crate::error::{CallError, status_message};
use crate::proxy::Proxies;
use crate::reloaded::Reloaded;
use crate::retry::Repeatable;
use crate::tls::tls_config;

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How much of an error response is quoted.
const MAX_ERROR_BYTES: usize = 2048;

/// Posts JSON to the server of a kubeconfig. Changed files are reloaded; while they are invalid the old ones stay in use.
pub struct Webhook {
    path: PathBuf,
    loaded: Reloaded<Loaded>,
}

struct Loaded {
    config: Kubeconfig,
    client: Client,
}

impl std::fmt::Debug for Webhook {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Webhook({})", self.path.display())
    }
}

impl Webhook {
    /// Reads and validates a kubeconfig, without connecting. The error starts with the path.
    pub fn from_kubeconfig(path: &Path) -> Result<Webhook> {
        let loaded =
            Kubeconfig::read(path).and_then(Loaded::new).with_context(|| path.display().to_string())?;

        let Kubeconfig { url, insecure, authorization, .. } = &loaded.config;
        if !is_https(url) && authorization.is_some() {
            tracing::warn!(kubeconfig = %path.display(), "credentials are not sent to an http:// webhook");
        } else if is_https(url) && *insecure {
            tracing::warn!(kubeconfig = %path.display(), "the webhook's certificate is not verified");
        }

        Ok(Webhook { path: path.to_owned(), loaded: Reloaded::new(path, RELOAD_INTERVAL, loaded) })
    }

    /// Posts `body` once, and returns the body of a 2xx response: at most 1 MiB, and possibly empty.
    pub fn post(&self, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let loaded = self.current();
            let Kubeconfig { url, authorization, .. } = &loaded.config;
            let mut request = Request::new(body);
            *request.method_mut() = Method::POST;
            *request.uri_mut() = url.clone();
            // A review changes nothing, and audit events have IDs.
            request.extensions_mut().insert(Repeatable);

            let headers = request.headers_mut();
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            headers.insert(ACCEPT, HeaderValue::from_static("application/json, */*"));
            if is_https(url)
                && let Some(authorization) = authorization
            {
                headers.insert(AUTHORIZATION, authorization.clone());
            }

            let response = loaded.client.send(request, MAX_RESPONSE_BYTES, timeout).await?;
            if response.status().is_success() {
                Ok(response.into_body())
            } else {
                Err(status_error(&response))
            }
        })
    }

    fn current(&self) -> Arc<Loaded> {
        self.loaded.get(|path, old| {
            let config = Kubeconfig::read(path)?;
            if config == old.config {
                return Ok(None);
            }

            let new = Loaded::new(config)?;
            tracing::info!(kubeconfig = %path.display(), "reloaded a webhook's kubeconfig");
            Ok(Some(new))
        })
    }
}

impl Loaded {
    fn new(config: Kubeconfig) -> Result<Loaded> {
        let tls = if is_https(&config.url) { Some(Arc::new(client_config(&config)?)) } else { None };
        let proxies = match &config.proxy {
            Some(url) => Proxies::from_url(url)
                .ok()
                .context("cluster.proxy-url must be an http, https or socks5 URL")?,
            None => Proxies::from_env(),
        };

        let options = ClientOptions { tls, server_name: config.server_name.clone(), proxies, dialer: None };
        Ok(Loaded { client: Client::with_options(options), config })
    }
}

fn client_config(config: &Kubeconfig) -> Result<ClientConfig> {
    let mut tls =
        if config.insecure { trust::unverified_client_config()? } else { tls_config(&config.authorities)? };
    if let Some(certificate) = parse_certificate(&config.client_certificate, &config.client_key)? {
        tls.client_auth_cert_resolver = certificate;
    }
    Ok(tls)
}

/// Like client-go's `newUnstructuredResponseError`, it quotes the start of the body only if that is text.
fn status_error(response: &Response<Bytes>) -> CallError {
    let media =
        response.headers().get(CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    let start = String::from_utf8_lossy(&response.body()[..response.body().len().min(MAX_ERROR_BYTES)]);
    let quoted = if media.is_empty() || media.starts_with("text/") { start.trim() } else { "unknown" };
    CallError::Status { code: response.status().as_u16(), message: status_message(response.status(), quoted) }
}
