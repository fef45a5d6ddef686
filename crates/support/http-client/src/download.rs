//! Requests whose responses are too large for memory. Each has a connection of its own.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use http::header::PROXY_AUTHORIZATION;
use http::{Request, Response};
use hyper_util::client::proxy::matcher::Matcher;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streaming::Stream;

use crate::client::{describe_request, origin_form};
use crate::dial;
use crate::error::CallError;
use crate::exchange::{self, Body, ExchangeError};
use crate::tls::describe_tls_error;

/// The cause in a [`CallError::Transport`] if the server does not speak TLS.
pub const NOT_A_TLS_SERVER: &str = "http: server gave HTTP response to HTTPS client";

/// Sends a request for an absolute URL, and waits up to `timeout` for the response's headers. The caller bounds the
/// body. HTTPS needs `tls`. Honours `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.
pub async fn start_download(
    request: &Request<Bytes>,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
) -> Result<Response<Body>, CallError> {
    match tokio::time::timeout(timeout, connect_and_send(request, tls, timeout)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => {
            Err(CallError::Transport { request: describe_request(request), why: format!("{error:#}") })
        }
        Err(_) => Err(CallError::Timeout(describe_request(request))),
    }
}

async fn connect_and_send(
    request: &Request<Bytes>,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
) -> anyhow::Result<Response<Body>> {
    let url = request.uri();
    let proxies = Matcher::from_env();
    let mut outgoing = origin_form(request);
    let stream: Stream = match (url.scheme_str(), tls) {
        (Some("https"), Some(tls)) => {
            let stream = Box::new(dial::connect(url, &proxies).await?);
            let name = ServerName::try_from(dial::host(url).to_owned())?;
            exchange::start_tls(stream, tls, name).await.map_err(|error| handshake_error(&error))?
        }
        (Some("http"), _) => match proxies.intercept(url).filter(|_| !dial::is_local(url)) {
            // Proxies commonly refuse to tunnel plain HTTP. They take the whole URL instead.
            Some(proxy) => {
                *outgoing.uri_mut() = url.clone();
                if let Some(credentials) = proxy.basic_auth() {
                    outgoing.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
                }
                Box::new(dial::dial_proxy(&proxy).await.context("proxyconnect tcp")?)
            }
            None => Box::new(dial::connect(url, &proxies).await?),
        },
        (scheme, _) => bail!("unsupported protocol scheme {:?}", scheme.unwrap_or_default()),
    };
    Ok(exchange::exchange(stream, outgoing, timeout).await?.response)
}

fn handshake_error(error: &ExchangeError) -> anyhow::Error {
    if let ExchangeError::Tls(cause) = error
        && let Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) =
            cause.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>())
    {
        return anyhow!(NOT_A_TLS_SERVER);
    }
    anyhow!(describe_tls_error(error))
}
