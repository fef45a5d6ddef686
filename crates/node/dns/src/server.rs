//! The UDP and TCP listeners. Forwarded queries, connections and idle time are limited.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use small_code::SpawnBoxed;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::fair::FairConnectionLimit;
use transport::reservation::{self, Listener};

use crate::answer::{
    Transport, Verdict, append_target, complete_cname_response, fit_datagram, rotated_answer, server_failure,
};
use crate::cache::Key;
use crate::forward::{Forwarder, Upstreams, read_frame, write_frame};
use crate::forward_limit::ForwardLimit;
use crate::metrics;
use crate::plugins::{Alias, Exchange, Outcome, restore_name};
use crate::zone::{SharedZone, Zone};

pub(crate) const DNS_PORT: u16 = 53;
const MAX_CONNECTIONS: usize = 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_QUERY_BYTES: usize = 4096;
/// The most CNAMEs of templates in one response, since they may form a loop.
const MAX_ALIASES: usize = 8;

/// Where the server listens and what it is authoritative for.
#[derive(Clone, Debug)]
pub struct Config {
    /// UDP and TCP address.
    pub listen: SocketAddr,
    /// The cluster domain, `cluster.local`.
    pub domain: String,
    /// Name servers for external names.
    pub upstreams: Upstreams,
}

/// Why the server cannot run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is in use or not local.
    #[error("failed to listen for DNS on {address}: {error}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        error: std::io::Error,
    },
}

/// Bound sockets, not yet served.
pub struct Server {
    udp: UdpSocket,
    tcp: Listener,
    handler: QueryHandler,
}

#[derive(Clone)]
struct QueryHandler {
    zone: SharedZone,
    forwarder: Arc<Forwarder>,
    entropy: Entropy,
    forward_limit: Arc<ForwardLimit>,
}

/// How far a query can be resolved without an upstream server.
enum Progress {
    Lookup(Lookup),
    Alias(Box<Alias>),
}

/// What the zone or a plugin has for a query.
struct Lookup {
    verdict: Verdict,
    /// The query that the verdict is for, if it is not the client's.
    rewritten: Option<Vec<u8>>,
}

impl Server {
    /// Binds the address for UDP and TCP.
    pub async fn bind(config: &Config, zone: SharedZone, entropy: Entropy) -> Result<Self, Error> {
        let forwarder = Arc::new(Forwarder::new(config.upstreams.clone(), entropy.clone()));
        Self::with_forwarder(config.listen, zone, forwarder, entropy).await
    }

    /// Like [`Self::bind`], with a forwarder that other servers share.
    pub async fn with_forwarder(
        address: SocketAddr,
        zone: SharedZone,
        forwarder: Arc<Forwarder>,
        entropy: Entropy,
    ) -> Result<Self, Error> {
        let failed = |error| Error::Listen { address, error };
        // Port 53 belongs to the Service with the cluster DNS address, which may bring another DNS server. kube-proxy keeps
        // all other Services off that address, for UDP too.
        let tcp = match address.port() {
            DNS_PORT => reservation::bind_for_service(address),
            _ => reservation::bind(address).await,
        };
        let tcp = tcp.map_err(failed)?;
        let udp = UdpSocket::bind(tcp.local_addr().map_err(failed)?).await.map_err(failed)?;

        let handler = QueryHandler { zone, forwarder, entropy, forward_limit: Arc::default() };
        Ok(Self { udp, tcp, handler })
    }

    /// The bound address, with the port chosen by the kernel if it was 0.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// Serves on `tasks` until shutdown.
    pub fn start(self, tasks: &TaskTracker, shutdown: &CancellationToken) {
        let Self { udp, tcp, handler } = self;
        let datagrams = serve_udp(Arc::new(udp), handler.clone(), tasks.clone());
        let connections = serve_tcp(tcp, handler, tasks.clone());
        tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(datagrams));
        tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(connections));
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, handler: QueryHandler, tasks: TaskTracker) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        let (length, client) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                // An earlier response hit a closed port; the socket itself is fine.
                tracing::debug!(%error, "failed to receive a DNS query");
                continue;
            }
        };

        let query = &buffer[..length];
        let started = Instant::now();
        match handler.look_up(query, Transport::Udp) {
            Progress::Lookup(Lookup { verdict: Verdict::Answer(bytes), rewritten: None }) => {
                handler.record(client, Transport::Udp, query, &bytes, started);
                send(&socket, &bytes, client).await
            }
            Progress::Lookup(Lookup { verdict: Verdict::Ignore, .. }) => {}
            progress => {
                let socket = socket.clone();
                let handler = handler.clone();
                let query = query.to_vec();
                let checks = tasks.clone();
                tasks.spawn_isolated(async move {
                    let response =
                        handler.respond(progress, &query, Transport::Udp, client.ip(), &checks).await;
                    if let Some(bytes) = response {
                        handler.record(client, Transport::Udp, &query, &bytes, started);
                        send(&socket, &bytes, client).await;
                    }
                });
            }
        }
    }
}

async fn send(socket: &UdpSocket, bytes: &[u8], client: SocketAddr) {
    if let Err(error) = socket.send_to(bytes, client).await {
        tracing::debug!(%client, %error, "failed to send a DNS response");
    }
}

async fn serve_tcp(listener: Listener, handler: QueryHandler, tasks: TaskTracker) {
    let limit = FairConnectionLimit::new(MAX_CONNECTIONS);
    loop {
        let (stream, client, slot) = limit.accept(&listener).await;
        let handler = handler.clone();
        let checks = tasks.clone();
        tasks.spawn_isolated(async move {
            let outcome = slot.run(serve_connection(stream, client, &handler, &checks)).await;
            if let Some(Err(error)) = outcome {
                tracing::debug!(%client, %error, "connection closed");
            }
        });
    }
}

/// Serves queries until the client closes the connection or is idle.
async fn serve_connection(
    mut stream: TcpStream,
    client: SocketAddr,
    handler: &QueryHandler,
    tasks: &TaskTracker,
) -> std::io::Result<()> {
    while let Ok(query) = timeout(IDLE_TIMEOUT, read_frame(&mut stream)).await {
        let query = query?;
        let started = Instant::now();
        let progress = handler.look_up(&query, Transport::Tcp);
        if let Some(bytes) = handler.respond(progress, &query, Transport::Tcp, client.ip(), tasks).await {
            handler.record(client, Transport::Tcp, &query, &bytes, started);
            write_frame(&mut stream, &bytes).await?;
        }
    }
    Ok(())
}

impl QueryHandler {
    fn zone(&self) -> Arc<Zone> {
        self.zone.read().clone()
    }

    fn record(
        &self,
        client: SocketAddr,
        transport: Transport,
        query: &[u8],
        response: &[u8],
        started: Instant,
    ) {
        let elapsed = started.elapsed();
        metrics::record_query(query, transport, response, elapsed);

        let exchange = Exchange { client, transport, query, response, elapsed };
        if let Some(line) = self.forwarder.stub_domains().log_line(&exchange) {
            tracing::info!("{line}");
        }
    }

    /// The rotation is random: with a counter, clients that send A and AAAA queries in pairs would never see a change.
    fn look_up(&self, query: &[u8], transport: Transport) -> Progress {
        let rewritten = match self.forwarder.stub_domains().apply_plugins(query, transport) {
            Outcome::Answer(bytes) => {
                return Progress::Lookup(Lookup { verdict: Verdict::Answer(bytes), rewritten: None });
            }
            Outcome::Alias(alias) => return Progress::Alias(alias),
            Outcome::Rewritten(rewritten) => Some(rewritten),
            Outcome::Unchanged => None,
        };

        let query = rewritten.as_deref().unwrap_or(query);
        let verdict = rotated_answer(&self.zone(), query, transport, self.entropy.u64());
        Progress::Lookup(Lookup { verdict, rewritten })
    }

    /// The response to the client's query. As in CoreDNS, a template's CNAME is returned whatever became of its target.
    async fn respond(
        &self,
        progress: Progress,
        original: &[u8],
        transport: Transport,
        client: IpAddr,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        let mut alias = match progress {
            Progress::Lookup(lookup) => {
                return self.resolve(lookup, original, transport, client, tasks).await;
            }
            Progress::Alias(alias) => alias,
        };

        for _ in 0..MAX_ALIASES {
            match self.look_up(&alias.target_query, transport) {
                Progress::Alias(next) => {
                    alias.response.answers.extend(next.response.answers);
                    alias.target_query = next.target_query;
                }
                Progress::Lookup(lookup) => {
                    let target = self.resolve(lookup, &alias.target_query, transport, client, tasks).await;
                    append_target(&mut alias.response, &target.unwrap_or_default());
                    return Some(alias.response.encode(&alias.query, transport));
                }
            }
        }
        server_failure(original)
    }

    /// The response to `original`. SERVFAIL if an upstream is needed and none responds, or too many queries are in flight.
    async fn resolve(
        &self,
        Lookup { verdict, rewritten }: Lookup,
        original: &[u8],
        transport: Transport,
        client: IpAddr,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        let query = rewritten.as_deref().unwrap_or(original);
        let mut response = match verdict {
            Verdict::Answer(bytes) => Some(bytes),
            Verdict::Ignore => return None,
            Verdict::Forward => self.query_upstream(original, query, transport, client, tasks).await,
            Verdict::Follow(target_query) => {
                let target =
                    self.resolve_target(&target_query, transport, client, tasks).await.unwrap_or_default();
                match complete_cname_response(&self.zone(), query, &target, transport) {
                    Verdict::Answer(bytes) => Some(bytes),
                    Verdict::Forward | Verdict::Follow(_) | Verdict::Ignore => None,
                }
            }
        };

        if rewritten.is_some() {
            response = response.and_then(|bytes| restore_name(original, &bytes));
            // The client's name may be the longer one.
            if transport == Transport::Udp {
                response = response.and_then(|bytes| fit_datagram(original, bytes));
            }
        }
        response.or_else(|| server_failure(original))
    }

    /// The response for the target of an ExternalName, which `hosts` or a template may have.
    async fn resolve_target(
        &self,
        query: &[u8],
        transport: Transport,
        client: IpAddr,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        let outcome = self.forwarder.stub_domains().apply_plugins(query, transport);
        match outcome {
            Outcome::Answer(bytes) => Some(bytes),
            Outcome::Alias(alias) => Some(alias.response.encode(&alias.query, transport)),
            Outcome::Unchanged | Outcome::Rewritten(_) => {
                self.query_upstream(query, query, transport, client, tasks).await
            }
        }
    }

    async fn query_upstream(
        &self,
        original: &[u8],
        query: &[u8],
        transport: Transport,
        client: IpAddr,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        let cache = self.forwarder.cache();
        let key = Key::of(original, query, transport);
        if let Some(stored) = key.as_ref().and_then(|key| cache.get(key, query)) {
            metrics::CACHE_HITS.with([]).inc();
            return Some(stored);
        }
        metrics::CACHE_MISSES.with([]).inc();

        let Some(_permit) = self.forward_limit.try_acquire(client) else {
            metrics::REJECTED.with([]).inc();
            return None;
        };
        // Boxed, so that the queries that the cache serves need no memory for it.
        let forward = |query| Box::pin(self.forwarder.forward_as(original, query, transport, tasks));
        match &key {
            Some(key) => cache.fetch(key, query, forward(&key.query)).await,
            None => forward(query).await,
        }
    }
}
