//! `pods/NAME/log`: streams a container's log from its kubelet. Redirects are never forwarded.

use std::sync::Arc;
use std::time::Duration;

use api_client::path::escape;
use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::status::{ApiError, Details, Reason};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;

use super::kubelet::{KubeletAddress, KubeletClient};
use crate::admission::plugins::authority;
use crate::auth::authz;
use crate::call::ResourceCall;
use crate::registry::{Registry, Reply, last_known};
use crate::storage::watch::CachedObject;
use crate::types::Body;
use crate::types::body::full;

/// The limits on reading a kubelet's error response.
const MAX_ERROR_BYTES: usize = 10 << 10;
const ERROR_READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn log(
    registry: &Registry,
    kubelets: &KubeletClient,
    call: &ResourceCall,
) -> Result<Reply, ApiError> {
    let options = log_options(call)?;
    let pod = read_pod(registry, call).await?;
    if let Some(permission) = authority::permission_for_log(&pod) {
        authz::require(&*registry.gate, &call.user, &permission).await?;
    }

    let container = select_container(call, &pod)?;
    if crate::types::references::node_name(&pod).is_empty() {
        let empty = http::Response::new(full(Bytes::new()));
        return Ok(Reply::whole(empty).with_code(StatusCode::NO_CONTENT));
    }

    let kubelet = kubelets.of_pod(&pod).await?;
    let path = format!(
        "/containerLogs/{}/{}/{}{options}",
        escape(meta::namespace(&pod)),
        escape(meta::name(&pod)),
        escape(&container)
    );
    let request = Request::get(&path).header(HOST, &kubelet.node).header(ACCEPT, "*/*");
    let request = request.body(full(Bytes::new())).map_err(ApiError::internal)?;

    let response = kubelets.send(&kubelet, request).await.map_err(|error| {
        let text = format!("Get \"https://{}{path}\": {error}", kubelet.socket());
        ApiError::new(Reason::Unknown, text).with_code(StatusCode::INTERNAL_SERVER_ERROR.as_u16())
    })?;
    forward_response(&kubelet, &call.info.name, response.response).await.map(Reply::whole)
}

async fn read_pod(registry: &Registry, call: &ResourceCall) -> Result<Arc<Value>, ApiError> {
    let store_key = call.store_key();
    let found = match registry.last_failure.read(call, || registry.backend.store.get(&store_key)).await {
        Ok(item) => item.map(|item| Arc::new(CachedObject::new(&call.key(), item.value, item.mod_revision))),
        // A stale pod will do, since the log itself comes from the kubelet.
        Err(error) => Some(Box::pin(last_known::get(registry, call, error)).await?),
    };

    let pod = found.ok_or_else(|| call.not_found())?;
    pod.require_readable(&call.stored)?;
    pod.value().ok_or_else(|| call.not_found())
}

/// Forwards a kubelet's response. Redirects are refused, and errors become a `Status`.
async fn forward_response(
    kubelet: &KubeletAddress,
    pod: &str,
    reply: Response<Body>,
) -> Result<Response<Body>, ApiError> {
    let (parts, body) = reply.into_parts();
    if parts.status.is_redirection() || parts.status.is_informational() {
        return Err(kubelet.redirected(parts.status));
    }
    if !parts.status.is_success() {
        return Err(kubelet_error(pod, parts.status, &read_error_body(body).await));
    }

    let mut response = Response::new(body);
    let plain = HeaderValue::from_static("text/plain");
    let media = parts.headers.get(CONTENT_TYPE).cloned().unwrap_or(plain);
    response.headers_mut().insert(CONTENT_TYPE, media);
    Ok(response)
}

fn kubelet_error(pod: &str, code: StatusCode, text: &str) -> ApiError {
    match code {
        StatusCode::BAD_REQUEST => ApiError::bad_request(text),
        StatusCode::NOT_FOUND => {
            let error = ApiError::new(
                Reason::NotFound,
                format!("the server could not find the requested resource ({text})"),
            );
            error.with_details(Details {
                name: pod.to_owned(),
                kind: "pods".to_owned(),
                ..Details::default()
            })
        }
        StatusCode::INTERNAL_SERVER_ERROR => ApiError::internal(text),
        other => ApiError::new(Reason::Unknown, format!("the kubelet responded with {other}: {text}"))
            .with_code(other.as_u16()),
    }
}

/// The start of an error response, bounded in size and time.
async fn read_error_body(mut body: Body) -> String {
    let mut text = Vec::new();
    let reading = tokio::time::timeout(ERROR_READ_TIMEOUT, async {
        while let Some(Ok(frame)) = body.frame().await {
            text.extend_from_slice(&frame.into_data().unwrap_or_default());
            if text.len() > MAX_ERROR_BYTES {
                break;
            }
        }
    });
    if reading.await.is_err() {
        tracing::debug!("timed out reading the error response of a kubelet");
    }

    text.truncate(MAX_ERROR_BYTES);
    String::from_utf8_lossy(&text).trim().to_owned()
}

/// Validates the options, like upstream's `ValidatePodLogOptions`, and returns the query for the kubelet.
fn log_options(call: &ResourceCall) -> Result<String, ApiError> {
    let query = &call.query;
    let mut errors = Errors::new();
    let mut pairs: Vec<(&str, String)> = Vec::new();

    // `sockets` is Skiff's own: the kubelet responds with the pod's listening sockets instead of the log.
    for flag in ["follow", "previous", "timestamps", "sockets"] {
        if query.flag(flag) {
            pairs.push((flag, "true".to_owned()));
        }
    }

    for (field, minimum) in [("tailLines", 0), ("limitBytes", 1), ("sinceSeconds", 1)] {
        let Some(number) = query.integer(field)? else { continue };
        if number < minimum {
            let detail =
                if minimum == 0 { "must be greater than or equal to 0" } else { "must be greater than 0" };
            errors.invalid(&Path::new(field), number, detail);
        }
        pairs.push((field, number.to_string()));
    }

    if let Some(time) = query.get("sinceTime").filter(|time| !time.is_empty()) {
        if api_machinery::clock::parse(time).is_none() {
            return Err(ApiError::bad_request(format!("sinceTime: {time:?} is not a time in RFC 3339 form")));
        }
        if pairs.iter().any(|(field, _)| *field == "sinceSeconds") {
            let detail = "at most one of `sinceTime` or `sinceSeconds` may be specified";
            errors.forbidden(&Path::new("sinceSeconds"), detail);
        }
        pairs.push(("sinceTime", time.to_owned()));
    }

    if let Some(stream) = query.get("stream").filter(|stream| !stream.is_empty()) {
        if !matches!(stream, "All" | "Stdout" | "Stderr") {
            errors.not_supported(&Path::new("stream"), stream, &["All", "Stderr", "Stdout"]);
        }
        pairs.push(("stream", stream.to_owned()));
    }

    if !errors.is_empty() {
        return Err(ApiError::invalid("", "PodLogOptions", &call.info.name, errors));
    }
    Ok(query_of(&pairs))
}

/// A query with its question mark, or nothing.
pub fn query_of(pairs: &[(&str, String)]) -> String {
    let pairs: Vec<String> =
        pairs.iter().map(|(field, value)| format!("{field}={}", escape(value))).collect();
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

fn container_names<'a>(pod: &'a Value, field: &str) -> Vec<&'a str> {
    pod["spec"].array_field(field).iter().filter_map(|container| container["name"].as_str()).collect()
}

/// The requested container, or the only one.
pub fn select_container(call: &ResourceCall, pod: &Value) -> Result<String, ApiError> {
    let containers = container_names(pod, "containers");
    let init = container_names(pod, "initContainers");
    let ephemeral = container_names(pod, "ephemeralContainers");
    let pod_name = meta::name(pod);

    if let Some(name) = call.query.get("container").filter(|name| !name.is_empty()) {
        if containers.contains(&name) || init.contains(&name) || ephemeral.contains(&name) {
            return Ok(name.to_owned());
        }
        return Err(ApiError::bad_request(format!("container {name} is not valid for pod {pod_name}")));
    }
    if let [only] = containers[..] {
        return Ok(only.to_owned());
    }

    let choices = containers.join(" ");
    let mut text =
        format!("a container name must be specified for pod {pod_name}, choose one of: [{choices}]");
    if !init.is_empty() {
        text.push_str(&format!(" or one of the init containers: [{}]", init.join(" ")));
    }
    if !ephemeral.is_empty() {
        text.push_str(&format!(" or one of the ephemeral containers: [{}]", ephemeral.join(" ")));
    }
    Err(ApiError::bad_request(text))
}
