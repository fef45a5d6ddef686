//! Conditions, taints and annotations that are stored in clusters keep their names. See the README of the fixtures.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use pod_rules::volumes::annotation;
use pod_rules::{local_path, node_problems};

const NODE_OF_0_4: &str = include_str!("../../../../testing/e2e/fixtures/node-state/node-f59f7a7e.json");
const NODE: &str = include_str!("../../../../testing/e2e/fixtures/node-state/node.json");
const VOLUME: &str = include_str!("../../../../testing/e2e/fixtures/volumes/tracked-volume.json");

fn parse_node(fixture: &str) -> Node {
    serde_json::from_str(fixture).expect("a Node")
}

/// Nothing would remove a condition or a taint that today's components do not know.
#[test]
fn stored_problems_of_a_node_are_known() {
    for fixture in [NODE_OF_0_4, NODE] {
        for condition in parse_node(fixture).status.and_then(|status| status.conditions).expect("conditions")
        {
            let kind = condition.type_.as_str();
            assert!(
                node_problems::ALL.contains(&kind) || kind == node_problems::SERVER_PROCESS_PROBLEM,
                "{kind}"
            );
        }
    }

    let taints = parse_node(NODE_OF_0_4).spec.and_then(|spec| spec.taints).expect("taints");
    assert_eq!(taints[0].key, node_problems::TAINT);
}

#[test]
fn annotations_of_local_volumes_are_read() {
    let volume: PersistentVolume = serde_json::from_str(VOLUME).expect("a PV");
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).expect("a PVC");
    assert!(local_path::is_size_enforced(&volume));
    assert_eq!(annotation(&volume.metadata, local_path::TRACKED_BY), claim.uid.as_deref());
}
