//! Opens TCP connections to the first of a host's addresses that responds (RFC 8305).
//!
//! hyper-util's connector cannot do this for us, because the API server reaches some addresses through its nodes' tunnels.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::tunnel::{TIMEOUT, dial_error};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::Uri;
use streaming::Stream;
use tokio::net::TcpStream;

/// For each address.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The head start of an attempt over the next one, as Go's `Dialer.FallbackDelay`.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);

/// An attempt to connect. It starts when it is first polled.
pub type Attempt<'a> = BoxFuture<'a, Result<Stream>>;

/// Opens a client's connections in place of plain TCP.
pub trait Dialer: Send + Sync {
    /// Connects to a server or a proxy, within a bounded time.
    fn dial<'a>(&'a self, host: &'a str, port: u16) -> Attempt<'a>;
}

/// The host of a URL. An IPv6 address has brackets in a URL and nowhere else.
pub(crate) fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

pub(crate) fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(match url.scheme_str() {
        Some("https") => 443,
        Some("socks5" | "socks5h") => 1080,
        _ => 80,
    })
}

/// Connects to the first of a host's addresses that responds.
pub async fn dial_tcp(host: &str, port: u16) -> Result<TcpStream> {
    let addresses = resolve(host, port).await?;
    let attempts = addresses.into_iter().map(|address| dial_address(address).boxed()).collect();
    first_to_connect(attempts).await
}

async fn dial_address(address: SocketAddr) -> Result<TcpStream> {
    match tokio::time::timeout(DIAL_TIMEOUT, transport::tcp::connect(address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => bail!("dial tcp {address}: {}", dial_error(&error)),
        Err(_) => bail!("dial tcp {address}: {TIMEOUT}"),
    }
}

/// All addresses of a host, in the order in which to try them.
pub async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, port)).await;
    let addresses: Vec<_> = found.with_context(|| format!("dial tcp: lookup {host}"))?.collect();
    Ok(alternate_families(&addresses))
}

/// A family whose packets get lost then costs one delay, however many addresses it has.
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let mut others = addresses.iter().filter(|address| address.is_ipv6() != prefers_ipv6);

    let mut ordered = Vec::new();
    for preferred in addresses.iter().filter(|address| address.is_ipv6() == prefers_ipv6) {
        ordered.push(*preferred);
        ordered.extend(others.next());
    }
    ordered.extend(others);
    ordered
}

/// Starts each attempt when an earlier one has failed or had its head start. If all fail, the error is that of the first.
pub async fn first_to_connect<S>(attempts: Vec<BoxFuture<'_, Result<S>>>) -> Result<S> {
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut first_error = None;

    loop {
        if let Some((position, attempt)) = waiting.next() {
            running.push(async move { (position, attempt.await) });
        }
        match tokio::time::timeout(FALLBACK_DELAY, running.next()).await {
            Ok(Some((_, Ok(stream)))) => return Ok(stream),
            Ok(Some((0, Err(error)))) => first_error = Some(error),
            Ok(Some((_, Err(error)))) => tracing::debug!(%error, "a fallback connection failed"),
            Ok(None) => {
                return Err(first_error.unwrap_or_else(|| anyhow!("dial tcp: no such host")));
            }
            Err(_head_start_is_over) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::Instant;

    use super::*;

    fn connected() -> Attempt<'static> {
        ready(Ok(Box::new(tokio::io::duplex(1).0) as Stream)).boxed()
    }

    fn refused(number: u32) -> Attempt<'static> {
        ready(Err(anyhow!("refused {number}"))).boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_family_costs_one_delay() {
        let mut addresses = vec!["[2001:db8::1]:443".parse().expect("an address"); 8];
        addresses.push("192.0.2.1:443".parse().expect("an address"));
        let attempts = alternate_families(&addresses)
            .into_iter()
            .map(|address| if address.is_ipv4() { connected() } else { pending().boxed() });

        let started = Instant::now();
        assert!(first_to_connect(attempts.collect()).await.is_ok());
        assert_eq!(started.elapsed(), FALLBACK_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_cost_no_time_and_the_first_is_reported() {
        let started = Instant::now();
        assert!(first_to_connect((0..20).map(refused).chain([connected()]).collect()).await.is_ok());

        let error = first_to_connect((0..3).map(refused).collect()).await.err().expect("no connection");
        assert_eq!(error.to_string(), "refused 0");
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
