//! Bootstrap objects: the system namespaces, the default roles and priority classes, and the `kubernetes` and DNS
//! Services.
//!
//! They are written through the loopback client. Nodes and pods cannot work without the namespaces and Services, so
//! those are recreated when deleted; roles and priority classes are restored at the next start.

use std::net::IpAddr;
use std::sync::Arc;

use api_client::path::escape;
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::value_ext::ValueExt;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::task::{JoinError, JoinSet};
use transport::retry::Backoff;

use crate::proxy::aggregation;
use crate::registry::allocation;
use crate::server::config::Config;
use crate::server::dns_service;
use crate::storage::keys;
use crate::storage::loopback::{ControllerContext, json_request};
use crate::storage::watch::{Cache, ResourceCache, Selection};
use crate::types::Gate;
use crate::types::error::StartError;

/// Backoff after a bootstrap object could not be written.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);
/// The namespace of the Leases that elect the node which announces a load balancer address. The node network identity
/// may write these Leases and nothing else.
const LOAD_BALANCER_NAMESPACE: &str = "skiff-load-balancers";
/// Objects that are created concurrently, so that they share the store's commits.
const MAX_CONCURRENT_WRITES: usize = 32;
/// Each attempt has waited some seconds for the watch cache.
const MAX_LAGGING_RETRIES: usize = 20;

/// Writes the objects that must exist.
#[derive(Clone)]
pub(crate) struct Bootstrap {
    pub context: ControllerContext,
    /// Supplies the bootstrap roles and priority classes.
    pub gate: Arc<dyn Gate>,
}

/// Creates or updates the bootstrap objects, then starts tasks that restore the essential ones.
pub(crate) async fn run(
    bootstrap: &Bootstrap,
    config: &Config,
    service_cidr: Value,
) -> Result<(), StartError> {
    // These come first: the other objects need their namespaces, and Services need a range for their addresses.
    let namespaces = system_namespaces(config);
    ensure_all(bootstrap, namespaces.iter().chain([&service_cidr]).cloned().collect()).await?;

    let mut essential = kubernetes_service_objects(config);
    essential.push(service_cidr);
    essential.extend(prepare_dns_service(bootstrap, config).await);

    let mut objects = bootstrap.gate.bootstrap_objects();
    objects.extend(aggregation::local::built_in(&bootstrap.context.cache.catalog()));
    objects.extend(essential.clone());
    // Deleting the namespace also deletes its roles and bindings.
    essential
        .extend(objects.iter().filter(|object| meta::namespace(object) == LOAD_BALANCER_NAMESPACE).cloned());
    ensure_all(bootstrap, objects).await?;

    for object in namespaces.into_iter().chain(essential) {
        let (_, cache) = resolve_kind(&bootstrap.context.cache, &object)?;
        let restoring = restore_when_deleted(bootstrap.clone(), cache, object);
        bootstrap.context.lifecycle.spawn_until_shutdown(restoring);
    }
    Ok(())
}

fn system_namespaces(config: &Config) -> [Value; 5] {
    ["default", "kube-system", "kube-public", "kube-node-lease", LOAD_BALANCER_NAMESPACE].map(|name| {
        let mut namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        if name == "kube-system" && !config.new_cluster_annotations.is_empty() {
            namespace["metadata"]["annotations"] = json!(config.new_cluster_annotations);
        }
        namespace
    })
}

/// Deletes the built-in DNS Service if it is obsolete, and returns the one to maintain.
async fn prepare_dns_service(bootstrap: &Bootstrap, config: &Config) -> Option<Value> {
    use dns_service::{NAME, NAMESPACE};
    if config.dns_addresses.is_empty() {
        return None;
    }

    let cache = &bootstrap.context.cache;
    let services = cached_values(cache, "", "services", "");
    let slices = cached_values(cache, "discovery.k8s.io", "endpointslices", NAMESPACE);
    let services: Vec<&Value> = services.iter().map(Arc::as_ref).collect();
    let slices: Vec<&Value> = slices.iter().map(Arc::as_ref).collect();
    let plan = dns_service::plan(config, &services, &slices);

    if plan.delete {
        let request =
            json_request("DELETE", &format!("/api/v1/namespaces/{NAMESPACE}/services/{NAME}"), &json!({}));
        // A webhook can block it, and removing that takes a running server.
        if let Err(error) = bootstrap.context.client.request::<Value>(request).await {
            tracing::error!(%error, "failed to delete the obsolete Service {NAMESPACE}/{NAME}; delete it by hand");
        } else if let Err(error) = cache.catch_up().await {
            tracing::warn!(%error, "the watch cache did not catch up after the DNS Service was deleted");
        }
    }
    plan.wanted
}

fn cached_values(cache: &Cache, group: &str, plural: &str, namespace: &str) -> Vec<Arc<Value>> {
    let Some(objects) = cache.by_name(group, plural) else { return Vec::new() };
    objects.list(&Selection::all(namespace)).iter().filter_map(|object| object.shared_value()).collect()
}

pub(crate) fn resolve_kind(
    cache: &Cache,
    desired: &Value,
) -> Result<(Arc<Resource>, Arc<ResourceCache>), StartError> {
    let catalog = cache.catalog();
    if let Some(resource) = catalog.of_kind(meta::api_version(desired), meta::kind(desired))
        && let Some(objects) = cache.resource(resource)
    {
        return Ok((resource.clone(), objects));
    }
    Err(StartError::Bootstrap { what: describe(desired), error: "the kind is not served".to_owned() })
}

fn describe(object: &Value) -> String {
    format!("{} {}", meta::kind(object), meta::name(object))
}

/// Recreates an object whenever it is deleted.
async fn restore_when_deleted(bootstrap: Bootstrap, cache: Arc<ResourceCache>, desired: Value) {
    let key = keys::key(meta::namespace(&desired), meta::name(&desired));
    let selection = Selection::one(meta::namespace(&desired), meta::name(&desired));
    let mut backoff = RETRY_BACKOFF;

    loop {
        // Any later change wakes the wait below.
        let (_, mut changes) = cache.list_and_subscribe(&selection);
        if cache.get(&key).is_some() {
            changes.wait().await;
        } else if let Err(error) = ensure(&bootstrap, &desired).await {
            tracing::warn!(%error, "failed to recreate a deleted bootstrap object; retrying");
            backoff.wait().await;
        } else if let Err(error) = bootstrap.context.cache.catch_up().await {
            tracing::warn!(%error, "the watch cache did not catch up after a bootstrap object was recreated");
        }
    }
}

async fn ensure_all(bootstrap: &Bootstrap, objects: Vec<Value>) -> Result<(), StartError> {
    let panicked = |error: JoinError| StartError::Bootstrap {
        what: "a bootstrap object".to_owned(),
        error: error.to_string(),
    };

    let mut running = JoinSet::new();
    for object in objects {
        if running.len() >= MAX_CONCURRENT_WRITES
            && let Some(result) = running.join_next().await
        {
            result.map_err(panicked)??;
        }
        running.spawn(ensure_at_start(bootstrap.clone(), object));
    }

    while let Some(result) = running.join_next().await {
        result.map_err(panicked)??;
    }
    Ok(())
}

/// An unreadable object, a webhook or a policy can block a write, and removing it takes a running server. In that case the start
/// goes on and the write is retried.
async fn ensure_at_start(bootstrap: Bootstrap, desired: Value) -> Result<(), StartError> {
    let mut result = ensure(&bootstrap, &desired).await;
    let cache = &bootstrap.context.cache;

    // On a slow machine, a write times out if it needs a watch cache that is still behind the store.
    for _ in 0..MAX_LAGGING_RETRIES {
        if !matches!(result, Err(StartError::CacheBehind { .. })) {
            break;
        }
        result = ensure(&bootstrap, &desired).await;
    }
    if result.is_ok() || (cache.unreadable_count() == 0 && !has_dynamic_admission(cache)) {
        return result;
    }
    bootstrap.context.lifecycle.clone().spawn_until_shutdown(async move {
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = ensure(&bootstrap, &desired).await {
            tracing::error!(%error, "failed to write a bootstrap object; retrying");
            backoff.wait().await;
        }
    });
    Ok(())
}

fn has_dynamic_admission(cache: &Cache) -> bool {
    let plurals = [
        "mutatingwebhookconfigurations",
        "validatingwebhookconfigurations",
        "mutatingadmissionpolicies",
        "validatingadmissionpolicies",
    ];
    let mut caches =
        plurals.iter().filter_map(|plural| cache.by_name("admissionregistration.k8s.io", plural));
    caches.any(|cache| !cache.list(&Selection::all("")).is_empty())
}

/// Creates or updates one object.
pub(crate) async fn ensure(bootstrap: &Bootstrap, desired: &Value) -> Result<(), StartError> {
    create_or_update(bootstrap, desired).await?;
    if meta::kind(desired) == "ServiceCIDR" {
        allocation::declare_ready(&bootstrap.context, desired).await?;
    }
    Ok(())
}

async fn create_or_update(bootstrap: &Bootstrap, desired: &Value) -> Result<(), StartError> {
    let (resource, cache) = resolve_kind(&bootstrap.context.cache, desired)?;
    let collection = collection_path(&resource, meta::namespace(desired));
    let path = format!("{collection}/{}", escape(meta::name(desired)));
    let key = keys::key(meta::namespace(desired), meta::name(desired));

    let existing = cache.get(&key).and_then(|found| found.shared_value());
    let request = match existing {
        None => json_request("POST", &collection, desired),
        Some(existing) => {
            let reconciled = reconcile(desired, &existing);
            match reconciled.or_else(|| bootstrap.gate.reconcile(desired, &existing)) {
                Some(updated) => json_request("PUT", &path, &updated),
                None => return Ok(()),
            }
        }
    };
    let Err(error) = bootstrap.context.client.request::<Value>(request).await else { return Ok(()) };

    // Another server created it first.
    let taken = [StatusCode::CONFLICT, StatusCode::UNPROCESSABLE_ENTITY].map(|code| code.as_u16());
    if matches!(&error, kube::Error::Api(status) if taken.contains(&status.code))
        && bootstrap.context.client.request::<Value>(json_request("GET", &path, &Value::Null)).await.is_ok()
    {
        return Ok(());
    }
    Err(StartError::of_request(describe(desired), &error))
}

fn collection_path(resource: &Resource, namespace: &str) -> String {
    let root = if resource.group.is_empty() {
        format!("/api/{}", resource.version)
    } else {
        format!("/apis/{}/{}", resource.group, resource.version)
    };
    if resource.namespaced() {
        format!("{root}/namespaces/{namespace}/{}", resource.plural)
    } else {
        format!("{root}/{}", resource.plural)
    }
}

/// Updates the server addresses in endpoints, and adds a second family to the default ServiceCIDR.
fn reconcile(desired: &Value, existing: &Value) -> Option<Value> {
    let field = match meta::kind(desired) {
        "ServiceCIDR" => return add_secondary_range(desired, existing),
        "Endpoints" => "subsets",
        "EndpointSlice" => "endpoints",
        _ => return None,
    };

    let mut updated = existing.clone();
    updated[field] = desired[field].clone();
    if let Some(ports) = desired.get("ports") {
        updated["ports"] = ports.clone();
    }
    (updated != *existing).then_some(updated)
}

fn add_secondary_range(desired: &Value, existing: &Value) -> Option<Value> {
    let ranges = desired.array_at("/spec/cidrs");
    if ranges.len() != 2 || existing.array_at("/spec/cidrs") != &ranges[..1] {
        return None;
    }

    let mut updated = existing.clone();
    updated["spec"]["cidrs"] = ranges.into();
    Some(updated)
}

/// The `kubernetes` Service and, without a shared store, its endpoints.
fn kubernetes_service_objects(config: &Config) -> Vec<Value> {
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    let mut objects = vec![json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
        "spec": {
            "type": "ClusterIP", "clusterIP": config.service_cidr.nth(1).map(|address| address.to_string()),
            "ipFamilyPolicy": "SingleStack",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": config.port}],
        },
    })];

    // Endpoints may not be loopback addresses, and one of them would lead a pod to itself.
    if is_reachable_from_pods(config.advertise_address) && !config.shared_store {
        objects.extend(kubernetes_endpoints(&[config.advertise_address], config.port));
    }
    objects
}

/// The Endpoints and EndpointSlice of the `kubernetes` Service. `addresses` is not empty.
pub(crate) fn kubernetes_endpoints(addresses: &[IpAddr], port: u16) -> [Value; 2] {
    let family = if addresses.iter().all(IpAddr::is_ipv4) { "IPv4" } else { "IPv6" };
    let ips: Vec<Value> = addresses.iter().map(|address| json!({"ip": address.to_string()})).collect();
    let ready = |address: &IpAddr| json!({"addresses": [address.to_string()], "conditions": {"ready": true}});
    let listed: Vec<Value> = addresses.iter().map(ready).collect();
    let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);

    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {
            "name": "kubernetes", "namespace": "default",
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": [{"addresses": ips, "ports": ports}],
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "name": "kubernetes", "namespace": "default",
            "labels": {"kubernetes.io/service-name": "kubernetes"},
        },
        "addressType": family,
        "endpoints": listed,
        "ports": ports,
    });
    [endpoints, slice]
}

/// Whether pods can reach a server at this address.
pub(crate) fn is_reachable_from_pods(address: IpAddr) -> bool {
    !address.is_loopback() && !address.is_unspecified()
}
