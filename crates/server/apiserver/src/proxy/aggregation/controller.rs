//! The APIService controller: registers the group versions of CRDs, and maintains the `Available` condition of all
//! APIServices.
//!
//! Every API server runs it, since each has its own route to the backends; unchanged status is not rewritten. A backend
//! is probed when its APIService, Service or endpoints change, and periodically, because no event signals that it
//! stopped responding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::rfc3339;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::retry::Backoff;

use super::availability::{self, Availability};
use super::client::BackendClient;
use super::documents;
use super::index::ApiServiceIndex;
use super::local::{self, GROUP, PLURAL};
use super::remote::{BackendDiscovery, RemoteApiService};
use crate::egress::service::SERVICE_NAME;
use crate::storage::loopback::{self, ControllerContext};
use crate::storage::watch::{CachedObject, ResourceCache, Selection};
use crate::types::metrics::UNAVAILABLE_API_SERVICES;

const PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
/// How often an available backend is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// As upstream, a backend is available if any of this many requests succeeds.
const PROBE_ATTEMPTS: usize = 5;
/// Backoff after a failed probe or write.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), PROBE_INTERVAL);

/// Reconciles APIServices until cancelled.
pub async fn run(context: ControllerContext, index: Arc<ApiServiceIndex>, backends: Arc<BackendClient>) {
    let cache = |group, plural| context.cache.by_name(group, plural);
    let Some(api_services) = cache(GROUP, PLURAL) else { return };
    let Some(crds) = cache("apiextensions.k8s.io", "customresourcedefinitions") else { return };
    let Some(services) = cache("", "services") else { return };
    let Some(slices) = cache("discovery.k8s.io", "endpointslices") else { return };

    let prober =
        AvailabilityProber { context, index, backends, api_services: api_services.clone(), services, slices };
    let known = BTreeMap::new();
    let probes = BTreeMap::new();
    let tasks = JoinSet::new();
    Controller { prober, api_services, crds, known, probes, tasks }.run().await;
}

struct Controller {
    prober: AvailabilityProber,
    api_services: Arc<ResourceCache>,
    crds: Arc<ResourceCache>,
    /// The APIServices as last observed, by name.
    known: BTreeMap<String, ObservedApiService>,
    /// The running probes, by APIService name.
    probes: BTreeMap<String, (Arc<RemoteApiService>, DropGuard)>,
    tasks: JoinSet<Option<()>>,
}

/// The relevant state of an APIService.
struct ObservedApiService {
    revision: u64,
    managed: bool,
    /// Whether a managed APIService has the desired spec.
    has_desired_spec: bool,
    /// Whether it is local and lacks the `Available` condition.
    lacks_condition: bool,
}

#[derive(PartialEq)]
enum WriteOutcome {
    /// Written, or there was nothing to write.
    Done,
    /// The APIService was changed or deleted meanwhile, which calls for another pass.
    Conflict,
}

impl Controller {
    async fn run(&mut self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let (_, mut crd_changes) = self.crds.list_and_subscribe(&Selection::all(""));
            let (all, mut changes) = self.api_services.list_and_subscribe(&Selection::all(""));
            self.observe(&all);
            self.sync_probes();

            match self.reconcile_local().await {
                // Wait until the cache has the writes before reconciling again.
                Ok(true) => {
                    if let Err(error) = self.prober.context.cache.catch_up().await {
                        tracing::warn!(%error, "the watch cache did not catch up after an APIService was written");
                    }
                }
                Ok(false) => tokio::select! {
                    () = changes.wait() => {}
                    () = crd_changes.wait() => {}
                },
                Err(error) => {
                    tracing::warn!(%error, "failed to write an APIService; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    fn observe(&mut self, all: &[Arc<CachedObject>]) {
        let mut before = std::mem::take(&mut self.known);
        for object in all {
            let known = before.remove(object.name()).filter(|known| known.revision == object.revision);
            if let Some(observed) = known.or_else(|| ObservedApiService::of(object)) {
                self.known.insert(object.name().to_owned(), observed);
            }
        }
    }

    /// Runs one probe task for the current spec of each remote APIService.
    fn sync_probes(&mut self) {
        while self.tasks.try_join_next().is_some() {}

        let remotes = self.prober.index.all();
        // A recreated APIService starts without earlier results.
        let still_exists = |probed: &RemoteApiService| {
            remotes.iter().any(|remote| remote.uid == probed.uid && remote.spec == probed.spec)
        };
        self.probes.retain(|_, (probed, _)| still_exists(probed));

        for remote in remotes {
            if self.probes.contains_key(&*remote.name) {
                continue;
            }
            let cancellation = CancellationToken::new();
            let guard = cancellation.clone().drop_guard();
            self.probes.insert(remote.name.to_string(), (remote.clone(), guard));
            self.tasks.spawn_boxed(
                cancellation.run_until_cancelled_owned(self.prober.clone().probe_forever(remote)),
            );
        }
    }

    /// Reconciles the local APIServices. Returns whether anything was written.
    async fn reconcile_local(&self) -> Result<bool, kube::Error> {
        // A write that is refused does not hold up the others.
        let mut writes = Vec::new();
        let desired = local::crd_group_versions(&self.prober.context.cache.catalog());
        for (name, (group, version)) in &desired {
            let api_service = || local::crd_api_service(group, version);
            let sent = match self.known.get(name) {
                None if self.api_services.get(name).is_some_and(|found| found.shared_value().is_none()) => {
                    continue;
                }
                None => self.prober.send("POST", PATH, &api_service()).await,
                Some(known) if known.managed && !known.has_desired_spec => {
                    self.prober.replace_spec(name, api_service()).await
                }
                Some(_) => continue,
            };
            writes.push(sent.map(drop));
        }

        for (name, known) in &self.known {
            if known.managed && !desired.contains_key(name) {
                let options = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
                writes.push(self.prober.send("DELETE", &format!("{PATH}/{name}"), &options).await.map(drop));
            } else if known.lacks_condition {
                writes.push(self.prober.update_condition(name, Availability::local()).await.map(drop));
            }
        }

        let has_written = !writes.is_empty();
        for result in writes {
            result?;
        }
        Ok(has_written)
    }
}

impl ObservedApiService {
    fn of(object: &CachedObject) -> Option<ObservedApiService> {
        let value = object.shared_value()?;
        let spec = &value["spec"];
        let is_local = !value["spec"]["service"].is_object();
        let desired = local::crd_api_service(spec.str_field("group"), spec.str_field("version"));
        Some(ObservedApiService {
            revision: object.revision,
            managed: meta::label(&value, local::AUTOMANAGED_LABEL) == Some(local::ALWAYS),
            has_desired_spec: *spec == desired["spec"],
            lacks_condition: is_local && Availability::local().updated_conditions(&value, "").is_some(),
        })
    }
}

/// The availability that follows from the Service and its EndpointSlices alone.
fn service_availability(
    spec: &Value,
    service: &[Arc<CachedObject>],
    slices: &[Arc<CachedObject>],
) -> Option<Availability> {
    let service = service.first().and_then(|service| service.value());
    let slices: Vec<Arc<Value>> = slices.iter().filter_map(|slice| slice.value()).collect();
    availability::of_service(spec, service.as_deref(), slices.iter().map(|slice| &**slice))
}

/// Probes aggregated API servers and records the result in their APIServices.
#[derive(Clone)]
struct AvailabilityProber {
    context: ControllerContext,
    index: Arc<ApiServiceIndex>,
    backends: Arc<BackendClient>,
    api_services: Arc<ResourceCache>,
    services: Arc<ResourceCache>,
    slices: Arc<ResourceCache>,
}

impl AvailabilityProber {
    /// Probes one backend until cancelled.
    async fn probe_forever(self, remote: Arc<RemoteApiService>) {
        let namespace = remote.spec.str_at("/service/namespace");
        let name = remote.spec.str_at("/service/name");
        let service = Selection::one(namespace, name);
        let slices =
            Selection::parse(self.slices.resource(), namespace, &format!("{SERVICE_NAME}={name}"), "");
        // A Service without a name has no EndpointSlices either.
        let slices = slices.unwrap_or_else(|_| service.clone());

        let mut backoff = RETRY_BACKOFF;
        loop {
            let (found, mut service_changes) = self.services.list_and_subscribe(&service);
            let (slices, mut slice_changes) = self.slices.list_and_subscribe(&slices);
            let verdict = match service_availability(&remote.spec, &found, &slices) {
                Some(verdict) => {
                    self.mark_discovery_stale(&remote);
                    verdict
                }
                None => Availability::from_probe(self.probe(&remote).await),
            };

            if verdict.available {
                backoff.reset();
            }
            let mut wait = if verdict.available { PROBE_INTERVAL } else { backoff.next_delay() };
            match self.update_condition(&remote.name, verdict).await {
                Ok(WriteOutcome::Done) => {}
                Ok(WriteOutcome::Conflict) => wait = RETRY_BACKOFF.delay(0),
                Err(error) => {
                    tracing::warn!(name = &*remote.name, %error, "failed to update the Available condition of an APIService");
                }
            }

            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = service_changes.wait() => backoff.reset(),
                () = slice_changes.wait() => backoff.reset(),
            }
        }
    }

    /// Fetches and records a backend's discovery documents.
    async fn probe(&self, remote: &RemoteApiService) -> anyhow::Result<()> {
        let path = remote.path();
        let mut response = remote.get(&self.backends, &path).await;
        if response.is_err() {
            // All at once, so that they open new connections, which go to other replicas.
            let retries = (1..PROBE_ATTEMPTS).map(|_| Box::pin(remote.get(&self.backends, &path)));
            if let Ok((list, _)) = futures::future::select_ok(retries).await {
                response = Ok(list);
            }
        }

        let Ok(list) = response else {
            self.mark_discovery_stale(remote);
            return response.map(drop);
        };
        // A backend with an invalid document is still available.
        self.record_discovery(remote, documents::fetch_all(&self.backends, remote, list).await);
        Ok(())
    }

    fn mark_discovery_stale(&self, remote: &RemoteApiService) {
        self.record_discovery(remote, BackendDiscovery { stale: true, ..remote.discovery_state() });
    }

    fn record_discovery(&self, remote: &RemoteApiService, discovery_state: BackendDiscovery) {
        if remote.set_discovery_state(discovery_state) {
            self.index.invalidate_discovery();
        }
    }

    /// Updates the `Available` condition if needed.
    async fn update_condition(&self, name: &str, verdict: Availability) -> Result<WriteOutcome, kube::Error> {
        let now = rfc3339(self.context.clock.now());
        let Some(found) = self.api_services.get(name).and_then(|found| found.value()) else {
            return Ok(WriteOutcome::Done);
        };
        let Some(conditions) = verdict.updated_conditions(&found, &now) else {
            return Ok(WriteOutcome::Done);
        };
        let was_available = availability::is_available(&found);

        let mut found = Arc::unwrap_or_clone(found);
        found["status"]["conditions"] = conditions;
        tracing::info!(
            name,
            available = verdict.available,
            verdict.reason,
            verdict.message,
            "the availability of an APIService changed"
        );
        let outcome = self.send("PUT", &format!("{PATH}/{name}/status"), &found).await?;

        if !verdict.available {
            let became_unavailable = was_available && outcome == WriteOutcome::Done;
            UNAVAILABLE_API_SERVICES.with([name, verdict.reason]).add(became_unavailable.into());
        }
        Ok(outcome)
    }

    async fn replace_spec(&self, name: &str, api_service: Value) -> Result<WriteOutcome, kube::Error> {
        let Some(found) = self.api_services.get(name).and_then(|found| found.value()) else {
            return Ok(WriteOutcome::Done);
        };
        let mut found = Arc::unwrap_or_clone(found);
        found["spec"] = api_service["spec"].clone();
        self.send("PUT", &format!("{PATH}/{name}"), &found).await
    }

    async fn send(&self, method: &str, path: &str, object: &Value) -> Result<WriteOutcome, kube::Error> {
        match self.context.client.request::<Value>(loopback::json_request(method, path, object)).await {
            Ok(_) => Ok(WriteOutcome::Done),
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(WriteOutcome::Conflict),
            Err(error) => Err(error),
        }
    }
}
