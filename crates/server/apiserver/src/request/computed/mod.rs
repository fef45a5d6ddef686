//! Resources that are computed on request and never stored. They support namespaces, selectors, tables and RBAC like
//! all others.
//!
//! They cannot be watched, since nothing signals a change, and nothing is computed in the background.

mod components;
mod explanations;
mod summaries;
mod usage;

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::status::ApiError;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use serde_json::Value;
use small_code::StableSort;

pub(crate) use self::components::ComponentStatuses;
pub use self::explanations::Explain;
pub(crate) use self::explanations::Explanations;
pub(crate) use self::usage::ResourceMetrics;
use crate::call::ResourceCall;
use crate::call::query::ListOptions;
use crate::limits::memory::{MemoryBudgets, Tenant};
use crate::registry::{Page, Reply};
use crate::storage::encode;
use crate::storage::keys;
use crate::storage::watch::{CachedObject, Selection};

/// The sources of all computed resources.
pub(crate) struct ComputedResources {
    pub components: ComponentStatuses,
    pub metrics: ResourceMetrics,
    pub memory: Arc<MemoryBudgets>,
    pub explain: Option<Explanations>,
}

/// The result of a computation.
#[derive(Debug)]
pub struct Computed {
    /// The objects of the response.
    pub objects: Vec<Value>,
    /// What the client is warned of, such as that they are incomplete.
    pub warnings: Vec<String>,
}

impl From<Vec<Value>> for Computed {
    fn from(objects: Vec<Value>) -> Computed {
        Computed { objects, warnings: Vec::new() }
    }
}

/// Computes the objects of one resource. It may omit those that are not selected.
type Computation = for<'a> fn(&'a ComputeRequest<'a>) -> BoxFuture<'a, Result<Computed, ApiError>>;

struct ComputeRequest<'a> {
    sources: &'a ComputedResources,
    client: &'a (dyn Fn() -> kube::Client + Sync),
    call: &'a ResourceCall,
    selection: &'a Selection,
}

/// Group, plural name and computation of each resource.
const COMPUTATIONS: [(&str, &str, Computation); 4] = [
    ("", "componentstatuses", |request| components::statuses(&request.sources.components).ok_into().boxed()),
    ("metrics.k8s.io", "nodes", |request| {
        usage::list_node_metrics(&request.sources.metrics, request.selection).ok_into().boxed()
    }),
    ("metrics.k8s.io", "pods", |request| {
        usage::list_pod_metrics(&request.sources.metrics, request.selection).ok_into().boxed()
    }),
    ("why.skiff.dev", "explanations", |request| explanations(request).boxed()),
];

async fn explanations(request: &ComputeRequest<'_>) -> Result<Computed, ApiError> {
    let explain = request.sources.explain.as_ref().ok_or_else(ApiError::no_such_path)?;
    let call = request.call;
    explain.explain(&call.user, (request.client)(), &call.namespace, &call.info.name).await
}

fn find_computation(group: &str, plural: &str) -> Option<Computation> {
    let found = COMPUTATIONS.iter().find(|(of, name, _)| (*of, *name) == (group, plural));
    found.map(|(_, _, computation)| *computation)
}

/// Serves a get or a list. `client` returns a loopback client that acts as the requesting user.
pub(crate) async fn read(
    sources: &ComputedResources,
    call: &ResourceCall,
    client: &(dyn Fn() -> kube::Client + Sync),
) -> Result<Reply, ApiError> {
    let (group, plural) = call.group_and_plural();
    let computation = find_computation(group, plural).ok_or_else(ApiError::no_such_path)?;
    let selection = call.selection()?;
    let is_list = call.info.verb == "list";
    if is_list {
        ListOptions::for_list(&call.query)?;
    }

    let tenant = Tenant::of(&call.user);
    let mut objects = Vec::new();
    let _memory = if group == "metrics.k8s.io" {
        Some(sources.memory.reserve(tenant, sources.metrics.bytes_for(plural, &selection)).await?)
    } else {
        None
    };

    let computed = computation(&ComputeRequest { sources, client, call, selection: &selection }).await?;
    for value in computed.objects {
        let key = keys::key(meta::namespace(&value), meta::name(&value));
        let object = CachedObject::new(&key, encode(&value)?, 0);
        if selection.matches(&call.stored, &object) {
            objects.push(Arc::new(object));
        }
    }
    objects.stable_sort_by(|a, b| a.key.cmp(&b.key));

    let reply = if is_list {
        let bytes = objects.iter().map(|object| object.size() + size_of::<CachedObject>()).sum();
        let claim = Some(sources.memory.open_stream(tenant, bytes)?);
        Reply::list(Page { claim, ..Page::whole(objects, 0) })
    } else {
        Reply::object(objects.pop().ok_or_else(|| call.not_found())?)
    };
    Ok(Reply { warnings: computed.warnings, ..reply })
}

#[cfg(test)]
mod tests {
    use crate::storage::catalog;
    use api_machinery::resource::Storage;

    use super::*;

    #[test]
    fn every_computed_resource_has_a_source() {
        let catalog = catalog::Catalog::built_in();
        let mut known = 0;
        for resource in catalog.all().filter(|resource| resource.storage == Storage::Computed) {
            assert!(find_computation(&resource.group, &resource.plural).is_some(), "{}", resource.plural);
            known += 1;
        }
        assert_eq!(known, COMPUTATIONS.len());
    }
}
