//! The PreBind step of VolumeBinding: writes the chosen PVC bindings and waits for them, which may include
//! provisioning.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use component::api::Object;
use component::informer::{Informer, Selection};
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use kube::api::PostParams;
use pod_rules::volumes::{self, annotation};
use tokio::sync::watch;

use super::{Choice, Volumes};

/// Why PVCs were not bound, as shown in the pod's condition.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", message(.0))]
    Api(#[from] kube::Error),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("persistentvolumeclaim {0:?} not found")]
    Gone(String),
    /// The provisioner cannot create a volume for the selected node.
    #[error("selectedNode annotation reset for PVC {0:?}")]
    Reset(String),
}

fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changed {
    Claim(ObjectKey),
    Volume(String),
    Class(String),
    Driver(ObjectKey),
    CsiNode(ObjectKey),
    Attachment(ObjectKey),
    Capacity(ObjectKey),
}

/// Starts an informer that reports the keys of its changes.
fn follow<K: Object<DynamicType = ()>>(
    context: &Context,
    mark: &(impl Fn(Changed) + Clone + Send + Sync + 'static),
    changed: fn(ObjectKey) -> Changed,
) -> Informer<K> {
    let api = Api::all(context.client.clone());
    let informer: Informer<K> =
        Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default());
    let mark = mark.clone();
    informer.on_change(move |change| mark(changed(ObjectKey::of(&**change.latest()))));
    informer
}

/// The informers of PVCs, PVs, StorageClasses and the objects of CSI drivers. Cheaply cloned.
#[derive(Clone)]
pub(crate) struct Storage {
    client: kube::Client,
    pub claims: Informer<PersistentVolumeClaim>,
    pub volumes: Informer<PersistentVolume>,
    pub classes: Informer<StorageClass>,
    drivers: Informer<CSIDriver>,
    csi_nodes: Informer<CSINode>,
    attachments: Informer<VolumeAttachment>,
    capacities: Informer<CSIStorageCapacity>,
    /// Notified whenever a PVC changes.
    pvc_changed: watch::Receiver<()>,
}

impl Storage {
    /// Starts the informers; `mark` is called for every change.
    pub fn start(context: &Context, mark: impl Fn(Changed) + Clone + Send + Sync + 'static) -> Self {
        let claims: Informer<PersistentVolumeClaim> = follow(context, &mark, Changed::Claim);
        let (sender, pvc_changed) = watch::channel(());
        claims.on_change(move |_| sender.send_replace(()));
        Self {
            client: context.client.clone(),
            claims,
            volumes: follow(context, &mark, |key| Changed::Volume(key.name)),
            classes: follow(context, &mark, |key| Changed::Class(key.name)),
            drivers: follow(context, &mark, Changed::Driver),
            csi_nodes: follow(context, &mark, Changed::CsiNode),
            attachments: follow(context, &mark, Changed::Attachment),
            capacities: follow(context, &mark, Changed::Capacity),
            pvc_changed,
        }
    }

    /// Returns when everything has been listed.
    pub async fn synced(&self) {
        self.claims.synced().await;
        self.volumes.synced().await;
        self.classes.synced().await;
        self.drivers.synced().await;
        self.csi_nodes.synced().await;
        self.attachments.synced().await;
        self.capacities.synced().await;
    }

    /// Copies the objects that changed into the scheduler's state.
    pub fn look(&self, changed: &BTreeSet<Changed>, known: &mut Volumes) {
        for changed in changed {
            match changed {
                Changed::Claim(key) => known.set_claim(key, self.claims.get(key)),
                Changed::Volume(name) => {
                    known.set_volume(name, self.volumes.get(&ObjectKey::new("", name.as_str())));
                }
                Changed::Class(name) => {
                    known.set_class(name, self.classes.get(&ObjectKey::new("", name.as_str())))
                }
                Changed::Driver(key) => known.set_driver(&key.name, self.drivers.get(key).as_deref()),
                Changed::CsiNode(key) => known.set_csi_node(&key.name, self.csi_nodes.get(key).as_deref()),
                Changed::Attachment(key) => {
                    known.set_attachment(&key.name, self.attachments.get(key).as_deref())
                }
                Changed::Capacity(key) => known.set_capacity(key, self.capacities.get(key).as_deref()),
            }
        }
    }

    /// Writes the choices and waits until the PVCs are bound, up to the timeout.
    pub async fn bind(self, choices: Vec<Choice>, node: String, bind_timeout: Duration) -> Result<(), Error> {
        match tokio::time::timeout(bind_timeout, self.write_and_wait(&choices, &node)).await {
            Ok(done) => done,
            Err(_) => Err(Error::Timeout),
        }
    }

    async fn write_and_wait(mut self, choices: &[Choice], node: &str) -> Result<(), Error> {
        let mut written = 0;
        for choice in choices {
            written = self.write(choice, node).await?.max(written);
        }
        loop {
            self.pvc_changed.mark_unchanged();
            let mut bound = true;
            for Choice { claim, volume } in choices {
                let key = ObjectKey::of(&**claim);
                let now: Option<Arc<PersistentVolumeClaim>> =
                    self.claims.get(&key).filter(|now| now.metadata.uid == claim.metadata.uid);
                let Some(now) = now else { return Err(Error::Gone(key.name)) };
                if volumes::is_bound(&now) {
                    continue;
                }
                bound = false;
                let selected = annotation(&now.metadata, volumes::SELECTED_NODE);
                if volume.is_none() && selected != Some(node) && self.claims.revision() >= written {
                    return Err(Error::Reset(key.name));
                }
            }
            if bound {
                return Ok(());
            }
            if self.pvc_changed.changed().await.is_err() {
                unreachable!("the PVC informer keeps the sender");
            }
        }
    }

    /// Writes one choice with a resourceVersion precondition. Returns the PVC's revision if the PVC was written.
    async fn write(&self, choice: &Choice, node: &str) -> Result<u64, Error> {
        let parameters = PostParams::default();
        if let Some(volume) = &choice.volume {
            let promised = volumes::promise(volume, &choice.claim);
            let api: Api<PersistentVolume> = Api::all(self.client.clone());
            api.replace(volume.metadata.name.as_deref().unwrap_or_default(), &parameters, &promised).await?;
            return Ok(0);
        }
        if annotation(&choice.claim.metadata, volumes::SELECTED_NODE) == Some(node) {
            return Ok(0);
        }
        let mut changed = (*choice.claim).clone();
        let annotations = changed.metadata.annotations.get_or_insert_default();
        annotations.insert(volumes::SELECTED_NODE.to_owned(), node.to_owned());
        let key = ObjectKey::of(&changed);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        let written = api.replace(&key.name, &parameters, &changed).await?;
        Ok(written.metadata.resource_version.and_then(|version| version.parse().ok()).unwrap_or(0))
    }
}
