//! Decoded objects from the watch cache, for admission and authorization.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use async_trait::async_trait;
use serde_json::Value;
use small_code::CollectBTree;

use super::cache::Cache;
use super::object::CachedObject;
use super::resource::ResourceCache;
use super::selection::Selection;
use crate::storage::keys::key;
use crate::types::{ChangedObject, Lookup, Scan};

/// Recently looked-up objects that stay decoded: admission reads the same few on every write.
const MAX_RECENT_OBJECTS: usize = 64;
/// The size limit of such an object, in stored bytes.
const MAX_RECENT_OBJECT_BYTES: usize = 16 << 10;

impl Cache {
    /// An object. A miss is confirmed after catching up with the store.
    async fn find(&self, cache: &ResourceCache, key: &str) -> Result<Option<Arc<CachedObject>>, ApiError> {
        if let Some(object) = cache.get(key) {
            return Ok(Some(object));
        }
        self.catch_up().await?;
        Ok(cache.get(key))
    }

    /// The selected objects whose JSON contains `text`, and the errors of unreadable ones.
    fn scan_selected<'a>(
        &'a self,
        group: &str,
        plural: &str,
        selection: &Selection,
        text: &'a str,
    ) -> Scan<'a> {
        let Some(cache) = self.by_name(group, plural).filter(|cache| cache.object_count() > 0) else {
            return Box::new(std::iter::empty());
        };

        let objects = cache.list(selection).into_iter().filter(move |object| may_contain(object, text));
        Box::new(objects.map(move |object| {
            self.decode_recent(&object).ok_or_else(|| object.read_error(cache.resource()))
        }))
    }

    /// Decodes an object, and keeps it decoded while it is among the recent ones.
    fn decode_recent(&self, object: &CachedObject) -> Option<Arc<Value>> {
        let value = object.shared_value()?;
        if object.size() <= MAX_RECENT_OBJECT_BYTES {
            let mut recent = self.recent.lock();
            if !recent.iter().any(|known| Arc::ptr_eq(known, &value)) {
                recent.truncate(MAX_RECENT_OBJECTS - 1);
                recent.push_front(value.clone());
            }
        }
        Some(value)
    }
}

fn may_contain(object: &CachedObject, text: &str) -> bool {
    text.is_empty()
        || object.is_unreadable()
        || std::str::from_utf8(&object.bytes()).is_ok_and(|json| json.contains(text))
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
        let Some(object) = self.find(&cache, &key(namespace, name)).await? else { return Ok(None) };
        let value = self.decode_recent(&object).ok_or_else(|| object.read_error(cache.resource()))?;
        Ok(Some(value))
    }

    async fn list(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        self.scan_selected(group, plural, &Selection::all(namespace.unwrap_or_default()), "").collect()
    }

    async fn scan<'a>(
        &'a self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        text: &'a str,
    ) -> Result<Scan<'a>, ApiError> {
        Ok(self.scan_selected(group, plural, &Selection::all(namespace.unwrap_or_default()), text))
    }

    async fn pods_on<'a>(
        &'a self,
        node: &'a str,
        namespace: &str,
        text: &'a str,
    ) -> Result<Scan<'a>, ApiError> {
        Ok(self.scan_selected("", "pods", &Selection::by_field(namespace, "spec.nodeName", node), text))
    }

    async fn list_by_label(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        key: &str,
        value: &str,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        let Some(cache) = self.by_name(group, plural) else { return Ok(Vec::new()) };
        let selection = Selection::parse(cache.resource(), namespace, &format!("{key}={value}"), "")?;
        Ok(self.scan_selected(group, plural, &selection, "").flatten().collect())
    }

    fn changes(&self, group: &str, plural: &str, after: u64) -> Option<Vec<ChangedObject>> {
        let cache = self.by_name(group, plural)?;
        let keys: BTreeSet<Box<str>> = cache.changed_keys(after)?.into_iter().collect_btree();

        let mut changed = Vec::with_capacity(keys.len());
        for key in keys {
            let value = cache.get(&key).and_then(|object| object.shared_value());
            changed.push((key, value));
        }
        Some(changed)
    }

    fn revision_of(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<u64> {
        Some(self.by_name(group, plural)?.get(&key(namespace, name))?.revision)
    }

    async fn node_label(&self, node: &str, label: &str) -> Result<Option<String>, ApiError> {
        let Some(nodes) = self.by_name("", "nodes") else { return Ok(None) };
        let node = self.find(&nodes, node).await?;
        Ok(node.and_then(|node| node.selector_index(nodes.resource()).label(label).map(str::to_owned)))
    }

    fn resource_of(&self, api_version: &str, kind: &str) -> Option<Arc<Resource>> {
        self.catalog().of_kind(api_version, kind).cloned()
    }

    fn changed_at(&self, group: &str, plural: &str) -> u64 {
        match self.built_in(group, plural) {
            Some(cache) => cache.changed_at(),
            None => self.by_name(group, plural).map_or(0, |cache| cache.changed_at()),
        }
    }

    async fn wait_until_fresh(&self) -> Result<(), ApiError> {
        self.catch_up().await
    }
}
