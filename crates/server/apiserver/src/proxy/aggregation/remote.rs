//! One APIService of an aggregated API server: its backend, requests to it, and its last discovery response.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use http::Request;
use http::header::{ACCEPT, HOST, HeaderValue};
use offload::Mutex;
use serde_json::Value;

use super::client::BackendClient;
use crate::auth::authn::front_proxy;
use crate::egress::client::client_for;
use crate::exchange::Exchanged;
use crate::types::body::full;
use crate::types::endpoint::{ClientConfigError, Endpoint};
use crate::types::{RequestBody, UserInfo};

/// The timeout of requests for discovery, and of this server's own for OpenAPI documents.
pub const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of their responses.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const AGGREGATED_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// An APIService that an aggregated API server serves.
#[derive(Debug)]
pub struct RemoteApiService {
    pub name: Arc<str>,
    pub uid: Box<str>,
    pub group: Arc<str>,
    pub version: Arc<str>,
    /// Groups with a higher priority are listed first in discovery.
    pub group_priority: i64,
    /// Versions with a higher priority are listed first in their group.
    pub version_priority: i64,
    /// Why it is unavailable, if it is.
    pub unavailable: Option<String>,
    pub spec: Value,
    backend: Result<Arc<Backend>, ClientConfigError>,
}

/// A backend and its discovery state, kept while the APIService's spec is unchanged.
#[derive(Debug)]
struct Backend {
    endpoint: Endpoint,
    insecure_skip_verify: bool,
    discovery_state: Mutex<BackendDiscovery>,
}

/// The last discovery data of an aggregated API server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendDiscovery {
    /// Its resources in the form of aggregated discovery; `None` until it has responded once.
    pub resources: Option<Value>,
    /// Whether the last probe failed.
    pub stale: bool,
    /// The URL of this version's OpenAPI document, including its hash.
    pub openapi: Option<String>,
    /// This version's part of the OpenAPI v2 document, as JSON.
    pub openapi_v2: Option<Bytes>,
}

impl RemoteApiService {
    /// Parses an APIService; `None` if it is local. `before` is its previous state.
    pub fn parse(api_service: &Value, before: Option<&RemoteApiService>) -> Option<RemoteApiService> {
        let spec = api_service.get("spec").filter(|spec| spec["service"].is_object())?;
        let backend = match before.filter(|before| before.spec == *spec) {
            Some(before) => before.backend.clone(),
            None => Endpoint::from_client_config(spec).map(|endpoint| {
                let insecure_skip_verify = spec["insecureSkipTLSVerify"] == true;
                Arc::new(Backend { endpoint, insecure_skip_verify, discovery_state: Mutex::default() })
            }),
        };

        Some(RemoteApiService {
            name: meta::name(api_service).into(),
            uid: meta::uid(api_service).into(),
            group: spec.str_field("group").into(),
            version: spec.str_field("version").into(),
            group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or_default(),
            version_priority: spec["versionPriority"].as_i64().unwrap_or_default(),
            unavailable: unavailability_reason(api_service),
            spec: spec.clone(),
            backend,
        })
    }

    pub fn discovery_state(&self) -> BackendDiscovery {
        match &self.backend {
            Ok(backend) => backend.discovery_state.lock().clone(),
            Err(_) => BackendDiscovery::default(),
        }
    }

    /// Records what the backend published. Returns whether that changed.
    pub fn set_discovery_state(&self, new_state: BackendDiscovery) -> bool {
        let Ok(backend) = &self.backend else { return false };
        let mut discovery_state = backend.discovery_state.lock();
        let is_new = *discovery_state != new_state;
        *discovery_state = new_state;
        is_new
    }

    pub fn path(&self) -> String {
        match &*self.group {
            "" => format!("/api/{}", self.version),
            group => format!("/apis/{group}/{}", self.version),
        }
    }

    /// Sends a request unchanged, except for the user and host headers.
    pub async fn send(
        &self,
        client: &BackendClient,
        user: UserInfo,
        mut request: Request<RequestBody>,
        timeout: Duration,
    ) -> anyhow::Result<Exchanged> {
        let backend = self.backend.as_ref().map_err(Clone::clone)?;
        let headers = request.headers_mut();
        front_proxy::set_user_headers(&user, headers)?;
        let host = HeaderValue::from_bytes(backend.endpoint.server_name().as_bytes())?;
        headers.insert("x-forwarded-host", host.clone());
        headers.insert(HOST, host);

        let mut url = backend.endpoint.url.parse::<http::Uri>()?.into_parts();
        url.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = url.try_into()?;

        // Set before `client_for`, which would otherwise ignore `insecureSkipTLSVerify`.
        backend
            .endpoint
            .tls
            .get_or_init(|| client.tls_config(&backend.endpoint, backend.insecure_skip_verify));
        let certificate = client.proxy_client.as_ref().map(|proxy_client| &proxy_client.0);
        let http = client_for(&client.routes, &backend.endpoint, certificate).await?;

        let _span = crate::types::telemetry::client_span(&mut request);
        Ok(http.forward(request, timeout).await?)
    }

    /// Fetches a document as the aggregator. Errors are worded as upstream's controller does.
    pub async fn get(&self, client: &BackendClient, path: &str) -> anyhow::Result<Bytes> {
        let url = self.backend.as_ref().map(|backend| backend.endpoint.url.trim_end_matches('/'));
        let url = format!("{}{path}", url.unwrap_or("https://"));

        match tokio::time::timeout(DISCOVERY_TIMEOUT, self.fetch_document(client, path, &url)).await {
            Ok(Ok(document)) => Ok(document),
            Ok(Err(why)) => Err(anyhow!("failing or missing response from {url}: {why}")),
            Err(_) => Err(anyhow!("timed out waiting for {url}")),
        }
    }

    /// `url` is only for messages.
    async fn fetch_document(&self, client: &BackendClient, path: &str, url: &str) -> anyhow::Result<Bytes> {
        let media = if path == "/apis" { AGGREGATED_DISCOVERY } else { "application/json" };
        let mut request = Request::new(full(Bytes::new()));
        *request.uri_mut() = path.parse()?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(media));

        let user = UserInfo::new("system:kube-aggregator", &["system:masters"]);
        let sent = self.send(client, user, request, DISCOVERY_TIMEOUT).await;
        let response = sent.map_err(|why| anyhow!("Get \"{url}\": {why}"))?.response;
        if !response.status().is_success() {
            return Err(anyhow!("bad status from {url}: {}", response.status().as_u16()));
        }

        let document = client.routes.responses.read(response.into_body(), MAX_RESPONSE_BYTES).await;
        document.map_err(|error| anyhow!("{error}"))
    }
}

/// Why an APIService is unavailable. One that was never probed counts as unavailable.
fn unavailability_reason(api_service: &Value) -> Option<String> {
    let mut conditions = api_service.array_at("/status/conditions").iter();
    match conditions.find(|condition| condition["type"] == "Available") {
        Some(condition) if condition["status"] == "True" => None,
        Some(condition) => {
            Some(format!("{}: {}", condition.str_field("reason"), condition.str_field("message")))
        }
        None => Some("its availability has not been checked yet".to_owned()),
    }
}
