//! `/healthz`, `/livez` and `/readyz`, whole or check by check.

use std::sync::Arc;

use http::{Response, StatusCode};
use instrumentation::Component;
use store::{Space, StoreError};

use crate::call::Call;
use crate::response::encode;
use crate::storage::StorageBackend;
use crate::storage::watch::Cache;
use crate::types::Body;
use crate::types::lifecycle::Lifecycle;

/// The steps of the server's start, each under the names that upstream has for the same work.
const STARTUP_CHECKS: [&str; 21] = [
    // The watch cache is loaded, with the CRDs, APIServices and admission configuration in it.
    "poststarthook/storage-readiness",
    "poststarthook/generic-apiserver-start-informers",
    "poststarthook/start-apiserver-admission-initializer",
    "poststarthook/start-apiextensions-informers",
    "poststarthook/crd-informer-synced",
    "poststarthook/start-kube-aggregator-informers",
    // The bootstrap objects exist.
    "poststarthook/start-system-namespaces-controller",
    "poststarthook/start-kubernetes-service-cidr-controller",
    "poststarthook/bootstrap-controller",
    "poststarthook/rbac/bootstrap-roles",
    "poststarthook/scheduling/bootstrap-system-priority-classes",
    "poststarthook/kube-apiserver-autoregistration",
    "autoregister-completion",
    // The server's own controllers are started.
    "poststarthook/start-service-ip-repair-controllers",
    "poststarthook/start-apiextensions-controllers",
    "poststarthook/start-cluster-authentication-info-controller",
    "poststarthook/apiservice-registration-controller",
    "poststarthook/apiservice-status-local-available-controller",
    "poststarthook/apiservice-status-remote-available-controller",
    "poststarthook/apiservice-discovery-controller",
    "poststarthook/apiservice-openapi-controller",
];

/// The parts whose state the health checks report.
pub struct HealthChecks {
    pub backend: Arc<StorageBackend>,
    pub cache: Arc<Cache>,
    pub lifecycle: Arc<Lifecycle>,
}

struct Check {
    name: &'static str,
    failure: Option<String>,
}

impl Check {
    fn passed(name: &'static str) -> Check {
        Check { name, failure: None }
    }

    fn passed_if(name: &'static str, passes: bool, failure: &str) -> Check {
        Check { name, failure: if passes { None } else { Some(failure.to_owned()) } }
    }
}

/// Why the store is unhealthy, if it is.
async fn store_failure(health: &HealthChecks) -> Option<StoreError> {
    let failure = health.backend.store.check().await.err();
    if failure.is_none() && !health.backend.is_writable() {
        return Some(StoreError::Stopped("it does not accept writes".to_owned()));
    }
    failure
}

/// Why lists and watches are stale, if the watch cache does not catch up with the store.
async fn cache_lag(health: &HealthChecks) -> Option<String> {
    let newest = health.backend.store.current_revision();
    if health.cache.wait_for_revision(newest).await.is_ok() {
        return None;
    }
    Some(format!("the watch cache is at revision {}, the store at {newest}", health.cache.revision()))
}

async fn run_checks(health: &HealthChecks, endpoint: &str) -> Vec<Check> {
    // Restarting this server does not help while it is starting, or while the store is down.
    let is_liveness = endpoint == "livez";
    let store_error = if is_liveness { None } else { store_failure(health).await };
    let store = store_error.as_ref().map(StoreError::to_string);
    let is_bootstrapped = health.lifecycle.is_ready() || is_liveness;
    let mut checks = vec![
        Check::passed("ping"),
        Check::passed("log"),
        Check { name: "etcd", failure: store.clone() },
        Check::passed_if("poststarthook/bootstrap-objects", is_bootstrapped, "not finished"),
    ];

    // Like upstream's hooks, these stay finished while the server stops.
    let has_started = is_bootstrapped || health.lifecycle.shutdown.is_cancelled();
    checks.extend(STARTUP_CHECKS.map(|name| Check::passed_if(name, has_started, "not finished")));

    if let Some(plugins) = health.backend.store.encryption_health()
        && !is_liveness
    {
        checks.push(Check { name: "kms-providers", failure: plugins.err() });
    }
    // Not part of readiness: a server must stay in service for the deletes that free space.
    if endpoint == "healthz" {
        let failure = if let Space::Exhausted(why) = health.backend.store.space() { Some(why) } else { None };
        checks.push(Check { name: "storage-space", failure });

        // Upstream's name for the store's check is `etcd`. This one tells a failed disk from a lost quorum.
        let has_disk_failed = matches!(store_error, Some(StoreError::Stopped(_) | StoreError::Disk(_)));
        checks.push(Check::passed_if("storage-disk", !has_disk_failed, "the embedded store cannot write"));
    }
    if endpoint == "readyz" {
        let lag = if store.is_none() { cache_lag(health).await } else { None };
        checks.push(Check { name: "etcd-readiness", failure: store });
        checks.push(Check { name: "informer-sync", failure: lag });
        let is_stopping = health.lifecycle.shutdown.is_cancelled();
        checks.push(Check::passed_if("shutdown", !is_stopping, "the server is stopping"));
    }

    for check in &checks {
        Component::ApiServer.record_health_check(endpoint, check.name, check.failure.is_none());
    }
    checks
}

/// Runs the checks of all endpoints, for their metrics.
pub async fn run_all(health: &HealthChecks) {
    for endpoint in ["healthz", "livez", "readyz"] {
        run_checks(health, endpoint).await;
    }
}

/// Serves a health check. `segments` are those of the path.
pub async fn serve(health: &HealthChecks, call: &Call, segments: &[&str]) -> Response<Body> {
    let endpoint = segments[0];
    let checks = run_checks(health, endpoint).await;
    if segments.len() > 1 {
        return single_check_response(&checks, &segments[1..].join("/"));
    }

    let excluded: Vec<&str> = call.query.all("exclude").collect();
    let mut text = String::new();
    let mut failed = false;
    for check in &checks {
        let line = match &check.failure {
            _ if excluded.contains(&check.name) => format!("[+]{} excluded: ok\n", check.name),
            None => format!("[+]{} ok\n", check.name),
            Some(why) => {
                failed = true;
                format!("[-]{} failed: {why}\n", check.name)
            }
        };
        text.push_str(&line);
    }

    if failed {
        text.push_str(&format!("{endpoint} check failed\n"));
        return encode::text_response(StatusCode::INTERNAL_SERVER_ERROR, text);
    }
    if call.query.get("verbose").is_none() {
        return encode::text_response(StatusCode::OK, "ok");
    }

    append_warnings(health, &mut text);
    text.push_str(&format!("{endpoint} check passed\n"));
    encode::text_response(StatusCode::OK, text)
}

fn single_check_response(checks: &[Check], name: &str) -> Response<Body> {
    let Some(check) = checks.iter().find(|check| check.name == name) else {
        return encode::text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    match &check.failure {
        None => encode::text_response(StatusCode::OK, "ok"),
        Some(why) => {
            encode::text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {why}"))
        }
    }
}

fn append_warnings(health: &HealthChecks, text: &mut String) {
    // Not a failure: all servers share the object, and one must stay in service to delete it.
    let unreadable = health.cache.unreadable_count();
    if unreadable > 0 {
        text.push_str(&format!("warn: unreadable stored objects: {unreadable}; the server log names them\n"));
    }

    match health.backend.store.space() {
        Space::Ample => {}
        Space::Low(why) => text.push_str(&format!("warn: the store is nearly full: {why}\n")),
        Space::Exhausted(why) => text.push_str(&format!("warn: the store is full: {why}\n")),
    }
}
