//! Part of containerd's `content.v1`: manifests, layers and downloads in progress. The CRI does not report pull
//! progress.

use super::StringMap;

/// containerd's `content.v1.ListStatusesRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ListIngestsRequest {
    #[prost(string, repeated, tag = "1")]
    pub filters: Vec<String>,
}

/// containerd's `content.v1.ListStatusesResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ListIngestsResponse {
    #[prost(message, repeated, tag = "1")]
    pub statuses: Vec<Ingest>,
}

/// containerd's `content.v1.Status`: a download in progress.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Ingest {
    /// Its kind and digest, such as `layer-sha256:…`.
    #[prost(string, tag = "3")]
    pub r#ref: String,
    /// Bytes downloaded.
    #[prost(int64, tag = "4")]
    pub offset: i64,
}

/// containerd's `content.v1.ListContentRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ListContentRequest {
    /// Any one of them must match.
    #[prost(string, repeated, tag = "1")]
    pub filters: Vec<String>,
}

/// containerd's `content.v1.ListContentResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ListContentResponse {
    #[prost(message, repeated, tag = "1")]
    pub info: Vec<ContentInfo>,
}

/// containerd's `content.v1.Info`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ContentInfo {
    #[prost(string, tag = "1")]
    pub digest: String,
    #[prost(int64, tag = "2")]
    pub size: i64,
    #[prost(btree_map = "string, string", tag = "5")]
    pub labels: StringMap,
}

/// containerd's `content.v1.ReadContentRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReadContentRequest {
    #[prost(string, tag = "1")]
    pub digest: String,
}

/// containerd's `content.v1.ReadContentResponse`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReadContentResponse {
    #[prost(bytes = "vec", tag = "2")]
    pub data: Vec<u8>,
}
