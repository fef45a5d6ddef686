//! The resource quota controller: computes usage, which starts a quota's enforcement and releases the usage of deleted
//! objects.
//!
//! Reads ResourceQuotas, pods, Services, PVCs, ResourceClaims and the metadata of all other kinds. Status writes are
//! conditional. The API server charges a new object to the same status in the same transaction, so a concurrent charge
//! fails the write and an earlier one is included in the count. Triggered by new quotas, and by objects that are
//! created, deleted, finish or shrink. Such a change recounts only the resources that its kind counts toward.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::controller::Next;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::quantity::{Notation, Quantity};
use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kube::api::{ListParams, PostParams};
use parking_lot::Mutex;
use pod_rules::amounts::{self, Amounts};
use pod_rules::partial::PartialPod;
use pod_rules::quota::{self, Evaluator, ExtendedResources, Quota};
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use crate::Informers;
use crate::framework::resources::{Resources, WatchedKind};
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{api_errors, batching, live};

/// The number of concurrent reconciles.
const WORKERS: usize = 5;
/// How long to wait for a cache to show a charged object before listing live.
const CACHE_TIMEOUT: Duration = Duration::from_millis(50);
/// Changes within this time cause one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The same for new objects. Admission has charged nearly all of them, so counting them is not urgent.
const CREATION_DEBOUNCE: Duration = Duration::from_secs(1);
/// Counting a pod costs about as much as reading this many.
const COST_PER_POD: usize = 5;
/// The retry delay after a conflict with a concurrent charge.
const CONFLICT_RETRY: Duration = Duration::from_millis(200);
/// A revision that every cache has reached.
const ANY_REVISION: u64 = 0;

/// What a quota's next reconcile counts.
#[derive(Default)]
struct Recount {
    /// The resources whose objects have changed.
    changed: BTreeSet<String>,
    /// When all resources are due; `None` if they are now, as after a reconcile that failed.
    all_due: Option<Instant>,
}

type Recounts = Arc<Mutex<BTreeMap<ObjectKey, Recount>>>;

#[derive(Clone)]
struct Controller {
    context: Context,
    pods: Informer<PartialPod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    resource_claims: Informer<ResourceClaim>,
    device_classes: Informer<DeviceClass>,
    resources: Resources,
    resync: Duration,
    queue: WorkQueue<ObjectKey>,
    recounts: Recounts,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, resources: &Resources, tuning: &Tuning) {
    let queue = WorkQueue::with_max_backoff(tuning.quota_resync);
    let recounts = Recounts::default();
    let quotas = informers.resource_quotas.clone();
    register_handlers(
        QuotaWaker { queue: queue.clone(), quotas, recounts: recounts.clone() },
        informers,
        resources,
    );

    let controller = Controller {
        context: context.clone(),
        pods: informers.pods.clone(),
        services: informers.services.clone(),
        claims: informers.persistent_volume_claims.clone(),
        resource_claims: informers.resource_claims.clone(),
        device_classes: informers.device_classes.clone(),
        resources: resources.clone(),
        resync: tuning.quota_resync,
        queue: queue.clone(),
        recounts,
    };

    let caches: [&dyn Cache; 5] = [
        &informers.resource_quotas,
        &informers.pods,
        &informers.services,
        &informers.persistent_volume_claims,
        resources,
    ];
    let workers = Workers { name: "resource-quota", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn register_handlers(waker: QuotaWaker, informers: &Informers, resources: &Resources) {
    let on_quota = waker.clone();
    informers.resource_quotas.on_change(move |change| {
        let spec_changed = change.old.map(|old| &old.spec) != change.new.map(|new| &new.spec);
        if let Some(quota) = change.new
            && (spec_changed || plan::is_new(quota))
        {
            on_quota.queue_recount(quota, plan::limited_resources(quota).cloned().collect(), Duration::ZERO);
        }
    });

    let on_pod = waker.clone();
    informers.pods.on_change(move |change| {
        if plan::may_change_usage(change.old.map(|old| &**old), change.new.map(|new| &**new)) {
            on_pod.wake(
                change.latest().metadata.namespace.as_deref(),
                debounce_for(&change),
                &Evaluator::Pod,
            );
        }
    });
    waker.clone().wake_on_change(&informers.services, Evaluator::Service);
    waker.clone().wake_on_change(&informers.persistent_volume_claims, Evaluator::Claim);

    let on_claim = waker.clone();
    informers.resource_claims.on_change(move |change| {
        if change.old.is_none() || change.new.is_none() {
            let namespace = change.latest().metadata.namespace.as_deref();
            on_claim.wake(namespace, debounce_for(&change), &Evaluator::ResourceClaim);
        }
    });

    let on_class = waker.clone();
    informers.device_classes.on_change(move |_| {
        for quota in on_class.quotas.list() {
            on_class.wake_if_limiting(&quota, DEBOUNCE, &Evaluator::ResourceClaim);
        }
    });

    resources.on_kind(move |watched| {
        let Some(kind @ Evaluator::Other(..)) = evaluator_for(watched) else { return };
        // A quota may be older than the CRD that it limits, and admits no object until it has been counted.
        for quota in waker.quotas.list() {
            waker.wake_if_limiting(&quota, DEBOUNCE, &kind);
        }

        let waker = waker.clone();
        watched.objects.on_change(Box::new(move |change| {
            if change.old.is_none() || change.new.is_none() {
                let namespace = change.latest().metadata().namespace.as_deref();
                waker.wake(namespace, debounce_for(&change), &kind);
            }
        }));
    });
}

/// How long after a change its quotas are counted.
///
/// Upstream ignores new objects. But one that is admitted before a quota's first count and stored after it is in neither
/// the count nor a charge, and would be missing until the next resync.
fn debounce_for<K: ?Sized>(change: &Change<'_, K>) -> Duration {
    if change.old.is_none() { CREATION_DEBOUNCE } else { DEBOUNCE }
}

/// Queues the quotas that a change concerns.
#[derive(Clone)]
struct QuotaWaker {
    queue: WorkQueue<ObjectKey>,
    quotas: Informer<ResourceQuota>,
    recounts: Recounts,
}

impl QuotaWaker {
    /// Queues the quotas of a namespace in which an object was created, changed or deleted.
    fn wake_on_change<K: Object>(self, objects: &Informer<K>, kind: Evaluator) {
        objects.on_change(move |change| {
            self.wake(change.latest().meta().namespace.as_deref(), debounce_for(&change), &kind);
        });
    }

    /// Queues the quotas of a namespace that limit a kind.
    fn wake(&self, namespace: Option<&str>, delay: Duration, kind: &Evaluator) {
        let Some(namespace) = namespace else { return };
        for quota in self.quotas.in_namespace(namespace) {
            self.wake_if_limiting(&quota, delay, kind);
        }
    }

    fn wake_if_limiting(&self, quota: &ResourceQuota, delay: Duration, kind: &Evaluator) {
        let names: Vec<String> =
            plan::limited_resources(quota).filter(|name| kind.counts_toward(name)).cloned().collect();
        if !names.is_empty() {
            self.queue_recount(quota, names, delay);
        }
    }

    fn queue_recount(&self, quota: &ResourceQuota, names: Vec<String>, delay: Duration) {
        let key = ObjectKey::of(quota);
        self.recounts.lock().entry(key.clone()).or_default().changed.extend(names);
        self.queue.add_after(key, delay);
    }
}

/// The result of counting a namespace.
#[derive(Default)]
struct Usage {
    amounts: Amounts,
    /// When it will drop without an event.
    drops_after: Option<Duration>,
    /// Why a kind could not be counted.
    failure: Option<kube::Error>,
}

fn evaluator_for(watched: &WatchedKind) -> Option<Evaluator> {
    if !watched.kind.namespaced {
        return None;
    }
    Evaluator::of(&watched.kind.api.group, &watched.kind.api.plural)
}

/// An object as JSON, which the quota rules read.
fn object_to_json(object: &impl Serialize) -> kube::Result<Value> {
    let text = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    serde_json::from_slice(&text).map_err(kube::Error::SerdeError)
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let api: Api<ResourceQuota> = Api::namespaced(self.context.client.clone(), &key.namespace);
        batching::pace(&self.queue, key, COST_PER_POD * self.pods.count_in(&key.namespace));
        let recount = self.recounts.lock().remove(key).unwrap_or_default();

        // Read live: the count must include everything that was charged up to this revision.
        let Some(quota) = live::get(&api, &key.name).await? else { return Ok(Next::Done) };
        let revision =
            quota.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);

        let parsed = Quota::of(&object_to_json(&quota)?);
        let mut to_count = parsed.clone();
        let all_due = match recount.all_due {
            Some(due) if due > Instant::now() && !plan::is_new(&quota) => {
                to_count.wanted.retain(|name, _| recount.changed.contains(name));
                due
            }
            _ => Instant::now() + self.resync,
        };
        let usage = self.confirmed_usage(&key.namespace, to_count, revision).await?;

        if let Some(status) = plan::updated_status(&parsed, usage.amounts) {
            let changed = ResourceQuota { status: Some(status), ..quota };
            match api.replace_status(&key.name, &PostParams::default(), &changed).await {
                Ok(_) => {}
                Err(error) if api_errors::is_not_found(&error) => return Ok(Next::Done),
                Err(error) if api_errors::is_conflict(&error) => return Ok(Next::After(CONFLICT_RETRY)),
                Err(error) => return Err(error),
            }
        }

        if let Some(error) = usage.failure {
            return Err(error);
        }

        let now = Instant::now();
        let all_due = usage.drops_after.map_or(all_due, |delay| all_due.min(now + delay));
        self.recounts.lock().entry(key.clone()).or_default().all_due = Some(all_due);
        Ok(Next::After(all_due.saturating_duration_since(now)))
    }

    /// The namespace's usage. What differs from the quota's status includes all charges up to `revision`.
    ///
    /// A charge for one kind moves the quota's revision past the caches of all others, which then cannot show that they are
    /// current. They need not if they agree with the status: nothing is written, and the change that one lacks queues the quota again.
    async fn confirmed_usage(&self, namespace: &str, mut quota: Quota, revision: u64) -> kube::Result<Usage> {
        let now = self.context.clock.now();
        let are_pods_current = self.pods.revision() >= revision;
        let mut usage = self.count_usage(namespace, &quota, ANY_REVISION, now).await?;

        // Pods are too many to count twice.
        let is_current = |name: &str| {
            are_pods_current
                && Evaluator::Pod.counts_toward(name)
                && !Evaluator::ResourceClaim.counts_toward(name)
        };
        quota.wanted.retain(|name, _| usage.amounts.get(name) != quota.used.get(name) && !is_current(name));
        usage.amounts.retain(|name, _| !quota.wanted.contains_key(name));

        let confirmed = self.count_usage(namespace, &quota, revision, now).await?;
        usage.amounts.extend(confirmed.amounts);
        usage.failure = confirmed.failure;
        Ok(usage)
    }

    /// The namespace's usage, at least as fresh as `revision`.
    async fn count_usage(
        &self,
        namespace: &str,
        quota: &Quota,
        revision: u64,
        now: Timestamp,
    ) -> kube::Result<Usage> {
        let wants = |kind: &Evaluator| quota.wanted.keys().any(|name| kind.counts_toward(name));
        let mut usage = Usage::default();

        let mut pods = Vec::new();
        if wants(&Evaluator::Pod) {
            pods = self
                .list_as_json(&self.pods, namespace, revision, |pod| object_to_json(&pod.serializable()))
                .await?;
            let ends = pods.iter().filter_map(quota::stops_counting_at);
            let left = ends.filter_map(|at| Duration::try_from(at.duration_since(now)).ok());
            // A pod stops counting in the first whole second after that time.
            usage.drops_after = left.map(|left| left + Duration::from_secs(1)).min();
            usage.amounts.extend(quota.total_usage(&Evaluator::Pod, pods.iter(), now));
        }

        if wants(&Evaluator::Service) {
            let services = self.list_as_json(&self.services, namespace, revision, object_to_json).await?;
            usage.amounts.extend(quota.total_usage(&Evaluator::Service, services.iter(), now));
        }
        if wants(&Evaluator::Claim) {
            let claims = self.list_as_json(&self.claims, namespace, revision, object_to_json).await?;
            usage.amounts.extend(quota.total_usage(&Evaluator::Claim, claims.iter(), now));
        }

        // An API server may not serve ResourceClaims; the quota's other resources are counted all the same.
        if wants(&Evaluator::ResourceClaim) && self.resources.get("resourceclaims.resource.k8s.io").is_some()
        {
            let claims =
                self.list_as_json(&self.resource_claims, namespace, revision, object_to_json).await?;
            // Pods count toward extended resources too.
            amounts::add(&mut usage.amounts, &self.count_resource_claims(quota, &claims, &pods, now)?);
        }

        self.count_other_kinds(namespace, quota, revision, &mut usage).await;
        Ok(usage)
    }

    /// Adds the object counts of the kinds that have no evaluator of their own.
    async fn count_other_kinds(&self, namespace: &str, quota: &Quota, revision: u64, usage: &mut Usage) {
        for name in quota.wanted.keys() {
            let Some(watched) = self.resources.get(name.strip_prefix("count/").unwrap_or(name)) else {
                continue;
            };
            let Some(kind @ Evaluator::Other(..)) = evaluator_for(&watched) else { continue };
            if !kind.counts_toward(name) {
                continue;
            }

            let count = if quota.excludes(&kind) {
                Ok(0)
            } else {
                self.count_objects(&watched, namespace, revision).await
            };
            match count {
                Ok(count) => {
                    usage.amounts.insert(name.clone(), Quantity::from_units(count, Notation::DecimalSi));
                }
                // The quota's other resources are still enforced and released.
                Err(error) => usage.failure = Some(error),
            }
        }
    }

    fn count_resource_claims(
        &self,
        quota: &Quota,
        claims: &[Value],
        pods: &[Value],
        now: Timestamp,
    ) -> kube::Result<Amounts> {
        let mut total = quota.total_usage(&Evaluator::ResourceClaim, claims.iter(), now);
        if quota.excludes(&Evaluator::ResourceClaim) {
            return Ok(total);
        }

        let classes = self.device_classes.list();
        let classes: Vec<Value> =
            classes.iter().map(|class| object_to_json(&**class)).collect::<Result<_, _>>()?;
        let extended = ExtendedResources::new(&classes, pods, claims);
        for claim in claims {
            amounts::add(&mut total, &extended.usage(claim, now));
        }
        total.retain(|name, _| quota.wanted.contains_key(name));
        Ok(total)
    }

    /// A namespace's objects as JSON, at least as fresh as `revision`.
    async fn list_as_json<K>(
        &self,
        cache: &Informer<K>,
        namespace: &str,
        revision: u64,
        to_json: fn(&K) -> kube::Result<Value>,
    ) -> kube::Result<Vec<Value>>
    where
        K: Object + kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        if tokio::time::timeout(CACHE_TIMEOUT, cache.reached(revision)).await.is_ok() {
            return cache.in_namespace(namespace).iter().map(|object| to_json(object)).collect();
        }

        let api: Api<K> = Api::namespaced(self.context.client.clone(), namespace);
        api.list(&ListParams::default()).await?.items.iter().map(to_json).collect()
    }

    /// The number of a namespace's objects of a kind, at least as fresh as `revision`.
    async fn count_objects(
        &self,
        watched: &WatchedKind,
        namespace: &str,
        revision: u64,
    ) -> kube::Result<i64> {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        if tokio::time::timeout(CACHE_TIMEOUT, watched.objects.reached(revision)).await.is_ok() {
            return Ok(count(watched.objects.count(namespace)));
        }

        let api = watched.kind.metadata_api(&self.context.client, namespace);
        let page = api.list_metadata(&ListParams::default().limit(1)).await?;
        let is_complete = page.metadata.continue_.as_deref().is_none_or(str::is_empty);
        match page.metadata.remaining_item_count {
            Some(remaining) => Ok(count(page.items.len()) + remaining),
            None if is_complete => Ok(count(page.items.len())),
            // The field is optional.
            None => Ok(count(live::list_metadata(&api).await?.len())),
        }
    }
}
