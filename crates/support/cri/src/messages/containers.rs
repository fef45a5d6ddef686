//! containerd's `containers.v1`, which includes sandboxes. The CRI reports a sandbox only once it is ready.

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GetContainerRequest {
    #[prost(string, tag = "1")]
    pub id: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GetContainerResponse {}
