//! OpenAPI v2 and v3, generated on demand.
//!
//! Clients cache documents by hash and rarely request them, so only the hashes and the last requested v3 document are
//! kept.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use api_machinery::openapi::Documents;
use api_machinery::status::ApiError;
use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, HeaderValue};
use http::{Request, Response};
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::etag;
use crate::call::Call;
use crate::proxy::aggregation::{self, AggregatedRequest, ApiServiceIndex, BackendClient, RemoteApiService};
use crate::storage::catalog::Group;
use crate::storage::watch::Cache;
use crate::types::body::full;
use crate::types::discovery::TaggedDocument;
use crate::types::{Body, Permit};

const JSON: &str = "application/json";
/// The media type with which clients request the v2 document as protobuf.
const PROTOBUF_ACCEPT: &str = "application/com.github.proto-openapi.spec.v2";
/// The media type of that response.
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// The `Cache-Control` of a document that was requested by its hash.
const CACHE_FOREVER: &str = "public, immutable, max-age=31536000";

/// Serves the OpenAPI documents of this server and of aggregated API servers.
pub struct OpenApi {
    pub cache: Arc<Cache>,
    pub aggregation: Arc<ApiServiceIndex>,
    pub backends: Arc<BackendClient>,
    pub git_version: String,
    pub last: SpecCache,
}

/// Serializes generation and keeps the last v3 document, which programs that restart often request repeatedly.
#[derive(Debug, Default)]
pub struct SpecCache(Mutex<Option<CachedSpec>>);

/// The document of one group version. A changed group is a new `Group`, which invalidates this.
#[derive(Debug)]
struct CachedSpec {
    group: Weak<Group>,
    version: String,
    document: Arc<TaggedDocument>,
}

impl CachedSpec {
    fn is_of(&self, group: &Arc<Group>, version: &str) -> bool {
        Weak::ptr_eq(&self.group, &Arc::downgrade(group)) && self.version == version
    }
}

#[derive(Clone, Debug)]
enum Spec {
    V2,
    V2Protobuf,
    V3 { group: String, version: String },
}

pub async fn serve(openapi: &OpenApi, call: &Call, rest: &[&str]) -> Result<Response<Body>, ApiError> {
    match rest {
        ["v2"] => serve_v2(openapi, call).await,
        ["v3"] => serve_v3_index(openapi, call).await,
        ["v3", "api", version] => serve_v3(openapi, call, "", version).await,
        ["v3", "apis", group, version] => serve_v3(openapi, call, group, version).await,
        _ => Err(ApiError::no_such_path()),
    }
}

async fn serve_v2(openapi: &OpenApi, call: &Call) -> Result<Response<Body>, ApiError> {
    let accept = call.headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let wants_protobuf = accept.trim_start().starts_with(PROTOBUF_ACCEPT);
    let (spec, media) = if wants_protobuf { (Spec::V2Protobuf, PROTOBUF) } else { (Spec::V2, JSON) };

    let _one_at_a_time = openapi.last.0.lock().await;
    let aggregated = aggregation::merge_openapi_v2(&openapi.aggregation.all()).map_err(ApiError::internal)?;
    Ok(etag::respond(&generate_one(openapi, aggregated, spec).await?, call, media))
}

async fn serve_v3(
    openapi: &OpenApi,
    call: &Call,
    group: &str,
    version: &str,
) -> Result<Response<Body>, ApiError> {
    if let Some(remote) = openapi.aggregation.find(group, version) {
        return proxy_v3(openapi, call, &remote).await;
    }

    let catalog = openapi.cache.catalog();
    if !catalog.has_version(group, version) {
        return Err(ApiError::no_such_path());
    }
    let group = catalog.group(group).ok_or_else(ApiError::no_such_path)?;

    let document = cached_v3_document(openapi, group, version).await?;
    let mut response = etag::respond(&document, call, JSON);
    if call.query.get("hash") == Some(document.tag()) {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(CACHE_FOREVER));
    }
    Ok(response)
}

/// Proxies the document of an aggregated version, or converts it if the backend has only v2.
async fn proxy_v3(
    openapi: &OpenApi,
    call: &Call,
    remote: &RemoteApiService,
) -> Result<Response<Body>, ApiError> {
    let published = remote.discovery_state();
    if let (None, Some(v2)) = (published.openapi, published.openapi_v2) {
        let _one_at_a_time = openapi.last.0.lock().await;
        let converted = aggregation::convert_openapi_v2(&v2, &remote.version).map_err(ApiError::internal)?;
        return Ok(etag::respond(&TaggedDocument::new(converted), call, JSON));
    }

    let mut request = Request::new(full(Bytes::new()));
    *request.method_mut() = call.method.clone();
    *request.headers_mut() = call.headers.clone();
    *request.uri_mut() = call.target.clone();
    let forwarded = AggregatedRequest {
        user: call.user.clone(),
        info: call.info.clone(),
        request,
        timeout: openapi.backends.request_timeout,
        permit: Permit::free(),
    };
    aggregation::forward(&openapi.backends, remote, forwarded).await
}

/// The v3 index. Each URL contains its document's hash for caching; only new or changed groups are generated for it.
async fn serve_v3_index(openapi: &OpenApi, call: &Call) -> Result<Response<Body>, ApiError> {
    let one_at_a_time = openapi.last.0.lock().await;
    let catalog = openapi.cache.catalog();
    let groups = catalog.groups();
    compute_missing_hashes(openapi, &groups).await?;
    drop(one_at_a_time);

    let mut paths = Map::new();
    for group in groups {
        for (version, tag) in group.discovery().hashes.get().into_iter().flatten() {
            let path = Documents::v3_path(group.name(), version);
            let url = format!("/openapi/v3/{path}?hash={tag}");
            paths.insert(path, json!({"serverRelativeURL": url}));
        }
    }

    for remote in openapi.aggregation.all() {
        let path = Documents::v3_path(&remote.group, &remote.version);
        let published = remote.discovery_state();
        let converted_url = published.openapi_v2.map(|_| format!("/openapi/v3/{path}"));
        match published.openapi.or(converted_url) {
            Some(url) => paths.insert(path, json!({"serverRelativeURL": url})),
            // The local document does not describe this version.
            None => paths.remove(&path),
        };
    }

    Ok(etag::respond(&TaggedDocument::new(json!({"paths": paths}).to_string()), call, JSON))
}

async fn compute_missing_hashes(openapi: &OpenApi, groups: &[&Arc<Group>]) -> Result<(), ApiError> {
    let unhashed: Vec<_> = groups.iter().filter(|group| group.discovery().hashes.get().is_none()).collect();
    let mut specs = Vec::new();
    for group in &unhashed {
        for version in group.versions() {
            specs.push(Spec::V3 { group: group.name().to_owned(), version: version.to_owned() });
        }
    }

    let keep_tag = |spec: &Spec, bytes| (spec.clone(), TaggedDocument::new(bytes).tag().to_owned());
    let tags =
        if specs.is_empty() { Vec::new() } else { generate(openapi, Value::Null, specs, keep_tag).await? };

    for group in unhashed {
        let mut hashes = BTreeMap::new();
        for (spec, tag) in &tags {
            if let Spec::V3 { group: name, version } = spec
                && name == group.name()
            {
                hashes.insert(version.clone(), tag.clone());
            }
        }
        group.discovery().hashes.get_or_init(|| hashes);
    }
    Ok(())
}

/// The document of a version, generated unless it is the cached one.
async fn cached_v3_document(
    openapi: &OpenApi,
    group: &Arc<Group>,
    version: &str,
) -> Result<Arc<TaggedDocument>, ApiError> {
    let mut last = openapi.last.0.lock().await;
    if let Some(known) = last.as_ref().filter(|last| last.is_of(group, version)) {
        return Ok(known.document.clone());
    }

    let spec = Spec::V3 { group: group.name().to_owned(), version: version.to_owned() };
    let document = Arc::new(generate_one(openapi, Value::Null, spec).await?);
    let group = Arc::downgrade(group);
    let version = version.to_owned();
    *last = Some(CachedSpec { group, version, document: document.clone() });
    Ok(document)
}

async fn generate_one(openapi: &OpenApi, aggregated: Value, spec: Spec) -> Result<TaggedDocument, ApiError> {
    let generated = generate(openapi, aggregated, vec![spec], |_, bytes| TaggedDocument::new(bytes)).await?;
    generated.into_iter().next().ok_or_else(|| ApiError::internal("no OpenAPI document was generated"))
}

/// Generates documents on a blocking thread, and maps each through `keep`.
async fn generate<T: Send + 'static>(
    openapi: &OpenApi,
    aggregated: Value,
    specs: Vec<Spec>,
    keep: impl Fn(&Spec, Vec<u8>) -> T + Send + 'static,
) -> Result<Vec<T>, ApiError> {
    let cache = openapi.cache.clone();
    let git_version = openapi.git_version.clone();
    let work = move || {
        let descriptions = api_catalog::catalog().descriptions();
        let catalog = cache.catalog();
        let resources = catalog.all().map(|resource| &**resource);
        let documents = Documents::new(resources, &descriptions, &git_version).with_aggregated(&aggregated);
        let render = |spec: &Spec| match spec {
            Spec::V2 => documents.v2(),
            Spec::V2Protobuf => documents.v2_protobuf(),
            Spec::V3 { group, version } => documents.v3(group, version),
        };
        specs.iter().map(|spec| keep(spec, render(spec))).collect()
    };

    let generated = small_code::spawn_blocking(work).await;
    generated
        .map_err(|error| ApiError::internal(format_args!("failed to generate an OpenAPI document: {error}")))
}
