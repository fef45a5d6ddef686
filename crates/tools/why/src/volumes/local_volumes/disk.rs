//! The volumes that fill a node's disk. No request or limit of a pod applies to them, and evicting pods frees nothing of them.

use std::cmp::Reverse;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use pod_rules::volume_status::{self, Action};
use pod_rules::volume_usage::{DiskName, Resource, Usage, Volume};
use pod_rules::{local_path, status, volumes};
use small_code::StableSort;

use super::{command, destination, label, name, namespace};
use crate::explanation::advice::{Name, advice};
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::Effect;
use crate::explanation::{Cause, object_label};
use crate::general::log_lines::mentions;
use crate::snapshot::evidence::Request;
use crate::snapshot::node_state;
use crate::snapshot::{ClusterSnapshot, decode_as, format_bytes, node_named};
use crate::text::Text;

/// The volumes are the cause if they hold this share of a disk together.
const BLAMED_PERCENT: u64 = 50;
/// So is one that holds this share, and more than it has claimed.
const OVERGROWN_PERCENT: u64 = 20;
/// Besides the largest, a volume is named from this share on.
const NAMED_PERCENT: u64 = 10;
const MAX_NAMED: usize = 3;

/// A volume that has a large part of a disk.
struct Culprit<'a> {
    node: &'a str,
    volume_name: String,
    held: Volume,
    resource: Resource,
    percent: u64,
    /// The share of all volumes on that disk.
    joint_percent: u64,
    volume: Lookup<PersistentVolume>,
    claim: Lookup<PersistentVolumeClaim>,
}

enum Lookup<K> {
    Found(Box<K>),
    Deleted,
    /// The user may not read it.
    Unknown,
}

/// The volumes behind a node's DiskPressure.
pub fn node_causes(snapshot: &ClusterSnapshot, node: &Node) -> Vec<Cause> {
    culprits(snapshot, node, None).iter().map(|culprit| culprit.named_cause(snapshot)).collect()
}

/// Completes the cause of a pod that was evicted or rejected under node pressure, if volumes may have caused that.
pub fn explain_eviction(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    message: &str,
    cause: &Cause,
) -> Option<Cause> {
    // The kubelet's message is the only record of the resource.
    let resource = if mentions(message, &["resource: inodes"]) {
        Resource::Inodes
    } else if mentions(message, &["resource: ephemeral-storage", "diskpressure"]) {
        Resource::Bytes
    } else {
        return None;
    };

    let node_name = status::node_name(pod);
    if !snapshot.has_listed("nodes") {
        return suspect_own_volumes(snapshot, node_name, cause);
    }

    let node = node_named(snapshot, node_name)?;
    let mut because = node_causes(snapshot, node);
    if !node_state::has_disk_pressure(node) {
        // The shortage is over, and today's figures may differ from those of that time.
        let earlier = culprits(snapshot, node, Some(resource));
        because = earlier.iter().map(|culprit| culprit.named_cause(snapshot).guess()).collect();
    }
    if because.is_empty() { None } else { Some(cause.clone().because(because)) }
}

/// For a user who may not read Nodes, and so cannot tell how large the disk is, or what else it holds.
fn suspect_own_volumes(snapshot: &ClusterSnapshot, node: &str, cause: &Cause) -> Option<Cause> {
    let on_node = snapshot
        .claims
        .iter()
        .filter(|claim| volume_status::status(claim).is_some_and(|status| status.node == node));
    let overgrown = on_node.filter_map(|claim| Some(overgrowth(claim)?.about(label(claim))));
    let because = Vec::from_iter(overgrown.take(MAX_NAMED));
    if because.is_empty() {
        return None;
    }

    let fix = advice!(
        "Volumes may fill the disk of its node. A user who may read Nodes can tell with `skiff why node/{}`.",
        Name::new(node)
    );
    Some(cause.clone().because(because).fix(fix))
}

/// That the PVC's volume fills a disk, or else that it has outgrown its claim.
pub fn claim_cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let volume = volumes::volume_name(claim)?;
    for node in snapshot.nodes.iter().filter(|node| node_state::has_disk_pressure(node)) {
        if let Some(culprit) = culprits(snapshot, node, None).iter().find(|one| one.volume_name == volume) {
            let cause = culprit.cause(snapshot).blame(ObjectName::node(culprit.node));
            let cause = cause.topic(node_state::DISK_PRESSURE);
            return Some(Cause { what: text!("it {}, so that node evicts pods", cause.what), ..cause });
        }
    }

    let cause = overgrowth(claim)?;
    Some(Cause { what: text!("it {}", cause.what), ..cause })
}

fn overgrowth(claim: &PersistentVolumeClaim) -> Option<Cause> {
    let used = volume_status::status(claim)?.used_bytes?;
    let claimed = claimed_bytes(claim).filter(|claimed| used > *claimed)?;
    Some(Cause::new(text!("holds {}, but has claimed only {}", size(used), size(claimed))).note())
}

fn claimed_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    u64::try_from(volumes::requested_size(claim)?.units()).ok()
}

fn size(bytes: u64) -> Text {
    if bytes < 10 << 30 { format_bytes(bytes.cast_signed()) } else { text!("{}Gi", bytes >> 30) }
}

fn percent(part: u64, whole: u64) -> u64 {
    // Files that share blocks count several times.
    part.saturating_mul(100).checked_div(whole).unwrap_or(0).min(100)
}

/// The volumes to blame for the node's present shortages, or else for an `earlier` one.
fn culprits<'a>(snapshot: &ClusterSnapshot, node: &'a Node, earlier: Option<Resource>) -> Vec<Culprit<'a>> {
    let Some(usage) = Usage::of(node) else { return Vec::new() };
    let node = node.metadata.name.as_deref().unwrap_or_default();

    let mut found: Vec<Culprit<'_>> = Vec::new();
    for (name, disk) in &usage.disks {
        for resource in [Resource::Bytes, Resource::Inodes] {
            if earlier.map_or(disk.low_on.contains(&resource), |earlier| earlier == resource) {
                let mut more = culprits_on_disk(snapshot, node, &usage, *name, resource);
                more.retain(|new| !found.iter().any(|known| known.volume_name == new.volume_name));
                found.extend(more);
            }
        }
    }
    found
}

fn culprits_on_disk<'a>(
    snapshot: &ClusterSnapshot,
    node: &'a str,
    usage: &Usage,
    disk: DiskName,
    resource: Resource,
) -> Vec<Culprit<'a>> {
    let capacity = usage.disks[&disk].capacity.of(resource);
    let mut on_disk = Vec::from_iter(usage.volumes.iter().filter(|(_, held)| held.disk == Some(disk)));
    on_disk.stable_sort_by_key(|(_, held)| Reverse(held.total().of(resource)));
    let total = on_disk.iter().map(|(_, held)| held.total().of(resource)).fold(0, u64::saturating_add);
    let joint_percent = percent(total, capacity);
    if joint_percent < OVERGROWN_PERCENT {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (volume_name, held) in on_disk.into_iter().take(MAX_NAMED) {
        let percent = percent(held.total().of(resource), capacity);
        if percent < NAMED_PERCENT && !found.is_empty() {
            break;
        }

        let volume = read(snapshot, "v1/persistentvolumes", "", volume_name);
        let claim = find_claim(snapshot, volume_name, &volume);
        let volume_name = volume_name.clone();
        found.push(Culprit {
            node,
            volume_name,
            held: *held,
            resource,
            percent,
            joint_percent,
            volume,
            claim,
        });
    }

    if joint_percent < BLAMED_PERCENT {
        found.retain(|culprit| culprit.percent >= OVERGROWN_PERCENT && culprit.is_overgrown());
    }
    found
}

fn read<K: api_client::api::Decode>(
    snapshot: &ClusterSnapshot,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Lookup<K> {
    match Request::get(resource, namespace, name).and_then(|request| snapshot.evidence.get(request)) {
        Some(object) if object.is_null() => Lookup::Deleted,
        Some(object) => decode_as(&object).map_or(Lookup::Unknown, |object| Lookup::Found(Box::new(object))),
        None => Lookup::Unknown,
    }
}

/// A PVC is named only if the user can read it, whatever its PV says.
fn find_claim(
    snapshot: &ClusterSnapshot,
    volume_name: &str,
    volume: &Lookup<PersistentVolume>,
) -> Lookup<PersistentVolumeClaim> {
    // Anybody can name a volume in a PVC, but not bind it.
    let is_bound_to_it = |claim: &PersistentVolumeClaim| {
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        phase == Some("Bound") && volumes::volume_name(claim) == Some(volume_name)
    };
    if let Some(claim) = snapshot.claims.iter().find(|claim| is_bound_to_it(claim)) {
        return Lookup::Found(Box::new((**claim).clone()));
    }

    let Lookup::Found(volume) = volume else { return Lookup::Unknown };
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let (namespace, name) = (reference.namespace.unwrap_or_default(), reference.name.unwrap_or_default());
    match read(snapshot, "v1/persistentvolumeclaims", &namespace, &name) {
        Lookup::Found(claim) if !is_bound_to_it(&claim) => Lookup::Deleted,
        claim => claim,
    }
}

impl Culprit<'_> {
    fn is_overgrown(&self) -> bool {
        let Lookup::Found(claim) = &self.claim else { return false };
        claimed_bytes(claim).is_some_and(|claimed| self.held.total().bytes > claimed)
    }

    /// Whether most of it is in copies, or the volume itself is on another node by now.
    fn is_mostly_copies(&self) -> bool {
        let has_left = matches!(&self.volume, Lookup::Found(volume)
            if volumes::annotation(&volume.metadata, local_path::NODE).is_some_and(|home| home != self.node));
        let [own, copies] =
            [self.held.own, self.held.copies].map(|part| part.unwrap_or_default().of(self.resource));
        has_left || copies > own
    }

    fn named_cause(&self, snapshot: &ClusterSnapshot) -> Cause {
        let label = match &self.claim {
            Lookup::Found(claim) => object_label("PersistentVolumeClaim", namespace(claim), name(claim)),
            Lookup::Deleted | Lookup::Unknown => text!("PersistentVolume {}", self.volume_name),
        };
        self.cause(snapshot).about(label)
    }

    fn cause(&self, snapshot: &ClusterSnapshot) -> Cause {
        let cause = Cause::new(self.statement()).because(self.details());
        match (&self.claim, &self.volume) {
            (Lookup::Found(claim), _) => self.advise(snapshot, claim, cause),
            (_, Lookup::Deleted) => cause
                .fix("That PersistentVolume was deleted, but its files were kept. If they are not needed, remove its directory on the node."),
            (Lookup::Deleted, _) => cause
                .fix("Its PVC was deleted. If the data is not needed, set the reclaim policy of the PersistentVolume to Delete."),
            (Lookup::Unknown, _) => cause.fix("You may not read its PVC. Its users or an administrator can delete data from it, or move it."),
        }
    }

    fn amount(&self, figure: u64) -> Text {
        match self.resource {
            Resource::Bytes => size(figure),
            Resource::Inodes => text!("{} files", figure),
        }
    }

    fn statement(&self) -> Text {
        let whole = Text::from(if self.resource == Resource::Bytes { "the disk" } else { "the inodes" });
        let amount = self.amount(self.held.total().of(self.resource));
        let share = text!("holds {}, {}% of {} of node {}", amount, self.percent, whole, self.node);
        match &self.claim {
            Lookup::Found(claim) if self.resource == Resource::Bytes => match claimed_bytes(claim) {
                Some(claimed) => text!("has claimed {} and {}", size(claimed), share),
                None => share,
            },
            _ => share,
        }
    }

    fn details(&self) -> Vec<Cause> {
        let mut details = Vec::new();
        if let Some(copies) = self.held.copies {
            let amount = self.amount(copies.of(self.resource));
            details.push(text!("{} of that is in copies from restores or moves", amount));
        }
        if self.joint_percent >= self.percent + NAMED_PERCENT {
            details.push(text!("all volumes there hold {}% together", self.joint_percent));
        }

        // Its pods are evicted, so only the node has access to the files. The path has the PVC's name in it.
        if let (Lookup::Found(volume), Lookup::Found(_) | Lookup::Deleted) = (&self.volume, &self.claim)
            && let Some(spec) = &volume.spec
            && let Some(path) = spec
                .local
                .as_ref()
                .map(|local| &local.path)
                .or(spec.host_path.as_ref().map(|host| &host.path))
            && !self.is_mostly_copies()
        {
            details.push(text!("its directory is {}", path));
        }
        details.into_iter().map(|detail| Cause::new(detail).note()).collect()
    }

    fn advise(&self, snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, mut cause: Cause) -> Cause {
        let discard = command(Action::Discard, claim);
        let has_kept = volume_status::status(claim).is_some_and(|status| !status.kept.is_empty());
        if self.is_mostly_copies() && has_kept {
            return cause
                .fix("If the copies that were kept are not needed, remove them.")
                .command(Effect::MayFix, discard);
        }
        if self.is_mostly_copies() {
            return cause.fix("A move or a restore removes its copies when it ends. `skiff volume list` shows how far it is.");
        }
        if let (true, Some(_), Some(copies)) = (has_kept, self.held.copies, cause.because.first_mut()) {
            *copies =
                copies.clone().fix("If they are not needed, remove them.").command(Effect::MayFix, discard);
        }

        let destination = destination::choose(snapshot, claim, self.node, self.held.own.map(|own| own.bytes));
        let mut cause = match destination {
            Some(node) => cause
                .fix("Delete data from this volume, or move it to a node that has the space.")
                .command(Effect::MayFix, command(Action::Move, claim).option("--to", node)),
            None => cause.fix("Delete data from this volume, or enlarge the disk."),
        };
        if self.is_overgrown() {
            cause =
                cause.warn("Only a StorageClass with `enforceSize: \"true\"` holds a volume to its size.");
        }
        cause
    }
}
