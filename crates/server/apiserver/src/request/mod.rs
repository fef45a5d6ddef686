//! The request pipeline. [`RequestHandler::serve`] calls the stages in order: authenticate, flow control, authorize, route;
//! then, for a write, `registry` decodes, admits, validates and commits; and `response` encodes the result.
//!
//! No kind is named here, and no stage knows the pipeline.
//!
//! The paths that lead to no stored resource are here too. This part does not know `ApiServer`.

pub mod cluster_upgrade;
pub(crate) mod computed;
pub mod dump;
mod flow;
pub mod join;
pub(crate) mod last_day;
mod metrics;
pub(crate) mod non_resource;
mod observe;
mod path;
mod renewals;
mod route;
mod timeout;
mod users;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::deadline::Deadline;
use api_machinery::negotiate::Media;
use api_machinery::resource::Storage;
use api_machinery::status::ApiError;
use futures::future::{BoxFuture, FutureExt};
use http::header::{ACCEPT, CONNECTION, HeaderValue, UPGRADE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use pki::access::USERS_PATH;
use tokio::time::Instant;

use self::cluster_upgrade::{UPGRADE_PATH, UpgradeHandler};
use self::computed::ComputedResources;
pub use self::flow::FlowStage;
use self::flow::{DUMP_PATH, FlowState, NestedRequest};
use self::join::{JOIN_PATH, JoinHandler};
use self::metrics::ClientMetrics;
use self::non_resource::NonResourceHandler;
use self::observe::{Observation, UpgradeSlot};
use self::route::Route;
use crate::auth::authn::front_proxy::RequestHeader;
use crate::auth::authz;
use crate::call::query::Query;
use crate::call::{Call, ResourceCall, negotiate};
use crate::egress::connect::{self, TunnelAcceptor};
use crate::limits::memory::{ConnectionAccount, Tenant};
use crate::proxy::aggregation::{self, ApiServiceIndex, BackendClient, RemoteApiService};
use crate::proxy::{self, Proxy, ProxyRequest};
use crate::registry::{self, Registry, Reply};
use crate::response::{self, Responder, encode, indent, websocket};
use crate::storage::loopback;
use crate::types::body::with_guard;
use crate::types::history::FORGET_PATH;
use crate::types::lifecycle::Lifecycle;
use crate::types::metrics::with_webhook_time;
use crate::types::telemetry::{self, Telemetry};
use crate::types::{
    ANONYMOUS, Body, Gate, InProcessUser, Permit, RequestBody, Sender, UntrustedCertificate, UserInfo,
};

/// The stages of a request.
pub struct RequestHandler {
    pub gate: Arc<dyn Gate>,
    /// The headers in which front proxies name a user. No later stage sees them.
    pub request_header: Option<RequestHeader>,
    pub flow: Arc<FlowStage>,
    pub tunnels: TunnelAcceptor,
    pub join: Option<Arc<dyn JoinHandler>>,
    pub cluster_upgrade: Option<Arc<dyn UpgradeHandler>>,
    pub aggregation: Arc<ApiServiceIndex>,
    pub backends: Arc<BackendClient>,
    pub non_resource: NonResourceHandler,
    pub proxy: Proxy,
    pub computed: ComputedResources,
    pub registry: Arc<Registry>,
    pub responder: Responder,
    pub lifecycle: Arc<Lifecycle>,
    /// `None` if auditing and tracing are off.
    pub telemetry: Option<Telemetry>,
    pub max_body: usize,
    pub request_timeout: Duration,
}

/// Data that the stages attach to the response, including an error response.
struct RequestState {
    observation: Observation,
    flow: FlowState,
    /// The user that unsent bytes are charged to.
    tenant: Tenant,
    /// The warnings of an error response: the resource's deprecation, and those of a write before it failed.
    warnings: Vec<String>,
    /// Present if the client requests a protocol upgrade.
    upgrade: Option<UpgradeSlot>,
}

impl RequestHandler {
    /// Serves a request. Every error becomes a `Status`.
    pub fn handle(self: &Arc<Self>, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        let respond = |request: Request<RequestBody>| -> BoxFuture<'static, Response<Body>> {
            Box::pin(self.clone().respond(request))
        };
        match &self.telemetry {
            Some(telemetry) => telemetry.observe(request, &respond),
            None => respond(request),
        }
    }

    async fn respond(self: Arc<Self>, request: Request<RequestBody>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let is_head = parts.method == http::Method::HEAD;
        let is_safe = parts.method.is_safe();
        let accept = parts.headers.get(ACCEPT).cloned();
        let wants_indentation = negotiate::wants_indentation(&parts.headers, &parts.uri);
        let mut state = RequestState {
            observation: Observation::received(&parts),
            flow: FlowState::default(),
            tenant: Tenant::default(),
            warnings: Vec::new(),
            upgrade: parts.headers.contains_key(UPGRADE).then(UpgradeSlot::default),
        };
        let account = parts.extensions.get::<Arc<ConnectionAccount>>().cloned();

        let mut served = self.serve(parts, body, &mut state).await;
        // Only a read may be refused this late: a write has already taken effect.
        if is_safe && let Some(account) = &account {
            served =
                served.and_then(|response| account.admit(state.tenant, response.body()).map(|()| response));
        }
        let mut response = served.unwrap_or_else(|error| {
            telemetry::record_failure(&error);
            let format = negotiate::error_format(accept.as_ref());
            let mut response = encode::error_response(&error, format);
            if wants_indentation && format == Media::Json {
                response.extensions_mut().insert(encode::Indentation { gzip: false });
            }
            encode::add_warnings(&mut response, &state.warnings);
            response
        });

        if state.upgrade.is_some() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            // Bytes that the client sent after a failed upgrade must not be read as the next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }

        if is_head {
            response = encode::without_body(response);
        }

        state.observation.metrics.exclude(state.flow.queued);
        let mut response = self.flow.finish(state.flow, response);
        if let Some(account) = account {
            response = response.map(|body| account.meter(state.tenant, body));
        }
        state.observation.responded(indent::apply(response), state.upgrade)
    }

    /// Runs the stages. Large and rare futures are boxed, so that common requests do not pay for their size.
    async fn serve(
        self: &Arc<Self>,
        mut parts: Parts,
        body: RequestBody,
        state: &mut RequestState,
    ) -> Result<Response<Body>, ApiError> {
        // A joining server has no certificate yet, so the handler authenticates it by the server token.
        if let Some(handler) = self.join.as_deref()
            && parts.uri.path().starts_with(JOIN_PATH)
        {
            let _permit = self.flow.enter_unauthenticated(&parts)?;
            return Box::pin(join::serve(handler, self.client(loopback::identity()), parts, body)).await;
        }

        path::take_last_known_prefix(&mut parts)?;
        let query = parse_query(&parts.uri)?;
        let (parsed, remote) = self.parse_path(&mut parts, &query)?;
        state.observation.parsed(&parsed.info);

        let sender = identify_sender(&parts);
        let user = self.authenticate(&mut parts, &parsed).await;
        // A failed authentication is audited too, so its error is returned only afterwards.
        telemetry::record_authentication(&parts, &parsed.info, user.as_ref().ok()).await?;
        let user = user?;
        state.observation.authenticated(&user, &parsed.info);
        state.tenant = Tenant::of(&user);

        let metrics = &mut state.observation.metrics;
        metrics.classify(&self.registry.cache.catalog(), &user, &parsed.info, &query, &parts);
        // As in upstream's `DefaultBuildHandlerChain`, flow control needs the user, and also limits the work
        // of authorization.
        let mut permit = self.flow.enter(&mut state.flow, &parts, &user, &parsed.info, &query).await?;
        if let Some(slot) = &state.upgrade {
            permit = Permit::holding((permit, slot.clone()));
        }

        // Before routing, so that a client without permission cannot learn which resources exist.
        self.authorize(&user, &parsed).await?;
        state.observation.metrics.authorized();
        if parsed.info.is_resource && borrows_exempt_identity(sender, &user) {
            Box::pin(self.registry.cache.catch_up()).await?;
        }

        if parsed.info.tunnel_node().is_some() {
            return Box::pin(connect::accept(&self.tunnels, &user, &parsed.info, parts)).await;
        }
        if let Some(handler) = self.cluster_upgrade.as_deref()
            && parts.uri.path().starts_with(UPGRADE_PATH)
        {
            state.flow.forward();
            let routes = &self.tunnels.routes;
            return Box::pin(cluster_upgrade::serve(handler, &*self.gate, routes, &user, parts, body)).await;
        }

        if !parsed.info.is_resource
            && parts.uri.path().starts_with(USERS_PATH)
            && self.registry.access.is_managed()
        {
            state.flow.forward();
            return Box::pin(users::serve(&self.registry, &user, &query, parts, body)).await;
        }

        if let Some(remote) = remote {
            let timeout = timeout::parse(&parsed.info, &query, self.request_timeout)?;
            state.flow.forward();
            let request = Request::from_parts(parts, body);
            let forwarded =
                aggregation::AggregatedRequest { user, info: parsed.info, request, timeout, permit };
            return Box::pin(aggregation::forward(&self.backends, &remote, forwarded)).await;
        }

        registry::unreadable::check_registration(&self.registry.cache, &parsed.info)?;
        match route::find(&self.registry, self.request_timeout, &mut parts, parsed, query, user, sender)
            .await?
        {
            Route::Document(call) => self.serve_document(&call, state).await,
            Route::Proxy { call, tail } => {
                // Upstream reads the target from the store, so a server that is cut off lets nobody into a pod.
                Box::pin(registry::last_known::catch_up(&self.registry, &call)).await?;
                let forwarded = ProxyRequest { call, tail, parts, body, permit };
                Box::pin(proxy::forward(&self.proxy, forwarded, &mut state.warnings)).await
            }
            Route::Read(call) => {
                self.flow.pace(&state.flow).run(pin!(self.serve_read(call, parts, permit, state))).await
            }
            Route::Write(call) => self.serve_write(call, body, permit, state).await,
        }
    }

    async fn serve_document(
        &self,
        call: &Call,
        state: &mut RequestState,
    ) -> Result<Response<Body>, ApiError> {
        if call.info.path.starts_with(DUMP_PATH) {
            return self.flow.dump(call, self.registry.clock.now());
        }
        if call.info.path.starts_with(FORGET_PATH) {
            return Box::pin(self.forget(call)).await;
        }

        let mut serving = Box::pin(non_resource::serve(&self.non_resource, call));
        self.flow.pace(&state.flow).run(serving.as_mut()).await
    }

    /// Erases an object's history. As a non-resource request, it is allowed only by a cluster-wide permission.
    async fn forget(&self, call: &Call) -> Result<Response<Body>, ApiError> {
        if call.method != http::Method::DELETE {
            return Err(ApiError::method_not_allowed());
        }
        if call.query.get("dryRun").is_some() {
            return Err(ApiError::bad_request("erasing a history does not support dryRun"));
        }

        let object_path = call.target.path().strip_prefix(FORGET_PATH);
        let object_path =
            object_path.filter(|path| path.starts_with('/')).ok_or_else(ApiError::no_such_path)?;
        let object = path::parse(&call.method, object_path, &call.query)?;
        let key = route::find_store_key(&self.registry.cache.catalog(), &object)?;
        let erased = last_day::forget(&self.registry, &self.proxy.kubelets, call, &object.info, key).await?;
        let counts = serde_json::json!({"erased": erased.changes, "erasedOnNodes": erased.records});
        encode::value_response(&counts, negotiate::Accept::PLAIN)
    }

    /// The scope of a request, and the aggregated API server that serves it, if any.
    fn parse_path(
        &self,
        parts: &mut Parts,
        query: &Query,
    ) -> Result<(path::ParsedPath, Option<Arc<RemoteApiService>>), ApiError> {
        if let Some(remote) = self.aggregation.find_for_path(parts.uri.path()) {
            return Ok((path::parse_aggregated(&parts.method, &mut parts.uri, query)?, Some(remote)));
        }

        let parsed = path::parse(&parts.method, parts.uri.path(), query)?;
        let remote = self.aggregation.find_for_request(&parsed.info);
        Ok((parsed, remote))
    }

    /// Lets admission call the webhooks that are aggregated APIs. Upstream uses its privileged loopback client for any path of
    /// the `kubernetes` Service, but nothing else there can respond to a review.
    pub fn enable_aggregated_webhooks(self: &Arc<Self>) {
        let handler = Arc::downgrade(self);
        let call = move |request: &Request<bytes::Bytes>| {
            let handler = handler.upgrade()?;
            handler.aggregation.find_for_path(request.uri().path())?;

            let mut request = request.clone().map(crate::types::body::full);
            request.extensions_mut().insert(InProcessUser(loopback::identity()));
            request.extensions_mut().insert(NestedRequest);
            Some(handler.handle(request))
        };
        self.registry.admission.dynamic.aggregated.get_or_init(|| Box::new(call));
    }

    async fn serve_read(
        self: &Arc<Self>,
        call: ResourceCall,
        parts: Parts,
        permit: Permit,
        state: &mut RequestState,
    ) -> Result<Response<Body>, ApiError> {
        state.warnings.extend(call.deprecation.clone());
        let upgrade = websocket::Upgrade::of(&call, parts)?;
        let reply = self.read(&call).await?;

        let response = response::send(&self.responder, &call, reply, permit).await?;
        Ok(match upgrade {
            Some(upgrade) => {
                upgrade.accept(&self.lifecycle, response.map(|body| with_guard(body, state.upgrade.clone())))
            }
            None => response,
        })
    }

    async fn serve_write(
        self: &Arc<Self>,
        call: ResourceCall,
        body: RequestBody,
        permit: Permit,
        state: &mut RequestState,
    ) -> Result<Response<Body>, ApiError> {
        state.warnings.extend(call.deprecation.clone());
        let reading = registry::receive(&self.registry, &call, body, self.max_body);
        let body = self.flow.read_body(&mut state.flow, &call, reading).await?;

        let handler = self.clone();
        // A task of the server does the rest, so a client that disconnects cannot leave it half done.
        let work = async move {
            let mut warnings = Vec::new();
            let (written, webhook_time) =
                with_webhook_time(pin!(registry::write(&handler.registry, &call, &body, &mut warnings)))
                    .await;

            let outcome = match written {
                Ok(reply) => {
                    let reply = reply.with_warnings(warnings);
                    Ok(response::send(&handler.responder, &call, reply, permit).await?)
                }
                Err(error) => {
                    // The client may have disconnected.
                    telemetry::record_failure(&error);
                    Err((error, warnings))
                }
            };
            Ok((outcome, webhook_time))
        };

        let (outcome, webhook_time) =
            self.detach(self.flow.pace_write(&mut state.flow, Box::pin(work))).await?;
        state.observation.metrics.exclude(webhook_time);
        outcome.map_err(|(error, warnings)| {
            state.warnings.extend(warnings);
            error
        })
    }

    /// An in-process client is identified by a typed extension that no socket can set; the gate identifies all others.
    async fn authenticate(&self, parts: &mut Parts, parsed: &path::ParsedPath) -> Result<UserInfo, ApiError> {
        if let Some(in_process) = parts.extensions.get::<InProcessUser>() {
            return Ok(in_process.user().clone());
        }

        let user = self.gate.authenticate(parts, &parsed.info).await?;
        // A client whose certificate was not accepted must learn that, and not go on as anonymous.
        if user.name == ANONYMOUS && parts.extensions.get::<UntrustedCertificate>().is_some() {
            return Err(ApiError::unauthorized());
        }

        if let Some(request_header) = &self.request_header {
            request_header.remove_identity(&mut parts.headers);
        }
        Ok(user)
    }

    async fn authorize(&self, user: &UserInfo, parsed: &path::ParsedPath) -> Result<(), ApiError> {
        if let Some(permission) = parsed.further_permission() {
            authz::require(&*self.gate, user, &permission).await?;
        }

        authz::require(&*self.gate, user, &parsed.info).await
    }

    async fn read(self: &Arc<Self>, call: &ResourceCall) -> Result<Reply, ApiError> {
        if call.query.flag(last_day::PARAMETER) {
            Box::pin(last_day::read(&self.registry, &self.proxy.kubelets, call)).await
        } else if call.resource.storage == Storage::Computed {
            computed::read(&self.computed, call, &|| self.new_client(call.user.clone(), true)).await
        } else if call.info.subresource == "log" {
            proxy::log(&self.registry, &self.proxy.kubelets, call).await
        } else {
            registry::read(&self.registry, call).await
        }
    }

    /// Runs work in a task of the server, which continues if the caller is dropped.
    fn detach<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, Result<T, ApiError>>,
    ) -> BoxFuture<'static, Result<T, ApiError>> {
        let task = self.lifecycle.tasks.spawn(telemetry::inherit_scope(work));
        let running = tokio::time::timeout(self.request_timeout, task);

        Box::pin(async move {
            match running.await {
                Ok(Ok(result)) => result,
                Ok(Err(error)) => {
                    tracing::error!(%error, "a request failed unexpectedly");
                    telemetry::audit(audit::Level::Metadata, audit::Record::set_panicked);
                    Err(ApiError::internal("the request failed unexpectedly"))
                }
                Err(_) => Err(ApiError::timeout("request did not complete within the allotted time", 1)),
            }
        })
    }

    /// An in-process client that acts as `user`. Flow control, authorization and admission apply to it.
    pub fn client(self: &Arc<Self>, user: UserInfo) -> kube::Client {
        self.new_client(user, false)
    }

    /// With `nested`, the client serves a request that already holds seats.
    fn new_client(self: &Arc<Self>, user: UserInfo, nested: bool) -> kube::Client {
        let handler = self.clone();
        let metrics = ClientMetrics::of(&user);
        let service = tower::service_fn(move |mut request: Request<kube::client::Body>| {
            if nested {
                request.extensions_mut().insert(NestedRequest);
            }
            let handler = handler.clone();
            let user = user.clone();

            async move {
                let method = request.method().clone();
                let started = Instant::now();
                let deadline = Deadline::of(&request);
                let response = deadline.enforce(pin!(handler.call(user, request).map(Ok))).await?;
                metrics.record(&method, response.status(), started.elapsed());
                Ok::<_, tower::BoxError>(response)
            }
        });

        kube::Client::new(service, "default")
    }

    pub async fn call(
        self: &Arc<Self>,
        user: UserInfo,
        request: Request<kube::client::Body>,
    ) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(InProcessUser(user));
        let body = body.map_err(Into::into).boxed_unsync();
        self.handle(Request::from_parts(parts, body)).await
    }
}

fn parse_query(uri: &http::Uri) -> Result<Query, ApiError> {
    // The query of a proxied request belongs to its backend.
    if path::is_proxy_path(uri.path()) {
        return Ok(Query::default());
    }
    Query::parse(uri.query().unwrap_or_default())
}

/// Whether a client acts as a user who gets Secrets without a quorum. Its right to do so may have ended, so it needs the quorum.
fn borrows_exempt_identity(sender: Sender, user: &UserInfo) -> bool {
    sender == Sender::Impersonator && (user.in_group(authz::MASTERS) || crate::limits::is_system(user))
}

/// Authentication removes the headers of an impersonation, so this comes before it.
fn identify_sender(parts: &Parts) -> Sender {
    if parts.extensions.get::<InProcessUser>().is_some() {
        Sender::InProcess
    } else if parts.headers.contains_key("impersonate-user") {
        Sender::Impersonator
    } else {
        Sender::Remote
    }
}
