//! The flow control stage: gives a request its seats, and takes them back whenever the client sets the pace.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api_machinery::status::ApiError;
use flow_control::estimate::Work;
use flow_control::{
    Attributes, Class, Demand, Dispatcher, Paced, Pacer, Rejected, Seat, Traffic, WatchRegistration,
    WatchTracker,
};
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body::Body as _;
use instrumentation::{API_SERVER, Collector, Kind, Page};
use jiff::Timestamp;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use transport::fair::ConnectionHandle;

use super::renewals::{self, Renewal, Renewals};
use crate::call::Call;
use crate::call::query::Query;
use crate::limits::{self, FlowControl, Limits, UserLimit};
use crate::response::encode;
use crate::storage::watch::Cache;
use crate::types::body::{PolledFrame, data_length, intercepted};
use crate::types::{ANONYMOUS, Body, InProcessUser, PeerAddress, Permit, RequestInfo, UserInfo};

/// The path of the debug tables, up to their name.
pub const DUMP_PATH: &str = "/debug/api_priority_and_fairness/";
/// How long a request keeps its seats while its body is incomplete.
const UPLOAD_GRACE: Duration = Duration::from_millis(20);
/// Requests that wait for their body without a seat.
const MAX_SLOW_UPLOADS: usize = 2000;
/// How long a list, or the initial events of a watch, keep their seats while they are sent.
const STREAMING_GRACE: Duration = Duration::from_millis(200);
/// How long a request keeps its seats while an aggregated server, which has its own flow control, serves it.
const FORWARDING_GRACE: Duration = Duration::from_secs(1);
/// The longest wait in a queue, which is otherwise a quarter of the request's timeout, as upstream.
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(60);
/// Sending less than this at a time costs too little to be paced.
const BULK_BYTES: u64 = 16 << 10;
/// Skiff's controllers that upstream's suggested FlowSchemas do not name.
const OTHER_CONTROLLERS: [&str; 2] = ["system:cloud-controller-manager", "skiff:servicelb"];
/// The users whose informers feed the control loops. The lists and watches that they receive never wait for a turn: the loops
/// would write faster than their caches can follow, and the relist costs far more than the wait has saved.
const CONTROL_LOOP_USERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

/// Marks a request that the server sends while it serves another. The seats of that one cover it: with seats of its own,
/// the two could wait for each other.
#[derive(Clone, Copy, Debug)]
pub struct NestedRequest;

enum Seats {
    Fair(Seat),
    Inflight(#[expect(dead_code, reason = "held for its Drop")] Permit),
    Renewal(#[expect(dead_code, reason = "held for its Drop")] Renewal),
}

/// The flow control state of one request.
#[derive(Default)]
pub struct FlowState {
    class: Option<Arc<Class>>,
    seats: Option<Seats>,
    paced: Option<Paced>,
    watch: Option<WatchRegistration>,
    is_watch: bool,
    feeds_control_loop: bool,
    /// Whether it may exceed a queue's length limit: a component in this process sent it, or it was admitted before.
    unbounded: bool,
    /// How long it has waited for seats.
    pub queued: Duration,
}

impl FlowState {
    /// The request goes to an aggregated server.
    pub fn forward(&mut self) {
        self.release_within(FORWARDING_GRACE);
    }

    async fn wait_for_seats(
        &mut self,
        waiting: BoxFuture<'_, Result<Seats, ApiError>>,
    ) -> Result<(), ApiError> {
        let started = tokio::time::Instant::now();
        let seats = waiting.await;
        self.queued += started.elapsed();
        self.seats = Some(seats?);
        Ok(())
    }

    fn release_within(&mut self, duration: Duration) {
        match &self.seats {
            Some(Seats::Fair(seat)) => seat.release_within(duration),
            Some(Seats::Inflight(_) | Seats::Renewal(_)) | None => self.seats = None,
        }
    }
}

/// The limits of one server.
pub struct FlowStage {
    /// Present if API Priority and Fairness is enabled.
    pub dispatcher: Option<Arc<Dispatcher>>,
    /// Limits streams, and without a dispatcher all requests. `None` for a gate without limits.
    inflight: Option<FlowControl>,
    slow_uploads: UserLimit,
    renewals: Renewals,
    watches: Arc<WatchTracker>,
    pacer: Arc<Pacer>,
    cache: Arc<Cache>,
    request_timeout: Duration,
}

fn attributes<'a>(user: &'a UserInfo, info: &'a RequestInfo) -> Attributes<'a> {
    Attributes {
        user: &user.name,
        groups: &user.groups,
        verb: &info.verb,
        api_group: &info.api_group,
        api_version: &info.api_version,
        resource: &info.resource,
        subresource: &info.subresource,
        namespace: &info.namespace,
        name: &info.name,
        path: &info.path,
    }
}

fn has_initial_events(query: &Query) -> bool {
    match query.optional_flag("sendInitialEvents") {
        Some(requested) => requested,
        None => matches!(query.get("resourceVersion"), None | Some("" | "0")),
    }
}

/// The watch cache indexes pods by node, so a write reaches only one of the nodes' watches.
fn is_watch_of_one_node(info: &RequestInfo) -> bool {
    let names_node =
        |term: &str| term.strip_prefix("spec.nodeName=").is_some_and(|node| !matches!(node, "" | "="));
    info.resource == "pods" && info.field_selector.split(',').any(names_node)
}

fn traffic(is_system: bool, info: &RequestInfo) -> Traffic {
    if !is_system {
        return Traffic::Users;
    }

    if renewals::is_for_lease(info) { Traffic::Heartbeats } else { Traffic::System }
}

fn rejection(Rejected { retry_after }: Rejected) -> ApiError {
    limits::retry_after(retry_after)
}

impl FlowStage {
    pub fn new(
        limits: Option<Limits>,
        cache: Arc<Cache>,
        tasks: TaskTracker,
        request_timeout: Duration,
    ) -> Arc<FlowStage> {
        let fair = limits.filter(|limits| limits.priority_and_fairness);
        let stage = Arc::new(FlowStage {
            dispatcher: fair.map(|limits| Arc::new(Dispatcher::new(limits.seats()))),
            inflight: limits.map(FlowControl::new),
            slow_uploads: UserLimit::new(MAX_SLOW_UPLOADS),
            renewals: Renewals::default(),
            watches: Arc::default(),
            pacer: Arc::new(Pacer::new(tasks)),
            cache,
            request_timeout,
        });

        API_SERVER.add_collector(Arc::downgrade(&stage) as _);
        stage
    }

    /// Waits for seats, which `state` then holds, or fails with 429. A stream gets a permit instead.
    pub async fn enter(
        &self,
        state: &mut FlowState,
        parts: &Parts,
        user: &UserInfo,
        info: &RequestInfo,
        query: &Query,
    ) -> Result<Permit, ApiError> {
        if let Some(connection) = parts.extensions.get::<ConnectionHandle>()
            && user.name != ANONYMOUS
        {
            connection.authenticate(&user.name);
        }

        // A stream may stay open for hours, so upstream's `WithPriorityAndFairness` gives it no seats either.
        if limits::is_stream(info) {
            return match &self.inflight {
                Some(inflight) => inflight.enter_stream(user),
                None => Ok(Permit::free()),
            };
        }

        let is_controller = OTHER_CONTROLLERS.contains(&user.name.as_str());
        let is_system = is_controller || limits::is_system(user);
        state.paced = Some(Pacer::pace(&user.name, traffic(is_system, info)));
        if parts.extensions.get::<NestedRequest>().is_some() {
            return Ok(Permit::free());
        }

        state.unbounded = is_system && parts.extensions.get::<InProcessUser>().is_some();
        state.is_watch = info.verb == "watch";
        state.feeds_control_loop = is_controller || CONTROL_LOOP_USERS.contains(&user.name.as_str());
        if let Some(dispatcher) = &self.dispatcher {
            let request = attributes(user, info);
            state.class = Some(dispatcher.classify(&request, is_controller));
            if state.is_watch && !is_watch_of_one_node(info) {
                state.watch = Some(self.watches.register(&request));
            }
        }

        if let Some(waiting) = self.take_seats(state, user, info, query)? {
            state.wait_for_seats(waiting).await?;
        }
        Ok(Permit::free())
    }

    /// Counts a request that authenticates by its body as a slow upload of its source address.
    pub fn enter_unauthenticated(&self, parts: &Parts) -> Result<Permit, ApiError> {
        let source = parts.extensions.get::<PeerAddress>().map(|peer| peer.0.ip().to_string());
        self.slow_uploads.acquire(&UserInfo { name: source.unwrap_or_default(), ..UserInfo::default() })
    }

    /// Takes seats if some are free, and otherwise returns the future that waits for them.
    fn take_seats<'a>(
        &'a self,
        state: &mut FlowState,
        user: &'a UserInfo,
        info: &'a RequestInfo,
        query: &Query,
    ) -> Result<Option<BoxFuture<'a, Result<Seats, ApiError>>>, ApiError> {
        let Some(class) = &state.class else {
            let Some(inflight) = &self.inflight else { return Ok(None) };
            return Ok(Some(Box::pin(async move { inflight.enter(user, info).await.map(Seats::Inflight) })));
        };

        if let Some(node) = renewals::renewing_node(user, info)
            && class.has_waiting_requests()
            && let Some(renewal) = self.renewals.begin(node)
        {
            state.seats = Some(Seats::Renewal(renewal));
            return Ok(None);
        }

        let request = attributes(user, info);
        let (work, watches) = self.estimate_work(&request, query, class.max_seats());
        let demand = Demand { work, watches, unbounded: state.unbounded };
        let seat = class.enter(&request, demand).map_err(rejection)?;
        if !seat.is_queued() {
            state.seats = Some(Seats::Fair(seat));
            return Ok(None);
        }

        // Routing reports an invalid timeout.
        let limit =
            super::timeout::parse(info, query, self.request_timeout).unwrap_or(self.request_timeout) / 4;
        Ok(Some(Box::pin(async move {
            seat.wait(limit.min(MAX_QUEUE_WAIT)).await.map_err(rejection)?;
            Ok(Seats::Fair(seat))
        })))
    }

    /// The work of a request, and the watches that a write notifies.
    fn estimate_work(&self, request: &Attributes<'_>, query: &Query, max_seats: u32) -> (Work, Option<u32>) {
        match request.verb {
            "watch" if !has_initial_events(query) => (Work::MINIMAL, None),
            "list" | "watch" => {
                let cache = self.cache.by_name(request.api_group, request.resource);
                let (count, size) = cache.map_or((0, 0), |cache| cache.count_and_typical_size());
                let page = query.get("limit").and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0);
                let selected = if request.name.is_empty() { page.unwrap_or(count) } else { 1 };
                (Work::list((count.min(selected) * size) as u64, max_seats), None)
            }
            // A TokenRequest stores nothing and so wakes no watch; upstream's `mutatingWorkEstimator` exempts
            // it too.
            "create" | "update" | "patch" | "delete" if request.subresource != "token" => {
                let watches = self.watches.count_interested(request);
                (Work::mutation(watches, max_seats), Some(watches))
            }
            _ => (Work::MINIMAL, None),
        }
    }

    /// Reads a request's body. If that takes a while, the request releases its seats and queues again afterwards.
    pub async fn read_body<T>(
        &self,
        state: &mut FlowState,
        call: &Call,
        reading: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let mut reading = pin!(reading);
        if let Ok(body) = timeout(UPLOAD_GRACE, &mut reading).await {
            return body;
        }

        let had_seats = state.seats.take().is_some();
        let _counted =
            if limits::is_system(&call.user) { None } else { Some(self.slow_uploads.acquire(&call.user)?) };
        let body = timeout(self.request_timeout.saturating_sub(UPLOAD_GRACE), reading).await;
        let body = body.map_err(|_| ApiError::timeout("timed out reading the request body", 1))??;

        // It was admitted once, so a full queue must not reject it after its upload.
        state.unbounded = true;
        if had_seats && let Some(waiting) = self.take_seats(state, &call.user, &call.info, &call.query)? {
            state.wait_for_seats(waiting).await?;
        }
        Ok(body)
    }

    /// Paces the steps of a read by its user's share of the CPU.
    pub fn pace(&self, state: &FlowState) -> PacedRead<'_> {
        PacedRead { pacer: &self.pacer, paced: state.paced.clone() }
    }

    /// Hands the seats to the work of a write. Only its start is delayed, since later it may hold locks.
    pub fn pace_write<T: 'static>(
        &self,
        state: &mut FlowState,
        mut work: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let pacer = self.pacer.clone();
        let seats = state.seats.take();
        let Some(mut paced) = state.paced.clone() else { return work };

        let mut started = false;
        Box::pin(poll_fn(move |context| {
            // Moves the seats into the closure, so that they are held until the write is done.
            let _held = &seats;
            if !started {
                ready!(paced.poll_turn(&pacer, context));
                started = true;
            }
            paced.measure(&pacer, || work.as_mut().poll(context))
        }))
    }

    /// Adds the response headers. The seats are released now, unless the body has yet to be encoded.
    pub fn finish(&self, mut state: FlowState, mut response: Response<Body>) -> Response<Body> {
        if let Some(class) = &state.class {
            class.add_headers(response.headers_mut());
        }

        let Some(paced) = state.paced.take() else { return response };
        if let Some(length) = response.body().size_hint().exact() {
            if length >= BULK_BYTES {
                paced.charge_bytes(&self.pacer, length);
            }
            return response;
        }

        state.release_within(STREAMING_GRACE);
        let mut pacer = BodyPacer {
            pacer: self.pacer.clone(),
            paced,
            seats: state.seats,
            is_watch: state.is_watch,
            waits_for_turns: !state.feeds_control_loop,
            bulk: true,
            _watch: state.watch,
        };
        response.map(|body| intercepted(body, move |body, context| pacer.poll(body, context)))
    }

    /// Serves a table below [`DUMP_PATH`].
    pub fn dump(&self, call: &Call, now: Timestamp) -> Result<Response<Body>, ApiError> {
        if !matches!(call.method, Method::GET | Method::HEAD) {
            return Err(ApiError::method_not_allowed());
        }

        let name = call.info.path.strip_prefix(DUMP_PATH).unwrap_or_default();
        let details = call.query.get("includeRequestDetails").is_some_and(|value| !value.is_empty());
        let table =
            self.dispatcher.as_ref().and_then(|fair| flow_control::dump::table(fair, name, details, now));
        Ok(encode::text_response(StatusCode::OK, table.ok_or_else(ApiError::no_such_path)?))
    }
}

impl Collector for FlowStage {
    fn collect(&self, page: &mut Page) {
        let counts = match (&self.dispatcher, &self.inflight) {
            (Some(dispatcher), _) => {
                dispatcher.collect(page);
                dispatcher.requests()
            }
            (None, Some(inflight)) => inflight.requests(),
            (None, None) => return,
        };

        let families = [
            ("apiserver_current_inflight_requests", "[STABLE] Requests that execute, by kind."),
            ("apiserver_current_inqueue_requests", "[ALPHA] Requests that wait in a queue, by kind."),
        ];
        for ((name, help), [read_only, mutating]) in families.into_iter().zip(counts) {
            page.family(name, Kind::Gauge, help);
            page.add(&[("request_kind", "mutating")], mutating.into(), None);
            page.add(&[("request_kind", "readOnly")], read_only.into(), None);
        }
    }
}

/// Runs a read at its user's pace.
pub struct PacedRead<'a> {
    pacer: &'a Arc<Pacer>,
    paced: Option<Paced>,
}

impl PacedRead<'_> {
    pub async fn run<F: Future>(mut self, mut work: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            let Some(paced) = &mut self.paced else { return work.as_mut().poll(context) };
            ready!(paced.poll_turn(self.pacer, context));
            paced.measure(self.pacer, || work.as_mut().poll(context))
        })
        .await
    }
}

/// Paces a list or a watch, which is encoded while it is sent.
struct BodyPacer {
    pacer: Arc<Pacer>,
    paced: Paced,
    seats: Option<Seats>,
    is_watch: bool,
    /// The time is charged in any case, so that the user's writes give way instead.
    waits_for_turns: bool,
    /// Whether the next chunk is paced: any of a list, and those of a watch while it sends large ones.
    bulk: bool,
    _watch: Option<WatchRegistration>,
}

impl BodyPacer {
    fn poll(&mut self, body: Pin<&mut Body>, context: &mut Context<'_>) -> PolledFrame {
        let polled = if self.bulk {
            if self.waits_for_turns {
                ready!(self.paced.poll_turn(&self.pacer, context));
            }
            self.paced.measure(&self.pacer, || body.poll_frame(context))
        } else {
            body.poll_frame(context)
        };

        let length = data_length(&polled);
        if length >= BULK_BYTES {
            self.paced.charge_bytes(&self.pacer, length);
        }

        let continues = !self.is_watch || length >= BULK_BYTES;
        if polled.is_ready() {
            self.bulk = continues;
        }
        if !continues || matches!(polled, Poll::Ready(None)) {
            self.seats = None;
        }
        polled
    }
}
