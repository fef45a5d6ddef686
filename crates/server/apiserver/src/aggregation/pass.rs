//! Proxies a request to an aggregated API server. Redirects are not followed, and an upgraded connection is relayed
//! unchanged.

use std::time::Duration;

use api_machinery::status::{ApiError, Reason};
use http::{Request, Response, StatusCode};
use streaming::upgrade;

use super::client::BackendClient;
use super::remote::RemoteApiService;
use crate::body::with_guard;
use crate::exchange::Exchanged;
use crate::proxy::{client_response, headers, relay_upgraded, take_upgrade, unreachable_error};
use crate::types::{Body, PeerAddress, Permit, RequestBody, RequestInfo, UserInfo};

/// The timeout for the response headers of a watch or an upgrade.
const LONG_RUNNING_TIMEOUT: Duration = Duration::from_secs(600);

/// A request to forward to an aggregated API server.
pub struct AggregatedRequest {
    pub user: UserInfo,
    pub info: RequestInfo,
    pub request: Request<RequestBody>,
    pub permit: Permit,
}

pub async fn forward(
    backends: &BackendClient,
    remote: &RemoteApiService,
    forwarded: AggregatedRequest,
) -> Result<Response<Body>, ApiError> {
    let AggregatedRequest { user, info, request, permit } = forwarded;
    if let Some(why) = &remote.unavailable {
        let message = format!("service unavailable: APIService {:?}: {why}", &*remote.name);
        return Err(ApiError::service_unavailable(message));
    }
    let (mut parts, body) = request.into_parts();
    let upgrading = upgrade::requested(&parts.headers).is_some();
    let client = upgrading.then(|| take_upgrade(&mut parts, &body)).transpose()?;
    let client_ip = parts.extensions.get::<PeerAddress>().map(|peer| peer.0.ip().to_canonical());
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let mut outgoing = Request::new(body);
    *outgoing.method_mut() = parts.method.clone();
    *outgoing.uri_mut() =
        target.parse().map_err(|error| ApiError::bad_request(format!("the path: {error}")))?;
    *outgoing.headers_mut() = headers::forward_request_headers(parts.headers, client_ip, parts.uri.path());
    let is_long_running = upgrading || info.verb == "watch";
    let timeout = if is_long_running { LONG_RUNNING_TIMEOUT } else { backends.request_timeout };
    let sent = remote.send(backends, user, outgoing, timeout).await;
    let Exchanged { response, upgraded } = sent.map_err(|why| unreachable_error(upgrading, &why))?;
    let status = response.status();
    if let (Some(client), Some(backend)) = (client, upgraded) {
        let relaying = relay_upgraded(client, backend, permit, None);
        backends.lifecycle.spawn_until_shutdown(relaying);
        return Ok(client_response(response, &[], None));
    }
    let redirects = status.is_redirection() && status != StatusCode::NOT_MODIFIED;
    if redirects || (upgrading && status.as_u16() < 400) {
        let message = if redirects {
            "the backend attempted to redirect this request, which is not permitted".to_owned()
        } else {
            format!("invalid upgrade response: status code {}", status.as_u16())
        };
        return Err(ApiError::new(Reason::Unknown, message).with_code(StatusCode::BAD_GATEWAY.as_u16()));
    }
    // A watch does not count against the in-flight limit while it streams.
    let permit = (!is_long_running).then_some(permit);
    Ok(client_response(response, &[], None).map(|body| with_guard(body, permit)))
}
