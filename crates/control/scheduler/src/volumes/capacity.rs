//! Storage capacity tracking: a driver with `storageCapacity` provisions only where a CSIStorageCapacity is large enough.

use std::collections::{BTreeMap, BTreeSet};

use api_client::ObjectKey;
use api_machinery::quantity::Quantity;
use api_machinery::selector::LabelSelector;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIStorageCapacity, StorageClass};
use pod_rules::{labels, volumes};

use super::{Choice, Volumes};
use crate::pod_info::PendingPod;

/// The index key of pools. A driver of local storage has a CSIStorageCapacity per node, so a node looks only at those for its
/// labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    class: String,
    /// The key and value of one label that nodes must have.
    label: Option<(String, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Capacities {
    /// The drivers that publish their capacity.
    drivers: BTreeSet<String>,
    pools: BTreeMap<Segment, BTreeMap<ObjectKey, Pool>>,
    segment_of: BTreeMap<ObjectKey, Segment>,
}

#[derive(Debug)]
struct Pool {
    nodes: LabelSelector,
    largest_volume: Quantity,
    capacity: Quantity,
}

/// The bytes that a pod would take of one StorageClass on a node, and those that there are.
#[derive(Debug, Default)]
pub(crate) struct StorageUsage {
    pub requested: i64,
    pub capacity: i64,
}

impl Pool {
    /// `None` if nothing can be provisioned from it.
    fn of(capacity: &CSIStorageCapacity) -> Option<(Segment, Self)> {
        let topology = capacity.node_topology.as_ref()?;
        let size = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref())?;
        let pool = Self {
            nodes: labels::compile(Some(topology)).ok()?,
            largest_volume: Quantity::parse(&size.0).ok()?,
            capacity: Quantity::parse(&capacity.capacity.as_ref().unwrap_or(size).0).ok()?,
        };

        let label =
            topology.match_labels.iter().flatten().next().map(|(key, value)| (key.clone(), value.clone()));
        Some((Segment { class: capacity.storage_class_name.clone(), label }, pool))
    }
}

impl Capacities {
    /// Whether a PVC's volume can be provisioned for a node.
    pub(super) fn suffice(&self, claim: &PersistentVolumeClaim, class: &StorageClass, node: &Node) -> bool {
        if !self.drivers.contains(&class.provisioner) {
            return true;
        }

        let Some(size) = volumes::requested_size(claim) else { return true };
        self.find_pool(size, class, node).is_some()
    }

    fn find_pool(&self, size: Quantity, class: &StorageClass, node: &Node) -> Option<&Pool> {
        let node_labels = node.metadata.labels.as_ref();
        let each_label =
            node_labels.into_iter().flatten().map(|(key, value)| Some((key.clone(), value.clone())));
        let class = class.metadata.name.clone().unwrap_or_default();
        let segments = each_label
            .chain([None])
            .filter_map(|label| self.pools.get(&Segment { class: class.clone(), label }));

        let mut pools = segments.flat_map(BTreeMap::values);
        pools.find(|pool| pool.largest_volume >= size && labels::matches(&pool.nodes, node_labels))
    }
}

impl Volumes {
    /// Adds, updates or removes a CSIDriver.
    pub fn set_driver(&mut self, name: &str, driver: Option<&CSIDriver>) {
        let drivers = &mut self.capacities.drivers;
        self.has_changed |= if driver.is_some_and(|driver| driver.spec.storage_capacity == Some(true)) {
            drivers.insert(name.to_owned())
        } else {
            drivers.remove(name)
        };

        let is_required =
            driver.is_some_and(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true));
        let required = &mut self.attach.required_drivers;
        self.has_changed |=
            if is_required { required.insert(name.to_owned()) } else { required.remove(name) };
    }

    /// What the pod's unbound PVCs would take on a node. As upstream, if some get existing PVs, only those count.
    pub(crate) fn usage_by_class(&self, pending: &PendingPod, node: &Node) -> BTreeMap<String, StorageUsage> {
        let choices = self.choose(pending, node).unwrap_or_default();
        let binds_existing = choices.iter().any(|choice| choice.volume.is_some());

        let mut by_class: BTreeMap<String, StorageUsage> = BTreeMap::new();
        for Choice { claim, volume } in
            choices.iter().filter(|choice| choice.volume.is_some() == binds_existing)
        {
            let Some(size) = volumes::requested_size(claim) else { continue };
            let capacity = match volume {
                Some(volume) => volumes::capacity(volume),
                None => self.published_capacity(claim, size, node),
            };
            let Some(capacity) = capacity.map(Quantity::units) else { continue };

            let usage = by_class.entry(volumes::class_of_claim(claim).to_owned()).or_default();
            usage.requested = usage.requested.saturating_add(size.units());
            // Each PV brings its own capacity, while new volumes share that of their pool.
            usage.capacity = if binds_existing { usage.capacity.saturating_add(capacity) } else { capacity };
        }
        by_class
    }

    fn published_capacity(
        &self,
        claim: &PersistentVolumeClaim,
        size: Quantity,
        node: &Node,
    ) -> Option<Quantity> {
        let class = self.class(claim).filter(|class| self.capacities.drivers.contains(&class.provisioner))?;
        Some(self.capacities.find_pool(size, class, node)?.capacity)
    }

    /// Adds, updates or removes a CSIStorageCapacity.
    pub fn set_capacity(&mut self, key: &ObjectKey, capacity: Option<&CSIStorageCapacity>) {
        let Capacities { pools, segment_of, .. } = &mut self.capacities;
        if let Some(segment) = segment_of.remove(key)
            && let Some(in_segment) = pools.get_mut(&segment)
        {
            in_segment.remove(key);
            if in_segment.is_empty() {
                pools.remove(&segment);
            }
        }

        if let Some((segment, pool)) = capacity.and_then(Pool::of) {
            self.has_changed = true;
            segment_of.insert(key.clone(), segment.clone());
            pools.entry(segment).or_default().insert(key.clone(), pool);
        }
    }
}
