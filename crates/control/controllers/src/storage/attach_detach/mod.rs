//! The attach-detach controller: keeps a VolumeAttachment for each CSI volume on each node whose pods need it. The
//! driver's attacher performs the attachment.
//!
//! Reads pods, PVCs, PVs, nodes, CSIDrivers and VolumeAttachments, and writes VolumeAttachments and the nodes'
//! `status.volumesAttached`. A driver without a CSIDriver object needs attachments too.

mod deleted_nodes;
mod events;
mod node_status;
mod orphans;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::Recorder;
use api_client::freshness::Freshness;
use api_client::informer::{Change, Index, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, PostParams};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::{attachments, status, volumes};
use small_code::CollectBTree;

use self::deleted_nodes::DeletedNodes;
use self::node_status::{is_listed, is_usable, volumes_attached};
use self::plan::{NodeHealth, needed_claims};
use crate::Informers;
use crate::framework::api_errors::{is_already_exists, is_not_found};
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};

const WORKERS: usize = 4;
/// Upstream's limit for the backoff of volume operations.
const MAX_BACKOFF: Duration = Duration::from_secs(122);
/// The delay after the API server had a newer Node than the cache.
const STALE_NODE_RECHECK: Duration = Duration::from_secs(1);
/// How often an attachment is checked that names a deleted PersistentVolume.
const ORPHAN_RECHECK: Duration = Duration::from_secs(10);

struct Controller {
    client: kube::Client,
    clock: Clock,
    nodes: Informer<Node>,
    /// The deleted nodes that still have attachments.
    deleted_nodes: Arc<DeletedNodes>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    volumes_by_handle: Index<PersistentVolume>,
    pods_by_claim: Index<PartialPod>,
    drivers: Informer<CSIDriver>,
    attachments: Informer<VolumeAttachment>,
    attachments_by_node: Index<VolumeAttachment>,
    attachments_by_volume: Index<VolumeAttachment>,
    volume_queue: WorkQueue<ObjectKey>,
    node_queue: WorkQueue<ObjectKey>,
    events: Recorder,
    force_detach: bool,
    /// Since when no pod has needed a VolumeAttachment, by its name. As upstream, a restart starts the timeout again.
    unneeded_since: Mutex<BTreeMap<String, Timestamp>>,
    writes: Freshness<ObjectKey>,
}

/// Starts the controller. One queue has PersistentVolumes, and the other nodes.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::with_max_backoff(MAX_BACKOFF);
    let attachments = &informers.volume_attachments;
    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        nodes: informers.nodes.clone(),
        deleted_nodes: Arc::default(),
        claims: informers.persistent_volume_claims.clone(),
        volumes: informers.persistent_volumes.clone(),
        volumes_by_handle: informers.persistent_volumes.index(|volume| match csi_source(volume) {
            Some((driver, handle)) => vec![attachments::unique_volume_name(driver, handle)],
            None => Vec::new(),
        }),
        pods_by_claim: informers.pods_by_claim.clone(),
        drivers: informers.csi_drivers.clone(),
        attachments: attachments.clone(),
        attachments_by_node: attachments.index(|attachment| vec![attachment.spec.node_name.clone()]),
        attachments_by_volume: attachments.index(|attachment| vec![attached_volume_key(attachment).name]),
        volume_queue: queue.clone(),
        node_queue: WorkQueue::with_max_backoff(MAX_BACKOFF),
        events: Recorder::new(context, "attachdetach-controller", None),
        force_detach: tuning.force_detach,
        unneeded_since: Mutex::default(),
        writes: Freshness::default(),
    });
    register_handlers(&queue, informers, &controller);

    let caches: [&dyn Cache; 6] = [
        &informers.nodes,
        &informers.pods,
        &informers.persistent_volume_claims,
        &informers.persistent_volumes,
        &informers.csi_drivers,
        &informers.volume_attachments,
    ];
    let workers =
        Workers { name: "attach-detach-nodes", queue: controller.node_queue.clone(), count: WORKERS };
    wiring::run(context, workers, &caches, controller.clone(), wiring::call!(reconcile_node));

    let workers = Workers { name: "attach-detach", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn register_handlers(queue: &WorkQueue<ObjectKey>, informers: &Informers, controller: &Arc<Controller>) {
    let keys = queue.clone();
    let by_handle = controller.volumes_by_handle.clone();
    informers.persistent_volumes.on_change(move |change: Change<'_, PersistentVolume>| {
        keys.add(ObjectKey::of(&**change.latest()));

        // A deleted PV may have been reconciled for others with its handle.
        if change.new.is_none()
            && let Some((driver, handle)) = csi_source(change.latest())
        {
            for alias in &by_handle.get(&attachments::unique_volume_name(driver, handle)) {
                keys.add(ObjectKey::of(&**alias));
            }
        }
    });

    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
        if let Some(volume) = bound_volume_key(change.latest()) {
            keys.add(volume);
        }
    });

    let keys = queue.clone();
    let claims = informers.persistent_volume_claims.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        let needs = |pod: &Arc<PartialPod>| (status::node_name(pod).to_owned(), needed_claims(pod));
        if change.old.map(needs) != change.new.map(needs) {
            for pod in [change.old, change.new].into_iter().flatten() {
                enqueue_pod_volumes(&keys, &claims, pod);
            }
        }
    });

    let keys = queue.clone();
    let claims = informers.persistent_volume_claims.clone();
    let pods_by_node = informers.pods_by_node.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        if change.old.is_none() {
            let pods = pods_by_node.get(change.latest().metadata.name.as_deref().unwrap_or_default());
            for pod in pods.iter() {
                enqueue_pod_volumes(&keys, &claims, pod);
            }
        }
    });

    let keys = queue.clone();
    let volumes = informers.persistent_volumes.clone();
    informers.csi_drivers.on_change(move |_| {
        for volume in volumes.list().iter().filter(|volume| csi_source(volume).is_some()) {
            keys.add(ObjectKey::of(&**volume));
        }
    });

    enqueue_by_attachment(queue, informers, controller);
}

fn enqueue_pod_volumes(
    queue: &WorkQueue<ObjectKey>,
    claims: &Informer<PersistentVolumeClaim>,
    pod: &PartialPod,
) {
    for key in &needed_claims(pod) {
        if let Some(claim) = claims.get(key)
            && let Some(volume) = bound_volume_key(&claim)
        {
            queue.add(volume);
        }
    }
}

/// Queues the volume and the node of an attachment when it changes, or what its node reports.
fn enqueue_by_attachment(queue: &WorkQueue<ObjectKey>, informers: &Informers, controller: &Arc<Controller>) {
    let keys = queue.clone();
    // The informer keeps its handlers, so this one must not keep the controller, which has the informer.
    let weak = Arc::downgrade(controller);
    informers.volume_attachments.on_change(move |change: Change<'_, VolumeAttachment>| {
        let attachment = change.latest();
        if let Some(controller) = weak.upgrade() {
            if change.new.is_none() {
                controller.forget_attachment(attachment);
            }
            controller.node_queue.add(ObjectKey::new("", &attachment.spec.node_name));
            controller.report_outcome(&change);
        }
        keys.add(attached_volume_key(attachment));
    });

    let keys = queue.clone();
    let node_keys = controller.node_queue.clone();
    let by_node = controller.attachments_by_node.clone();
    let deleted_nodes = controller.deleted_nodes.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        if let (Some(old), Some(new)) = (change.old, change.new)
            && has_same_volumes_and_health(old, new)
        {
            return;
        }

        let key = ObjectKey::of(&**change.latest());
        let attachments = by_node.get(&key.name);
        if change.new.is_some() {
            deleted_nodes.forget(&key.name);
        } else if !attachments.is_empty() {
            deleted_nodes.remember(&key.name, change.latest());
        }

        for attachment in attachments.iter() {
            keys.add(attached_volume_key(attachment));
        }
        node_keys.add(key);
    });
}

fn has_same_volumes_and_health(old: &Node, new: &Node) -> bool {
    attachments::in_use(old) == attachments::in_use(new)
        && volumes_attached(old) == volumes_attached(new)
        && NodeHealth::of(old) == NodeHealth::of(new)
}

/// Only `ReadWriteMany` and `ReadOnlyMany` volumes may be on several nodes at once (upstream's `IsMultiAttachAllowed`).
fn allows_multi_attach(volume: &PersistentVolume) -> bool {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode.ends_with("Many"))
}

fn bound_volume_key(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    volumes::volume_name(claim).map(|name| ObjectKey::new("", name))
}

fn attached_volume_key(attachment: &VolumeAttachment) -> ObjectKey {
    ObjectKey::new("", attachment.spec.source.persistent_volume_name.clone().unwrap_or_default())
}

/// A PV's CSI driver and volume handle.
fn csi_source(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    Some((&source.driver, &source.volume_handle))
}

fn new_attachment(name: String, driver: &str, volume: &PersistentVolume, node: String) -> VolumeAttachment {
    VolumeAttachment {
        metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
        spec: VolumeAttachmentSpec {
            attacher: driver.to_owned(),
            node_name: node,
            source: VolumeAttachmentSource {
                persistent_volume_name: volume.metadata.name.clone(),
                ..VolumeAttachmentSource::default()
            },
        },
        status: None,
    }
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        if !self.writes.has_caught_up(key, self.attachments.revision()) {
            return Ok(Next::Done);
        }

        let Some(volume) = self.volumes.get(key) else { return self.detach_orphans(key).await };
        let Some((driver, handle)) = csi_source(&volume) else { return Ok(Next::Done) };

        // PVs with one handle are one disk, and share its attachments. The first of them is reconciled for all.
        let unique_name = attachments::unique_volume_name(driver, handle);
        let aliases = self.volumes_by_handle.get(&unique_name);
        if let Some(first) = aliases.first().map(|first| ObjectKey::of(&**first))
            && first != *key
        {
            self.volume_queue.add(first);
            return Ok(Next::Done);
        }

        let alias_names = aliases.iter().filter_map(|alias| alias.metadata.name.as_deref());
        let mut existing: Vec<_> =
            alias_names.flat_map(|name| self.attachments_by_volume.get(name)).collect();
        existing.retain(|attachment| attachment.spec.attacher == driver);

        // An unreadable node may have the volume mounted, and an unreadable CSIDriver may want no attachments.
        let has_unreadable_node = existing
            .iter()
            .any(|attachment| self.nodes.is_unreadable(&ObjectKey::new("", &attachment.spec.node_name)));
        if has_unreadable_node || self.drivers.is_unreadable(&ObjectKey::new("", driver)) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let pods = if self.requires_attachment(driver) { self.pods_using(&unique_name) } else { Vec::new() };
        let nodes = self.needing_nodes(&pods, &existing);
        let (held, mut next) = self.nodes_blocking_detach(&existing, &unique_name, &nodes);
        let is_shareable = allows_multi_attach(&volume);
        let wanted = attachments::plan_changes(&nodes, &existing, &held, is_shareable);

        if !is_shareable && !existing.is_empty() {
            let holders = existing.iter().map(|attachment| attachment.spec.node_name.as_str());
            self.report_multi_attach(key, &pods, &holders.collect_btree());
        }

        let is_unwanted = |attachment: &&Arc<VolumeAttachment>| {
            attachment.metadata.name.as_ref().is_some_and(|name| wanted.delete.contains(name))
        };
        for attachment in existing.iter().filter(is_unwanted) {
            next = next.or_sooner(self.detach(attachment, &unique_name).await?);
        }

        for node in wanted.create {
            let name = attachments::name(driver, handle, &node);
            // The attacher takes its parameters from the PV, so it gets one that the node's pods use.
            let is_used_there = |alias: &&Arc<PersistentVolume>| {
                self.users_of_volume(alias).iter().any(|pod| status::node_name(pod) == node)
            };
            let used = aliases.iter().find(is_used_there).unwrap_or(&volume);
            next = next.or_sooner(self.attach(key, new_attachment(name, driver, used, node)).await?);
        }
        Ok(next)
    }

    /// The nodes on which these pods need the volume. Starts the force-detach timeout of the other attachments.
    fn needing_nodes(
        &self,
        pods: &[Arc<PartialPod>],
        existing: &[Arc<VolumeAttachment>],
    ) -> BTreeSet<String> {
        let mut nodes: BTreeSet<String> =
            pods.iter().map(|pod| status::node_name(pod).to_owned()).collect_btree();
        // Nothing is attached to a node that does not exist: a single-node volume would be withheld from all others.
        nodes.retain(|node| {
            self.nodes.get(&ObjectKey::new("", node)).is_some()
                || existing.iter().any(|attachment| attachment.spec.node_name == *node)
        });

        for attachment in existing {
            self.update_force_detach_timer(attachment, &nodes);
        }
        nodes
    }

    async fn attach(&self, volume: &ObjectKey, attachment: VolumeAttachment) -> kube::Result<Next> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        match api.create(&PostParams::default(), &attachment).await {
            Ok(created) => {
                self.writes.record_write(volume.clone(), created.metadata.resource_version.as_deref())
            }
            // If it names a deleted PV with the same handle, its deletion does not queue this one.
            Err(error) if is_already_exists(&error) => return Ok(Next::After(ORPHAN_RECHECK)),
            Err(error) => return Err(error),
        }
        Ok(Next::Done)
    }

    /// Deletes a VolumeAttachment, unless its node has begun to use the volume since it was cached.
    async fn detach(&self, attachment: &VolumeAttachment, volume: &String) -> kube::Result<Next> {
        let node = self.read_node(&attachment.spec.node_name).await?;
        if node.is_some_and(|node| is_listed(&node, volume) || self.is_mounted(&node, attachment, volume)) {
            return Ok(Next::After(STALE_NODE_RECHECK));
        }

        self.delete_attachment(attachment).await?;
        Ok(Next::Done)
    }

    /// A node as the API server has it now, or what is remembered of a deleted one.
    async fn read_node(&self, name: &str) -> kube::Result<Option<Arc<Node>>> {
        let live = Api::<Node>::all(self.client.clone()).get_opt(name).await?;
        Ok(live.map(Arc::new).or_else(|| self.last_known_node(name)))
    }

    fn last_known_node(&self, name: &str) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", name)).or_else(|| self.deleted_nodes.get(name))
    }

    fn forget_attachment(&self, deleted: &VolumeAttachment) {
        self.unneeded_since.lock().remove(deleted.metadata.name.as_deref().unwrap_or_default());
        if self.attachments_by_node.count(&deleted.spec.node_name) == 0 {
            self.deleted_nodes.forget(&deleted.spec.node_name);
        }
    }

    async fn delete_attachment(&self, attachment: &VolumeAttachment) -> kube::Result<()> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        let name = attachment.metadata.name.as_deref().unwrap_or_default();
        match api.delete(name, &DeleteParams::default()).await {
            Err(error) if !is_not_found(&error) => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn requires_attachment(&self, driver: &str) -> bool {
        self.drivers
            .get(&ObjectKey::new("", driver))
            .is_none_or(|driver| driver.spec.attach_required != Some(false))
    }

    /// The pods that need a CSI volume, through any PV with its handle.
    fn pods_using(&self, unique_name: &str) -> Vec<Arc<PartialPod>> {
        self.volumes_by_handle
            .get(unique_name)
            .iter()
            .flat_map(|volume| self.users_of_volume(volume))
            .collect()
    }

    /// The pods that need the PVC that a PV is bound to.
    fn users_of_volume(&self, volume: &PersistentVolume) -> Vec<Arc<PartialPod>> {
        let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let key = ObjectKey::new(claim_ref.namespace.unwrap_or_default(), claim_ref.name.unwrap_or_default());
        let Some(claim) = self.claims.get(&key).filter(|claim| plan::are_bound(claim, volume)) else {
            return Vec::new();
        };

        let mut pods = self.pods_by_claim.get(&key.to_string());
        pods.retain(|pod| plan::needs_claim(pod, &claim));
        pods
    }

    /// Starts or cancels an attachment's force-detach timeout.
    fn update_force_detach_timer(&self, attachment: &VolumeAttachment, needing_nodes: &BTreeSet<String>) {
        let name = attachment.metadata.name.clone().unwrap_or_default();
        if needing_nodes.contains(&attachment.spec.node_name) {
            self.unneeded_since.lock().remove(&name);
        } else {
            self.unneeded_since.lock().entry(name).or_insert_with(|| self.clock.now());
        }
    }

    /// When the node's `volumesInUse` stops blocking the deletion of an attachment.
    fn force_detach_at(&self, node: &Node, attachment: &VolumeAttachment) -> Option<Timestamp> {
        let name = attachment.metadata.name.as_deref().unwrap_or_default();
        let unneeded_since = self.unneeded_since.lock().get(name).copied();
        let timeout_start = if self.force_detach { unneeded_since } else { None };
        NodeHealth::of(node).force_detach_at(timeout_start)
    }

    /// Whether a node reports an attachment's volume in use, and is still waited for.
    fn is_mounted(&self, node: &Node, attachment: &VolumeAttachment, volume: &String) -> bool {
        attachments::in_use(node).contains(volume)
            && self.force_detach_at(node, attachment).is_none_or(|deadline| deadline > self.clock.now())
    }

    /// The nodes from which a volume must not be detached yet, and when the first of them may be force-detached. Queues the
    /// nodes whose `volumesAttached` is out of date.
    fn nodes_blocking_detach(
        &self,
        existing: &[Arc<VolumeAttachment>],
        volume: &String,
        needing_nodes: &BTreeSet<String>,
    ) -> (BTreeSet<String>, Next) {
        let mut held = BTreeSet::new();
        let mut next = Next::Done;
        let now = self.clock.now();

        for attachment in existing {
            let key = ObjectKey::new("", &attachment.spec.node_name);
            let Some(node) = self.last_known_node(&key.name) else { continue };
            let mounted = self.is_mounted(&node, attachment, volume);
            let listed = is_listed(&node, volume);
            if mounted || listed {
                held.insert(key.name.clone());
            }

            let should_be_listed = is_usable(attachment) && (mounted || needing_nodes.contains(&key.name));
            if listed != should_be_listed {
                self.node_queue.add(key);
            }

            if mounted && let Some(deadline) = self.force_detach_at(&node, attachment) {
                next = next.or_sooner(Next::After(deadline.duration_since(now).unsigned_abs()));
            }
        }
        (held, next)
    }
}
