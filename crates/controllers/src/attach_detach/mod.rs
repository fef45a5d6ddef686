//! The attach-detach controller: keeps a VolumeAttachment for each CSI volume on each node whose pods need it. The
//! driver's attacher performs the attachment.
//!
//! Reads pods, PVCs, PVs, nodes, CSIDrivers and VolumeAttachments, and writes VolumeAttachments and the nodes'
//! `status.volumesAttached`. A driver without a CSIDriver object needs attachments too.

mod events;
mod node_status;
mod orphans;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use component::controller::Next;
use component::events::Recorder;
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

use self::node_status::{is_listed, is_usable, listed};
use crate::Informers;
use crate::api_errors::{is_already_exists, is_not_found};
use crate::tuning::Tuning;
use crate::wiring::{self, Cache};

const WORKERS: usize = 4;
/// Volumes are force-detached from a node that has not been ready for this long, even if it reports them as mounted.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);
/// The delay after the API server had a newer Node than the cache.
const STALE_NODE_RECHECK: Duration = Duration::from_secs(1);
/// How often an attachment is checked that names a deleted PersistentVolume, or another one with the same handle.
const ORPHAN_RECHECK: Duration = Duration::from_secs(10);
/// The taint by which an administrator confirms that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

struct Controller {
    client: kube::Client,
    clock: Clock,
    nodes: Informer<Node>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    pods_by_claim: Index<PartialPod>,
    pods_by_node: Index<PartialPod>,
    drivers: Informer<CSIDriver>,
    attachments: Informer<VolumeAttachment>,
    attachments_by_node: Index<VolumeAttachment>,
    attachments_by_volume: Index<VolumeAttachment>,
    node_queue: WorkQueue<ObjectKey>,
    events: Recorder,
    force_detach: bool,
    writes: Freshness<ObjectKey>,
}

/// Starts the controller. One queue has PersistentVolumes, and the other nodes.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::new();
    let attachments = &informers.volume_attachments;
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        nodes: informers.nodes.clone(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        pods_by_claim: informers.pods_by_claim.clone(),
        drivers: informers.csi_drivers.clone(),
        pods_by_node: informers.pods_by_node.clone(),
        attachments: attachments.clone(),
        attachments_by_node: attachments.index(|attachment| vec![attachment.spec.node_name.clone()]),
        attachments_by_volume: attachments.index(|attachment| vec![attached(attachment).name]),
        node_queue: WorkQueue::new(),
        events: Recorder::new(context, "attachdetach-controller", None),
        force_detach: tuning.force_detach,
        writes: Freshness::default(),
    });
    wake(&queue, informers, &controller);
    let caches: [&dyn Cache; 6] = [
        &informers.nodes,
        &informers.pods,
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.csi_drivers,
        &informers.volume_attachments,
    ];
    let nodes = ("attach-detach-nodes", controller.node_queue.clone(), WORKERS);
    wiring::run(context, nodes, &caches, controller.clone(), wiring::call!(reconcile_node));
    wiring::run(context, ("attach-detach", queue, WORKERS), &caches, controller, wiring::call!(reconcile));
}

fn wake(queue: &WorkQueue<ObjectKey>, informers: &Informers, controller: &Arc<Controller>) {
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
    // The informer keeps its handlers, so this one must not keep the controller, which has the informer.
    let (keys, weak) = (queue.clone(), Arc::downgrade(controller));
    informers.volume_attachments.on_change(move |change: Change<'_, VolumeAttachment>| {
        keys.add(attached(change.latest()));
        if let Some(controller) = weak.upgrade() {
            controller.node_queue.add(ObjectKey::new("", &change.latest().spec.node_name));
            controller.report_outcome(&change);
        }
    });
    let (keys, nodes, by_node) =
        (queue.clone(), controller.node_queue.clone(), controller.attachments_by_node.clone());
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let reported_by = |node: &Arc<Node>| {
            (attachments::in_use(node).to_vec(), listed(node).to_vec(), force_detach_at(node, true))
        };
        if change.old.map(reported_by) != change.new.map(reported_by) {
            let key = ObjectKey::of(&**change.latest());
            by_node.get(&key.name).iter().for_each(|attachment| keys.add(attached(attachment)));
            nodes.add(key);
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
        let Some(volume) = self.volumes.get(key) else { return self.detach_orphans(key).await };
        let Some((driver, handle)) = source(&volume) else { return Ok(Next::Done) };
        let mut there = self.attachments_by_volume.get(&key.name);
        there.retain(|one| one.spec.attacher == driver);
        // An unreadable node may have the volume mounted, and an unreadable CSIDriver may want no attachments.
        if there.iter().any(|one| self.nodes.is_unreadable(&ObjectKey::new("", &one.spec.node_name)))
            || self.drivers.is_unreadable(&ObjectKey::new("", driver))
        {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let pods = if self.requires_attachment(driver) { self.users(key, &volume) } else { Vec::new() };
        let nodes: BTreeSet<String> = pods.iter().map(|pod| status::node_name(&**pod).to_owned()).collect();
        let unique_name = attachments::volume(driver, handle);
        let (held, mut next) = self.held(&there, &unique_name, &nodes);
        let modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let by_many = modes.into_iter().any(|mode| mode.ends_with("Many"));
        let wanted = attachments::wanted(&nodes, &there, &held, by_many);
        if !by_many && !there.is_empty() {
            self.report_multi_attach(
                key,
                &pods,
                &there.iter().map(|one| one.spec.node_name.as_str()).collect(),
            );
        }
        for attachment in there
            .iter()
            .filter(|one| wanted.delete.iter().any(|name| Some(name) == one.metadata.name.as_ref()))
        {
            next = next.or_sooner(self.detach(attachment, &unique_name).await?);
        }
        for node in wanted.create {
            let name = attachments::name(driver, handle, &node);
            next = next.or_sooner(self.attach(key, driver, name, node).await?);
        }
        Ok(next)
    }

    async fn attach(
        &self,
        volume: &ObjectKey,
        driver: &str,
        name: String,
        node: String,
    ) -> kube::Result<Next> {
        let attachment = VolumeAttachment {
            metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec {
                attacher: driver.to_owned(),
                node_name: node,
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(volume.name.clone()),
                    ..VolumeAttachmentSource::default()
                },
            },
            status: None,
        };
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        match api.create(&PostParams::default(), &attachment).await {
            Ok(made) => self.writes.note(volume.clone(), made.metadata.resource_version.as_deref()),
            // If it names another PV, its deletion does not queue this one.
            Err(error) if is_already_exists(&error) => return Ok(Next::After(ORPHAN_RECHECK)),
            Err(error) => return Err(error),
        }
        Ok(Next::Done)
    }

    /// Deletes a VolumeAttachment, unless its node has begun to use the volume since it was cached.
    async fn detach(&self, attachment: &VolumeAttachment, volume: &String) -> kube::Result<Next> {
        let node = Api::<Node>::all(self.client.clone()).get_opt(&attachment.spec.node_name).await?;
        if node.is_some_and(|node| is_listed(&node, volume) || self.is_mounted(&node, volume)) {
            return Ok(Next::After(STALE_NODE_RECHECK));
        }
        self.delete_attachment(attachment).await?;
        Ok(Next::Done)
    }

    async fn delete_attachment(&self, attachment: &VolumeAttachment) -> kube::Result<()> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        match api
            .delete(attachment.metadata.name.as_deref().unwrap_or_default(), &DeleteParams::default())
            .await
        {
            Err(error) if !is_not_found(&error) => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn requires_attachment(&self, driver: &str) -> bool {
        self.drivers
            .get(&ObjectKey::new("", driver))
            .is_none_or(|driver| driver.spec.attach_required != Some(false))
    }

    /// The pods that need the PVC that a PV is bound to.
    fn users(&self, key: &ObjectKey, volume: &PersistentVolume) -> Vec<Arc<PartialPod>> {
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let claim = ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        if self.claims.get(&claim).and_then(|claim| bound_to(&claim)).as_ref() != Some(key) {
            return Vec::new();
        }
        let mut pods = self.pods_by_claim.get(&claim.to_string());
        pods.retain(|pod| needs(pod).contains(&claim));
        pods
    }

    /// Whether a node reports a volume in use, and is healthy enough to be waited for.
    fn is_mounted(&self, node: &Node, volume: &String) -> bool {
        attachments::in_use(node).contains(volume)
            && force_detach_at(node, self.force_detach).is_none_or(|end| end > self.clock.now())
    }

    /// The nodes from which a volume must not be detached yet, and when the first of them may be force-detached. Queues the
    /// nodes whose `volumesAttached` is out of date.
    fn held(
        &self,
        there: &[Arc<VolumeAttachment>],
        volume: &String,
        needed: &BTreeSet<String>,
    ) -> (BTreeSet<String>, Next) {
        let (mut held, mut next, now) = (BTreeSet::new(), Next::Done, self.clock.now());
        for attachment in there {
            let key = ObjectKey::new("", &attachment.spec.node_name);
            let Some(node) = self.nodes.get(&key) else { continue };
            let (mounted, listed) = (self.is_mounted(&node, volume), is_listed(&node, volume));
            if mounted || listed {
                held.insert(key.name.clone());
            }
            if listed != (is_usable(attachment) && (mounted || needed.contains(&key.name))) {
                self.node_queue.add(key);
            }
            let end = force_detach_at(&node, self.force_detach).filter(|_| mounted);
            let left = end.and_then(|end| Duration::try_from(end.duration_since(now)).ok());
            next = left.map_or(next, |left| next.or_sooner(Next::After(left)));
        }
        (held, next)
    }
}
