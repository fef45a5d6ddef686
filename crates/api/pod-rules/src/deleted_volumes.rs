//! The local-path volumes that were deleted, and whose files a node still keeps.
//!
//! A kubelet lists its own in an annotation of the Node, and the volume controller repeats those of a namespace on the Namespace,
//! where its users can read them. An annotation has only the newest, and the kubelet serves the others at [`LIST_PATH`]. All are
//! only reports: before files are returned, the controller asks the node itself.

use std::time::Duration;

use api_machinery::release::Release;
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
const MAX_ANNOTATION_BYTES: usize = 64 << 10;
/// The kubelet's endpoint with a [`Report`]. A namespace may follow it, and then a PVC, to get only their volumes.
pub const LIST_PATH: &str = "deleted-volumes";
/// The limit of that response, which is enough for about 10,000 volumes.
pub const MAX_LIST_BYTES: usize = 4 << 20;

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
    /// What its PVC requested, if that was less.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub smaller_request: Option<String>,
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
    /// The last revision of its PV, which tells whose access is older than the deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// How much of [`RETENTION`] has passed. It is updated once an hour.
    pub kept_seconds: u64,
    /// What it holds, once that is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Whether its purge has been requested or has begun. It cannot come back, but some of its files may be left.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_being_purged: bool,
}

impl DeletedVolume {
    /// The least that a PVC must request to get it, so that quotas count it as before.
    pub fn least_request(&self) -> &str {
        self.smaller_request.as_deref().unwrap_or(&self.capacity)
    }
}

/// The deleted volumes of a node or of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    version: u32,
    /// Newest first.
    pub volumes: Vec<DeletedVolume>,
    /// How many more there are.
    pub omitted: usize,
    /// Whether there may be yet more, on a disk that is not mounted or cannot be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unread_disk: bool,
}

impl Report {
    /// One that lacks nothing.
    pub fn new(volumes: Vec<DeletedVolume>) -> Report {
        Report { version: VERSION, volumes, ..Report::default() }
    }

    /// Leaves out the oldest volumes beyond `max_bytes`.
    pub fn encode(mut self, max_bytes: usize) -> String {
        self.volumes.stable_sort_by_key(|volume| volume.kept_seconds);

        let total = self.volumes.len();
        let mut length = 100;
        self.volumes.retain(|volume| {
            length += serde_json::to_string(volume).expect("it has no map").len() + 1;
            length <= max_bytes
        });

        self.omitted = self.omitted.saturating_add(total - self.volumes.len());
        serde_json::to_string(&self).expect("it has no map")
    }

    /// `None` for another format.
    pub fn decode(text: &str) -> Option<Report> {
        serde_json::from_str::<Report>(text).ok().filter(|report| report.version == VERSION)
    }

    /// The annotation's value; `None` if there is nothing to say.
    pub fn into_annotation(self) -> Option<String> {
        (!self.volumes.is_empty() || self.has_unread_disk).then(|| self.encode(MAX_ANNOTATION_BYTES))
    }

    /// What an object's annotation lists. One of another format lists nothing.
    pub fn of(metadata: &ObjectMeta) -> Report {
        let text = annotation(metadata, DELETED).filter(|text| text.len() <= MAX_ANNOTATION_BYTES);
        text.and_then(Report::decode).unwrap_or_default()
    }
}

/// For 0.5: its kubelet erases a deleted volume at once, and closes a session at an order that it does not know.
pub fn erases_at_once(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.and_then(|info| Release::of_skiff(&info.kubelet_version)) == Some(Release { major: 0, minor: 5 })
}

/// For 0.5: the message about a node that [`erases_at_once`].
pub fn describe_old_release(node: &str) -> String {
    format!("node {node} runs Skiff 0.5, which keeps no deleted volumes")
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
        assert_eq!(Report::new(volumes).into_annotation().as_deref(), Some(text));
    }

    #[test]
    fn the_oldest_are_left_out_of_the_annotation_but_not_of_the_list() {
        let aged = |kept_seconds| DeletedVolume { kept_seconds, ..DeletedVolume::default() };
        let all = Report::new((0..2000).rev().map(aged).collect());

        let report = Report::of(&node(&all.clone().into_annotation().expect("a report")).metadata);
        assert!(report.omitted > 0 && report.omitted + report.volumes.len() == 2000);
        assert_eq!(report.volumes[0].kept_seconds, 0);
        assert_eq!(Report::decode(&all.encode(MAX_LIST_BYTES)).expect("a report").volumes.len(), 2000);
    }
}
