//! The `apiserver_request_*` metrics, and `rest_client_*` for the components in this process.
//!
//! Label values come from the catalog and from fixed sets, never from the request's text. A request that is not authorized gets
//! no resource labels, so that a client without permissions cannot create series.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api_machinery::resource::{Resource, Text};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, StatusCode};
use instrumentation::{
    API_SERVER, Component, CounterSeries, Gauge, GaugeGuard, Histogram, HistogramSeries, Lifetime,
    exponential_buckets,
};

use crate::call::query::Query;
use crate::storage::catalog::Catalog;
use crate::types::metrics::{REQUESTS, TERMINATIONS};
use crate::types::name_index::is_same;
use crate::types::{ANONYMOUS, RequestInfo, UserInfo};

const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// The subresources whose verb is CONNECT.
const CONNECT_SUBRESOURCES: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];
/// The non-resource URLs that are reported, with all paths below them, as the `subresource`.
const PATHS: [&str; 9] =
    ["/api", "/apis", "/healthz", "/livez", "/metrics", "/openapi/v2", "/openapi/v3", "/readyz", "/version"];
const DURATION_BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];

static DURATION: Histogram<8> = Histogram::new(
    &API_SERVER,
    "apiserver_request_duration_seconds",
    "[STABLE] Time from the arrival of a request to the end of its response.",
    &["dry_run", "component", "group", "resource", "scope", "subresource", "verb", "version"],
    &DURATION_BUCKETS,
);
static SLI_DURATION: Histogram<7> = Histogram::new(
    &API_SERVER,
    "apiserver_request_sli_duration_seconds",
    "[ALPHA] Duration of requests, without admission webhooks and flow control queues.",
    &["component", "group", "resource", "scope", "subresource", "verb", "version"],
    DURATION_BUCKETS.split_at(2).1,
);
static RESPONSE_SIZES: Histogram<7> = Histogram::new(
    &API_SERVER,
    "apiserver_response_sizes",
    "[STABLE] Bytes in the responses to GET and LIST.",
    &["component", "group", "resource", "scope", "subresource", "verb", "version"],
    &exponential_buckets::<7>(1000.0, 10.0),
);
static LONG_RUNNING: Gauge<7> = Gauge::new(
    &API_SERVER,
    "apiserver_longrunning_requests",
    "[STABLE] Open watches, logs, streams and proxied requests.",
    &["component", "group", "resource", "scope", "subresource", "verb", "version"],
);
static DEPRECATED: Gauge<5> = Gauge::new(
    &API_SERVER,
    "apiserver_requested_deprecated_apis",
    "[STABLE] 1 for each deprecated API that has been requested.",
    &["group", "removed_release", "resource", "subresource", "version"],
);

/// The size of each thread's cache, which is direct-mapped.
const CACHE_SLOTS: usize = 127;

thread_local! {
    /// The series of recent requests. Four lookups by label values would cost a tenth of a small GET.
    static CACHE: RefCell<Vec<Option<CacheEntry>>> = const { RefCell::new(Vec::new()) };
}

/// What determines the labels of a request, besides its subresource.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CacheKey {
    resource_address: usize,
    status: StatusCode,
    verb: &'static str,
    scope: &'static str,
    is_dry_run: bool,
    is_authorized: bool,
}

struct CacheEntry {
    key: CacheKey,
    subresource: Text,
    /// Keeps another resource from getting the same address.
    _resource: Option<Weak<Resource>>,
    series: RequestSeries,
}

/// The series that a request updates.
#[derive(Clone, Copy)]
struct RequestSeries {
    requests: CounterSeries,
    /// Of the duration, the SLI and the response size, where they apply.
    histograms: [Option<HistogramSeries>; 3],
}

/// The attributes of one request that metrics record.
#[derive(Default)]
pub struct RequestMetrics {
    verb: &'static str,
    scope: &'static str,
    is_dry_run: bool,
    /// `None` unless this server serves the resource itself.
    resource: Option<Arc<Resource>>,
    subresource: Text,
    is_deprecated: bool,
    is_anonymous: bool,
    is_authorized: bool,
    /// Time that does not count towards the SLI.
    excluded: Duration,
    _long_running: Option<GaugeGuard>,
}

impl RequestMetrics {
    pub fn new(method: &Method) -> Self {
        Self { verb: method_label(method), ..Self::default() }
    }

    /// Derives the labels of an authenticated request.
    pub fn classify(
        &mut self,
        catalog: &Catalog,
        user: &UserInfo,
        info: &RequestInfo,
        query: &Query,
        parts: &Parts,
    ) {
        self.is_anonymous = user.name == ANONYMOUS;
        if !info.is_resource {
            self.subresource = path_label(&info.path).into();
            return;
        }

        self.scope = scope_label(info);
        self.verb = match info.verb.as_str() {
            _ if CONNECT_SUBRESOURCES.contains(&info.subresource.as_str()) => "CONNECT",
            "watch" => "WATCH",
            "list" if self.scope != "resource" => "LIST",
            "get" | "list" => "GET",
            "patch" if is_apply(parts) => "APPLY",
            _ => self.verb,
        };
        self.is_dry_run = query.get("dryRun") == Some("All");

        let Some(resource) = catalog.find(&info.api_group, &info.api_version, &info.resource) else { return };
        self.subresource = subresource_label(resource, &info.subresource);
        self.is_deprecated = super::route::deprecation_warning(catalog, resource).is_some();
        self.resource = Some(resource.clone());
    }

    /// Leaves time in a flow control queue or in admission webhooks out of the SLI.
    pub fn exclude(&mut self, duration: Duration) {
        self.excluded += duration;
    }

    /// The request has passed flow control and authorization.
    pub fn authorized(&mut self) {
        self.is_authorized = true;
        if self.is_deprecated {
            let [_, group, resource, _, subresource, _, version] = self.labels();
            DEPRECATED.set(self.lifetime(), [group, "", resource, subresource, version], 1.0);
        }
        if matches!(self.verb, "WATCH" | "CONNECT") {
            self._long_running = Some(LONG_RUNNING.track(self.lifetime(), self.labels()));
        }
    }

    /// Records the end of the request. Without a `status` the client left first, which upstream reports as a timeout.
    pub fn finish(&mut self, status: Option<StatusCode>, response_bytes: u64, elapsed: Duration) {
        let status = status.unwrap_or(StatusCode::GATEWAY_TIMEOUT);
        // An eviction's 429 comes from a PodDisruptionBudget.
        let is_shed = status == StatusCode::TOO_MANY_REQUESTS
            && !(self.is_authorized && self.subresource == "eviction");
        if !self.is_authorized && (self.is_anonymous || !is_shed) {
            self.resource = None;
            self.subresource = Text::default();
            self.is_dry_run = false;
        }

        if is_shed || status == StatusCode::GATEWAY_TIMEOUT {
            let [component, group, resource, scope, subresource, verb, version] = self.labels();
            let labels = [status.as_str(), component, group, resource, scope, subresource, verb, version];
            TERMINATIONS.inc(self.lifetime(), labels);
        }

        let seconds = elapsed.as_secs_f64();
        let values = [seconds, (seconds - self.excluded.as_secs_f64()).max(0.0), response_bytes as f64];
        if self.lifetime() == Lifetime::OfResource {
            return self.record_custom_resource(status, values);
        }

        let series = self.cached_series(status);
        series.requests.inc();
        for (histogram, value) in series.histograms.into_iter().zip(values) {
            if let Some(histogram) = histogram {
                histogram.observe(value);
            }
        }
    }

    fn lifetime(&self) -> Lifetime {
        let is_custom = self.resource.as_ref().is_some_and(|resource| resource.defined.is_some());
        if is_custom { Lifetime::OfResource } else { Lifetime::Process }
    }

    /// These series go with their CRD, so they are not cached.
    fn record_custom_resource(&self, status: StatusCode, [duration, sli_duration, size]: [f64; 3]) {
        let lifetime = Lifetime::OfResource;
        let [has_duration, has_sli_duration, has_size] = self.histograms();
        let request_labels @ [_, duration_labels @ ..] = self.request_labels(&status);

        REQUESTS.inc(lifetime, request_labels);
        if has_duration {
            DURATION.observe(lifetime, duration_labels, duration);
        }
        if has_sli_duration {
            SLI_DURATION.observe(lifetime, self.labels(), sli_duration);
        }
        if has_size {
            RESPONSE_SIZES.observe(lifetime, self.labels(), size);
        }
    }

    /// Whether the duration, the SLI and the response size are recorded.
    fn histograms(&self) -> [bool; 3] {
        [true, !self.is_dry_run, matches!(self.verb, "GET" | "LIST")]
            .map(|applies| applies && self.is_authorized)
    }

    /// Like [`Self::series`], from the thread's cache if the labels were used recently.
    fn cached_series(&self, status: StatusCode) -> RequestSeries {
        let address = self.resource.as_ref().map_or(0, |resource| Arc::as_ptr(resource).addr());
        let key = CacheKey {
            resource_address: address,
            status,
            verb: self.verb,
            scope: self.scope,
            is_dry_run: self.is_dry_run,
            is_authorized: self.is_authorized,
        };
        let verb = self.verb.bytes().fold(0, |sum, byte| sum * 3 + usize::from(byte));
        let slot =
            (address / 64 + verb + self.scope.len() + self.subresource.len() + usize::from(status.as_u16()))
                % CACHE_SLOTS;

        let find = |cache: &RefCell<Vec<Option<CacheEntry>>>| {
            let mut cache = cache.borrow_mut();
            cache.resize_with(CACHE_SLOTS, || None);
            let entry = &mut cache[slot];
            entry.take_if(|entry| entry.key != key || !is_same(&entry.subresource, &self.subresource));
            let fill = || CacheEntry {
                key,
                subresource: self.subresource.clone(),
                _resource: self.resource.as_ref().map(Arc::downgrade),
                series: self.series(status),
            };
            entry.get_or_insert_with(fill).series
        };

        // A request can end while its thread exits.
        CACHE.try_with(find).unwrap_or_else(|_| self.series(status))
    }

    fn series(&self, status: StatusCode) -> RequestSeries {
        let [has_duration, has_sli_duration, has_size] = self.histograms();
        let request_labels @ [_, duration_labels @ ..] = self.request_labels(&status);
        RequestSeries {
            requests: REQUESTS.with(request_labels),
            histograms: [
                has_duration.then(|| DURATION.with(duration_labels)),
                has_sli_duration.then(|| SLI_DURATION.with(self.labels())),
                has_size.then(|| RESPONSE_SIZES.with(self.labels())),
            ],
        }
    }

    /// The values of code and `dry_run`, and then [`Self::labels`].
    fn request_labels<'a>(&'a self, status: &'a StatusCode) -> [&'a str; 9] {
        let [component, group, resource, scope, subresource, verb, version] = self.labels();
        let dry_run = if self.is_dry_run { "All" } else { "" };
        [status.as_str(), dry_run, component, group, resource, scope, subresource, verb, version]
    }

    /// The values of component, group, resource, scope, subresource, verb and version.
    fn labels(&self) -> [&str; 7] {
        let component = if self.scope.is_empty() { "" } else { "apiserver" };
        let Some(resource) = &self.resource else {
            return [component, "", "", self.scope, &self.subresource, self.verb, ""];
        };
        [
            component,
            &resource.group,
            &resource.plural,
            self.scope,
            &self.subresource,
            self.verb,
            &resource.version,
        ]
    }
}

fn path_label(path: &str) -> &'static str {
    let covers =
        |root: &&str| path.strip_prefix(*root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    PATHS.into_iter().find(covers).unwrap_or_default()
}

/// As in upstream's `CleanScope`, a create is about one object although its path names none.
fn scope_label(info: &RequestInfo) -> &'static str {
    if !info.name.is_empty() || info.verb == "create" {
        "resource"
    } else if !info.namespace.is_empty() {
        "namespace"
    } else {
        "cluster"
    }
}

fn subresource_label(resource: &Resource, name: &str) -> Text {
    match name {
        "status" => "status".into(),
        "scale" => "scale".into(),
        _ => {
            let known = resource.subresources.others.iter().find(|other| other.name == name);
            known.map(|other| other.name.clone()).unwrap_or_default()
        }
    }
}

fn is_apply(parts: &Parts) -> bool {
    parts
        .headers
        .get(CONTENT_TYPE)
        .is_some_and(|media| media.as_bytes().starts_with(b"application/apply-patch"))
}

fn method_label(method: &Method) -> &'static str {
    METHODS.into_iter().find(|known| *known == method.as_str()).unwrap_or("other")
}

/// Counts the requests of an in-process client for the component that it belongs to.
#[derive(Clone, Copy)]
pub struct ClientMetrics(Option<Component>);

impl ClientMetrics {
    pub fn of(user: &UserInfo) -> Self {
        Self(match user.name.as_str() {
            "system:apiserver" => Some(Component::ApiServer),
            "system:kube-scheduler" => Some(Component::Scheduler),
            "system:cloud-controller-manager" => Some(Component::CloudControllerManager),
            "system:kube-controller-manager" => Some(Component::ControllerManager),
            name if name.starts_with("system:serviceaccount:kube-system:") => {
                Some(Component::ControllerManager)
            }
            _ => None,
        })
    }

    pub fn record(self, method: &Method, status: StatusCode, elapsed: Duration) {
        if let Some(component) = self.0 {
            component.record_request("in-process", method_label(method), Some(status.as_str()), elapsed);
        }
    }
}
