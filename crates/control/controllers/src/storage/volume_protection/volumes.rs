//! PV protection: a PV is kept while its status is `Bound`. Triggered by PVs.

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::PostParams;

use super::{WORKERS, plan};
use crate::Informers;
use crate::framework::finalizers::{self, Step, next_after_write};
use crate::framework::wiring::{self, Workers};

#[derive(Clone)]
struct Controller {
    client: kube::Client,
    volumes: Informer<PersistentVolume>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.persistent_volumes);

    let controller =
        Controller { client: context.client.clone(), volumes: informers.persistent_volumes.clone() };
    let workers = Workers { name: "volume-protection", queue, count: WORKERS };
    wiring::run(context, workers, &[&informers.persistent_volumes], controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(volume) = self.volumes.get(key) else { return Ok(Next::Done) };
        let step = finalizers::next_step(&volume.metadata, plan::VOLUME);
        if step == Step::Nothing || (step == Step::Remove && plan::is_bound(&volume)) {
            return Ok(Next::Done);
        }

        let metadata = finalizers::apply_step(&volume.metadata, plan::VOLUME, step);
        let wanted = PersistentVolume { metadata, ..(*volume).clone() };
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        next_after_write(api.replace(&key.name, &PostParams::default(), &wanted).await)
    }
}
