//! The non-resource URLs: discovery, OpenAPI, version, health, metrics and the service account issuer.

mod etag;
mod health;
mod metrics;
mod openapi;
mod resource_list;

use std::net::SocketAddr;
use std::sync::Arc;

use api_machinery::negotiate::{Media, Offer};
use api_machinery::status::ApiError;
use http::header::{CONTENT_TYPE, HeaderValue, VARY};
use http::{Method, Response};
use serde_json::{Value, json};

pub use self::health::HealthChecks;
pub use self::openapi::OpenApi;
use crate::call::Call;
use crate::call::negotiate::{self, Accept};
use crate::proxy::aggregation::ApiServiceIndex;
use crate::request::dump::{self, DumpSource};
use crate::response::encode;
use crate::storage::catalog::Catalog;
use crate::storage::watch::Cache;
use crate::types::discovery::TaggedDocument;
use crate::types::{Body, Gate};

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Serves the non-resource URLs.
pub struct NonResourceHandler {
    pub cache: Arc<Cache>,
    pub aggregation: Arc<ApiServiceIndex>,
    /// Publishes the keys of service account tokens.
    pub gate: Arc<dyn Gate>,
    pub dump: Option<Arc<dyn DumpSource>>,
    pub reported_version: Option<String>,
    pub health: HealthChecks,
    pub openapi: OpenApi,
    /// The address and port at which clients reach this server.
    pub advertised: SocketAddr,
}

pub async fn serve(handler: &NonResourceHandler, call: &Call) -> Result<Response<Body>, ApiError> {
    if !matches!(call.method, Method::GET | Method::HEAD) {
        return Err(ApiError::method_not_allowed());
    }

    let path = call.info.path.trim_matches('/');
    let segments: Vec<&str> = path.split('/').collect();
    let catalog = handler.cache.catalog();
    if call.method == Method::HEAD && is_get_only(&catalog, &segments) {
        return Err(ApiError::method_not_allowed());
    }

    let discovery = handler.aggregation.root_discovery(&catalog);
    match segments.as_slice() {
        [""] => respond_indented(call, &discovery.root, true),
        ["version"] => respond_indented(call, &version_document(handler), true),
        ["api"] => {
            respond_with_discovery(call, || discovery.core(handler.advertised), &discovery.core_aggregated)
        }
        ["apis"] => respond_with_discovery(call, || discovery.groups.clone(), &discovery.groups_aggregated),
        ["apis", group] => respond_with(call, &discovery.group(group).ok_or_else(ApiError::no_such_path)?),
        ["api", version] => resource_list::respond(call, resources(&catalog, "", version)),
        ["apis", group, version] => resource_list::respond(call, resources(&catalog, group, version)),
        ["openapi", rest @ ..] => openapi::serve(&handler.openapi, call, rest).await,
        ["healthz" | "livez" | "readyz", ..] => Ok(health::serve(&handler.health, call, &segments).await),
        ["metrics"] => Ok(metrics::serve(&handler.cache, &handler.openapi.git_version)),
        ["metrics", "slis"] => Ok(metrics::serve_slis(&handler.health).await),
        ["v1-skiff", "store"] => dump::serve(handler.dump.as_deref(), &call.user),
        [".well-known", "openid-configuration"] => {
            respond_indented(call, &handler.gate.openid_configuration(), false)
        }
        ["openid", "v1", "jwks"] => {
            let mut response = respond_indented(call, &handler.gate.jwks(), false)?;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/jwk-set+json"));
            Ok(response)
        }
        _ => Err(ApiError::no_such_path()),
    }
}

/// Whether upstream serves a path from its router, which has no routes for HEAD. Its other handlers ignore the method.
fn is_get_only(catalog: &Catalog, segments: &[&str]) -> bool {
    match *segments {
        ["version" | "api"]
        | ["api", "v1"]
        | ["apis", "apiregistration.k8s.io"]
        | [".well-known", "openid-configuration"]
        | ["openid", "v1", "jwks"] => true,
        ["apis", group, version] => catalog.group(group).is_some_and(|group| group.is_built_in(version)),
        _ => false,
    }
}

fn respond_with(call: &Call, value: &Value) -> Result<Response<Body>, ApiError> {
    encode::value_response(value, Accept::negotiate(&call.headers, &call.target, Offer::default())?)
}

/// For the documents that upstream indents for every client, or for none.
fn respond_indented(call: &Call, value: &Value, indent: bool) -> Result<Response<Body>, ApiError> {
    let accept = Accept::negotiate(&call.headers, &call.target, Offer::default())?;
    encode::value_response(value, Accept { indent: indent && accept.format == Media::Json, ..accept })
}

fn resources<'a>(catalog: &'a Catalog, group: &str, version: &str) -> Option<&'a Value> {
    catalog.group(group)?.discovery().resources(version)
}

/// Aggregated discovery for clients that request it, and legacy discovery otherwise.
fn respond_with_discovery(
    call: &Call,
    legacy: impl FnOnce() -> Value,
    aggregated: &TaggedDocument,
) -> Result<Response<Body>, ApiError> {
    let mut response = if negotiate::prefers_aggregated_discovery(&call.headers) {
        etag::respond(aggregated, call, AGGREGATED)
    } else {
        respond_with(call, &legacy())?
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn version_document(handler: &NonResourceHandler) -> Value {
    let real = &handler.openapi.git_version;
    let Some(reported) = &handler.reported_version else { return version_info(real) };

    let mut document = version_info(reported);
    document[api_client::version::REAL_VERSION] = real.as_str().into();
    document
}

fn version_info(text: &str) -> Value {
    let mut numbers = text.trim_start_matches('v').split('.');
    let major = numbers.next().unwrap_or_default();
    let minor = numbers.next().unwrap_or_default();

    json!({
        "major": major, "minor": minor,
        "emulationMajor": major, "emulationMinor": minor,
        "minCompatibilityMajor": major, "minCompatibilityMinor": minor,
        "gitVersion": text, "gitCommit": "", "gitTreeState": "clean", "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none (Rust)", "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, architecture()),
    })
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
