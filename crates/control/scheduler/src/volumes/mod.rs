//! The volume plugins: which PVs a pod's PVCs have or could get on a node, and whether the node may use them. A choice is
//! assumed until the informer shows it, so the next cycle does not choose the same PV.
//!
//! Only `bind` talks to the API.

pub(crate) mod bind;
mod capacity;
mod limits;
mod zone;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::ObjectKey;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use pod_rules::volumes::{self, annotation};
use small_code::{CollectBTree, StableSort};

use crate::pod_info::{PendingPod, PvcReference};
use crate::profile::Plugin;

/// Why a pod's volumes rule out a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Another pod of the node uses one of its inline disks.
    Disk,
    /// Another pod uses a `ReadWriteOncePod` PVC.
    Exclusive,
    /// A PV's node affinity does not match.
    Unreachable,
    /// A bound PV does not exist.
    Gone,
    /// No PV can be bound or provisioned there.
    NoVolume,
    /// No CSIStorageCapacity for the node is large enough.
    NoCapacity,
    /// The node would have more volumes of a CSI driver than its CSINode allows.
    Limit,
    /// This CSI driver has `preventPodSchedulingIfMissing`, and is not in the node's CSINode.
    MissingDriver(String),
    /// A PV's zone or region label does not match.
    Zone,
}

impl Conflict {
    /// Upstream's message.
    pub fn reason(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Self::MissingDriver(driver) => {
                return format!("{driver} CSI driver is not installed on the node").into();
            }
            Self::Exclusive => {
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
                 another pod"
            }
            Self::Unreachable => "node(s) didn't match PersistentVolume's node affinity",
            Self::Gone => "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::NoCapacity => "node(s) did not have enough free storage",
            Self::Limit => "node(s) exceed max volume count",
            Self::Disk => "node(s) had no available disk",
            Self::Zone => "node(s) had no available volume zone",
        })
    }
}

/// The binding to write for a PVC before its pod can be bound.
#[derive(Clone, Debug)]
pub struct Choice {
    /// The PVC as it was when this was decided.
    pub claim: Arc<PersistentVolumeClaim>,
    /// The chosen PV; `None` to provision one for the node.
    pub volume: Option<Arc<PersistentVolume>>,
}

/// A choice that the informer does not show yet.
#[derive(Debug)]
struct AssumedChoice {
    node: String,
    volume: Option<String>,
}

/// PVCs, PVs, StorageClasses and what CSI drivers publish, and the use of PVCs by pods.
#[derive(Debug, Default)]
pub struct Volumes {
    claims: BTreeMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
    /// PVs by the PVC that they are reserved for, or else by their class, and then by name.
    offers: BTreeMap<String, BTreeMap<String, Arc<PersistentVolume>>>,
    classes: BTreeMap<String, Arc<StorageClass>>,
    /// The number of scheduled pods that use each PVC.
    users: BTreeMap<ObjectKey, i64>,
    assumed: BTreeMap<ObjectKey, AssumedChoice>,
    attach: limits::AttachLimits,
    capacities: capacity::Capacities,
    has_changed: bool,
}

impl Volumes {
    /// Adds, updates or removes a PVC.
    pub fn set_claim(&mut self, key: &ObjectKey, claim: Option<Arc<PersistentVolumeClaim>>) {
        self.has_changed = true;
        if claim.as_ref().is_none_or(|claim| volumes::is_bound(claim)) {
            self.assumed.remove(key);
        }

        match claim {
            Some(claim) => {
                self.claims.insert(key.clone(), claim);
            }
            None => {
                self.claims.remove(key);
            }
        }
    }

    /// Adds, updates or removes a PV.
    pub fn set_volume(&mut self, name: &str, volume: Option<Arc<PersistentVolume>>) {
        self.has_changed = true;
        if let Some(before) = self.volumes.remove(name) {
            let offer = volumes::index_value(&before);
            if let Some(offered) = self.offers.get_mut(&offer) {
                offered.remove(name);
                if offered.is_empty() {
                    self.offers.remove(&offer);
                }
            }
        }

        if let Some(volume) = volume {
            let offered = self.offers.entry(volumes::index_value(&volume)).or_default();
            offered.insert(name.to_owned(), volume.clone());
            self.volumes.insert(name.to_owned(), volume);
        }
    }

    /// Adds, updates or removes a StorageClass.
    pub fn set_class(&mut self, name: &str, class: Option<Arc<StorageClass>>) {
        self.has_changed = true;
        match class {
            Some(class) => {
                self.classes.insert(name.to_owned(), class);
            }
            None => {
                self.classes.remove(name);
            }
        }
    }

    /// Whether anything changed since the last call.
    pub fn take_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Counts a scheduled pod as a user of these PVCs.
    pub fn add_pod(&mut self, claims: &[PvcReference]) {
        for claim in claims {
            *self.users.entry(claim.key.clone()).or_default() += 1;
        }
    }

    /// Undoes [`Volumes::add_pod`].
    pub fn remove_pod(&mut self, claims: &[PvcReference]) {
        for claim in claims {
            let Some(users) = self.users.get_mut(&claim.key) else { continue };
            *users -= 1;
            if *users == 0 {
                self.users.remove(&claim.key);
            }
        }
    }

    /// Whether a pod has a `ReadWriteOncePod` PVC, which a pod leaving any node may free.
    pub fn is_exclusive(&self, pending: &PendingPod) -> bool {
        let mut known = pending.info.claims.iter().filter_map(|claim| self.claims.get(&claim.key));
        known.any(|claim| volumes::is_read_write_once_pod(claim))
    }

    /// Why no node can run the pod for now, with upstream's message.
    pub fn unschedulable_reason(&self, pending: &PendingPod) -> Option<String> {
        let used = &pending.info.claims;
        if let Some(refusal) = used.iter().find_map(|claim| self.unusable_pvc_reason(pending, claim)) {
            return Some(refusal);
        }
        let needs_volumes = pending.profile.has_filter(Plugin::VolumeBinding)
            || pending.profile.has_filter(Plugin::VolumeZone);
        if needs_volumes
            && self
                .claims_of(pending)
                .any(|(_, claim)| !volumes::is_bound(claim) && !self.waits_for_node(claim))
        {
            return Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }

        if !pending.profile.has_filter(Plugin::VolumeZone) {
            return None;
        }
        let missing = self.zoned_volume_names(pending).find(|name| !self.volumes.contains_key(*name))?;
        Some(format!("persistentvolume {missing:?} not found"))
    }

    /// Those of a pod's PVCs that exist.
    fn claims_of<'a>(
        &'a self,
        pending: &'a PendingPod,
    ) -> impl Iterator<Item = (&'a PvcReference, &'a Arc<PersistentVolumeClaim>)> {
        pending.info.claims.iter().filter_map(|used| Some((used, self.claims.get(&used.key)?)))
    }

    /// The PVs whose zone labels count. As upstream, those of generic ephemeral volumes do not.
    fn zoned_volume_names<'a>(&'a self, pending: &'a PendingPod) -> impl Iterator<Item = &'a str> {
        let named = self.claims_of(pending).filter(|(used, _)| !used.ephemeral);
        named.filter_map(|(_, claim)| volumes::volume_name(claim))
    }

    /// The checks of upstream's `podHasPVCs`: a pod cannot start on a PVC that is missing, lost or terminating.
    fn unusable_pvc_reason(&self, pending: &PendingPod, used: &PvcReference) -> Option<String> {
        let name = &used.key.name;
        let Some(claim) = self.claims.get(&used.key) else {
            return Some(if used.ephemeral {
                format!(
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
                )
            } else {
                format!("persistentvolumeclaim {name:?} not found")
            });
        };

        if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost") {
            let volume = volumes::volume_name(claim).unwrap_or_default();
            return Some(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
            ));
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        if used.ephemeral { volumes::check_ephemeral_owner(&pending.pod, claim).err() } else { None }
    }

    fn class(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(volumes::class_of_claim(claim))
    }

    fn waits_for_node(&self, claim: &PersistentVolumeClaim) -> bool {
        let waits = self.class(claim).is_some_and(|class| volumes::waits_for_consumer(class));
        waits && volumes::volume_name(claim).is_none()
    }

    /// The first conflict on a node among those of the pod's filters, in upstream's order. `on_node` has the PVCs of the
    /// node's pods.
    pub fn conflict<'a>(
        &'a self,
        pending: &'a PendingPod,
        node: &Node,
        on_node: impl Iterator<Item = &'a PvcReference>,
    ) -> Option<Conflict> {
        let has_filter = |filter| pending.profile.has_filter(filter);
        let mut claims = self.claims_of(pending);
        if has_filter(Plugin::VolumeRestrictions)
            && claims.any(|(used, claim)| {
                volumes::is_read_write_once_pod(claim) && self.users.contains_key(&used.key)
            })
        {
            return Some(Conflict::Exclusive);
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        if has_filter(Plugin::NodeVolumeLimits)
            && let Some(driver) = self.missing_driver(pending, name)
        {
            return Some(Conflict::MissingDriver(driver.to_owned()));
        }
        if has_filter(Plugin::NodeVolumeLimits) && self.exceeds_limit(pending, name, on_node) {
            return Some(Conflict::Limit);
        }

        if has_filter(Plugin::VolumeBinding)
            && let Err(conflict) = self.choose(pending, node)
        {
            return Some(conflict);
        }

        let mut zoned = self.zoned_volume_names(pending).filter_map(|name| self.volumes.get(name));
        if has_filter(Plugin::VolumeZone) && zoned.any(|volume| !zone::is_in_zone(node, volume)) {
            return Some(Conflict::Zone);
        }
        None
    }

    /// The bindings to write before the pod can be bound to a node.
    pub fn choose(&self, pending: &PendingPod, node: &Node) -> Result<Vec<Choice>, Conflict> {
        let mut unbound = Vec::new();
        for (used, claim) in self.claims_of(pending) {
            match volumes::volume_name(claim) {
                Some(name) => {
                    let volume = self.volumes.get(name).ok_or(Conflict::Gone)?;
                    if !volumes::matches_node_affinity(node, volume) {
                        return Err(Conflict::Unreachable);
                    }
                }
                // The PV controller binds this one.
                None if !self.waits_for_node(claim) => {}
                // Several volumes of a pod may name one PVC, which still gets one PV.
                None if unbound.iter().any(|(key, _)| *key == &used.key) => {}
                None => unbound.push((&used.key, claim)),
            }
        }

        // The smallest request chooses first, as in upstream's `findMatchingVolumes`.
        unbound.stable_sort_by_key(|(_, claim)| volumes::requested_size(claim).map(Quantity::nanos));

        let mut choices = Vec::new();
        let mut taken = BTreeSet::new();
        for (key, claim) in unbound {
            let volume = self.volume_for(key, claim, node, &taken)?;
            taken.extend(volume.iter().filter_map(|volume| volume.metadata.name.clone()));
            choices.push(Choice { claim: claim.clone(), volume });
        }
        Ok(choices)
    }

    /// The PV for an unbound PVC on a node; `None` if one must be provisioned.
    fn volume_for(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        node: &Node,
        taken: &BTreeSet<String>,
    ) -> Result<Option<Arc<PersistentVolume>>, Conflict> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let assumed = self.assumed.get(key);
        // Pods that share the PVC may run wherever its chosen PV can be reached, not only beside the first of them.
        if let Some(chosen) = assumed.and_then(|assumed| assumed.volume.as_ref()) {
            return match self.volumes.get(chosen) {
                Some(volume) if volumes::matches_node_affinity(node, volume) => Ok(Some(volume.clone())),
                _ => Err(Conflict::NoVolume),
            };
        }

        let selected = assumed.map(|assumed| assumed.node.as_str());
        let selected = selected.or_else(|| annotation(&claim.metadata, volumes::SELECTED_NODE));
        if selected.is_some_and(|selected| selected != name) {
            return Err(Conflict::NoVolume);
        }
        if selected.is_none()
            && let Some(volume) = self.best_free_volume(claim, node, taken)
        {
            return Ok(Some(volume.clone()));
        }

        self.check_provisioning(claim, node)?;
        Ok(None)
    }

    /// The best existing PV that is neither assumed for another pod nor `taken` by another PVC of this one.
    fn best_free_volume(
        &self,
        claim: &PersistentVolumeClaim,
        node: &Node,
        taken: &BTreeSet<String>,
    ) -> Option<&Arc<PersistentVolume>> {
        let assumed = self.assumed.values().filter_map(|assumed| assumed.volume.as_ref());
        let chosen: BTreeSet<&String> = assumed.chain(taken).collect_btree();

        let offers = volumes::lookup_values(claim);
        let offered = offers.iter().filter_map(|offer| self.offers.get(offer)).flatten();
        let free = offered.filter(|(name, _)| !chosen.contains(name)).map(|(_, volume)| volume);
        // As upstream, a pre-bound PV of another class is left to the volume binder, which may refuse it.
        let of_class =
            free.filter(|volume| volumes::class_of_volume(volume) == volumes::class_of_claim(claim));
        volumes::best_match(claim, of_class, Some(node), true)
    }

    /// Checks that the PVC's class can provision a volume for the node (upstream's `checkVolumeProvisions`).
    fn check_provisioning(&self, claim: &PersistentVolumeClaim, node: &Node) -> Result<(), Conflict> {
        let class = self.class(claim).ok_or(Conflict::NoVolume)?;
        if class.provisioner == volumes::NO_PROVISIONER || !allows_node(class, node) {
            return Err(Conflict::NoVolume);
        }
        if !self.capacities.suffice(claim, class, node) {
            return Err(Conflict::NoCapacity);
        }
        Ok(())
    }

    /// Reserves the chosen PVs.
    pub fn assume(&mut self, choices: &[Choice], node: &str) {
        for Choice { claim, volume } in choices {
            let volume = volume.as_ref().and_then(|volume| volume.metadata.name.clone());
            self.assumed.insert(ObjectKey::of(&**claim), AssumedChoice { node: node.to_owned(), volume });
        }
    }

    /// Forgets the choices for these PVCs, which were not written.
    pub fn forget(&mut self, claims: &[PvcReference]) {
        for claim in claims {
            self.has_changed |= self.assumed.remove(&claim.key).is_some();
        }
    }
}

/// Whether a node is within a StorageClass's `allowedTopologies`.
fn allows_node(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty() || terms.iter().any(|term| matches_topology_term(term, node))
}

/// An empty term matches no node, as in upstream's `MatchTopologySelectorTerms`.
fn matches_topology_term(term: &TopologySelectorTerm, node: &Node) -> bool {
    let Some(labels) = &node.metadata.labels else { return false };
    let requirements = term.match_label_expressions.as_deref().unwrap_or_default();
    !requirements.is_empty()
        && requirements
            .iter()
            .all(|wanted| labels.get(&wanted.key).is_some_and(|value| wanted.values.contains(value)))
}
