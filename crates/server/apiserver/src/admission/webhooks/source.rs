//! Reads webhook and policy configurations from the watch cache.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::structural::{self, Checks};
use offload::RwLock;
use serde_json::Value;

use crate::storage::watch::{Cache, ResourceCache, Selection};

const GROUP: &str = "admissionregistration.k8s.io";

/// Turns the objects of `N` resources into webhooks or policies.
type Compile<T, const N: usize> = fn([Vec<Arc<Value>>; N]) -> Vec<T>;

/// Webhooks or policies, recompiled when one of their resources has changed.
pub struct Compiled<T, const N: usize> {
    caches: [Option<Arc<ResourceCache>>; N],
    compile: Compile<T, N>,
    /// The latest change of each resource that the result includes.
    result: RwLock<([u64; N], Arc<[T]>)>,
}

impl<T, const N: usize> Compiled<T, N> {
    pub fn new(cache: &Cache, plurals: [&str; N], compile: Compile<T, N>) -> Self {
        let caches = plurals.map(|plural| cache.by_name(GROUP, plural));
        Compiled { caches, compile, result: RwLock::new(([0; N], Arc::default())) }
    }

    /// Without `enabled` the result is always empty.
    pub fn only_if(self, enabled: bool) -> Self {
        if enabled { self } else { Compiled { caches: std::array::from_fn(|_| None), ..self } }
    }

    /// As [`Compiled::current`], but nothing for an exempt request, which no unreadable configuration may fail.
    pub fn current_unless(&self, is_exempt: bool) -> Result<Option<Arc<[T]>>, ApiError> {
        if is_exempt { Ok(None) } else { self.current() }
    }

    /// The current result; `None` if it is empty.
    pub fn current(&self) -> Result<Option<Arc<[T]>>, ApiError> {
        // Read before the lists, so that a concurrent change causes another compilation.
        let revisions =
            self.caches.each_ref().map(|cache| cache.as_ref().map_or(0, |cache| cache.changed_at()));

        let (compiled_at, mut result) = self.result.read().clone();
        if compiled_at != revisions {
            let mut objects: [Vec<Arc<Value>>; N] = std::array::from_fn(|_| Vec::new());
            for (list, cache) in objects.iter_mut().zip(&self.caches) {
                if let Some(cache) = cache {
                    *list = configurations(cache)?;
                }
            }
            result = (self.compile)(objects).into();
            *self.result.write() = (revisions, result.clone());
        }

        Ok((!result.is_empty()).then_some(result))
    }
}

/// All objects of an admission resource. One that is unreadable might reject any request, so admission fails closed.
fn configurations(cache: &ResourceCache) -> Result<Vec<Arc<Value>>, ApiError> {
    let resource = cache.resource();
    let mut values = Vec::new();
    for object in cache.list(&Selection::all("")) {
        match object.value() {
            Some(value) if is_well_typed(resource, &value) => values.push(value),
            _ => return Err(object.read_error(resource)),
        }
    }
    Ok(values)
}

fn is_well_typed(resource: &Resource, value: &Value) -> bool {
    let mut errors = Errors::new();
    for field in ["spec", "webhooks"] {
        structural::validate_field(value, resource.schema.view(), field, Checks::STORED, &mut errors);
    }
    errors.is_empty()
}
