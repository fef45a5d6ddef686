//! The local-path volumes that were deleted, and whose files a node still keeps.
//!
//! A kubelet lists its own in an annotation of the Node, and the volume controller repeats those of a namespace on the Namespace,
//! where its users can read them. Both are only reports: before files are returned, the controller asks the node itself.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

use crate::volumes::annotation;

/// The annotation of a Node or a Namespace with a [`Report`].
pub const DELETED: &str = "local-path.skiff.dev/deleted";
/// The prefix of the Node annotations by which an administrator has a deleted volume erased. The kubelet removes each when that is done.
pub const PURGE: &str = "purge.local-path.skiff.dev/";
/// How long a node keeps the files, counted only while its kubelet runs.
pub const RETENTION: Duration = Duration::from_hours(7 * 24);
const VERSION: u32 = 1;
/// The limit of the annotation's value, which is enough for about 170 volumes. The oldest are left out.
const MAX_BYTES: usize = 64 << 10;

/// One directory of a deleted volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeletedVolume {
    /// Random.
    pub id: String,
    /// The node that keeps it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The name of its PV.
    pub volume: String,
    /// The namespace of its PVC.
    pub namespace: String,
    /// That namespace's UID; empty if the PV did not record it.
    pub namespace_uid: String,
    /// The name of its PVC.
    pub claim: String,
    /// Whether it was not the volume itself, but a copy that a move or a restore had replaced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// Its StorageClass.
    pub class: String,
    /// The PV's capacity.
    pub capacity: String,
    /// The PV's access modes.
    pub access_modes: Vec<String>,
    /// Whether the PV was of the type `hostPath`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_host_path: bool,
    /// Whether its size was enforced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_size_enforced: bool,
    /// Its path below the base directory, if a `pathPattern` chose that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern_path: Option<String>,
    /// When it was deleted, by the node's clock. That may be wrong, so it is only shown.
    pub deleted: Option<Timestamp>,
    /// How much of [`RETENTION`] has passed. It is updated once an hour.
    pub kept_seconds: u64,
    /// What it holds, once that is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

/// The deleted volumes of a node or of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    version: u32,
    /// Newest first.
    pub volumes: Vec<DeletedVolume>,
    /// How many more there are.
    pub omitted: usize,
}

impl Report {
    /// The annotation's value; `None` without volumes.
    pub fn encode(mut volumes: Vec<DeletedVolume>) -> Option<String> {
        if volumes.is_empty() {
            return None;
        }
        volumes.stable_sort_by_key(|volume| volume.kept_seconds);

        let total = volumes.len();
        let mut length = 100;
        volumes.retain(|volume| {
            length += serde_json::to_string(volume).expect("it has no map").len() + 1;
            length <= MAX_BYTES
        });

        let report = Report { version: VERSION, omitted: total - volumes.len(), volumes };
        Some(serde_json::to_string(&report).expect("it has no map"))
    }

    /// What an object's annotation lists. One of another format lists nothing.
    pub fn of(metadata: &ObjectMeta) -> Report {
        let text = annotation(metadata, DELETED).filter(|text| text.len() <= MAX_BYTES);
        let report = text.and_then(|text| serde_json::from_str::<Report>(text).ok());
        report.filter(|report| report.version == VERSION).unwrap_or_default()
    }

    /// What a node lists. It cannot speak for another node.
    pub fn of_node(node: &Node) -> Report {
        let mut report = Report::of(&node.metadata);
        for volume in &mut report.volumes {
            volume.node = node.metadata.name.clone().unwrap_or_default();
        }
        report
    }
}

/// The IDs that a node is asked to purge.
pub fn purge_requests(node: &Node) -> impl Iterator<Item = &str> {
    node.metadata.annotations.iter().flatten().filter_map(|(key, _)| key.strip_prefix(PURGE))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(text: &str) -> Node {
        serde_json::from_value(json!({"metadata": {"name": "n1", "annotations": {DELETED: text}}}))
            .expect("a Node")
    }

    #[test]
    fn format_1_is_read_and_written() {
        let text = include_str!("../../../testing/e2e/fixtures/node-state/deleted-volumes.json").trim_end();

        let volumes = Report::of(&node(text).metadata).volumes;
        assert_eq!((volumes[0].claim.as_str(), volumes[0].bytes), ("db", Some(8192)));
        assert_eq!(Report::encode(volumes).as_deref(), Some(text));
    }

    #[test]
    fn the_oldest_are_left_out_and_a_node_lists_only_its_own() {
        let aged =
            |kept_seconds| DeletedVolume { kept_seconds, node: "n2".to_owned(), ..DeletedVolume::default() };
        let text = Report::encode((0..2000).rev().map(aged).collect()).expect("a report");

        let report = Report::of_node(&node(&text));
        assert!(report.omitted > 0 && report.omitted + report.volumes.len() == 2000);
        assert_eq!((report.volumes[0].kept_seconds, report.volumes[0].node.as_str()), (0, "n1"));
    }
}
