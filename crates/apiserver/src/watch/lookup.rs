//! Decoded objects from the watch cache, for admission and authorization.

use std::sync::{Arc, PoisonError};

use api_machinery::status::ApiError;
use async_trait::async_trait;
use serde_json::Value;

use super::cache::Cache;
use super::object::Cached;
use super::resource::ResourceCache;
use super::selection::Selection;
use crate::storage_keys::key;
use crate::types::Lookup;

/// Recently looked-up objects that stay decoded: admission reads the same few on every write.
const MAX_RECENT_OBJECTS: usize = 64;
/// The size limit of such an object, in stored bytes.
const MAX_RECENT_OBJECT_BYTES: usize = 16 << 10;

impl Cache {
    /// An object. A miss is confirmed after catching up with the store.
    async fn find(&self, cache: &ResourceCache, key: &str) -> Result<Option<Arc<Cached>>, ApiError> {
        match cache.get(key) {
            None => self.catch_up().await.map(|()| cache.get(key)),
            found => Ok(found),
        }
    }

    fn values(&self, group: &str, plural: &str, selection: &Selection) -> Vec<Arc<Value>> {
        let objects = self.by_name(group, plural).map(|cache| cache.list(selection)).unwrap_or_default();
        objects.iter().filter_map(|object| self.decode_recent(object)).collect()
    }

    /// Decodes an object, and keeps it decoded while it is among the recent ones.
    fn decode_recent(&self, object: &Cached) -> Option<Arc<Value>> {
        let value = object.content()?;
        if object.size() <= MAX_RECENT_OBJECT_BYTES {
            let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
            if !recent.iter().any(|known| Arc::ptr_eq(known, &value)) {
                recent.truncate(MAX_RECENT_OBJECTS - 1);
                recent.push_front(value.clone());
            }
        }
        Some(value)
    }
}

#[async_trait]
impl Lookup for Cache {
    async fn get(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        let Some(cache) = self.by_name(group, plural) else { return Ok(None) };
        let found = self.find(&cache, &key(namespace, name)).await?;
        found
            .map(|found| self.decode_recent(&found).ok_or_else(|| found.read_error(cache.resource())))
            .transpose()
    }

    async fn list(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        let Some(cache) = self.by_name(group, plural) else { return Ok(Vec::new()) };
        let objects = cache.list(&Selection::all(namespace.unwrap_or_default()));
        objects
            .iter()
            .map(|object| self.decode_recent(object).ok_or_else(|| object.read_error(cache.resource())))
            .collect()
    }

    async fn list_readable(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        Ok(self.values(group, plural, &Selection::all(namespace.unwrap_or_default())))
    }

    async fn pods_on(&self, node: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError> {
        Ok(self.values("", "pods", &Selection::by(namespace, "spec.nodeName", node)))
    }

    async fn node_label(&self, node: &str, label: &str) -> Result<Option<String>, ApiError> {
        let Some(nodes) = self.by_name("", "nodes") else { return Ok(None) };
        let node = self.find(&nodes, node).await?;
        Ok(node.and_then(|node| node.selected(nodes.resource()).label(label).map(str::to_owned)))
    }

    fn changed_at(&self, group: &str, plural: &str) -> u64 {
        self.by_name(group, plural).map_or(0, |cache| cache.changed_at())
    }

    async fn fresh(&self) -> Result<(), ApiError> {
        self.catch_up().await
    }
}
