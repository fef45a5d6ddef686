//! The listeners for programs on the node itself, such as log shippers and health checkers.
//!
//! All nodes of a network namespace compete for these ports, so a kubelet runs without one until it is free.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use api_client::Context;
use http::{Response, StatusCode, Uri};
use http_connection::{Body, Handler};
use small_code::SpawnBoxed;
use tokio::sync::watch;
use tokio::time::Instant;
use transport::fair::FairConnectionLimit;
use transport::reservation::Listener;
use transport::retry::Backoff;

use super::pages::{Page, is_verbose, run_health_checks};
use super::{HANDSHAKE_TIMEOUT, text_response};
use crate::config::Config;

const BIND_BACKOFF: Backoff = Backoff::from_millis(500, 10_000);
const MAX_HEALTH_CONNECTIONS: usize = 64;

/// The addresses on which the kubelet's server listens besides its own.
pub(crate) fn loopback_addresses(config: &Config) -> Vec<SocketAddr> {
    let Some((own, _)) = &config.server else { return Vec::new() };
    // A node at 127.0.0.2 must leave 127.0.0.1 to the node that has it as its own address.
    if !config.local_listeners.server || own.ip().is_loopback() {
        return Vec::new();
    }

    let mut addresses = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, own.port()))];
    if config.node_ips.iter().any(IpAddr::is_ipv6) {
        addresses.push(SocketAddr::from((Ipv6Addr::LOCALHOST, own.port())));
    }
    addresses
}

/// Retries until it has the address. Only the first failure is logged.
pub(crate) async fn bind_when_free(address: SocketAddr) -> Listener {
    let mut backoff = BIND_BACKOFF;
    let mut is_logged = false;
    loop {
        match transport::reservation::bind(address).await {
            Ok(listener) => return listener,
            Err(_) if is_logged => {}
            Err(error) => {
                tracing::warn!(%error, %address, "the kubelet failed to listen for programs on the node; retrying");
                is_logged = true;
            }
        }
        backoff.wait().await;
    }
}

/// Serves the health checks, and nothing else, over plain HTTP.
pub(crate) async fn serve_health(
    context: Context,
    address: SocketAddr,
    last_status_time: watch::Receiver<Instant>,
) {
    let listener = bind_when_free(address).await;
    let limit = FairConnectionLimit::new(MAX_HEALTH_CONNECTIONS);

    loop {
        let (stream, _, slot) = limit.accept(&listener).await;
        let last_status_time = last_status_time.clone();
        let handler: Handler = Box::new(move |request| {
            let response = health_response(request.uri(), last_status_time.borrow().elapsed());
            Box::pin(std::future::ready(response))
        });
        let serving = http_connection::serve(Box::new(stream), HANDSHAKE_TIMEOUT, handler);
        context.tasks.spawn_isolated(context.shutdown.clone().run_until_cancelled_owned(slot.run(serving)));
    }
}

fn health_response(uri: &Uri, since_status: Duration) -> Response<Body> {
    let path: Vec<&str> = uri.path().trim_matches('/').split('/').collect();
    let only_check = match Page::of(&path) {
        Some(Page::Health(check)) => check,
        _ if matches!(path[..], ["livez" | "readyz"]) => Some("ping"),
        _ => return text_response(StatusCode::NOT_FOUND, "404 page not found"),
    };
    run_health_checks(only_check, is_verbose(uri.query().unwrap_or_default()), since_status)
}
