//! The resource quota controller: computes usage, which starts a quota's enforcement and releases the usage of deleted
//! objects.
//!
//! Reads ResourceQuotas, pods, Services, PVCs, ResourceClaims and the metadata of all other kinds. Status writes are
//! conditional. The API server charges a new object to the same status in the same transaction, so a concurrent charge
//! fails the write and an earlier one is included in the count. Triggered by new quotas, and by objects that are
//! deleted, finish or shrink.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_machinery::quantity::{Notation, Quantity};
use component::api::Object;
use component::controller::Next;
use component::informer::Informer;
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::api::{ListParams, PostParams};
use pod_rules::amounts::Amounts;
use pod_rules::partial::PartialPod;
use pod_rules::quota::{self, Kind, Quota};
use serde::Serialize;
use serde_json::Value;

use crate::resources::{Resources, WatchedKind};
use crate::tuning::Tuning;
use crate::wiring::{self, Cache};
use crate::{Informers, api_errors, batching};

/// The number of concurrent reconciles.
const WORKERS: usize = 5;
/// How long to wait for a cache to show a charged object before listing live.
const CACHE_TIMEOUT: Duration = Duration::from_millis(50);
/// Changes within this time cause one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Counting a pod costs about as much as reading this many.
const COST_PER_POD: usize = 5;
/// The retry delay after a conflict with a concurrent charge.
const CONFLICT_RETRY: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Controller {
    context: Context,
    pods: Informer<PartialPod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    resource_claims: Informer<ResourceClaim>,
    resources: Resources,
    resync: Duration,
    queue: WorkQueue<ObjectKey>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, resources: &Resources, tuning: &Tuning) {
    let queue = WorkQueue::new();
    wake(&queue, informers, resources);
    let controller = Controller {
        context: context.clone(),
        pods: informers.pods.clone(),
        services: informers.services.clone(),
        claims: informers.persistent_volume_claims.clone(),
        resource_claims: informers.resource_claims.clone(),
        resources: resources.clone(),
        resync: tuning.quota_resync,
        queue: queue.clone(),
    };
    let caches: [&dyn Cache; 5] = [
        &informers.resource_quotas,
        &informers.pods,
        &informers.services,
        &informers.persistent_volume_claims,
        resources,
    ];
    wiring::run(context, ("resource-quota", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

fn wake(queue: &WorkQueue<ObjectKey>, informers: &Informers, resources: &Resources) {
    let keys = queue.clone();
    informers.resource_quotas.on_change(move |change| {
        let spec_changed = change.old.map(|old| &old.spec) != change.new.map(|new| &new.spec);
        if change.new.is_some_and(|quota| spec_changed || plan::is_new(quota)) {
            keys.add(ObjectKey::of(&**change.latest()));
        }
    });
    let (keys, quotas) = (queue.clone(), informers.resource_quotas.clone());
    informers.pods.on_change(move |change| {
        if plan::may_release(change.old.map(|old| &**old), change.new.map(|new| &**new)) {
            let namespace = change.latest().metadata.namespace.as_deref();
            wake_all(&keys, &quotas, namespace, |_| true);
        }
    });
    wake_by_changes(queue, &informers.resource_quotas, &informers.services);
    wake_by_changes(queue, &informers.resource_quotas, &informers.persistent_volume_claims);
    let (keys, quotas) = (queue.clone(), informers.resource_quotas.clone());
    informers.resource_claims.on_change(move |change| {
        if change.new.is_none() {
            let namespace = change.latest().metadata.namespace.as_deref();
            wake_all(&keys, &quotas, namespace, |name| Kind::ResourceClaim.counts(name));
        }
    });
    let (keys, quotas) = (queue.clone(), informers.resource_quotas.clone());
    resources.on_kind(move |followed| {
        let Some(kind @ Kind::Other(..)) = kind_of(followed) else { return };
        let (keys, quotas) = (keys.clone(), quotas.clone());
        followed.objects.on_change(Box::new(move |change| {
            if change.new.is_none() {
                let namespace = change.latest().metadata().namespace.as_deref();
                wake_all(&keys, &quotas, namespace, |name| kind.counts(name));
            }
        }));
    });
}

/// Queues the quotas of a namespace in which an object has changed or gone. What is new has been charged.
fn wake_by_changes<K: Object>(
    queue: &WorkQueue<ObjectKey>,
    quotas: &Informer<ResourceQuota>,
    objects: &Informer<K>,
) {
    let (keys, quotas) = (queue.clone(), quotas.clone());
    objects.on_change(move |change| {
        if change.old.is_some() {
            wake_all(&keys, &quotas, change.latest().meta().namespace.as_deref(), |_| true);
        }
    });
}

/// Queues the quotas of a namespace that limit a matching resource name.
fn wake_all(
    queue: &WorkQueue<ObjectKey>,
    quotas: &Informer<ResourceQuota>,
    namespace: Option<&str>,
    matters: impl Fn(&str) -> bool,
) {
    let Some(namespace) = namespace else { return };
    for quota in quotas.in_namespace(namespace) {
        let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
        if hard.is_some_and(|hard| hard.keys().any(|name| matters(name))) {
            queue.add_after(ObjectKey::of(&*quota), DEBOUNCE);
        }
    }
}

fn kind_of(followed: &WatchedKind) -> Option<Kind> {
    Kind::of(&followed.kind.api.group, &followed.kind.api.plural).filter(|_| followed.kind.namespaced)
}

/// An object as JSON, which the quota rules read.
fn wire(object: &impl Serialize) -> kube::Result<Value> {
    let text = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
    serde_json::from_slice(&text).map_err(kube::Error::SerdeError)
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let api: Api<ResourceQuota> = Api::namespaced(self.context.client.clone(), &key.namespace);
        batching::pace(&self.queue, key, COST_PER_POD * self.pods.count_in(&key.namespace));
        // Live: everything that was charged up to this revision has to be in what is counted.
        let Some(quota) = crate::live::get(&api, &key.name).await? else { return Ok(Next::Done) };
        let revision =
            quota.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
        let parsed = Quota::of(&wire(&quota)?);
        let now = self.context.clock.now();
        let (counted, recheck) = self.count(&key.namespace, &parsed, revision, now).await?;
        if let Some(status) = plan::status(&parsed, counted) {
            let changed = ResourceQuota { status: Some(status), ..quota };
            match api.replace_status(&key.name, &PostParams::default(), &changed).await {
                Ok(_) => {}
                Err(error) if api_errors::is_not_found(&error) => return Ok(Next::Done),
                Err(error) if api_errors::is_conflict(&error) => return Ok(Next::After(CONFLICT_RETRY)),
                Err(error) => return Err(error),
            }
        }
        Ok(Next::After(recheck.map_or(self.resync, |recheck| recheck.min(self.resync))))
    }

    /// The namespace's usage, and when it will drop without an event.
    async fn count(
        &self,
        namespace: &str,
        quota: &Quota,
        revision: u64,
        now: Timestamp,
    ) -> kube::Result<(Amounts, Option<Duration>)> {
        let wants = |kind: &Kind| quota.wanted.keys().any(|name| kind.counts(name));
        let (mut sum, mut recheck) = (Amounts::new(), None);
        if wants(&Kind::Pod) {
            let pods = self.objects(&self.pods, namespace, revision, |pod| wire(&pod.serializable())).await?;
            let ends = pods.iter().filter_map(quota::given_up_at);
            let left = ends.filter_map(|at| Duration::try_from(at.duration_since(now)).ok());
            // From the first whole second after it.
            recheck = left.map(|left| left + Duration::from_secs(1)).min();
            sum.extend(quota.count(&Kind::Pod, pods.iter(), now));
        }
        if wants(&Kind::Service) {
            let services = self.objects(&self.services, namespace, revision, wire).await?;
            sum.extend(quota.count(&Kind::Service, services.iter(), now));
        }
        if wants(&Kind::Claim) {
            let claims = self.objects(&self.claims, namespace, revision, wire).await?;
            sum.extend(quota.count(&Kind::Claim, claims.iter(), now));
        }
        // An API server may not serve ResourceClaims; the quota's other resources are counted all the same.
        if wants(&Kind::ResourceClaim) && self.resources.get("resourceclaims.resource.k8s.io").is_some() {
            let claims = self.objects(&self.resource_claims, namespace, revision, wire).await?;
            sum.extend(quota.count(&Kind::ResourceClaim, claims.iter(), now));
        }
        for name in quota.wanted.keys() {
            let Some(followed) = self.resources.get(name.strip_prefix("count/").unwrap_or(name)) else {
                continue;
            };
            let Some(kind @ Kind::Other(..)) = kind_of(&followed).filter(|kind| kind.counts(name)) else {
                continue;
            };
            let count = match quota.excludes(&kind) {
                true => 0,
                false => self.number(&followed, namespace, revision).await?,
            };
            sum.insert(name.clone(), Quantity::from_units(count, Notation::DecimalSi));
        }
        Ok((sum, recheck))
    }

    /// A namespace's objects as JSON, at least as fresh as `revision`.
    async fn objects<K>(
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
    async fn number(&self, followed: &Arc<WatchedKind>, namespace: &str, revision: u64) -> kube::Result<i64> {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        if tokio::time::timeout(CACHE_TIMEOUT, followed.objects.reached(revision)).await.is_ok() {
            return Ok(count(followed.objects.count(namespace)));
        }
        let api = followed.kind.metadata_api(&self.context.client, namespace);
        let page = api.list_metadata(&ListParams::default().limit(1)).await?;
        Ok(count(page.items.len()) + page.metadata.remaining_item_count.unwrap_or(0))
    }
}
