//! VolumeAttributesClass protection: a class is kept while a PV or PVC refers to it. Triggered by classes, and by PVs
//! and PVCs that stop referring to one.

use std::collections::BTreeSet;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use kube::api::PostParams;

use super::{WORKERS, plan};
use crate::Informers;
use crate::framework::finalizers::{self, Step, next_after_write};
use crate::framework::wiring::{self, Cache, Workers};

#[derive(Clone)]
struct Controller {
    client: kube::Client,
    classes: Informer<VolumeAttributesClass>,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.volume_attributes_classes);

    let keys = queue.clone();
    informers.persistent_volumes.on_change(move |change| {
        let old = change.old.map(|volume| plan::attributes_of_volume(volume));
        let new = change.new.map(|volume| plan::attributes_of_volume(volume));
        enqueue_released_classes(&keys, old, new);
    });

    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change| {
        let old = change.old.map(|claim| plan::attributes_of_claim(claim));
        let new = change.new.map(|claim| plan::attributes_of_claim(claim));
        enqueue_released_classes(&keys, old, new);
    });

    let controller = Controller {
        client: context.client.clone(),
        classes: informers.volume_attributes_classes.clone(),
        volumes: informers.persistent_volumes.clone(),
        claims: informers.persistent_volume_claims.clone(),
    };

    let caches: [&dyn Cache; 3] = [
        &informers.volume_attributes_classes,
        &informers.persistent_volumes,
        &informers.persistent_volume_claims,
    ];
    let workers = Workers { name: "class-protection", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// Queues the classes that an object no longer refers to.
fn enqueue_released_classes(
    queue: &WorkQueue<ObjectKey>,
    old: Option<BTreeSet<String>>,
    new: Option<BTreeSet<String>>,
) {
    let old = old.unwrap_or_default();
    let new = new.unwrap_or_default();
    for name in old.difference(&new) {
        queue.add(ObjectKey::new("", name.clone()));
    }
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(class) = self.classes.get(key) else { return Ok(Next::Done) };
        let step = finalizers::next_step(&class.metadata, plan::CLASS);
        if step == Step::Nothing || (step == Step::Remove && self.is_used(&key.name)) {
            return Ok(Next::Done);
        }

        let metadata = finalizers::apply_step(&class.metadata, plan::CLASS, step);
        let wanted = VolumeAttributesClass { metadata, ..(*class).clone() };
        let api: Api<VolumeAttributesClass> = Api::all(self.client.clone());
        next_after_write(api.replace(&key.name, &PostParams::default(), &wanted).await)
    }

    fn is_used(&self, name: &str) -> bool {
        self.volumes.list().iter().any(|volume| plan::attributes_of_volume(volume).contains(name))
            || self.claims.list().iter().any(|claim| plan::attributes_of_claim(claim).contains(name))
    }
}
