//! The VolumeZone plugin: a bound PV's zone and region labels restrict its pods to nodes with the same labels.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
/// The labels of a PV, each with the label that stands in for it on a node that lacks it.
const TOPOLOGY_LABELS: [(&str, &str); 4] = [
    ("failure-domain.beta.kubernetes.io/zone", ZONE),
    ("failure-domain.beta.kubernetes.io/region", REGION),
    (ZONE, ZONE),
    (REGION, REGION),
];
/// Separates the zones of a replicated volume.
const ZONE_SEPARATOR: &str = "__";

/// Whether a node is in the zone and region of a volume.
pub(super) fn is_in_zone(node: &Node, volume: &PersistentVolume) -> bool {
    let (Some(volume_labels), Some(node_labels)) = (&volume.metadata.labels, &node.metadata.labels) else {
        return true;
    };
    // In a cluster with a single zone, nodes often have none of the labels.
    if !TOPOLOGY_LABELS.iter().any(|(label, _)| node_labels.contains_key(*label)) {
        return true;
    }

    TOPOLOGY_LABELS.iter().all(|(label, stand_in)| {
        let Some(value) = volume_labels.get(*label) else { return true };
        let node_value = node_labels.get(*label).or_else(|| node_labels.get(*stand_in));
        // A list with an empty entry is invalid, and restricts nothing.
        value.split(ZONE_SEPARATOR).any(|zone| zone.is_empty() || node_value.is_some_and(|own| own == zone))
    })
}
