//! containerd's leases, `containerd.services.leases.v1`. Deleting one is the only way to wait for its garbage collector.

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CreateLeaseRequest {
    #[prost(string, tag = "1")]
    pub id: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DeleteLeaseRequest {
    #[prost(string, tag = "1")]
    pub id: String,
    /// Respond only after a garbage collection.
    #[prost(bool, tag = "2")]
    pub sync: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseResponse {}
