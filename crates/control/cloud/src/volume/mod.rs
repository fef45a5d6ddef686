//! The volume controllers, for PVCs whose StorageClass names the provider's provisioner.
//!
//! - [`claim`] provisions, binds and expands.
//! - [`release`] applies the reclaim policy once a PVC is deleted.
//! - [`attachment`] attaches and detaches volumes according to the attach/detach controller's VolumeAttachments.
//!
//! Nothing leaks: the PVC gets a finalizer before the volume is created, and the PersistentVolume takes it over.
//! The kubelet formats, mounts and grows the file system.

mod attachment;
mod claim;
mod plan;
mod release;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::{self, Next};
use api_client::events::Recorder;
use api_client::freshness::Freshness;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};

pub(crate) use self::plan::provisioned_handle;
use crate::config::Config;
use crate::informers::{Informers, start_informer};
use crate::provider::{Provider, ProviderError, ProviderResult, Volumes};
use crate::reconcile::{ProviderBackoff, ReconcileError, start_when_synced};

const WORKERS: usize = 4;
/// The interval at which a pending cloud operation is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the three controllers share.
struct Controller {
    client: kube::Client,
    clock: api_machinery::clock::Clock,
    provider: Arc<dyn Provider>,
    provisioner: &'static str,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    attachments: Informer<VolumeAttachment>,
    claim_writes: Freshness<ObjectKey>,
    volume_writes: Freshness<ObjectKey>,
    retries: ProviderBackoff,
    events: Recorder,
}

/// The workqueues, by the kind of their keys.
#[derive(Clone, Default)]
struct Queues {
    claims: WorkQueue<ObjectKey>,
    released: WorkQueue<ObjectKey>,
    attachments: WorkQueue<ObjectKey>,
}

pub(crate) fn start(context: &Context, informers: &Informers, config: &Config) {
    let Some(volumes) = config.provider.volumes() else { return };
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        provisioner: volumes.provisioner(),
        provider: config.provider.clone(),
        nodes: informers.nodes.clone(),
        pods: start_informer(context),
        claims: start_informer(context),
        volumes: start_informer(context),
        classes: start_informer(context),
        attachments: start_informer(context),
        claim_writes: Freshness::default(),
        volume_writes: Freshness::default(),
        retries: ProviderBackoff::new(config.retry_delay),
        events: Recorder::new(context, volumes.provisioner(), None),
    });

    let queues = Queues::default();
    controller.register_handlers(&queues);

    let waiting = controller.clone();
    let synced = async move { waiting.wait_for_sync().await };
    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    start_when_synced(context, synced, move || {
        // Runs the workers of one queue with one of the controller's reconcilers.
        macro_rules! run {
            ($name:literal, $queue:expr, $reconcile:ident) => {
                let controller = controller.clone();
                $queue.report_as(instrumentation::Component::CloudControllerManager, $name);
                controller::run(&tasks, shutdown.clone(), $name, $queue, WORKERS, move |key: ObjectKey| {
                    let controller = controller.clone();
                    async move {
                        let result: Result<Next, ReconcileError> = controller.$reconcile(&key).await;
                        controller.retries.next_step(&format!("{} {key}", $name), result)
                    }
                });
            };
        }

        run!("volume-claim", queues.claims, reconcile_claim);
        run!("volume-release", queues.released, reconcile_release);
        run!("volume-attachment", queues.attachments, reconcile_attachment);
    });
}

impl Controller {
    fn cloud(&self) -> ProviderResult<&dyn Volumes> {
        let unsupported = || ProviderError::Permanent("the provider has no volumes".to_owned());
        self.provider.volumes().ok_or_else(unsupported)
    }

    async fn wait_for_sync(&self) {
        self.nodes.synced().await;
        self.pods.synced().await;
        self.claims.synced().await;
        self.volumes.synced().await;
        self.classes.synced().await;
        self.attachments.synced().await;
    }

    fn register_handlers(self: &Arc<Self>, queues: &Queues) {
        let keys = queues.clone();
        self.claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
            let claim = change.latest();
            keys.claims.add(ObjectKey::of(&**claim));
            if let Some(volume) = plan::volume_of(claim) {
                keys.released.add(volume);
            }
        });

        let keys = queues.clone();
        let provisioner = self.provisioner;
        self.volumes.on_change(move |change: Change<'_, PersistentVolume>| {
            let volume = change.latest();
            if plan::csi_handle(volume, provisioner).is_some() {
                keys.released.add(ObjectKey::of(&**volume));
                keys.claims.add(plan::claim_of(volume));
            }
        });

        let keys = queues.clone();
        let controller = Arc::downgrade(self);
        self.classes.on_change(move |_| {
            let Some(controller) = controller.upgrade() else { return };
            for claim in controller.claims.list().iter().filter(|claim| plan::volume_of(claim).is_none()) {
                keys.claims.add(ObjectKey::of(&**claim));
            }
        });

        self.register_consumer_handlers(queues);
    }

    /// Follows the objects that use volumes: VolumeAttachments, pods and nodes.
    fn register_consumer_handlers(self: &Arc<Self>, queues: &Queues) {
        let keys = queues.clone();
        let provisioner = self.provisioner;
        self.attachments.on_change(move |change: Change<'_, VolumeAttachment>| {
            let attachment = change.latest();
            // A recorded error must not cut the backoff short.
            let identity = |attachment: &Arc<VolumeAttachment>| {
                (attachment.metadata.uid.clone(), attachment.metadata.deletion_timestamp.is_some())
            };
            if attachment.spec.attacher == provisioner && change.old.map(identity) != change.new.map(identity)
            {
                keys.attachments.add(ObjectKey::of(&**attachment));
            }
        });

        let keys = queues.clone();
        self.pods.on_change(move |change: Change<'_, Pod>| {
            let used = change.new.map(plan::needed_pvcs);
            if change.old.map(plan::needed_pvcs) != used {
                for (claim, _) in used.into_iter().flatten() {
                    keys.claims.add(claim);
                }
            }
        });

        let keys = queues.clone();
        let controller = Arc::downgrade(self);
        self.nodes.on_change(move |change: Change<'_, Node>| {
            let provider_id = |node: &Arc<Node>| crate::node::plan::provider_id(node).map(str::to_owned);
            if change.old.map(provider_id) == change.new.map(provider_id) {
                return;
            }
            let Some(controller) = controller.upgrade() else { return };

            let name = change.latest().metadata.name.as_deref().unwrap_or_default();
            for attachment in controller.attachments.list() {
                if attachment.spec.node_name == name {
                    keys.attachments.add(ObjectKey::of(&*attachment));
                }
            }
        });
    }
}
