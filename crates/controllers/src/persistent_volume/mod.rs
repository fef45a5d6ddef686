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

use api_machinery::clock::Clock;
use component::api::Object;
use component::controller::Next;
use component::events::{Recorder, reference};
use component::informer::{Change, Index, Informer};
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use pod_rules::partial::PartialPod;
use pod_rules::{status, volumes};

use crate::Informers;
use crate::api_errors::is_not_found;
use crate::wiring::{self, Cache};
use plan::{ClaimContext, Step, Write};

/// A single worker: two PVCs reconciled at once could choose the same PV.
const WORKERS: usize = 1;
/// How long a reconcile waits for the caches to show the last write.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

/// The workqueue key of a controller for both PVCs and PVs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Claim(ObjectKey),
    Volume(ObjectKey),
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
    offers: Index<PersistentVolume>,
    classes: Informer<StorageClass>,
    /// The pods without a node, by their PVCs.
    waiting_pods: Index<PartialPod>,
    /// The revisions of our last writes of claims and of volumes.
    written: (AtomicU64, AtomicU64),
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wake(&queue, informers);
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        offers: informers.persistent_volumes.index(|volume| vec![volumes::offer_of(volume)]),
        classes: informers.storage_classes.clone(),
        waiting_pods: informers.pods.index(awaited_claims),
        written: Default::default(),
        events: Recorder::new(context, "persistentvolume-controller", None),
    });
    let caches: [&dyn Cache; 4] = [
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.storage_classes,
        &informers.pods,
    ];
    wiring::run(context, ("persistentvolume", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

/// The keys of the PVCs of a pod that has no node yet.
fn awaited_claims(pod: &PartialPod) -> Vec<String> {
    if !status::node_name(pod).is_empty() || status::is_terminal(pod) {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::uses(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim).to_string()).collect()
}

/// The PVC in a PV's `claimRef`.
fn held_by(held: &ObjectReference) -> ObjectKey {
    ObjectKey::new(held.namespace.clone().unwrap_or_default(), held.name.clone().unwrap_or_default())
}

fn wake(queue: &WorkQueue<Key>, informers: &Informers) {
    let pending = informers.persistent_volume_claims.index(|claim: &PersistentVolumeClaim| {
        let done = volumes::annotation(&claim.metadata, volumes::BIND_COMPLETED).is_some();
        if done { Vec::new() } else { vec![volumes::class_of_claim(claim).to_owned()] }
    });
    let add_pending = |keys: &WorkQueue<Key>, pending: &Index<PersistentVolumeClaim>, class: &str| {
        pending.get(class).iter().for_each(|claim| keys.add(Key::Claim(ObjectKey::of(&**claim))));
    };
    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        let claim = change.latest();
        keys.add(Key::Claim(ObjectKey::of(&**claim)));
        if let Some(volume) = volumes::volume_name(claim) {
            keys.add(Key::Volume(ObjectKey::new("", volume)));
        }
    });
    let (keys, waiting) = (queue.clone(), pending.clone());
    informers.persistent_volumes.on_change(move |change: Change<'_, PersistentVolume>| {
        let volume = change.latest();
        keys.add(Key::Volume(ObjectKey::of(&**volume)));
        match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
            Some(held) => keys.add(Key::Claim(held_by(held))),
            None => add_pending(&keys, &waiting, volumes::class_of_volume(volume)),
        }
    });
    let keys = queue.clone();
    informers.storage_classes.on_change(move |change: Change<'_, StorageClass>| {
        // It may be the default, which claims without a class wait for.
        for class in ["", change.latest().metadata.name.as_deref().unwrap_or_default()] {
            add_pending(&keys, &pending, class);
        }
    });
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> kube::Result<Next> {
        let shown = async {
            self.claims.reached(self.written.0.load(Ordering::Relaxed)).await;
            self.volumes.reached(self.written.1.load(Ordering::Relaxed)).await;
        };
        if tokio::time::timeout(CACHE_TIMEOUT, shown).await.is_err() {
            return Ok(Next::After(CACHE_TIMEOUT));
        }
        let (about, step) = match key {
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
            && !self.write(write).await?
        {
            return Ok(Next::Done);
        }
        if let Some(note) = step.note {
            self.events.event(&about, note.kind, note.reason, note.text);
        }
        Ok(Next::Done)
    }

    async fn claim_step(&self, key: &ObjectKey, claim: &PersistentVolumeClaim) -> kube::Result<Step> {
        let named = match volumes::volume_name(claim) {
            Some(name) => match self.volumes.get(&ObjectKey::new("", name)) {
                Some(volume) => Some(volume),
                // The PV cache may lag behind the PVC cache, and `Lost` is permanent.
                None => Api::<PersistentVolume>::all(self.client.clone()).get_opt(name).await?.map(Arc::new),
            },
            None => None,
        };
        let class = volumes::class_of_claim(claim);
        let offers = volumes::offers_for(claim);
        let candidates: Vec<_> = offers.iter().flat_map(|offer| self.offers.get(offer)).collect();
        let classes = self.classes.list();
        let waiting = if volumes::is_bound(claim) { Vec::new() } else { self.waiting(key) };
        let related = ClaimContext {
            named: named.as_deref(),
            candidates: &candidates,
            class: classes
                .iter()
                .find(|known| known.metadata.name.as_deref() == Some(class))
                .map(|class| &**class),
            default_class: plan::default_class(&classes),
            waiting: &waiting,
        };
        Ok(plan::claim(claim, &related))
    }

    /// Pods that use a claim and have no node yet.
    fn waiting(&self, claim: &ObjectKey) -> Vec<String> {
        let pods = self.waiting_pods.get(&claim.to_string());
        pods.iter().filter_map(|pod| pod.metadata.name.clone()).collect()
    }

    async fn volume_step(&self, volume: &PersistentVolume) -> kube::Result<Step> {
        let held = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let Some(held) = held.filter(|held| held.uid.is_some()) else {
            return Ok(plan::volume(volume, None));
        };
        let key = held_by(held);
        let is_it = |claim: &PersistentVolumeClaim| claim.metadata.uid == held.uid;
        let cached = self.claims.get(&key).filter(|claim| is_it(claim));
        let claim = match cached {
            Some(claim) => Some(claim),
            // The PVC cache may be stale: read it live before releasing the PV.
            None => {
                let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
                api.get_opt(&key.name).await?.filter(is_it).map(Arc::new)
            }
        };
        Ok(plan::volume(volume, claim.as_deref()))
    }

    /// Writes with a resourceVersion precondition; false if the object was deleted.
    async fn write(&self, write: Write) -> kube::Result<bool> {
        let claims = |claim: &PersistentVolumeClaim| {
            let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
            Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace)
        };
        let volumes = Api::<PersistentVolume>::all(self.client.clone());
        let (claims_seen, volumes_seen) = (&self.written.0, &self.written.1);
        match write {
            Write::Claim(claim) => put(&claims(&claim), &*claim, false, claims_seen).await,
            Write::ClaimStatus(claim) => put(&claims(&claim), &*claim, true, claims_seen).await,
            Write::Volume(volume) => put(&volumes, &*volume, false, volumes_seen).await,
            Write::VolumeStatus(mut volume) => {
                let now = Some(Time(self.clock.now()));
                volume.status.get_or_insert_default().last_phase_transition_time = now;
                put(&volumes, &*volume, true, volumes_seen).await
            }
        }
    }
}

async fn put<K>(api: &Api<K>, object: &K, status: bool, seen: &AtomicU64) -> kube::Result<bool>
where
    K: Object + serde::Serialize,
{
    let (name, parameters) = (object.meta().name.as_deref().unwrap_or_default(), PostParams::default());
    let written = match status {
        true => api.replace_status(name, &parameters, object).await,
        false => api.replace(name, &parameters, object).await,
    };
    match written {
        Ok(object) => {
            let revision = object.meta().resource_version.as_deref().and_then(|text| text.parse().ok());
            seen.fetch_max(revision.unwrap_or(0), Ordering::Relaxed);
            Ok(true)
        }
        Err(error) if is_not_found(&error) => Ok(false),
        Err(error) => Err(error),
    }
}
