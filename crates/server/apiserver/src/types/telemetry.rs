//! Connects a request to its audit record and its trace.
//!
//! While a request is served, its [`RequestScope`] is task-local, so any stage can annotate it or start a span. With auditing
//! and tracing off there is no scope, and these functions do nothing.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::status::ApiError;
use audit::{Attributes, AuditConfig, Auditor, Level, Record};
use futures::future::BoxFuture;
use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use jiff::Timestamp;
use offload::Mutex;
use serde_json::Value;
use traces::{Service, Span, SpanKind, TraceContext, Tracer, TracingConfig};

use crate::types::{Body, Decision, PeerAddress, RequestBody, RequestInfo, UserInfo};

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// A client's longer audit ID is replaced.
const MAX_ID_BYTES: usize = 256;
/// The groups whose trace context decides the sampling.
const TRUSTED_GROUPS: [&str; 2] = ["system:masters", "system:monitoring"];

tokio::task_local! {
    static SCOPE: Arc<RequestScope>;
}

/// The auditor and the tracer of a server that has at least one of them.
pub struct Telemetry {
    auditor: Option<Arc<Auditor>>,
    tracer: Option<Arc<Tracer>>,
    clock: Clock,
    entropy: Entropy,
}

/// The audit record and the span of one request. Both end when the last reference is dropped.
pub struct RequestScope {
    record: Option<Record>,
    /// With the time of the request's arrival.
    tracer: Option<(Arc<Tracer>, Timestamp)>,
    span: OnceLock<Span>,
    /// The authenticated user of a request with impersonation headers.
    impersonator: OnceLock<UserInfo>,
    /// Why the authorizers last allowed something.
    allow_reason: Mutex<String>,
}

impl Telemetry {
    /// Opens the audit log and starts the exporters. `instance` names this server in traces.
    pub fn start(
        audit: Option<&AuditConfig>,
        tracing: Option<&TracingConfig>,
        instance: &str,
        clock: &Clock,
        entropy: &Entropy,
    ) -> anyhow::Result<Option<Telemetry>> {
        let auditor = audit.map(|config| Auditor::start(config, clock.clone())).transpose()?;
        let tracer = tracing.map(|config| {
            Tracer::start(config, Service::ApiServer, instance, clock.clone(), entropy.clone())
        });

        if auditor.is_none() && tracer.is_none() {
            return Ok(None);
        }
        Ok(Some(Telemetry { auditor, tracer, clock: clock.clone(), entropy: entropy.clone() }))
    }

    /// Runs `respond` in the request's scope. In the blocking audit modes the response waits for its event.
    pub fn observe(
        &self,
        request: Request<RequestBody>,
        respond: &dyn Fn(Request<RequestBody>) -> BoxFuture<'static, Response<Body>>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (mut parts, body) = request.into_parts();
        let given_id = header_text(&parts.headers, AUDIT_ID);
        let id = if (1..=MAX_ID_BYTES).contains(&given_id.len()) {
            given_id.to_owned()
        } else {
            self.entropy.uuid()
        };
        let scope = Arc::new(RequestScope {
            record: self.auditor.clone().map(|auditor| Record::new(auditor, &id, &parts, peer_ip(&parts))),
            tracer: self.tracer.clone().map(|tracer| (tracer, self.clock.now())),
            span: OnceLock::new(),
            impersonator: OnceLock::new(),
            allow_reason: Mutex::default(),
        });

        let id = HeaderValue::from_bytes(id.as_bytes()).expect("it was a header value, or is a UUID");
        // An aggregated API server then logs the same ID.
        parts.headers.insert(AUDIT_ID, id.clone());

        let responding = in_scope(scope.clone(), respond(Request::from_parts(parts, body)));
        Box::pin(async move {
            let mut response = responding.await;
            response.headers_mut().insert(AUDIT_ID, id);

            let code = response.status().as_u16();
            if let Some(span) = scope.span.get() {
                span.set_number("http.response.status_code", code.into());
            }
            if let Some(record) = &scope.record {
                record.emit_response(code).await;
            }
            response
        })
    }

    /// Delivers the queued events and spans of a server that stops.
    pub async fn flush(&self) {
        if let Some(auditor) = &self.auditor {
            auditor.flush().await;
        }
        if let Some(tracer) = &self.tracer {
            tracer.flush().await;
        }
    }
}

fn in_scope<T: 'static>(scope: Arc<RequestScope>, work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    Box::pin(SCOPE.scope(scope, work))
}

/// The scope of the request that this task serves.
pub fn current_scope() -> Option<Arc<RequestScope>> {
    SCOPE.try_with(Arc::clone).ok()
}

/// Keeps work that moves to another task in the current request's scope.
pub fn inherit_scope<T: 'static>(work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match current_scope() {
        Some(scope) => in_scope(scope, work),
        None => work,
    }
}

/// Calls `update` with the request's audit record, if details of `level` are recorded.
pub fn audit(level: Level, update: impl FnOnce(&Record)) {
    if let Some(scope) = current_scope()
        && let Some(record) = scope.record_at(level)
    {
        update(record);
    }
}

/// Whether the request's audit record takes details of `level`.
pub fn audits_at(level: Level) -> bool {
    current_scope().is_some_and(|scope| scope.record_at(level).is_some())
}

/// Whether [`annotate`] has an effect, so that callers can skip building a value.
pub fn wants_annotations() -> bool {
    audits_at(Level::Metadata) || tracing::enabled!(tracing::Level::DEBUG)
}

/// Adds an audit annotation to the request, and logs it at level debug.
pub fn annotate(key: &str, value: &str) {
    tracing::debug!(key, value, "audit annotation");
    audit(Level::Metadata, |record| record.annotate(key, value.to_owned()));
}

/// `user` has authenticated, and requests to act as another user.
pub fn record_impersonator(user: &UserInfo) {
    if let Some(scope) = current_scope() {
        scope.impersonator.get_or_init(|| user.clone());
    }
}

/// Authentication and impersonation have yielded `user`, or failed. Fails if a strict audit backend lost the request's event.
pub async fn record_authentication(
    parts: &Parts,
    info: &RequestInfo,
    user: Option<&UserInfo>,
) -> Result<(), ApiError> {
    match current_scope() {
        Some(scope) => Box::pin(scope.begin(parts, info, user)).await,
        None => Ok(()),
    }
}

impl RequestScope {
    /// The audit record, if it takes details of `level`.
    fn record_at(&self, level: Level) -> Option<&Record> {
        self.record.as_ref().filter(|record| record.wants(level))
    }

    async fn begin(
        &self,
        parts: &Parts,
        info: &RequestInfo,
        user: Option<&UserInfo>,
    ) -> Result<(), ApiError> {
        let authenticated = self.impersonator.get().or(user);
        if let Some(user) = authenticated {
            self.sample(parts, info, user);
        }

        let Some(record) = &self.record else { return Ok(()) };
        let attributes = Attributes {
            verb: &info.verb,
            path: &info.path,
            api_group: &info.api_group,
            api_version: &info.api_version,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
        };
        record.apply_policy(authenticated.map(audit_user), &attributes);

        if authenticated.is_some() && !record.emit_request_received().await {
            return Err(ApiError::internal("failed to store audit event"));
        }
        if self.impersonator.get().is_some()
            && let Some(user) = user
        {
            record.set_impersonated_user(audit_user(user));
        }
        Ok(())
    }

    fn sample(&self, parts: &Parts, info: &RequestInfo, user: &UserInfo) {
        let Some((tracer, arrival)) = &self.tracer else { return };
        let parent = TraceContext::parse(header_text(&parts.headers, TRACEPARENT));
        let is_trusted = TRUSTED_GROUPS.iter().any(|group| user.in_group(group));
        let Some(span) = tracer.sample(parent, is_trusted, *arrival) else {
            return;
        };

        span.set_name(&span_name(parts.method.as_str(), info));
        span.set_text("http.request.method", parts.method.as_str());
        span.set_text("url.path", parts.uri.path());
        span.set_text("http.target", parts.uri.path_and_query().map_or("", |target| target.as_str()));
        span.set_text("client.address", &peer_ip(parts).to_string());
        span.set_text("user_agent.original", header_text(&parts.headers, USER_AGENT));
        span.set_text("audit-id", header_text(&parts.headers, AUDIT_ID));
        self.span.get_or_init(|| span);
    }
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Upstream's name, such as `GET /api/v1/namespaces/{:namespace}/pods/{:name}`.
fn span_name(method: &str, info: &RequestInfo) -> String {
    if !info.is_resource {
        return method.to_owned();
    }

    let segments = [
        if info.api_group.is_empty() { "api" } else { "apis" },
        info.api_group.as_str(),
        info.api_version.as_str(),
        if info.namespace.is_empty() { "" } else { "namespaces/{:namespace}" },
        info.resource.as_str(),
        if info.name.is_empty() { "" } else { "{:name}" },
        info.subresource.as_str(),
    ];
    let segments: Vec<&str> = segments.into_iter().filter(|segment| !segment.is_empty()).collect();
    format!("{method} /{}", segments.join("/"))
}

/// In-process clients count as local ones.
fn peer_ip(parts: &Parts) -> IpAddr {
    parts
        .extensions
        .get::<PeerAddress>()
        .map_or(Ipv4Addr::LOCALHOST.into(), |peer| peer.0.ip().to_canonical())
}

fn audit_user(user: &UserInfo) -> audit::User {
    let UserInfo { name, uid, groups, extra } = user.clone();
    audit::User { username: name, uid, groups, extra }
}

/// The authorizers allow something for `reason`, which [`record_authorization`] records if it was the request itself.
pub fn allowed_because(reason: String) {
    if let Some(scope) = current_scope() {
        *scope.allow_reason.lock() = reason;
    }
}

/// Records the result of the request's authorization.
pub fn record_authorization(result: &Result<Decision, ApiError>) {
    let Some(scope) = current_scope() else { return };
    let Some(record) = scope.record_at(Level::Metadata) else { return };

    let allow_reason = std::mem::take(&mut *scope.allow_reason.lock());
    let (decision, reason) = match result {
        Ok(Decision::Allow) => (Some("allow"), allow_reason),
        Ok(Decision::Deny(reason)) => (Some("forbid"), reason.clone()),
        Err(_) => (None, "internal error".to_owned()),
    };
    if let Some(decision) = decision {
        record.annotate("authorization.k8s.io/decision", decision.to_owned());
    }
    record.annotate("authorization.k8s.io/reason", reason);
}

/// Records the decoded body of a request. `complete` adds its defaults.
pub fn request_object(object: &Value, complete: &dyn Fn(&mut Value)) {
    audit(Level::Metadata, |record| {
        record.identify_object(object);
        if record.wants(Level::Request) {
            let mut object = object.clone();
            complete(&mut object);
            record.set_request_object(object);
        }
    });
}

/// Records that the request fails with `error`.
pub fn record_failure(error: &ApiError) {
    let Some(scope) = current_scope() else { return };
    if error.code() >= 500
        && let Some(span) = scope.span.get()
    {
        span.set_error(error.message());
    }
    audit(Level::Metadata, |record| record.set_status(&error.to_value()));
}

/// Starts a child of the request's span, if the request is sampled.
pub fn span(name: &str) -> Option<Span> {
    Some(current_scope()?.span.get()?.child(name, SpanKind::Internal))
}

/// Like [`span`], for a request to another server, which gets the trace context.
pub fn client_span<B>(request: &mut Request<B>) -> Option<Span> {
    let span = current_scope()?.span.get()?.child(&format!("HTTP {}", request.method()), SpanKind::Client);
    span.set_text("server.address", header_text(request.headers(), HOST));
    span.set_text("url.path", request.uri().path());

    let context = HeaderValue::from_bytes(span.context().to_string().as_bytes())
        .expect("it has digits and dashes only");
    request.headers_mut().insert(TRACEPARENT, context);
    Some(span)
}
