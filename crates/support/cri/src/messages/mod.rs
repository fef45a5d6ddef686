//! Messages of `runtime.v1`, one module per subject. Names and field numbers are the published ones. Unused fields are
//! left out, which protobuf allows in both directions.
#![expect(missing_docs, reason = "the names are the CRI's own and are documented there")]

mod container;
mod containers;
mod content;
mod events;
mod image;
mod image_extensions;
mod leases;
mod node;
mod sandbox;
mod snapshots;
mod stats;
mod tasks;

pub use container::*;
pub use containers::*;
pub use content::*;
pub use events::*;
pub use image::*;
pub use image_extensions::*;
pub use leases::*;
pub use node::*;
pub use sandbox::*;
pub use snapshots::*;
pub use stats::*;
pub use tasks::*;

/// String maps are ordered here, so that equal messages have equal bytes.
pub type StringMap = std::collections::BTreeMap<String, String>;

/// An optional integer on the wire.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Int64Value {
    #[prost(int64, tag = "1")]
    pub value: i64,
}

/// An optional unsigned integer on the wire.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct UInt64Value {
    #[prost(uint64, tag = "1")]
    pub value: u64,
}
