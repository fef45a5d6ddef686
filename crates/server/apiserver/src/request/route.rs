//! Routes a request through the catalog: 404 for an unknown resource, 405 for an unsupported verb.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::field::go_quote;
use api_machinery::negotiate::{Media, Offer, Transform};
use api_machinery::resource::{Resource, Storage, Verb, Verbs};
use api_machinery::status::ApiError;
use api_machinery::table::IncludeObject;
use http::Method;
use http::request::Parts;
use tokio::time::Instant;

use super::path::ParsedPath;
use super::timeout;
use crate::call::negotiate::Accept;
use crate::call::query::Query;
use crate::call::{Call, ResourceCall};
use crate::proxy::streams;
use crate::registry::Registry;
use crate::storage::catalog::Catalog;
use crate::storage::crd::{Conversion, Crd};
use crate::storage::keys;
use crate::storage::store_error;
use crate::types::{RequestInfo, Sender, UserInfo};

/// The limit on the names of most kinds.
const MAX_NAME_LENGTH: usize = 253;

/// The handler that a request needs.
#[derive(Debug)]
pub enum Route {
    /// Discovery, OpenAPI, version, health.
    Document(Call),
    /// A proxied request or a pod stream, with the path after the subresource.
    Proxy { call: ResourceCall, tail: String },
    /// Get, list, watch and logs.
    Read(ResourceCall),
    /// Everything that may change something, and reviews.
    Write(ResourceCall),
}

/// The call takes the request's headers. Only a proxied request keeps them too.
pub async fn find(
    registry: &Registry,
    request_timeout: Duration,
    parts: &mut Parts,
    parsed: ParsedPath,
    query: Query,
    user: UserInfo,
    sender: Sender,
) -> Result<Route, ApiError> {
    let names_object = parsed.names_object();
    let ParsedPath { info, rest, tail, .. } = parsed;
    let deadline = Instant::now() + timeout::parse(&info, &query, request_timeout)?;
    let method = parts.method.clone();
    let target = parts.uri.clone();
    let headers = std::mem::take(&mut parts.headers);
    let call =
        Call { info, rest, query, user, sender, method, version: parts.version, target, headers, deadline };
    if !call.info.is_resource {
        return Ok(Route::Document(call));
    }

    let info = &call.info;
    let (catalog, resource) = find_resource(registry, &call).await?;
    let namespace = object_namespace(&resource, info, names_object)?;
    let permitted = supports_verb(&resource, info).ok_or_else(ApiError::no_such_path)?;
    // Upstream has no route for these, while those of built-in kinds exist for other methods.
    if resource.defined.is_some() && !has_required_namespace(&resource, &namespace, info) {
        return Err(ApiError::no_such_path());
    }
    if !permitted
        || !has_route_for_method(&resource, &call)
        || !has_required_namespace(&resource, &namespace, info)
    {
        return Err(ApiError::method_not_allowed());
    }
    if !call.rest.is_empty() {
        return Err(ApiError::no_such_path());
    }
    validate_long_name(&resource, info)?;
    validate_history_option(&resource, &call)?;

    let is_read = matches!(call.info.verb.as_str(), "get" | "list" | "watch");
    let (stored, custom) = storage_resource(&catalog, &resource)?;
    let deprecation = deprecation_warning(&catalog, &resource);
    if call.info.subresource == "proxy" || streams::is_stream(&call.info.subresource) {
        parts.headers = call.headers.clone();
        // The backend chooses the format.
        let call =
            ResourceCall { call, resource, stored, custom, deprecation, accept: Accept::PLAIN, namespace };
        return Ok(Route::Proxy { call, tail });
    }

    // Negotiated first, so that a client that cannot read the response changes nothing.
    let offer = Offer {
        transforms: resource.storage != Storage::Review,
        protobuf: custom.is_none(),
        // A protobuf list starts with its length, which a webhook would change by adding labels.
        protobuf_metadata: custom
            .as_ref()
            .is_some_and(|crd| !matches!(*crd.conversion, Conversion::Webhook(_))),
    };
    let mut accept = Accept::negotiate(&call.headers, &call.target, offer)?;
    // The lists of v1beta1 have other protobuf field numbers than all other lists.
    if accept.format == Media::Protobuf && matches!(call.info.verb.as_str(), "list" | "deletecollection") {
        accept.meta_version = "v1";
    }
    validate_response_options(&call, accept)?;

    let call = ResourceCall { call, resource, stored, custom, deprecation, accept, namespace };
    Ok(if is_read { Route::Read(call) } else { Route::Write(call) })
}

/// The key in the store of the object that a path names, which need not exist.
pub fn find_store_key(catalog: &Catalog, parsed: &ParsedPath) -> Result<String, ApiError> {
    let info = &parsed.info;
    if !info.is_resource || !parsed.names_object() || !info.subresource.is_empty() {
        return Err(ApiError::no_such_path());
    }

    let resource = catalog
        .find(&info.api_group, &info.api_version, &info.resource)
        .ok_or_else(ApiError::no_such_path)?;
    let namespace = object_namespace(resource, info, true)?;
    if !has_required_namespace(resource, &namespace, info) {
        return Err(ApiError::no_such_path());
    }
    let (stored, _) = storage_resource(catalog, resource)?;
    Ok(keys::prefix(&stored) + &keys::key(&namespace, &info.name))
}

/// The resource that stores the objects, and its CRD.
fn storage_resource(
    catalog: &Catalog,
    resource: &Arc<Resource>,
) -> Result<(Arc<Resource>, Option<Arc<Crd>>), ApiError> {
    if let Some(view) = &resource.view_of {
        let found = catalog.find(view.group, view.version, view.plural);
        let found =
            found.ok_or_else(|| ApiError::internal("the resource is a view of one that does not exist"))?;
        return Ok((found.clone(), None));
    }

    let is_custom = resource.defined.is_some();
    let custom = if is_custom { catalog.crd(&resource.group, &resource.plural) } else { None };
    Ok((resource.clone(), custom.cloned()))
}

pub(super) fn deprecation_warning(catalog: &Catalog, resource: &Resource) -> Option<String> {
    if resource.defined.is_none() {
        return resource.deprecation.map(str::to_owned);
    }

    let custom = catalog.crd(&resource.group, &resource.plural)?;
    let version =
        custom.definition.versions.iter().find(|version| version.resource.version == resource.version);
    version?.deprecation.clone()
}

/// The requested resource. An unknown one may just have been defined, so the cache catches up before a 404.
async fn find_resource(registry: &Registry, call: &Call) -> Result<(Arc<Catalog>, Arc<Resource>), ApiError> {
    let (cache, info) = (&registry.cache, &call.info);
    let find = |catalog: &Catalog| catalog.find(&info.api_group, &info.api_version, &info.resource).cloned();
    let mut catalog = cache.catalog();
    let mut found = find(&catalog);
    // No CRD can be in the core group.
    if found.is_none() && !info.api_group.is_empty() {
        let newest = registry.last_failure.read(call, || registry.backend.store.newest_revision()).await;
        cache.wait_for_revision(newest.map_err(store_error)?).await?;
        catalog = cache.catalog();
        found = find(&catalog);
    }

    found.map(|resource| (catalog, resource)).ok_or_else(ApiError::no_such_path)
}

/// The namespace of the object. A cluster-scoped resource has none and cannot be reached through one.
fn object_namespace(resource: &Resource, info: &RequestInfo, names_object: bool) -> Result<String, ApiError> {
    if resource.namespaced() {
        // Below a name, a namespaced object needs its namespace.
        if names_object && info.namespace.is_empty() {
            return Err(ApiError::no_such_path());
        }
        return Ok(info.namespace.clone());
    }

    // A request for a Namespace has that name as its namespace too, as in upstream's `NewRequestInfo`.
    let is_the_namespace =
        info.resource == "namespaces" && info.api_group.is_empty() && info.namespace == info.name;
    if info.namespace.is_empty() || is_the_namespace {
        Ok(String::new())
    } else {
        Err(ApiError::no_such_path())
    }
}

fn validate_long_name(resource: &Resource, info: &RequestInfo) -> Result<(), ApiError> {
    let is_collection = matches!(info.verb.as_str(), "list" | "watch" | "deletecollection");
    // The name before `proxy` may include a scheme and a port.
    if is_collection || info.subresource == "proxy" || info.name.len() <= MAX_NAME_LENGTH {
        return Ok(());
    }

    let problems = (resource.rules.name)(&info.name, false);
    if problems.is_empty() {
        Ok(())
    } else {
        Err(ApiError::bad_request(format!("invalid name: {}", problems.join("; "))))
    }
}

/// Refuses `?history=true` where it has no effect. A DELETE that ignored it would remove the object itself.
fn validate_history_option(resource: &Resource, call: &Call) -> Result<(), ApiError> {
    let has_history = matches!(call.info.verb.as_str(), "get" | "list")
        && call.info.subresource.is_empty()
        && resource.storage != Storage::Computed;
    if !has_history && call.query.flag("history") {
        return Err(ApiError::bad_request(
            "history is only supported for a get or list of a stored resource",
        ));
    }
    if !has_history && call.query.flag(crate::request::last_day::PARAMETER) {
        return Err(ApiError::bad_request("lastDay is only supported for a get of a stored resource"));
    }
    Ok(())
}

/// As in upstream's `GetResource` and `optionsForTransform`.
fn validate_response_options(call: &Call, accept: Accept) -> Result<(), ApiError> {
    if call.info.verb == "get" && call.info.subresource != "log" && call.query.flag("export") {
        return Err(ApiError::bad_request(
            "the export parameter, deprecated since v1.14, is no longer supported",
        ));
    }

    if accept.transform == Transform::Table
        && let Some(included) = call.query.get("includeObject")
        && IncludeObject::parse(included).is_none()
    {
        return Err(ApiError::bad_request(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {}: must be 'Metadata', 'Object', 'None', or empty",
            go_quote(included)
        )));
    }
    Ok(())
}

/// Upstream routes built-in kinds by the method, and custom resources by the verb, for which HEAD counts as GET.
fn has_route_for_method(resource: &Resource, call: &Call) -> bool {
    match call.method {
        Method::GET => true,
        Method::HEAD => resource.defined.is_some() || call.info.subresource == "proxy",
        _ => call.info.verb != "watch",
    }
}

/// Only lists and watches go over all namespaces.
fn has_required_namespace(resource: &Resource, namespace: &str, info: &RequestInfo) -> bool {
    !resource.namespaced() || !namespace.is_empty() || matches!(info.verb.as_str(), "list" | "watch")
}

/// Whether the verb fits the path, or `None` if there is nothing at the path.
fn supports_verb(resource: &Resource, info: &RequestInfo) -> Option<bool> {
    let find_subresource = |name: &str| resource.subresources.others.iter().find(|entry| entry.name == name);
    if info.verb.is_empty() {
        // OPTIONS, which only the backend of a proxy can serve.
        return Some(info.subresource == "proxy" && find_subresource("proxy").is_some());
    }

    let Some(verb) = Verb::ALL.into_iter().find(|verb| verb.as_str() == info.verb) else {
        return Some(false);
    };
    let verbs = match info.subresource.as_str() {
        "" => {
            let named = !info.name.is_empty();
            // Bindings and reviews are only created, so their objects have no paths.
            if named && resource.verbs.iter().all(|verb| verb == Verb::Create) {
                return None;
            }

            let fits_path = match verb {
                Verb::Create => !named,
                Verb::Get | Verb::Update | Verb::Patch | Verb::Delete => named,
                Verb::List | Verb::Watch | Verb::DeleteCollection => true,
            };
            return Some(fits_path && resource.verbs.contains(verb));
        }
        "status" if resource.subresources.status => Verbs::GET_PATCH_UPDATE,
        "scale" if resource.subresources.scale.is_some() => Verbs::GET_PATCH_UPDATE,
        name => find_subresource(name)?.verbs,
    };
    Some(verbs.contains(verb))
}
