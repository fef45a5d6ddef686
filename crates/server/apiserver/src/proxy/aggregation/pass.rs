//! Proxies a request to an aggregated API server. Redirects are not followed, and an upgraded connection is relayed
//! unchanged.

use std::task::Poll;
use std::time::Duration;

use api_machinery::status::{ApiError, Reason};
use http::header::{CONTENT_LENGTH, HeaderValue, LOCATION, TRANSFER_ENCODING};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_client::LongRunning;
use streaming::upgrade;
use tokio::time::Instant;

use super::client::BackendClient;
use super::remote::{DISCOVERY_TIMEOUT, RemoteApiService};
use crate::exchange::{ExchangeError, Exchanged};
use crate::proxy::{client_response, headers, relay_upgraded, streams, take_upgrade, unreachable_error};
use crate::types::body::{intercepted, with_guard};
use crate::types::{Body, PeerAddress, Permit, RequestBody, RequestInfo, UserInfo};

/// The timeout for the response headers of a long-running request.
const LONG_RUNNING_TIMEOUT: Duration = Duration::from_secs(600);

/// A request to forward to an aggregated API server.
pub struct AggregatedRequest {
    pub user: UserInfo,
    pub info: RequestInfo,
    pub request: Request<RequestBody>,
    /// For the whole response, unless the request is long-running.
    pub timeout: Duration,
    pub permit: Permit,
}

pub async fn forward(
    backends: &BackendClient,
    remote: &RemoteApiService,
    forwarded: AggregatedRequest,
) -> Result<Response<Body>, ApiError> {
    let AggregatedRequest { user, info, request, timeout, permit } = forwarded;
    if let Some(why) = &remote.unavailable {
        let message = format!("service unavailable: APIService {:?}: {why}", &*remote.name);
        return Err(ApiError::service_unavailable(message));
    }

    let (mut parts, body) = request.into_parts();
    let upgrading = upgrade::requested(&parts.headers).is_some();
    let client = if upgrading { Some(take_upgrade(&mut parts, &body)?) } else { None };
    let mut outgoing = backend_request(backends, parts, body)?;

    let is_long_running = upgrading || streams::is_long_running(&info);
    // kubectl waits for the discovery of every group, so one slow backend would hold up all its commands.
    let is_discovery = !info.is_resource && info.path.starts_with("/api") && timeout > DISCOVERY_TIMEOUT;
    let timeout = if is_long_running {
        LONG_RUNNING_TIMEOUT
    } else if is_discovery {
        DISCOVERY_TIMEOUT
    } else {
        timeout
    };
    let deadline = Instant::now() + timeout;
    if info.verb == "watch" || info.subresource == "log" {
        outgoing.extensions_mut().insert(LongRunning);
    }

    let Exchanged { response, upgraded } = match remote.send(backends, user, outgoing, timeout).await {
        Ok(exchanged) => exchanged,
        Err(error) if !is_discovery && matches!(error.downcast_ref(), Some(ExchangeError::Timeout)) => {
            return Err(ApiError::timeout("request did not complete within the allotted timeout", 0));
        }
        Err(error) => {
            return Err(ApiError::service_unavailable(unreachable_error(upgrading, &error).message()));
        }
    };

    if let (Some(client), Some(backend)) = (client, upgraded) {
        let relaying = relay_upgraded(client, backend, permit, None);
        backends.lifecycle.spawn_until_shutdown(relaying);
        return Ok(client_response(response, &[], None));
    }
    check_status(&response, upgrading)?;

    let mut response = client_response(response, &[], None);
    if !is_long_running {
        response = response.map(|body| with_deadline(body, deadline));
    }
    // A watch does not count against the in-flight limit while it streams.
    let permit = (info.verb != "watch").then_some(permit);
    Ok(response.map(|body| with_guard(body, permit)))
}

fn backend_request(
    backends: &BackendClient,
    parts: Parts,
    body: RequestBody,
) -> Result<Request<RequestBody>, ApiError> {
    let client_ip = parts.extensions.get::<PeerAddress>().map(|peer| peer.0.ip().to_canonical());
    let mut headers = headers::forward_request_headers(parts.headers, client_ip, parts.uri.path());
    headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
    if !headers.contains_key("audit-id") {
        headers.insert(
            "audit-id",
            HeaderValue::from_bytes(backends.entropy.uuid().as_bytes()).map_err(ApiError::internal)?,
        );
    }
    // hyper would drop a GET's body of unknown length.
    if !body.is_end_stream() && body.size_hint().exact().is_none() && !headers.contains_key(CONTENT_LENGTH) {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }

    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = parts.uri;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Rejects a success in reply to an upgrade, and a redirect, which the client would follow with its credentials.
fn check_status(response: &Response<Body>, upgrading: bool) -> Result<(), ApiError> {
    let status = response.status();
    if upgrading && status.as_u16() < 400 {
        return Err(ApiError::service_unavailable(format!(
            "invalid upgrade response: status code {}",
            status.as_u16()
        )));
    }

    if status.is_redirection() && response.headers().contains_key(LOCATION) {
        let message = "the backend attempted to redirect this request, which is not permitted";
        return Err(ApiError::new(Reason::Unknown, message).with_code(StatusCode::BAD_GATEWAY.as_u16()));
    }
    Ok(())
}

/// Fails a body whose backend is still sending it at the deadline.
fn with_deadline(body: Body, deadline: Instant) -> Body {
    let mut expired = Box::pin(tokio::time::sleep_until(deadline));
    intercepted(body, move |body, context| match body.poll_frame(context) {
        Poll::Pending => {
            expired.as_mut().poll(context).map(|()| Some(Err("the aggregated API server timed out".into())))
        }
        ready => ready,
    })
}
