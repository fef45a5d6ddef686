//! kube-proxy's own health (`/healthz`, `/livez`), `/metrics` and `/proxyMode`. Responses match upstream's.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_machinery::clock::rfc3339_micro;
use hyper::StatusCode;
use instrumentation::Component;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use offload::{Mutex, MutexGuard};
use serde_json::json;
use tokio::time::Instant;
use transport::reservation::Listener;

use crate::http::{self, Response, metrics_response, text_response};
use crate::metrics::{HEALTHZ, LIVEZ};
use crate::proxier::ProxyMode;

pub(crate) const HEALTHZ_PORT: u16 = 10256;
pub(crate) const STATUS_PORT: u16 = 10249;
/// How long a sync may be pending or failing before kube-proxy is unhealthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// The taint with which the cluster autoscaler marks a node for deletion.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// Whether the rules are up to date, and whether load balancers should use this node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ProxyHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    last_updated: Timestamp,
    pending_since: Option<Instant>,
    last_error: Option<String>,
    node_eligible: bool,
}

impl ProxyHealth {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn sync_started(&self) {
        self.state().pending_since.get_or_insert_with(Instant::now);
    }

    pub(crate) fn sync_succeeded(&self, now: Timestamp) {
        let mut state = self.state();
        state.last_updated = now;
        state.pending_since = None;
        state.last_error = None;
    }

    pub(crate) fn sync_failed(&self, error: String) {
        self.state().last_error = Some(error);
    }

    /// Why the last sync failed, if it did.
    pub fn last_error(&self) -> Option<String> {
        self.state().last_error.clone()
    }

    /// Whether a sync is under way, or the last one has failed.
    pub fn is_syncing(&self) -> bool {
        self.state().pending_since.is_some()
    }

    /// A node that is missing or about to be deleted is not eligible, so that load balancers drain it. See upstream's `NodeEligible`.
    pub(crate) fn set_node(&self, node: Option<&Node>) {
        self.state().node_eligible = node.is_some_and(|node| {
            let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
            node.metadata.deletion_timestamp.is_none() && !taints.any(|taint| taint.key == TO_BE_DELETED)
        });
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.state().pending_since.is_none_or(|since| since.elapsed() < HEALTH_TIMEOUT)
    }

    /// Serves `/healthz`, `/livez` and `/readyz` on `listener`, or else on loopback as soon as the port is free.
    pub fn serve(&self, listener: Option<Listener>, context: &Context) {
        let listener = async {
            match listener {
                Some(listener) => listener,
                None => http::bind_reserved(SocketAddr::from((Ipv4Addr::LOCALHOST, HEALTHZ_PORT))).await,
            }
        };

        let health = self.clone();
        let clock = context.clock.clone();
        http::serve(listener, &context.tasks, &context.shutdown, move |path| {
            health.respond(path, clock.now())
        });
    }

    fn respond(&self, path: &str, now: Timestamp) -> Response {
        let healthy = self.is_healthy();
        let State { last_updated, node_eligible, .. } = *self.state();
        let ok = match path {
            "/healthz" => healthy && node_eligible,
            "/livez" => healthy,
            "/readyz" => return text_response(StatusCode::OK, "ok"),
            _ => return text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
        };

        let responses = if path == "/healthz" { &HEALTHZ } else { &LIVEZ };
        responses.with([if ok { "200" } else { "503" }]).inc();

        let mut body = json!({
            "lastUpdated": rfc3339_micro(if ok { now } else { last_updated }),
            "currentTime": rfc3339_micro(now),
            "healthy": healthy,
            "status": {"IPv4": {"lastUpdated": rfc3339_micro(last_updated), "healthy": healthy}},
        });
        if path == "/healthz" {
            body["nodeEligible"] = node_eligible.into();
        }
        http::health_response(ok, &body)
    }
}

/// Serves `/metrics` and `/proxyMode`, without authentication, as upstream does.
pub(crate) fn serve_metrics(
    listener: impl Future<Output = Listener> + Send + 'static,
    mode: ProxyMode,
    context: &Context,
) {
    let name = match mode {
        ProxyMode::Nftables => "nftables",
        ProxyMode::Iptables => "iptables",
        ProxyMode::Ipvs => "ipvs",
    };

    http::serve(listener, &context.tasks, &context.shutdown, move |path| match path {
        "/proxyMode" => text_response(StatusCode::OK, name),
        "/metrics" => metrics_response(Component::KubeProxy.page(api_machinery::VERSION)),
        "/metrics/slis" => {
            Component::KubeProxy.record_health_check("healthz", "ping", true);
            metrics_response(Component::KubeProxy.slis_page())
        }
        "/healthz" => text_response(StatusCode::OK, "ok"),
        _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(health: &ProxyHealth) -> [u16; 2] {
        ["/healthz", "/livez"].map(|path| health.respond(path, Timestamp::UNIX_EPOCH).status().as_u16())
    }

    #[tokio::test(start_paused = true)]
    async fn a_sync_that_keeps_failing_makes_the_proxy_unhealthy() {
        let health = ProxyHealth::default();
        health.set_node(Some(&Node::default()));
        for expected in [200, 503] {
            health.sync_started();
            tokio::time::advance(HEALTH_TIMEOUT / 2).await;
            assert_eq!(codes(&health), [expected; 2]);
        }
        health.sync_succeeded(Timestamp::UNIX_EPOCH);
        assert_eq!(codes(&health), [200, 200]);
    }

    #[test]
    fn a_node_that_is_going_away_fails_only_healthz() {
        let health = ProxyHealth::default();
        for node in [
            json!(null),
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
            json!({"spec": {"taints": [{"key": TO_BE_DELETED, "effect": "NoSchedule"}]}}),
        ] {
            health.set_node(serde_json::from_value::<Option<Node>>(node).unwrap().as_ref());
            assert_eq!(codes(&health), [503, 200]);
        }
    }
}
