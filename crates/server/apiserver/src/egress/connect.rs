//! Accepts a node's tunnel through an HTTP upgrade. Only the node itself may open it, and it closes when the node's
//! certificate is no longer trusted or its Node is deleted.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::status::ApiError;
use api_machinery::tunnel::PROTOCOL;
use http::header::{CONNECTION, HeaderValue, UPGRADE};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::upgrade::OnUpgrade;
use jiff::Timestamp;
use small_code::SpawnBoxed;

use super::tunnel::Tunnel;
use super::{Mode, Routes};
use crate::auth::authn::{PeerCertificate, TrustCheck};
use crate::auth::authz::forbidden;
use crate::auth::authz::node::node_name_of;
use crate::storage::watch::{Cache, NextEvents, Selection, Subscription};
use crate::types::lifecycle::Lifecycle;
use crate::types::{Body, Lookup, RequestInfo, UserInfo};

/// The time from the upgrade response to the node's first HTTP/2 frame.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A certificate is rechecked at least this often, because its CA can be removed and the wall clock adjusted.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// Accepts the nodes' tunnels and adds them to the routes.
#[derive(Clone)]
pub struct TunnelAcceptor {
    pub routes: Arc<Routes>,
    pub cache: Arc<Cache>,
    pub clock: Clock,
    pub lifecycle: Arc<Lifecycle>,
}

pub async fn accept(
    acceptor: &TunnelAcceptor,
    user: &UserInfo,
    info: &RequestInfo,
    mut parts: Parts,
) -> Result<Response<Body>, ApiError> {
    let name = info.tunnel_node().ok_or_else(ApiError::no_such_path)?;
    if acceptor.routes.mode == Mode::Disabled {
        return Err(ApiError::no_such_path());
    }
    // Even a cluster administrator is not the node.
    if node_name_of(user) != Some(name) {
        return Err(forbidden(user, info, "only the node itself may open its tunnel"));
    }
    if parts.method != Method::GET {
        return Err(ApiError::method_not_allowed());
    }

    let Some(PeerCertificate(certificate)) = parts.extensions.get() else {
        return Err(forbidden(user, info, "a tunnel requires the node's client certificate"));
    };
    let expiry = certificate.not_after();
    let offered = parts.headers.get(UPGRADE).is_some_and(|offered| offered == PROTOCOL);
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    let (true, Some(upgrade), Some(trust)) = (offered, upgrade, parts.extensions.remove::<TrustCheck>())
    else {
        return Err(ApiError::bad_request(format!("Upgrade request required: {PROTOCOL} over HTTP/1.1")));
    };

    let changes = watch_existing_node(&acceptor.cache, name).await?;
    let serving = serve_tunnel(acceptor.clone(), name.to_owned(), upgrade, changes, expiry, trust);
    drop(acceptor.lifecycle.tasks.spawn_isolated(serving));

    let mut response = Response::new(Empty::new().map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    Ok(response)
}

async fn watch_existing_node(cache: &Cache, name: &str) -> Result<Subscription, ApiError> {
    let not_found = || ApiError::not_found("", "nodes", name);
    cache.get("", "nodes", "", name).await?.ok_or_else(not_found)?;

    // It may have been deleted before the subscription began.
    let nodes = cache.by_name("", "nodes").ok_or_else(not_found)?;
    let (found, changes) = nodes.list_and_subscribe(&Selection::one("", name));
    if found.is_empty() { Err(not_found()) } else { Ok(changes) }
}

/// Serves a tunnel until it closes, its certificate is no longer trusted or its node is deleted.
async fn serve_tunnel(
    acceptor: TunnelAcceptor,
    node: String,
    upgrade: OnUpgrade,
    mut changes: Subscription,
    expiry: Timestamp,
    trust: TrustCheck,
) {
    let end = acceptor.lifecycle.shutdown.child_token();
    let _guard = end.clone().drop_guard();
    let handshake =
        async { Tunnel::handshake(upgrade.await?, &acceptor.lifecycle.tasks, end.clone(), expiry).await };
    let (tunnel, connection) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(begun)) => begun,
        Ok(Err(error)) => return tracing::warn!(node, %error, "tunnel handshake failed"),
        Err(_) => return tracing::warn!(node, "tunnel handshake timed out"),
    };

    let tunnel = Arc::new(tunnel);
    acceptor.routes.tunnels.add(&node, tunnel.clone());
    tracing::info!(node, "tunnel opened");

    let retired = async {
        wait_for_distrust(&acceptor.clock, &trust).await;
        acceptor.routes.tunnels.remove(&node, &tunnel);
        // If the node has presented a renewed certificate, exec sessions and log streams may finish.
        if acceptor.routes.tunnels.of_node(&node).iter().any(|other| other.expires > expiry) {
            tunnel.drained().await;
        }
    };
    let why = tokio::select! {
        ended = connection => match ended {
            Ok(()) => "closed by the node".to_owned(),
            Err(error) => error.to_string(),
        },
        () = end.cancelled() => "the server is stopping, or newer tunnels replaced it".to_owned(),
        () = wait_for_deletion(&mut changes) => "the node was deleted".to_owned(),
        () = retired => "the node's certificate has expired, or is no longer trusted".to_owned(),
    };

    acceptor.routes.tunnels.remove(&node, &tunnel);
    tracing::info!(node, why, "tunnel closed");
}

/// Waits until the node is deleted. A subscription that lost events also returns, and the node reconnects.
async fn wait_for_deletion(changes: &mut Subscription) {
    loop {
        match changes.take(16, usize::MAX) {
            NextEvents::Lost(_) | NextEvents::Ended => return,
            NextEvents::Events(events) if events.iter().any(|event| event.deleted) => return,
            NextEvents::Events(events) if events.is_empty() => changes.wait().await,
            NextEvents::Events(_) => {}
        }
    }
}

async fn wait_for_distrust(clock: &Clock, trust: &TrustCheck) {
    while let Some(left) = trust.time_left(clock.now()) {
        tokio::time::sleep(left.min(MAX_SLEEP)).await;
    }
}
