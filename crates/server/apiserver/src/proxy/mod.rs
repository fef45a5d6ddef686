//! Proxies requests into the cluster: the `proxy` subresource of pods, Services and nodes, pod streams, and logs.
//!
//! Redirects are not followed. Bodies and upgraded connections pass unchanged, except for links in HTML and for
//! WebSockets that the `streaming` crate translates.
//!
//! This part also owns the aggregation layer. It does not route requests.

pub(crate) mod aggregation;
pub(crate) mod headers;
mod html;
mod kubelet;
pub mod kubelets;
mod log;
pub(crate) mod streams;
mod target;

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_client::path::escape;
use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use http::header::{HOST, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls_pki_types::ServerName;
use serde_json::json;
use streaming::{Stream, Streams, Translation, upgrade};
use transport::relay::relay;

pub(crate) use self::kubelet::KubeletClient;
pub use self::kubelet::{KubeletAddress, KubeletError, Kubelets, NoKubelets};
pub(crate) use self::log::{log, query_of};
use self::target::Target;
use crate::admission::chain::AdmissionChain;
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::egress::service::{ServicePort, Trust};
use crate::egress::{Egress, ServiceError};
use crate::exchange::{ExchangeError, Exchanged, exchange, start_tls};
use crate::response::encode::add_warnings;
use crate::storage::watch::Cache;
use crate::types::body::{full, with_guard};
use crate::types::lifecycle::Lifecycle;
use crate::types::{Body, Gate, Operation, PeerAddress, Permit, RequestBody};

/// Applies to the response headers; bodies and upgraded connections have no deadline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// An extension of an in-process request for an upgrade. Such a client has no connection, so it gets the backend's.
#[derive(Clone)]
pub struct InProcessUpgrade(pub tokio::sync::mpsc::Sender<Stream>);

/// Serves `proxy`, `exec`, `attach` and `portforward`.
pub(crate) struct Proxy {
    pub kubelets: Arc<KubeletClient>,
    pub cache: Arc<Cache>,
    pub gate: Arc<dyn Gate>,
    pub admission: Arc<AdmissionChain>,
    pub lifecycle: Arc<Lifecycle>,
}

pub(crate) struct ProxyRequest {
    pub call: ResourceCall,
    /// The path behind the subresource, as it was sent.
    pub tail: String,
    pub parts: Parts,
    pub body: RequestBody,
    pub permit: Permit,
}

/// Adds admission's warnings to `warnings`, for the response to an error.
pub(crate) async fn forward(
    proxy: &Proxy,
    proxied: ProxyRequest,
    warnings: &mut Vec<String>,
) -> Result<Response<Body>, ApiError> {
    let ProxyRequest { mut call, tail, mut parts, body, permit } = proxied;
    let upgrading = upgrade::requested(&parts.headers).is_some();
    let is_stream = streams::is_stream(&call.info.subresource);

    if is_stream {
        streams::authorize(&*proxy.gate, &call).await?;
    }
    let backend_path = admit(&proxy.admission, &mut call, &tail, warnings).await?;

    let target::BackendRequest { target, path_and_query } = if is_stream {
        streams::resolve(&proxy.cache, &proxy.kubelets, &call).await?
    } else {
        let query = parts.uri.query().unwrap_or_default();
        target::resolve(&proxy.cache, &proxy.kubelets, &call, &backend_path, query).await?
    };
    if !upgrading && is_stream {
        return Err(ApiError::bad_request("Upgrade request required"));
    }
    if !upgrading && tail.is_empty() && matches!(parts.method, Method::GET | Method::HEAD) {
        return Ok(redirect_to_slash(&parts));
    }

    let in_process = parts.extensions.remove::<InProcessUpgrade>();
    let client =
        if upgrading && in_process.is_none() { Some(take_upgrade(&mut parts, &body)?) } else { None };
    let host = requested_host(&parts);
    let requested = Streams::of(|name| call.query.flag(name));
    let translation = Translation::of(&call.info.subresource, requested, &parts)?;
    let mut outgoing = backend_request(&parts, host.as_ref(), &target, &path_and_query, body)?;
    if let Some(translation) = &translation {
        translation.rewrite_request(&mut outgoing);
    }

    let (exchanged, backend) = send(&proxy.kubelets, &target, outgoing, upgrading).await?;
    let Exchanged { mut response, mut upgraded } = exchanged;
    let status = response.status();

    if let Some(InProcessUpgrade(receiver)) = in_process
        && let Some(backend) = upgraded.take()
    {
        receiver.try_send(backend).map_err(|_| ApiError::internal("the client has stopped waiting"))?;
        return Ok(client_response(response, warnings, None));
    }
    if let (Some(client), Some(backend)) = (client, upgraded) {
        if let Some(translation) = &translation {
            translation.rewrite_response(response.headers_mut())?;
        }
        let relaying = relay_upgraded(client, backend, permit, translation);
        proxy.lifecycle.spawn_until_shutdown(relaying);
        return Ok(client_response(response, warnings, None));
    }

    check_backend_status(&target, status, upgrading)?;
    let path = call.info.path.as_str();
    let redirects = headers::Redirects {
        backend: &backend.to_string(),
        host: host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default(),
        prefix: path.strip_suffix(&tail).unwrap_or(path),
    };
    if !is_stream && parts.method != Method::HEAD {
        response = html::rewrite_links(response, &redirects).await?;
    }
    Ok(client_response(response, warnings, Some(redirects)).map(|body| with_guard(body, permit)))
}

/// Runs admission for the CONNECT operation, which may change a stream's options in `call`. Returns the path to proxy to.
async fn admit(
    chain: &AdmissionChain,
    call: &mut ResourceCall,
    tail: &str,
    warnings: &mut Vec<String>,
) -> Result<String, ApiError> {
    // Otherwise the command would really run. The query of a proxy request belongs to the backend.
    if streams::is_stream(&call.info.subresource) && call.query.get("dryRun").is_some() {
        return Err(ApiError::bad_request("dryRun is not supported"));
    }

    let others = &call.resource.subresources.others;
    let kind = others.iter().find(|other| other.name == call.info.subresource.as_str());
    let kind = kind.map(|entry| &*entry.kind).unwrap_or_default();
    let mut options = if streams::is_stream(&call.info.subresource) {
        streams::options(call, kind)?
    } else {
        // Decoded, or a policy about a path could be evaded by escaping a letter.
        json!({"kind": kind, "apiVersion": "v1", "path": percent_decode_str(tail).decode_utf8_lossy()})
    };

    let admission = AdmissionAttributes {
        call,
        operation: Operation::Connect,
        old: None,
        dry_run: false,
        options: &json!({}),
        built_in_only: false,
    };
    let is_changed = chain.mutate(&admission, Some(&mut options), warnings).await?;
    chain.validate(&admission, Some(&mut options), warnings).await?;
    if !is_changed {
        return Ok(tail.to_owned());
    }

    if streams::is_stream(&call.info.subresource) {
        call.call.query = streams::to_query(&options)?;
        return Ok(String::new());
    }
    let segments: Vec<_> = options.str_field("path").trim_start_matches('/').split('/').map(escape).collect();
    Ok(format!("/{}", segments.join("/")))
}

/// Redirects to the path with a trailing slash, so that relative links work.
fn redirect_to_slash(parts: &Parts) -> Response<Body> {
    let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(location) = HeaderValue::from_bytes(format!("{}/{query}", parts.uri.path()).as_bytes()) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// The host that the client requested.
fn requested_host(parts: &Parts) -> Option<HeaderValue> {
    let authority = || HeaderValue::from_bytes(parts.uri.authority()?.as_str().as_bytes()).ok();
    parts.headers.get(HOST).cloned().or_else(authority)
}

fn backend_request(
    parts: &Parts,
    host: Option<&HeaderValue>,
    target: &Target,
    path_and_query: &str,
    body: RequestBody,
) -> Result<Request<RequestBody>, ApiError> {
    let client: Option<IpAddr> = parts.extensions.get::<PeerAddress>().map(|peer| peer.0.ip().to_canonical());
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() =
        path_and_query.parse().map_err(|error| ApiError::bad_request(format!("the path: {error}")))?;
    *request.headers_mut() =
        headers::forward_request_headers(parts.headers.clone(), client, parts.uri.path());

    let backend_host = match target {
        Target::Kubelet(kubelet) => kubelet.node.clone(),
        Target::Pod { to, .. } => to.address().to_string(),
        Target::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
    };
    let backend_host = HeaderValue::from_bytes(backend_host.as_bytes()).map_err(ApiError::internal)?;
    request.headers_mut().insert(HOST, host.cloned().unwrap_or(backend_host));
    Ok(request)
}

/// Sends a request, and also returns the address of the backend.
async fn send(
    kubelets: &KubeletClient,
    target: &Target,
    request: Request<RequestBody>,
    upgrading: bool,
) -> Result<(Exchanged, SocketAddr), ApiError> {
    let routes = &kubelets.routes;
    let (stream, address, tls) = match target {
        Target::Kubelet(kubelet) => {
            let sent = kubelets.send(kubelet, request).await;
            return Ok((sent.map_err(|error| unreachable_error(upgrading, &error))?, kubelet.socket()));
        }
        Target::Pod { to, tls } => {
            let stream = routes.dial(to).await.map_err(|error| unreachable_error(upgrading, &error))?;
            (stream, to.address(), *tls)
        }
        Target::Service { namespace, name, port, tls } => {
            let port = port.parse().map_or(ServicePort::Name(port), ServicePort::Number);
            match routes.connect_service(namespace, name, port, Trust::Pods).await {
                Ok((stream, address)) => (stream, address, *tls),
                Err(ServiceError::Unresolved(error)) => return Err(error),
                Err(ServiceError::Unreachable(error)) => return Err(unreachable_error(upgrading, &error)),
            }
        }
    };

    let failed = |error: ExchangeError| unreachable_error(upgrading, &error);
    let stream = if tls {
        let config = kubelets.transport.tls_with_pods();
        let config = config.ok_or_else(|| unreachable_error(upgrading, &"TLS to pods is not configured"))?;
        start_tls(stream, config, ServerName::IpAddress(address.ip().into())).await.map_err(failed)?
    } else {
        stream
    };
    Ok((exchange(stream, request, RESPONSE_TIMEOUT).await.map_err(failed)?, address))
}

pub(crate) fn unreachable_error(upgrading: bool, why: &dyn Display) -> ApiError {
    if upgrading {
        return unknown_error(format!("error dialing backend: {why}"));
    }
    ApiError::service_unavailable(format!("error trying to reach service: {why}"))
}

fn unknown_error(message: String) -> ApiError {
    ApiError::new(Reason::Unknown, message).with_code(StatusCode::INTERNAL_SERVER_ERROR.as_u16())
}

/// Rejects a kubelet's redirect, and a success status in reply to an upgrade.
fn check_backend_status(target: &Target, status: StatusCode, upgrading: bool) -> Result<(), ApiError> {
    let redirects = status.is_redirection() && status != StatusCode::NOT_MODIFIED;
    match target {
        Target::Kubelet(kubelet) if redirects => Err(kubelet.redirected(status)),
        _ if upgrading && status.as_u16() < 400 => {
            Err(unknown_error(format!("invalid upgrade response: status code {}", status.as_u16())))
        }
        _ => Ok(()),
    }
}

/// Prepares a backend's response for the client.
pub(crate) fn client_response(
    response: Response<Body>,
    warnings: &[String],
    redirects: Option<headers::Redirects<'_>>,
) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    // The HTTP version of the backend does not concern the client.
    parts.version = Version::default();
    parts.headers = headers::forward_response_headers(parts.headers, parts.status);
    if let Some(redirects) = redirects {
        redirects.rewrite(&mut parts.headers);
    }

    let mut response = Response::from_parts(parts, body);
    add_warnings(&mut response, warnings);
    response
}

/// Relays an upgraded connection until one side closes and the buffered data is sent.
pub(crate) async fn relay_upgraded(
    client: OnUpgrade,
    backend: Stream,
    permit: Permit,
    translation: Option<Translation>,
) {
    let client = match client.await {
        Ok(client) => TokioIo::new(client),
        Err(error) => return tracing::debug!(%error, "client disconnected before the upgrade"),
    };

    if let Some(translation) = translation {
        translation.relay(Box::new(client), backend).await;
    } else if let Err(error) = relay(client, backend).await {
        tracing::debug!(%error, "upgraded connection closed with an error");
    }
    drop(permit);
}

pub(crate) fn take_upgrade(parts: &mut Parts, body: &RequestBody) -> Result<OnUpgrade, ApiError> {
    match parts.extensions.remove::<OnUpgrade>() {
        None => Err(ApiError::bad_request("Upgrade request required")),
        Some(_) if !body.is_end_stream() => {
            Err(ApiError::bad_request("an upgrade request must not have a body"))
        }
        Some(client) => Ok(client),
    }
}
