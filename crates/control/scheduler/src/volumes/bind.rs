//! The PreBind step of VolumeBinding: writes the chosen PVC bindings and waits for them, which may include
//! provisioning.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use pod_rules::partial::PartialPod;
use pod_rules::volumes::{self, annotation};
use tokio::sync::watch;

use super::{Choice, Volumes};

/// How often a pod that waits for its volumes checks that it and its node still exist.
const TARGET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    #[error("provisioning failed for PVC {0:?}")]
    ProvisioningFailed(String),
    #[error("selectedNode annotation reset for PVC {0:?}")]
    AnnotationsReset(String),
    #[error("ClaimRef got reset for pv {0:?}")]
    ClaimRefReset(String),
    #[error("pv {volume:?} node affinity doesn't match node {node:?}: no matching NodeSelectorTerms")]
    Unreachable { volume: String, node: String },
    #[error("failed to get node {0:?}: node {0:?} not found")]
    NodeGone(String),
    #[error("pod does not exist any more")]
    PodGone,
}

/// The pod whose volumes are bound and its node, either of which may be deleted during the wait.
pub(crate) struct Target {
    pub pod: ObjectKey,
    pub pod_uid: Option<String>,
    pub node: String,
    pub pods: Informer<PartialPod>,
    pub nodes: Informer<Node>,
}

impl Target {
    /// The node, if it and the pod still exist.
    fn current_node(&self) -> Result<Arc<Node>, Error> {
        if self.pods.get(&self.pod).is_none_or(|pod| pod.metadata.uid != self.pod_uid) {
            return Err(Error::PodGone);
        }

        let node = self.nodes.get(&ObjectKey::new("", self.node.as_str()));
        node.ok_or_else(|| Error::NodeGone(self.node.clone()))
    }
}

fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangedObject {
    Claim(ObjectKey),
    Volume(String),
    Class(String),
    Driver(ObjectKey),
    CsiNode(ObjectKey),
    Attachment(ObjectKey),
    Capacity(ObjectKey),
}

/// Starts an informer that reports the keys of its changes.
fn start_informer<K: Object<DynamicType = ()>>(
    context: &Context,
    mark: &(impl Fn(ChangedObject) + Clone + Send + Sync + 'static),
    changed: fn(ObjectKey) -> ChangedObject,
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
    /// Notified whenever a PVC or a PV changes.
    changed: watch::Receiver<()>,
}

impl Storage {
    /// Starts the informers; `mark` is called for every change.
    pub fn start(context: &Context, mark: impl Fn(ChangedObject) + Clone + Send + Sync + 'static) -> Self {
        let claims: Informer<PersistentVolumeClaim> = start_informer(context, &mark, ChangedObject::Claim);
        let volumes: Informer<PersistentVolume> =
            start_informer(context, &mark, |key| ChangedObject::Volume(key.name));

        let (on_claim, changed) = watch::channel(());
        let on_volume = on_claim.clone();
        claims.on_change(move |_| on_claim.send_replace(()));
        volumes.on_change(move |_| on_volume.send_replace(()));

        Self {
            client: context.client.clone(),
            claims,
            volumes,
            classes: start_informer(context, &mark, |key| ChangedObject::Class(key.name)),
            drivers: start_informer(context, &mark, ChangedObject::Driver),
            csi_nodes: start_informer(context, &mark, ChangedObject::CsiNode),
            attachments: start_informer(context, &mark, ChangedObject::Attachment),
            capacities: start_informer(context, &mark, ChangedObject::Capacity),
            changed,
        }
    }

    /// Returns when everything has been listed.
    pub async fn wait_for_sync(&self) {
        self.claims.synced().await;
        self.volumes.synced().await;
        self.classes.synced().await;
        self.drivers.synced().await;
        self.csi_nodes.synced().await;
        self.attachments.synced().await;
        self.capacities.synced().await;
    }

    /// Copies the objects that changed into the scheduler's state.
    pub fn apply_changes(&self, changed: &BTreeSet<ChangedObject>, known: &mut Volumes) {
        for changed in changed {
            match changed {
                ChangedObject::Claim(key) => known.set_claim(key, self.claims.get(key)),
                ChangedObject::Volume(name) => {
                    known.set_volume(name, self.volumes.get(&ObjectKey::new("", name.as_str())));
                }
                ChangedObject::Class(name) => {
                    known.set_class(name, self.classes.get(&ObjectKey::new("", name.as_str())))
                }
                ChangedObject::Driver(key) => known.set_driver(&key.name, self.drivers.get(key).as_deref()),
                ChangedObject::CsiNode(key) => {
                    known.set_csi_node(&key.name, self.csi_nodes.get(key).as_deref())
                }
                ChangedObject::Attachment(key) => {
                    known.set_attachment(&key.name, self.attachments.get(key).as_deref())
                }
                ChangedObject::Capacity(key) => known.set_capacity(key, self.capacities.get(key).as_deref()),
            }
        }
    }

    /// Writes the choices and waits until the PVCs are bound, up to the timeout.
    pub async fn bind(
        self,
        choices: Vec<Choice>,
        target: Target,
        bind_timeout: Duration,
    ) -> Result<(), Error> {
        match tokio::time::timeout(bind_timeout, self.write_and_wait(&choices, &target)).await {
            Ok(done) => done,
            Err(_) => Err(Error::Timeout),
        }
    }

    async fn write_and_wait(mut self, choices: &[Choice], target: &Target) -> Result<(), Error> {
        let mut revisions = Vec::new();
        for choice in choices {
            revisions.push(self.write_choice(choice, &target.node).await?);
        }

        loop {
            self.changed.mark_unchanged();
            let node = target.current_node()?;
            let mut are_bound = true;
            for (choice, written) in choices.iter().zip(&revisions) {
                are_bound &= self.is_bound(choice, *written, &node)?;
            }
            if are_bound {
                return Ok(());
            }

            if let Ok(Err(_)) = tokio::time::timeout(TARGET_CHECK_INTERVAL, self.changed.changed()).await {
                unreachable!("the informers keep the senders");
            }
        }
    }

    /// Whether a choice that was written at this revision is complete. Fails if it no longer can be.
    fn is_bound(&self, choice: &Choice, written: u64, node: &Node) -> Result<bool, Error> {
        let key = ObjectKey::of(&*choice.claim);
        let node_name = node.metadata.name.as_deref().unwrap_or_default();

        // Read before the objects, which are then at least as new.
        let claims_revision = self.claims.revision();
        let volumes_revision = self.volumes.revision();
        let claim = self.claims.get(&key).filter(|claim| claim.metadata.uid == choice.claim.metadata.uid);
        let Some(claim) = claim else { return Err(Error::Gone(key.name)) };

        if let Some(name) = volumes::volume_name(&claim) {
            let Some(volume) = self.volumes.get(&ObjectKey::new("", name)) else { return Ok(false) };
            // A provisioner may ignore the selected node.
            if !volumes::matches_node_affinity(node, &volume) {
                return Err(Error::Unreachable { volume: name.to_owned(), node: node_name.to_owned() });
            }
            return Ok(volumes::is_bound(&claim));
        }

        if let Some(chosen) = &choice.volume {
            let chosen = ObjectKey::of(&**chosen);
            let is_prebound =
                self.volumes.get(&chosen).is_some_and(|volume| volumes::is_prebound_to(&volume, &claim));
            if !is_prebound && volumes_revision >= written {
                return Err(Error::ClaimRefReset(chosen.name));
            }
        } else if annotation(&claim.metadata, volumes::SELECTED_NODE) != Some(node_name)
            && claims_revision >= written
        {
            // A provisioner removes the annotation to have the pod scheduled again (upstream's `checkBindings`).
            return Err(match claim.metadata.annotations {
                Some(_) => Error::ProvisioningFailed(key.name),
                None => Error::AnnotationsReset(key.name),
            });
        }
        Ok(false)
    }

    /// Writes one choice with a resourceVersion precondition. Returns the revision of the written PV or PVC, or 0.
    async fn write_choice(&self, choice: &Choice, node: &str) -> Result<u64, Error> {
        let parameters = PostParams::default();
        if let Some(volume) = &choice.volume {
            let prebound = volumes::prebind(volume, &choice.claim);
            let api: Api<PersistentVolume> = Api::all(self.client.clone());
            let written = api.replace(&ObjectKey::of(&**volume).name, &parameters, &prebound).await?;
            return Ok(revision_of(&written.metadata));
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
        Ok(revision_of(&written.metadata))
    }
}

fn revision_of(metadata: &ObjectMeta) -> u64 {
    metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}
