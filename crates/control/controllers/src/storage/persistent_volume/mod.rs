//! The PV controller: binds PVCs to PVs, and releases the PVs of deleted PVCs.
//!
//! Reads PVs, PVCs, StorageClasses and the pods that a PVC waits for. Writes PVs, PVCs, their status, and events.
//! Triggered by PVs, PVCs and StorageClasses.
//!
//! The scheduler binds `WaitForFirstConsumer` PVCs. Provisioners, such as `local_path`, create and delete PVs; an
//! annotation on the PVC names the one responsible.

mod plan;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_client::api::Object;
use api_client::controller::Next;
use api_client::events::{Recorder, reference};
use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::{QueueKey, WorkQueue};
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use pod_rules::partial::PartialPod;
use pod_rules::{status, volumes};

use crate::Informers;
use crate::framework::api_errors::is_not_found;
use crate::framework::wiring::{self, Cache, Workers};
use plan::{ClaimContext, Step, Write};

/// A single worker: two PVCs reconciled at once could choose the same PV.
const WORKERS: usize = 1;
/// Upstream's resync period, in which it repeats every failed write.
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// How long a reconcile waits for the caches to show the last write.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a pod stays unscheduled before its PVCs report that they wait for it; upstream's resync period.
const WAITING_POD_REPORT_DELAY: Duration = Duration::from_secs(15);

/// The workqueue key of a controller for both PVCs and PVs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Claim(ObjectKey),
    Volume(ObjectKey),
}

impl QueueKey for Key {
    fn namespace(&self) -> &str {
        let (Self::Claim(key) | Self::Volume(key)) = self;
        &key.namespace
    }

    fn name(&self) -> &str {
        let (Self::Claim(key) | Self::Volume(key)) = self;
        &key.name
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(key) => write!(formatter, "claim {key}"),
            Self::Volume(key) => write!(formatter, "volume {key}"),
        }
    }
}

struct Controller {
    client: kube::Client,
    clock: Clock,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    /// PVs by the PVC that they are reserved for, or else by their class.
    offers: Index<PersistentVolume>,
    classes: Informer<StorageClass>,
    /// The pods without a node, by their PVCs.
    waiting_pods: Index<PartialPod>,
    /// The revision of our last write of a PVC.
    claim_written: AtomicU64,
    /// The revision of our last write of a PV.
    volume_written: AtomicU64,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::with_max_backoff(MAX_BACKOFF);
    let offers = informers.persistent_volumes.index(|volume| vec![volumes::index_value(volume)]);
    register_handlers(&queue, informers, &offers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        offers,
        classes: informers.storage_classes.clone(),
        waiting_pods: informers
            .pods
            .index(|pod| awaited_claims(pod).iter().map(ToString::to_string).collect()),
        claim_written: AtomicU64::default(),
        volume_written: AtomicU64::default(),
        events: Recorder::new(context, "persistentvolume-controller", None),
    });

    let caches: [&dyn Cache; 4] = [
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.storage_classes,
        &informers.pods,
    ];
    let workers = Workers { name: "persistentvolume", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// The keys of the PVCs of a pod that has no node yet.
fn awaited_claims(pod: &PartialPod) -> Vec<ObjectKey> {
    if !status::node_name(pod).is_empty() || status::is_terminal(pod) {
        return Vec::new();
    }

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::pvcs_of(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect()
}

/// The PVC in a PV's `claimRef`.
fn claim_key(claim_ref: &ObjectReference) -> ObjectKey {
    ObjectKey::new(
        claim_ref.namespace.clone().unwrap_or_default(),
        claim_ref.name.clone().unwrap_or_default(),
    )
}

fn register_handlers(queue: &WorkQueue<Key>, informers: &Informers, offers: &Index<PersistentVolume>) {
    let claims = &informers.persistent_volume_claims;
    let pending_by_class = claims.index(|claim| {
        let is_complete = volumes::annotation(&claim.metadata, volumes::BIND_COMPLETED).is_some();
        if is_complete { Vec::new() } else { vec![volumes::class_of_claim(claim).to_owned()] }
    });
    let claims_by_volume =
        claims.index(|claim| Vec::from_iter(volumes::volume_name(claim).map(str::to_owned)));

    let keys = queue.clone();
    let offers = offers.clone();
    claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        let claim = change.latest();
        keys.add(Key::Claim(ObjectKey::of(&**claim)));
        // This includes PVs that the PVC does not name: it may be deleted, or bound to another, while one is provisioned for it.
        let [reserved_for_claim, _] = volumes::lookup_values(claim);
        for volume in offers.get(&reserved_for_claim) {
            keys.add(Key::Volume(ObjectKey::of(&*volume)));
        }
    });

    let keys = queue.clone();
    let pending = pending_by_class.clone();
    informers.persistent_volumes.on_change(move |change: Change<'_, PersistentVolume>| {
        let volume = change.latest();
        let key = ObjectKey::of(&**volume);
        // PVCs come first, so that one gets its PV back before that is offered to others when its `claimRef` is removed.
        enqueue_claims(&keys, &claims_by_volume, &key.name);
        keys.add(Key::Volume(key));
        match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
            Some(claim_ref) => keys.add(Key::Claim(claim_key(claim_ref))),
            None => enqueue_claims(&keys, &pending, volumes::class_of_volume(volume)),
        }
    });

    let keys = queue.clone();
    informers.storage_classes.on_change(move |change: Change<'_, StorageClass>| {
        // It may be the default, which PVCs without a class wait for.
        for class in ["", change.latest().metadata.name.as_deref().unwrap_or_default()] {
            enqueue_claims(&keys, &pending_by_class, class);
        }
    });

    let keys = queue.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if change.old.is_none() {
            for claim in awaited_claims(change.latest()) {
                keys.add_after(Key::Claim(claim), WAITING_POD_REPORT_DELAY);
            }
        }
    });
}

fn enqueue_claims(queue: &WorkQueue<Key>, claims: &Index<PersistentVolumeClaim>, value: &str) {
    for claim in claims.get(value) {
        queue.add(Key::Claim(ObjectKey::of(&*claim)));
    }
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> kube::Result<Next> {
        let writes_observed = async {
            self.claims.reached(self.claim_written.load(Ordering::Relaxed)).await;
            self.volumes.reached(self.volume_written.load(Ordering::Relaxed)).await;
        };
        if tokio::time::timeout(CACHE_TIMEOUT, writes_observed).await.is_err() {
            return Ok(Next::After(CACHE_TIMEOUT));
        }

        let (involved_object, step) = match key {
            Key::Claim(key) => match self.claims.get(key) {
                Some(claim) => (reference(&*claim), self.claim_step(key, &claim).await?),
                None => return Ok(Next::Done),
            },
            Key::Volume(key) => match self.volumes.get(key) {
                Some(volume) => (reference(&*volume), self.volume_step(&volume).await?),
                None => return Ok(Next::Done),
            },
        };

        if let Some(write) = step.write
            && self.write(write).await? == WriteOutcome::ObjectDeleted
        {
            return Ok(Next::Done);
        }
        if let Some(event) = step.event {
            self.events.event(&involved_object, event.kind, event.reason, event.message);
        }
        Ok(Next::Done)
    }

    async fn claim_step(&self, key: &ObjectKey, claim: &PersistentVolumeClaim) -> kube::Result<Step> {
        let named = match volumes::volume_name(claim) {
            Some(name) => self.find_volume(name).await?,
            None => None,
        };

        let class_name = volumes::class_of_claim(claim);
        let offers = volumes::lookup_values(claim);
        let candidates: Vec<_> = offers.iter().flat_map(|offer| self.offers.get(offer)).collect();
        let classes = self.classes.list();
        let class = classes.iter().find(|class| class.metadata.name.as_deref() == Some(class_name));
        let waiting = if volumes::is_bound(claim) { Vec::new() } else { self.unscheduled_pods_using(key) };

        let related = ClaimContext {
            named: named.as_deref(),
            candidates: &candidates,
            class: class.map(Arc::as_ref),
            default_class: plan::default_class(&classes),
            waiting: &waiting,
        };
        Ok(plan::claim_step(claim, &related))
    }

    async fn find_volume(&self, name: &str) -> kube::Result<Option<Arc<PersistentVolume>>> {
        if let Some(cached) = self.volumes.get(&ObjectKey::new("", name)) {
            return Ok(Some(cached));
        }

        // The PV cache may lag behind the PVC cache, and `Lost` is permanent.
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        Ok(api.get_opt(name).await?.map(Arc::new))
    }

    /// The names of the pods that use a PVC and have no node yet.
    fn unscheduled_pods_using(&self, claim: &ObjectKey) -> Vec<String> {
        let pods = self.waiting_pods.get(&claim.to_string());
        pods.iter().filter_map(|pod| pod.metadata.name.clone()).collect()
    }

    async fn volume_step(&self, volume: &PersistentVolume) -> kube::Result<Step> {
        let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim_ref = match claim_ref {
            Some(claim_ref) if plan::claim_uid(volume).is_some() => claim_ref,
            _ => return Ok(plan::volume_step(volume, None)),
        };

        let key = claim_key(claim_ref);
        let has_uid = |claim: &PersistentVolumeClaim| claim.metadata.uid == claim_ref.uid;
        let cached = self.claims.get(&key).filter(|claim| has_uid(claim));
        let claim = match cached {
            Some(claim) => Some(claim),
            // The PVC cache may be stale: read it live before releasing the PV.
            None => {
                let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
                api.get_opt(&key.name).await?.filter(has_uid).map(Arc::new)
            }
        };

        let mut step = plan::volume_step(volume, claim.as_deref());
        if let Some((claim, event)) = claim.zip(step.claim_event.take()) {
            self.events.event(&reference(&*claim), event.kind, event.reason, event.message);
        }
        Ok(step)
    }

    /// Writes with a resourceVersion precondition.
    async fn write(&self, write: Write) -> kube::Result<WriteOutcome> {
        let claims = |claim: &PersistentVolumeClaim| {
            let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
            Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace)
        };
        let volumes = Api::<PersistentVolume>::all(self.client.clone());

        match write {
            Write::Claim(claim) => {
                replace_object(&claims(&claim), &*claim, Part::Spec, &self.claim_written).await
            }
            Write::ClaimStatus(claim) => {
                replace_object(&claims(&claim), &*claim, Part::Status, &self.claim_written).await
            }
            Write::Volume(volume) => {
                replace_object(&volumes, &*volume, Part::Spec, &self.volume_written).await
            }
            Write::VolumeStatus(mut volume) => {
                let now = Some(Time(self.clock.now()));
                volume.status.get_or_insert_default().last_phase_transition_time = now;
                replace_object(&volumes, &*volume, Part::Status, &self.volume_written).await
            }
        }
    }
}

#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Written,
    ObjectDeleted,
}

/// The part of an object that a write changes.
enum Part {
    Spec,
    Status,
}

async fn replace_object<K>(
    api: &Api<K>,
    object: &K,
    part: Part,
    last_written: &AtomicU64,
) -> kube::Result<WriteOutcome>
where
    K: Object + serde::Serialize,
{
    let name = object.meta().name.as_deref().unwrap_or_default();
    let parameters = PostParams::default();
    let written = match part {
        Part::Status => api.replace_status(name, &parameters, object).await,
        Part::Spec => api.replace(name, &parameters, object).await,
    };

    match written {
        Ok(object) => {
            let revision = object.meta().resource_version.as_deref().and_then(|text| text.parse().ok());
            last_written.fetch_max(revision.unwrap_or(0), Ordering::Relaxed);
            Ok(WriteOutcome::Written)
        }
        Err(error) if is_not_found(&error) => Ok(WriteOutcome::ObjectDeleted),
        Err(error) => Err(error),
    }
}
