//! Opens TCP connections, directly or through the proxy that `HTTPS_PROXY` names.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::tunnel::{TIMEOUT, dial_error};
use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How many of a host's addresses are tried.
const MAX_ADDRESSES: usize = 4;
const MAX_PROXY_RESPONSE_BYTES: usize = 8192;

/// The host of a URL. An IPv6 address has brackets in a URL and nowhere else.
pub fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

pub fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_https(url) { 443 } else { 80 })
}

pub fn is_local(url: &Uri) -> bool {
    host(url) == "localhost" || host(url).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Connects to the host of a URL. Only HTTPS to other machines uses a proxy.
pub async fn connect(url: &Uri, proxies: &Matcher) -> Result<TcpStream> {
    match proxies.intercept(url).filter(|_| is_https(url) && !is_local(url)) {
        Some(proxy) => connect_through_proxy(&proxy, url).await.context("proxyconnect tcp"),
        None => dial(url).await,
    }
}

/// Connects to the first reachable address.
async fn dial(url: &Uri) -> Result<TcpStream> {
    let host = host(url);
    let found = tokio::net::lookup_host((host, port(url))).await;
    let addresses = found.with_context(|| format!("dial tcp: lookup {host}"))?;
    let mut why = format!("dial tcp: lookup {host}: no such host");
    for address in addresses.take(MAX_ADDRESSES).collect::<Vec<_>>() {
        let cause = match tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Ok(Err(error)) => dial_error(&error),
            Err(_) => TIMEOUT.to_owned(),
        };
        why = format!("dial tcp {address}: {cause}");
    }
    bail!(why)
}

pub async fn dial_proxy(proxy: &Intercept) -> Result<TcpStream> {
    if proxy.uri().scheme_str() != Some("http") {
        bail!("only http:// proxies are supported");
    }
    dial(proxy.uri()).await
}

async fn connect_through_proxy(proxy: &Intercept, url: &Uri) -> Result<TcpStream> {
    let mut stream = dial_proxy(proxy).await?;
    let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
    let credentials = proxy.basic_auth().and_then(|value| value.to_str().ok());
    let credentials =
        credentials.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{credentials}\r\n");
    stream.write_all(request.as_bytes()).await?;
    // Byte by byte, so that nothing after the header is consumed.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_PROXY_RESPONSE_BYTES {
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    match head.split_whitespace().nth(1) {
        Some("200") => Ok(stream),
        _ => bail!("the proxy responded with {:?}", head.lines().next().unwrap_or_default()),
    }
}
