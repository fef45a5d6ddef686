//! The NodeVolumeLimits plugin: a node has at most as many volumes of a CSI driver as its CSINode allows.

use std::collections::{BTreeMap, BTreeSet};

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use pod_rules::volumes;
use small_code::CollectBTree;

use super::Volumes;
use crate::pod_info::{PendingPod, PvcReference};

/// The limits of nodes, and the volumes that are attached to them.
#[derive(Debug, Default)]
pub(super) struct AttachLimits {
    /// By node and driver. Nodes without a limit have no entry.
    limits: BTreeMap<String, BTreeMap<String, usize>>,
    /// The drivers with `preventPodSchedulingIfMissing`.
    pub required_drivers: BTreeSet<String>,
    /// By node: the drivers of its CSINode.
    installed: BTreeMap<String, Vec<String>>,
    /// By node and VolumeAttachment: the PV.
    attached: BTreeMap<String, BTreeMap<String, String>>,
    /// The node of each VolumeAttachment.
    node_of: BTreeMap<String, String>,
}

/// What counts once against a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VolumeId<'a> {
    Handle(&'a str),
    /// The volume that this PVC will get.
    Unbound(&'a ObjectKey),
}

fn driver_and_id(volume: &PersistentVolume) -> Option<(&str, VolumeId<'_>)> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    Some((&source.driver, VolumeId::Handle(&source.volume_handle)))
}

impl Volumes {
    /// Adds, updates or removes a CSINode.
    pub fn set_csi_node(&mut self, name: &str, node: Option<&CSINode>) {
        let drivers = node.into_iter().flat_map(|node| &node.spec.drivers);
        let installed: Vec<String> = drivers.clone().map(|driver| driver.name.clone()).collect();
        self.has_changed |= self.attach.installed.remove(name).unwrap_or_default() != installed
            && !self.attach.required_drivers.is_empty();
        if !installed.is_empty() {
            self.attach.installed.insert(name.to_owned(), installed);
        }

        let mut limits = BTreeMap::new();
        for driver in drivers {
            if let Some(count) = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count)
                && let Ok(count) = usize::try_from(count)
            {
                limits.insert(driver.name.clone(), count);
            }
        }

        let before = self.attach.limits.remove(name).unwrap_or_default();
        self.has_changed |= before != limits;
        if !limits.is_empty() {
            self.attach.limits.insert(name.to_owned(), limits);
        }
    }

    /// Adds, updates or removes a VolumeAttachment.
    pub fn set_attachment(&mut self, name: &str, attachment: Option<&VolumeAttachment>) {
        let AttachLimits { attached, node_of, limits, .. } = &mut self.attach;
        if let Some(node) = node_of.remove(name)
            && let Some(on_node) = attached.get_mut(&node)
        {
            on_node.remove(name);
            if on_node.is_empty() {
                attached.remove(&node);
            }
            self.has_changed |= attachment.is_none() && limits.contains_key(&node);
        }

        if let Some(VolumeAttachment { spec, .. }) = attachment
            && let Some(volume) = &spec.source.persistent_volume_name
        {
            node_of.insert(name.to_owned(), spec.node_name.clone());
            attached.entry(spec.node_name.clone()).or_default().insert(name.to_owned(), volume.clone());
        }
    }

    /// A driver of the pod's volumes that must be on the node, and is not. Until it is, its limit is unknown.
    pub(super) fn missing_driver<'a>(&'a self, pending: &'a PendingPod, node: &str) -> Option<&'a str> {
        let AttachLimits { required_drivers, installed, .. } = &self.attach;
        if required_drivers.is_empty() {
            return None;
        }

        let installed = installed.get(node).map(Vec::as_slice).unwrap_or_default();
        let volumes = pending.info.claims.iter().filter_map(|claim| self.counted_volume(&claim.key));
        let mut drivers = volumes.map(|(driver, _)| driver);
        drivers
            .find(|driver| required_drivers.contains(*driver) && !installed.iter().any(|name| name == driver))
    }

    /// Whether a pod's volumes would exceed a limit of a node. `on_node` has the PVCs of the node's pods, and is read only
    /// if a limit applies.
    pub(super) fn exceeds_limit<'a>(
        &'a self,
        pending: &'a PendingPod,
        node: &str,
        on_node: impl Iterator<Item = &'a PvcReference>,
    ) -> bool {
        let Some(limits) = self.attach.limits.get(node) else { return false };
        let wanted = pending.info.claims.iter().filter_map(|claim| self.counted_volume(&claim.key));
        let wanted: BTreeSet<_> = wanted.filter(|(driver, _)| limits.contains_key(*driver)).collect_btree();
        if wanted.is_empty() {
            return false;
        }

        let mut all: BTreeSet<_> =
            on_node.filter_map(|claim| self.counted_volume(&claim.key)).collect_btree();
        // The volume of a pod that is gone counts until it is detached.
        let attached = self.attach.attached.get(node).into_iter().flat_map(BTreeMap::values);
        all.extend(attached.filter_map(|name| driver_and_id(self.volumes.get(name)?)));

        // A volume that is on the node already takes no further slot, even if the node is over its limit.
        let mut growing_drivers = BTreeSet::new();
        for (driver, volume) in wanted {
            if all.insert((driver, volume)) {
                growing_drivers.insert(driver);
            }
        }
        growing_drivers
            .into_iter()
            .any(|driver| all.iter().filter(|(other, _)| *other == driver).count() > limits[driver])
    }

    /// The driver and the volume of a PVC. Until it has a PV, its StorageClass names the driver.
    fn counted_volume<'a>(&'a self, key: &'a ObjectKey) -> Option<(&'a str, VolumeId<'a>)> {
        let claim = self.claims.get(key)?;
        match volumes::volume_name(claim).and_then(|name| self.volumes.get(name)) {
            Some(volume) => driver_and_id(volume),
            None => Some((&self.class(claim)?.provisioner, VolumeId::Unbound(key))),
        }
    }
}
