//! containerd's `snapshots.v1`: image contents on disk. Before 2.1 its CRI cannot mount image volumes.

use super::StringMap;

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ViewSnapshotRequest {
    #[prost(string, tag = "1")]
    pub snapshotter: String,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(string, tag = "3")]
    pub parent: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub labels: StringMap,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SnapshotMountsRequest {
    #[prost(string, tag = "1")]
    pub snapshotter: String,
    #[prost(string, tag = "2")]
    pub key: String,
}

/// The response to both requests above.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SnapshotMountsResponse {
    #[prost(message, repeated, tag = "1")]
    pub mounts: Vec<SnapshotMount>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SnapshotMount {
    #[prost(string, tag = "1")]
    pub r#type: String,
    #[prost(string, tag = "2")]
    pub source: String,
    #[prost(string, repeated, tag = "4")]
    pub options: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RemoveSnapshotRequest {
    #[prost(string, tag = "1")]
    pub snapshotter: String,
    #[prost(string, tag = "2")]
    pub key: String,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RemoveSnapshotResponse {}
