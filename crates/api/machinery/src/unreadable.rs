//! How the API server tells Skiff's informers about a stored object that it cannot read.
//!
//! A list that includes such an object fails, because a client would take an omitted object for deleted. A client that
//! sends [`HEADER`] gets a placeholder instead. Other API servers ignore the header.

use serde_json::{Value, json};

/// The request header with which a client accepts placeholders in JSON lists and watches.
pub const HEADER: &str = "skiff-accept-unreadable";

/// The placeholder for an object. Clients cannot store one: `metadata.unreadable` is pruned as an unknown field.
pub fn placeholder(namespace: &str, name: &str, revision: u64) -> Value {
    let mut object =
        json!({"metadata": {"name": name, "resourceVersion": revision.to_string(), "unreadable": true}});
    crate::meta::set_namespace(&mut object, namespace);
    object
}
