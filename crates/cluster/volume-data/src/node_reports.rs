//! Joins the nodes' lists of deleted volumes. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use pod_rules::deleted_volumes::Report;

/// One report for each node. Nodes that share a directory all list what it keeps, so a volume stays only in the report of the node
/// that had it, or else of the first.
pub fn without_duplicates(nodes: &[&Node]) -> Vec<Report> {
    let mut had = BTreeSet::new();
    for node in nodes {
        let listed = Report::of(&node.metadata).volumes.into_iter();
        let own = listed.filter(|volume| Some(&volume.node) == node.metadata.name.as_ref());
        had.extend(own.map(|volume| (volume.id, volume.node)));
    }
    let has_own_node: BTreeSet<&String> = had.iter().map(|(id, _)| id).collect();

    let mut seen = BTreeSet::new();
    let mut reports: Vec<Report> = nodes.iter().map(|node| Report::of_node(node)).collect();
    for report in &mut reports {
        report.volumes.retain(|volume| {
            let is_of_another =
                has_own_node.contains(&volume.id) && !had.contains(&(volume.id.clone(), volume.node.clone()));
            !is_of_another && seen.insert(volume.id.clone())
        });
    }
    reports
}
