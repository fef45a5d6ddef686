//! A copy of a cluster, with the keys and values that a store would have.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_machinery::{encode, meta};
use apiserver::storage_keys;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};

/// A copy has at most this many bytes of JSON.
pub(super) const MAX_BYTES: usize = 4 << 30;

/// What could be read of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterCopy {
    /// All objects but Events.
    pub objects: Objects,
    /// The resources whose objects are missing, or some of them.
    pub unread: Vec<Unread>,
    /// Those of them that could be read in the user's own namespaces.
    pub read_in_own_namespaces: Vec<String>,
    /// The API server's version, such as `v1.34.1+k3s1`.
    pub version: String,
    /// When the cluster was in this state.
    pub time: Timestamp,
}

/// A resource that could not be copied whole.
#[derive(Clone, Debug)]
pub struct Unread {
    /// As kubectl names it: `pods` or `deployments.apps`.
    pub resource: String,
    /// The error of reading it.
    pub reason: String,
}

/// Stored objects by their keys. A clone shares the values. Resources are named as in [`Unread`].
#[derive(Clone, Debug, Default)]
pub struct Objects(pub BTreeMap<Arc<str>, Bytes>);

impl Objects {
    /// Decodes a value.
    pub fn decode(stored: &[u8]) -> Value {
        encode::parse_nested(stored).expect("only encoded objects are inserted")
    }

    /// The object with this key.
    pub fn at(&self, key: &str) -> Option<Value> {
        self.0.get(key).map(|stored| Self::decode(stored))
    }

    /// One object. The namespace is empty for a cluster-scoped one.
    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        self.at(&resource_key(resource, namespace, name))
    }

    /// Whether the object exists.
    pub fn contains(&self, resource: &str, namespace: &str, name: &str) -> bool {
        self.0.contains_key(resource_key(resource, namespace, name).as_str())
    }

    /// The keys and values of a resource.
    pub fn entries<'a>(
        &'a self,
        resource: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Bytes)> + use<'a> {
        self.entries_in(resource, "")
    }

    /// The keys and values of a resource in one namespace, or in all if `namespace` is empty.
    pub fn entries_in<'a>(
        &'a self,
        resource: &str,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Bytes)> + use<'a> {
        let prefix = resource_key(resource, namespace, "");
        let rest = self.0.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        rest.take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// The objects of a resource, decoded one by one.
    pub fn list<'a>(&'a self, resource: &str) -> impl Iterator<Item = Value> + use<'a> {
        self.list_in(resource, "")
    }

    /// The objects of a resource in one namespace, or in all if `namespace` is empty.
    pub fn list_in<'a>(&'a self, resource: &str, namespace: &str) -> impl Iterator<Item = Value> + use<'a> {
        self.entries_in(resource, namespace).map(|(_, stored)| Self::decode(stored))
    }

    /// Adds or replaces an object.
    pub fn insert(&mut self, resource: &str, object: &Value) -> Result<()> {
        let key = resource_key(resource, meta::namespace(object), meta::name(object));
        self.insert_at(key.into(), object)
    }

    /// Adds or replaces the object with this key.
    pub fn insert_at(&mut self, key: Arc<str>, object: &Value) -> Result<()> {
        let stored = encode::stored(object).with_context(|| format!("cannot store {}", describe(object)))?;
        self.0.insert(key, stored);
        Ok(())
    }
}

/// The key of an object or, with an empty namespace and name, the prefix of all keys of the resource.
pub fn resource_key(resource: &str, namespace: &str, name: &str) -> String {
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    storage_keys::prefix_of(group, plural) + &storage_keys::key(namespace, name)
}

/// An object's name for people: `Service shop/web`.
pub fn describe(object: &Value) -> String {
    format!("{} {}", meta::kind(object), storage_keys::key(meta::namespace(object), meta::name(object)))
}

/// A Secret of which only the name and the type are known.
pub(super) fn empty_secret(namespace: &str, name: &str, secret_type: &str) -> Value {
    let metadata = json!({"namespace": namespace, "name": name, "uid": format!("secret:{namespace}:{name}")});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": secret_type})
}
