//! `skiff.runtime.v1.Images`: what the built-in runtime offers for images beyond the CRI.

pub const IMPORT_ARCHIVE_METHOD: &str = "/skiff.runtime.v1.Images/ImportArchive";
pub const FIND_LAYERS_METHOD: &str = "/skiff.runtime.v1.Images/FindLayers";
pub const IMPORT_LAYERS_METHOD: &str = "/skiff.runtime.v1.Images/ImportLayers";
pub const PULL_PROGRESS_METHOD: &str = "/skiff.runtime.v1.Images/PullProgress";

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ImportArchiveRequest {
    /// Bytes, because a path need not be UTF-8.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ImportArchiveResponse {
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FindLayersRequest {
    /// An image's configuration.
    #[prost(bytes = "vec", tag = "1")]
    pub config: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FindLayersResponse {
    /// For each layer from the bottom, whether the runtime has it.
    #[prost(bool, repeated, tag = "1")]
    pub present: Vec<bool>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ImportLayersRequest {
    /// The image's configuration.
    #[prost(bytes = "vec", tag = "1")]
    pub config: Vec<u8>,
    #[prost(string, repeated, tag = "2")]
    pub names: Vec<String>,
    /// For each layer from the bottom, the absolute path of its file; empty for one that the runtime has.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub paths: Vec<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ImportLayersResponse {}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PullProgressRequest {
    #[prost(string, tag = "1")]
    pub image: String,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PullProgressResponse {
    #[prost(uint64, tag = "1")]
    pub downloaded_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub total_bytes: u64,
}
