//! The metrics of DNS, with CoreDNS's names. The daemon counts, and its agent adds the result to the kubelet's page.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use instrumentation::{Collector, Counter, Histogram, KUBELET, Page, Registry};
use offload::Mutex;
use offload::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::message::{ResponseCode, Transport, record_type};
use crate::wire;

/// In the daemon's directory. It sends the page to whoever connects.
pub(crate) const SOCKET: &str = "daemon.metrics";
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// CoreDNS's.
const BUCKETS: &[f64] = &[
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048,
    4.096, 8.192,
];

static DNS: Registry = Registry::new();

static REQUESTS: Counter<2> = Counter::new(
    &DNS,
    "coredns_dns_requests_total",
    "DNS queries, by protocol and type.",
    &["proto", "type"],
);
static RESPONSES: Counter<1> =
    Counter::new(&DNS, "coredns_dns_responses_total", "DNS responses, by code.", &["rcode"]);
static DURATION: Histogram<0> = Histogram::new(
    &DNS,
    "coredns_dns_request_duration_seconds",
    "Time until a query's response.",
    &[],
    BUCKETS,
);
pub(crate) static CACHE_HITS: Counter<0> = Counter::new(
    &DNS,
    "coredns_cache_hits_total",
    "Queries for outside names that the cache has served.",
    &[],
);
pub(crate) static CACHE_MISSES: Counter<0> =
    Counter::new(&DNS, "coredns_cache_misses_total", "Queries for outside names that it has not.", &[]);
pub(crate) static REJECTED: Counter<0> = Counter::new(
    &DNS,
    "coredns_forward_max_concurrent_rejects_total",
    "Queries that failed because too many were being forwarded.",
    &[],
);
static UPSTREAM_DURATION: Histogram<2> = Histogram::new(
    &DNS,
    "coredns_proxy_request_duration_seconds",
    "Time until an upstream server's response, by code and server.",
    &["rcode", "to"],
    BUCKETS,
);
static UPSTREAM_FAILURES: Counter<1> = Counter::new(
    &DNS,
    "coredns_proxy_healthcheck_failures_total",
    "Queries that an upstream server which is down has not responded to.",
    &["to"],
);

pub(crate) fn code_name(response: &[u8]) -> &'static str {
    let known = wire::response_code(response).and_then(|code| ResponseCode::NAMES.get(usize::from(code)));
    known.map_or("other", |(name, _)| name)
}

pub(crate) fn record_query(query: &[u8], transport: Transport, response: &[u8], elapsed: Duration) {
    let kind = match wire::question_type(query) {
        Some(record_type::A) => "A",
        Some(record_type::AAAA) => "AAAA",
        Some(record_type::CNAME) => "CNAME",
        Some(record_type::NS) => "NS",
        Some(record_type::PTR) => "PTR",
        Some(record_type::SOA) => "SOA",
        Some(record_type::SRV) => "SRV",
        Some(record_type::TXT) => "TXT",
        _ => "other",
    };

    REQUESTS.with([if transport == Transport::Udp { "udp" } else { "tcp" }, kind]).inc();
    RESPONSES.with([code_name(response)]).inc();
    DURATION.with([]).observe_duration(elapsed);
}

pub(crate) fn record_upstream_response(server: SocketAddr, response: &[u8], elapsed: Duration) {
    UPSTREAM_DURATION.with([code_name(response), &server.to_string()]).observe_duration(elapsed);
}

pub(crate) fn record_upstream_failure(server: SocketAddr) {
    UPSTREAM_FAILURES.with([&server.to_string()]).inc();
}

/// The daemon's side.
pub(crate) async fn serve(listener: UnixListener) -> io::Result<Infallible> {
    loop {
        let (mut agent, _) = listener.accept().await?;
        let page = DNS.page_without_process().text();
        if !matches!(timeout(REFRESH_INTERVAL, agent.write_all(page.as_bytes())).await, Ok(Ok(()))) {
            tracing::debug!("the agent has not read the metrics");
        }
    }
}

struct DaemonPage(Mutex<String>);

impl Collector for DaemonPage {
    fn collect(&self, page: &mut Page) {
        page.add_encoded(&self.0.lock());
    }
}

/// The agent's side. A scrape gets a recent copy, so a daemon that hangs does not hold it up.
pub(crate) async fn relay(daemon_dir: &Path) -> Infallible {
    let copy = Arc::new(DaemonPage(Mutex::default()));
    let collector: Arc<dyn Collector> = copy.clone();
    KUBELET.add_collector(Arc::downgrade(&collector));

    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let fetched = timeout(REFRESH_INTERVAL, fetch(daemon_dir)).await.map_err(io::Error::from).flatten();
        *copy.0.lock() = fetched.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to read the DNS daemon's metrics");
            String::new()
        });
    }
}

async fn fetch(daemon_dir: &Path) -> io::Result<String> {
    let directory = File::open(daemon_dir)?;
    let daemon = UnixStream::connect(host::files::descriptor_path(&directory).join(SOCKET)).await?;

    let mut text = String::new();
    daemon.take(MAX_PAGE_BYTES).read_to_string(&mut text).await?;
    // A page that was cut short would make the kubelet's whole page invalid.
    if text.is_empty() || text.ends_with('\n') { Ok(text) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
