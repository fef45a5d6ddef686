//! The attach-detach controller: keeps a VolumeAttachment for each CSI volume on each node whose pods need it. The
//! driver's attacher performs the attachment.
//!
//! Reads pods, PVCs, PVs, nodes, CSIDrivers and VolumeAttachments, and writes VolumeAttachments. Drivers without a
//! CSIDriver object are left to another controller.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use component::controller::Next;
use component::freshness::Freshness;
use component::informer::{Change, Index, Informer, UNREADABLE_RECHECK};
use component::workqueue::WorkQueue;
use component::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, PostParams};
use pod_rules::partial::PartialPod;
use pod_rules::{attachments, status, volumes};

use crate::Informers;
use crate::api_errors::{is_already_exists, is_not_found};
use crate::tuning::Tuning;
use crate::wiring::{self, Cache};

const WORKERS: usize = 4;
/// Volumes are force-detached from a node that has not been ready for this long, even if it reports them as mounted.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);
/// The taint by which an administrator confirms that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

struct Controller {
    client: kube::Client,
    clock: Clock,
    nodes: Informer<Node>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    pods_by_claim: Index<PartialPod>,
    drivers: Informer<CSIDriver>,
    attachments: Informer<VolumeAttachment>,
    force_detach: bool,
    writes: Freshness<ObjectKey>,
}

/// Starts the controller. Keys are those of PersistentVolumes.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::new();
    wake(&queue, informers);
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        nodes: informers.nodes.clone(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        pods_by_claim: informers.pods_by_claim.clone(),
        drivers: informers.csi_drivers.clone(),
        attachments: informers.volume_attachments.clone(),
        force_detach: tuning.force_detach,
        writes: Freshness::default(),
    });
    let caches: [&dyn Cache; 6] = [
        &informers.nodes,
        &informers.pods,
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.csi_drivers,
        &informers.volume_attachments,
    ];
    wiring::run(context, ("attach-detach", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

fn wake(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    wiring::enqueue_on_change(queue, &informers.persistent_volumes);
    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        bound_to(change.latest()).into_iter().for_each(|volume| keys.add(volume));
    });
    let (keys, claims) = (queue.clone(), informers.persistent_volume_claims.clone());
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        let needs = |pod: &Arc<PartialPod>| needs(pod);
        if change.old.map(needs) != change.new.map(needs) {
            let concerned = [change.old, change.new].into_iter().flatten().flat_map(needs);
            concerned.filter_map(|claim| bound_to(&*claims.get(&claim)?)).for_each(|volume| keys.add(volume));
        }
    });
    let keys = queue.clone();
    informers.volume_attachments.on_change(move |change: Change<'_, VolumeAttachment>| {
        keys.add(attached(change.latest()));
    });
    let (keys, all) = (queue.clone(), informers.volume_attachments.clone());
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let says = |node: &Arc<Node>| (attachments::in_use(node).to_vec(), force_detach_at(node, true));
        if change.old.map(says) != change.new.map(says) {
            let name = change.latest().metadata.name.clone().unwrap_or_default();
            all.list()
                .iter()
                .filter(|one| one.spec.node_name == name)
                .for_each(|one| keys.add(attached(one)));
        }
    });
    let (keys, volumes) = (queue.clone(), informers.persistent_volumes.clone());
    informers.csi_drivers.on_change(move |_| {
        volumes.list().iter().filter(|volume| source(volume).is_some()).for_each(|volume| {
            keys.add(ObjectKey::of(&**volume));
        });
    });
}

/// The PVCs that a pod needs on its node.
fn needs(pod: &PartialPod) -> BTreeSet<ObjectKey> {
    if status::node_name(pod).is_empty() || status::is_terminal(pod) {
        return BTreeSet::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::uses(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect()
}

fn bound_to(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    volumes::volume_name(claim).map(|name| ObjectKey::new("", name))
}

fn attached(attachment: &VolumeAttachment) -> ObjectKey {
    ObjectKey::new("", attachment.spec.source.persistent_volume_name.clone().unwrap_or_default())
}

/// A PV's CSI driver and volume handle.
fn source(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    Some((&source.driver, &source.volume_handle))
}

/// When an unhealthy node's `volumesInUse` stops blocking detachment.
fn force_detach_at(node: &Node, on_timeout: bool) -> Option<Timestamp> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if taints.into_iter().any(|taint| taint.key == OUT_OF_SERVICE) {
        return Some(Timestamp::UNIX_EPOCH);
    }
    let conditions = node.status.as_ref().filter(|_| on_timeout)?.conditions.as_ref()?;
    let ready =
        conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status != "True")?;
    ready.last_transition_time.as_ref().map(|since| since.0 + FORCE_DETACH_TIMEOUT)
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        if !self.writes.ready(key, self.attachments.revision()) {
            return Ok(Next::Done);
        }
        let Some(volume) = self.volumes.get(key) else { return Ok(Next::Done) };
        let Some((driver, handle)) = source(&volume) else { return Ok(Next::Done) };
        let Some(about) = self.drivers.get(&ObjectKey::new("", driver)) else { return Ok(Next::Done) };
        let nodes = if about.spec.attach_required == Some(false) {
            BTreeSet::new()
        } else {
            self.needed(key, &volume)
        };
        let mut there = self.attachments.list();
        there.retain(|one| one.spec.attacher == driver && attached(one) == *key);
        // An unreadable node may have the volume mounted.
        if there.iter().any(|one| self.nodes.is_unreadable(&ObjectKey::new("", &one.spec.node_name))) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let (mounted, next) = self.mounted(&there, &attachments::volume(driver, handle));
        let modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let by_many = modes.into_iter().any(|mode| mode.ends_with("Many"));
        let wanted = attachments::wanted(&nodes, &there, &mounted, by_many);
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        for name in wanted.delete {
            match api.delete(&name, &DeleteParams::default()).await {
                Err(error) if !is_not_found(&error) => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        for node in wanted.create {
            let attachment = VolumeAttachment {
                metadata: ObjectMeta {
                    name: Some(attachments::name(driver, handle, &node)),
                    ..ObjectMeta::default()
                },
                spec: VolumeAttachmentSpec {
                    attacher: driver.to_owned(),
                    node_name: node,
                    source: VolumeAttachmentSource {
                        persistent_volume_name: Some(key.name.clone()),
                        ..VolumeAttachmentSource::default()
                    },
                },
                status: None,
            };
            match api.create(&PostParams::default(), &attachment).await {
                Ok(made) => self.writes.note(key.clone(), made.metadata.resource_version.as_deref()),
                Err(error) if is_already_exists(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(next)
    }

    /// The nodes whose pods use the PVC that a PV is bound to.
    fn needed(&self, key: &ObjectKey, volume: &PersistentVolume) -> BTreeSet<String> {
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let claim = ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        if self.claims.get(&claim).and_then(|claim| bound_to(&claim)).as_ref() != Some(key) {
            return BTreeSet::new();
        }
        let pods = self.pods_by_claim.get(&claim.to_string());
        let using = pods.iter().filter(|pod| needs(pod).contains(&claim));
        using.map(|pod| status::node_name(pod).to_owned()).collect()
    }

    /// The nodes that still have the PV mounted, and when the first of them may be force-detached.
    fn mounted(&self, there: &[Arc<VolumeAttachment>], volume: &String) -> (BTreeSet<String>, Next) {
        let (mut mounted, mut next, now) = (BTreeSet::new(), Next::Done, self.clock.now());
        for name in there.iter().map(|one| &one.spec.node_name) {
            let Some(node) = self.nodes.get(&ObjectKey::new("", name.as_str())) else { continue };
            let end = force_detach_at(&node, self.force_detach);
            if !attachments::in_use(&node).contains(volume) || end.is_some_and(|end| end <= now) {
                continue;
            }
            mounted.insert(name.clone());
            let left = end.and_then(|end| Duration::try_from(end.duration_since(now)).ok());
            next = left.map_or(next, |left| next.or_sooner(Next::After(left)));
        }
        (mounted, next)
    }
}
