//! The description of a hollow node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::Value;

/// The highest node number that has addresses.
pub const MAX_NODE_NUMBER: u16 = 16383;

/// A node's capacity, and the timing of its pods.
#[derive(Clone, Debug)]
pub struct NodeScript {
    /// The node's name.
    pub name: String,
    /// Capacity, as the Node object has it (`cpu`, `memory`, `pods`).
    pub capacity: BTreeMap<String, String>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// How long a pod takes from being bound to being ready.
    pub start: Duration,
    /// How long a pod takes to terminate.
    pub stop: Duration,
    /// Number of the node, for addresses. Up to [`MAX_NODE_NUMBER`].
    pub number: u16,
}

impl NodeScript {
    pub(crate) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(Ipv4Addr::new(172, 31, 0, 0)) + u32::from(self.number))
    }
}

/// Decodes JSON that this crate built.
pub(crate) fn from_json<T: api_client::api::Decode>(value: Value) -> T {
    T::decode(&value.to_string()).expect("the hollow node writes well-formed objects")
}
