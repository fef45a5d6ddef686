//! Parses a method, a path and a query into a `RequestInfo`, strictly.
//!
//! This is the only place that derives the scope of a request. Authorization, admission, storage and audit all use the
//! result, and none of them reads the path or the selectors again.
//!
//! The path is split before it is decoded, so no encoded slash, dot segment or NUL can name a resource or namespace
//! other than the authorized one.

use api_machinery::selector::FieldSelector;
use api_machinery::status::ApiError;
use api_machinery::{last_known, names};
use http::request::Parts;
use http::{HeaderValue, Method, Uri};
use percent_encoding::percent_decode_str;

use crate::call::query::{Query, uri_too_long};
use crate::types::RequestInfo;

/// Real paths have at most eight segments of 253 characters.
const MAX_PATH_BYTES: usize = 8 * 1024;

/// A parsed path, with the remainder below its subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedPath {
    pub info: RequestInfo,
    /// Whether it has the deprecated form `/api/v1/watch/…`.
    pub watch_prefix: bool,
    /// Decoded segments after the subresource.
    pub rest: Vec<String>,
    /// The undecoded path after the `proxy` subresource.
    pub tail: String,
}

impl ParsedPath {
    /// What upstream would authorize for this request, if that differs from what is served. The user needs both, so that no
    /// form of a path is allowed here that upstream refuses.
    pub fn further_permission(&self) -> Option<RequestInfo> {
        if !self.watch_prefix {
            return None;
        }

        let permission =
            RequestInfo { label_selector: String::new(), field_selector: String::new(), ..self.info.clone() };
        (permission != self.info).then_some(permission)
    }

    /// Whether the path names an object. A list or watch may have its name from a field selector instead.
    pub fn names_object(&self) -> bool {
        let is_collection = !self.watch_prefix && matches!(self.info.verb.as_str(), "list" | "watch");
        !self.info.name.is_empty() && !is_collection
    }
}

/// Replaces the prefix that asks for the last known state with its header, so that later stages see an ordinary path.
pub fn take_last_known_prefix(parts: &mut Parts) -> Result<(), ApiError> {
    let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
    let Some(rest) = target.strip_prefix(last_known::PATH_PREFIX).filter(|rest| rest.starts_with('/')) else {
        return Ok(());
    };

    let mut uri = parts.uri.clone().into_parts();
    uri.path_and_query = Some(rest.parse().map_err(ApiError::internal)?);
    parts.uri = Uri::from_parts(uri).map_err(ApiError::internal)?;
    parts.headers.insert(last_known::HEADER, HeaderValue::from_static("true"));
    Ok(())
}

pub fn parse(method: &Method, raw_path: &str, query: &Query) -> Result<ParsedPath, ApiError> {
    let (api_path, tail) = split_tail(raw_path)?;
    parse_segments(method, raw_path, split_segments(api_path)?, tail, query)
}

/// Like [`parse`], for an aggregated API, whose names and paths need not be those of stored objects: a metric may have `%` in
/// its name, and a subresource may be followed by a URL.
///
/// Go takes an encoded slash for a separator. It is replaced in `target`, so that any backend serves what was authorized.
pub fn parse_aggregated(method: &Method, target: &mut Uri, query: &Query) -> Result<ParsedPath, ApiError> {
    let (api_path, tail) = split_tail(target.path())?;
    let api_path = api_path.replace("%2F", "/").replace("%2f", "/");
    let path = format!("{api_path}{tail}");

    let mut segments = Vec::new();
    for raw in api_path.split_terminator('/').skip(1) {
        segments.push(if raw.is_empty() { String::new() } else { decode_segment(raw)? });
    }
    let parsed = parse_segments(method, &path, segments.clone(), tail, query)?;
    if segments[..segments.len() - parsed.rest.len()].iter().any(String::is_empty) {
        return Err(ApiError::bad_request("invalid path segment \"\": must not be empty"));
    }

    if path != target.path() {
        let query = target.query().map(|query| format!("?{query}")).unwrap_or_default();
        *target = format!("{path}{query}").parse().map_err(ApiError::internal)?;
    }
    Ok(parsed)
}

fn parse_segments(
    method: &Method,
    raw_path: &str,
    mut segments: Vec<String>,
    tail: &str,
    query: &Query,
) -> Result<ParsedPath, ApiError> {
    let mut info = RequestInfo {
        verb: method.as_str().to_ascii_lowercase(),
        path: raw_path.to_owned(),
        ..Default::default()
    };

    let mut rest: Vec<String>;
    match segments.first().map(String::as_str) {
        Some("api") if segments.len() >= 3 => {
            info.api_version = std::mem::take(&mut segments[1]);
            rest = segments.split_off(2);
        }
        Some("apis") if segments.len() >= 4 => {
            info.api_group = std::mem::take(&mut segments[1]);
            info.api_version = std::mem::take(&mut segments[2]);
            rest = segments.split_off(3);
        }
        _ => return Ok(ParsedPath { info, watch_prefix: false, rest: Vec::new(), tail: String::new() }),
    }

    let watch_prefix = rest[0] == "watch" && rest.len() > 1;
    if watch_prefix {
        rest.remove(0);
    }
    // No Namespace is inside a namespace. Routing could not tell `namespaces/a/namespaces/a` from `namespaces/a`.
    if info.api_group.is_empty() && rest.len() > 2 && rest[0] == "namespaces" && rest[2] == "namespaces" {
        return Err(ApiError::no_such_path());
    }

    info.is_resource = true;
    take_resource_segments(&mut info, &mut rest);
    info.verb = api_verb(method, &info, watch_prefix, query)?;

    if matches!(info.verb.as_str(), "list" | "watch" | "deletecollection") {
        info.label_selector = query.get("labelSelector").unwrap_or_default().to_owned();
        info.field_selector = query.get("fieldSelector").unwrap_or_default().to_owned();
        // As in upstream's `NewRequestInfo`, a role with `resourceNames` never allows the deletion of a collection.
        if !watch_prefix && info.verb != "deletecollection" {
            info.name = name_in_selector(&info.field_selector).unwrap_or_default();
        }
    }
    Ok(ParsedPath { info, watch_prefix, rest, tail: tail.to_owned() })
}

/// Takes namespace, resource, name and subresource off the front of `rest`.
fn take_resource_segments(info: &mut RequestInfo, rest: &mut Vec<String>) {
    if rest[0] == "namespaces" && rest.len() > 1 {
        info.namespace = rest[1].clone();
        // `namespaces/x/status` and `namespaces/x/finalize` are subresources of the namespace itself.
        if rest.len() > 2 && !(rest.len() == 3 && matches!(rest[2].as_str(), "status" | "finalize")) {
            rest.drain(..2);
        }
    }

    let mut parts = std::mem::take(rest).into_iter();
    info.resource = parts.next().unwrap_or_default();
    info.name = parts.next().unwrap_or_default();
    info.subresource = parts.next().unwrap_or_default();
    *rest = parts.collect();
}

fn api_verb(
    method: &Method,
    info: &RequestInfo,
    watch_prefix: bool,
    query: &Query,
) -> Result<String, ApiError> {
    let is_collection = info.name.is_empty();
    let verb = match *method {
        // Routing refuses the methods that write.
        _ if watch_prefix => "watch",
        Method::GET | Method::HEAD if is_collection && query.flag("watch") => "watch",
        Method::GET | Method::HEAD if is_collection => "list",
        Method::GET | Method::HEAD => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if is_collection => "deletecollection",
        Method::DELETE => "delete",
        // It has no verb, so only a wildcard permission allows it.
        Method::OPTIONS => "",
        _ => return Err(ApiError::method_not_allowed()),
    };
    Ok(verb.to_owned())
}

/// The name in `metadata.name=x`, which makes a list or watch one of a single object for authorization.
fn name_in_selector(selector: &str) -> Option<String> {
    // An invalid selector names nothing, and fails after authorization.
    let selector = FieldSelector::parse(selector).ok()?;
    let name = selector.exact("metadata.name")?;
    names::is_path_segment(name).is_empty().then(|| name.to_owned())
}

/// Whether a path addresses the `proxy` subresource.
pub fn is_proxy_path(raw: &str) -> bool {
    proxy_end(raw).is_some()
}

/// Where the subresource `proxy` ends in a path.
fn proxy_end(raw: &str) -> Option<usize> {
    if !raw.contains("/proxy") {
        return None;
    }

    let segments: Vec<&str> = raw.strip_prefix('/')?.split('/').take(8).collect();
    let base = match *segments.first()? {
        "api" => 2,
        "apis" => 3,
        _ => return None,
    };
    let proxy_index = match *segments.get(base)? {
        "watch" => return None,
        "namespaces" => base + 4,
        _ => base + 2,
    };

    let before = segments.get(..proxy_index)?.iter().map(|segment| 1 + segment.len()).sum::<usize>();
    (*segments.get(proxy_index)? == "proxy").then_some(before + "/proxy".len())
}

/// Splits off the path after the `proxy` subresource, rejecting any that would escape it.
fn split_tail(raw: &str) -> Result<(&str, &str), ApiError> {
    if raw.len() > MAX_PATH_BYTES {
        return Err(uri_too_long());
    }

    let (api_path, tail) = raw.split_at(proxy_end(raw).unwrap_or(raw.len()));
    for segment in tail.split_terminator('/') {
        let invalid = |why: &str| ApiError::bad_request(format!("invalid path segment {segment:?}: {why}"));
        let decoded: Vec<u8> = percent_decode_str(segment).collect();
        if matches!(decoded.as_slice(), b"." | b"..") {
            return Err(invalid("may not be '.' or '..'"));
        }
        if decoded.iter().any(u8::is_ascii_control) {
            return Err(invalid("may not contain control characters"));
        }
    }
    Ok((api_path, tail))
}

/// Splits and decodes a path. One slash at the end is allowed, nothing else that is empty.
fn split_segments(raw: &str) -> Result<Vec<String>, ApiError> {
    let inner = raw.strip_prefix('/').unwrap_or(raw);
    if inner.is_empty() {
        return Ok(Vec::new());
    }

    let inner = inner.strip_suffix('/').unwrap_or(inner);
    let mut segments = Vec::with_capacity(8);
    for raw in inner.split('/') {
        let segment = decode_segment(raw)?;
        // A percent sign left after decoding was encoded twice; no name may contain one.
        if segment.contains('%') {
            return Err(ApiError::bad_request(format!("invalid path segment {raw:?}: may not contain '%'")));
        }
        segments.push(segment);
    }
    Ok(segments)
}

fn decode_segment(raw: &str) -> Result<String, ApiError> {
    // Nearly all segments need no decoding.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
    if !matches!(raw, "" | "." | "..") && raw.bytes().all(is_plain) {
        return Ok(raw.to_owned());
    }

    let invalid = |why: &str| ApiError::bad_request(format!("invalid path segment {raw:?}: {why}"));
    let decoded = percent_decode_str(raw).decode_utf8().map_err(|_| invalid("not valid UTF-8"))?;
    if decoded.is_empty() {
        return Err(invalid("must not be empty"));
    }
    if decoded == "." || decoded == ".." {
        return Err(invalid("may not be '.' or '..'"));
    }
    if decoded.contains('/') {
        return Err(invalid("may not contain '/'"));
    }
    if decoded.chars().any(char::is_control) {
        return Err(invalid("may not contain control characters"));
    }
    Ok(decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(method: &str, target: &str) -> Result<RequestInfo, u16> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = Query::parse(query).map_err(|error| error.code())?;
        let method = Method::from_bytes(method.as_bytes()).expect("a method");
        parse(&method, path, &query).map(|parsed| parsed.info).map_err(|error| error.code())
    }

    #[test]
    fn resources() {
        let table = [
            ("GET /api/v1/pods", "list //pods"),
            ("GET /api/v1/pods?watch=1", "watch //pods"),
            ("GET /api/v1/pods?watch=false", "list //pods"),
            ("GET /api/v1/namespaces/a/pods/b?watch=1", "get /a/pods/b"),
            ("GET /api/v1/watch/pods", "watch //pods"),
            ("GET /api/v1/watch/namespaces/a/pods/b", "watch /a/pods/b"),
            ("GET /api/v1/namespaces", "list //namespaces"),
            ("GET /api/v1/namespaces/a", "get /a/namespaces/a"),
            ("PUT /api/v1/namespaces/a/finalize", "update /a/namespaces/a/finalize"),
            ("PUT /api/v1/namespaces/a/status", "update /a/namespaces/a/status"),
            ("GET /api/v1/namespaces/a/status/b", "get /a/status/b"),
            ("POST /api/v1/namespaces/a/pods/b/binding", "create /a/pods/b/binding"),
            ("DELETE /apis/apps/v1/namespaces/a/deployments", "deletecollection apps/a/deployments"),
            ("PATCH /apis/apps/v1/namespaces/a/deployments/d/scale", "patch apps/a/deployments/d/scale"),
            ("GET /api/v1/pods?fieldSelector=metadata.name%3Dx", "list //pods/x"),
            ("GET /api/v1/pods/", "list //pods"),
        ];
        for (line, want) in table {
            let (method, target) = line.split_once(' ').expect("method and target");
            let info = info(method, target).unwrap_or_else(|code| panic!("{line}: {code}"));
            let mut got = format!("{} {}/{}/{}", info.verb, info.api_group, info.namespace, info.resource);
            for part in [&info.name, &info.subresource] {
                if !part.is_empty() {
                    got.push('/');
                    got.push_str(part);
                }
            }
            assert_eq!(got, want, "{line}");
        }
    }

    #[test]
    fn proxied_paths_are_unchanged() {
        let pod = "get a/pods/p/proxy";
        let table = [
            ("/api/v1/namespaces/a/pods/p/proxy", pod, ""),
            ("/api/v1/namespaces/a/pods/p/proxy/", pod, "/"),
            ("/api/v1/namespaces/a/pods/p/proxy//x/%2F/a%25b/", pod, "//x/%2F/a%25b/"),
            (
                "/api/v1/namespaces/a/pods/p/proxy/namespaces/b/pods/q/proxy",
                pod,
                "/namespaces/b/pods/q/proxy",
            ),
            ("/api/v1/namespaces/a/services/https:s:443/proxy/x", "get a/services/https:s:443/proxy", "/x"),
            ("/api/v1/nodes/n:10250/proxy/pods", "get /nodes/n:10250/proxy", "/pods"),
            ("/api/v1/namespaces/a/pods/proxy", "get a/pods/proxy/", ""),
            ("/api/v1/namespaces/proxy", "get proxy/namespaces/proxy/", ""),
            ("/api/v1/namespaces/a/pods/p/proxyx", "get a/pods/p/proxyx", ""),
        ];
        for (path, wanted, tail) in table {
            let parsed = parse(&Method::GET, path, &Query::default()).unwrap_or_else(|_| panic!("{path}"));
            let RequestInfo { verb, namespace, resource, name, subresource, .. } = &parsed.info;
            let got = format!("{verb} {namespace}/{resource}/{name}/{subresource}");
            assert_eq!((got.as_str(), parsed.tail.as_str()), (wanted, tail), "{path}");
        }
        for bad in ["..", "%2e%2E", ".", "a/../b", "%00", "a%0d%0ab", "x/%2e."] {
            let path = format!("/api/v1/namespaces/a/pods/p/proxy/{bad}");
            assert_eq!(info("GET", &path), Err(400), "{path}");
        }
        let options = info("OPTIONS", "/api/v1/nodes/n/proxy/x").expect("a verb without a name");
        assert_eq!(options.verb, "");
        assert_eq!(info("CONNECT", "/api/v1/nodes/n/proxy"), Err(405));
    }

    #[test]
    fn paths_of_no_resource() {
        for path in
            ["/", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1", "/healthz", "/livez/ping"]
        {
            let info = info("GET", path).unwrap_or_else(|code| panic!("{path}: {code}"));
            assert!(!info.is_resource, "{path}");
            assert_eq!(info.verb, "get");
        }
    }

    #[test]
    fn invalid_segments_are_rejected() {
        for path in [
            "/api/v1/namespaces/../pods",
            "/api/v1/namespaces/%2e%2e/pods",
            "/api/v1/namespaces/%2E./pods",
            "/api/v1/namespaces/a%2Fpods%2Fb",
            "/api/v1//pods",
            "/api/v1/namespaces/%00/pods",
            "/api/v1/namespaces/%252e%252e/pods",
            "/api/v1/namespaces/%ff/pods",
            "/api/v1/pods//",
            "/./api",
            "//",
        ] {
            assert_eq!(info("GET", path), Err(400), "{path}");
        }
    }

    #[test]
    fn an_aggregated_server_gets_the_path_that_was_authorized() {
        let mut target = Uri::from_static("/apis/a.b/v1/things/100%25%2Fexec/c//d?e=%2F");
        let info = parse_aggregated(&Method::GET, &mut target, &Query::default()).expect("valid").info;
        assert_eq!((&*info.name, &*info.subresource), ("100%", "exec"));
        assert_eq!(target, "/apis/a.b/v1/things/100%25/exec/c//d?e=%2F");

        for rest in ["things/a/b/..%2F..%2Fc", "namespaces//things", "things/a//exec", "/things"] {
            let mut target = format!("/apis/a.b/v1/{rest}").parse().expect("a path");
            parse_aggregated(&Method::GET, &mut target, &Query::default()).expect_err(rest);
        }
    }
}
