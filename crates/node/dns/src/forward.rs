//! Forwards queries for external names to the upstream name servers, in order. Each gets a random ID, against forged
//! responses. The caller limits concurrency.
//!
//! A server is down once it has answered neither a query nor a probe: a single slow name does not count against it.
//! It then goes last, until it responds to the copy of a later query.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api_machinery::entropy::Entropy;
use futures::stream::{self, FuturesUnordered, StreamExt as _};
use host::network::resolv_conf::{
    DEFAULT_PATH, MAX_NAME_SERVERS, ResolvConf, SYSTEMD_UPSTREAMS, is_systemd_stub,
};
use offload::Mutex;
use small_code::SpawnBoxed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

use crate::answer::{Transport, fit_datagram, queried_name};
use crate::cache::Cache;
use crate::stub_domains::StubDomains;
use crate::upstream_sockets::UpstreamSockets;
use crate::{host_view, metrics, wire};

const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// resolv.conf is read at most this often, since reading it costs several times as much as forwarding a query.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// A server that takes longer than this for a query also gets a probe.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// The most servers that are remembered as down.
const MAX_DOWN: usize = 1024;

/// The upstream name servers, in order.
#[derive(Clone, Debug)]
pub enum Upstreams {
    /// A fixed list.
    Fixed(Vec<SocketAddr>),
    /// Those of a resolv.conf, which is read again and again, since the host may move to another network.
    File {
        /// The file.
        path: PathBuf,
        /// This server's own addresses, which are skipped.
        except: Vec<IpAddr>,
    },
}

impl Upstreams {
    /// The host's name servers, except the one at `except`.
    pub fn of_this_machine(except: IpAddr) -> Upstreams {
        Upstreams::File { path: PathBuf::from(DEFAULT_PATH), except: vec![except] }
    }

    /// The current list; empty if the file cannot be read.
    pub fn current_servers(&self) -> Vec<SocketAddr> {
        match self {
            Upstreams::Fixed(servers) => servers.clone(),
            Upstreams::File { path, except } => match ResolvConf::read(path) {
                // A file that only sets the pods' search domains or options.
                Ok(file) if file.name_servers.is_empty() && path.as_os_str() != DEFAULT_PATH => {
                    Upstreams::File { path: DEFAULT_PATH.into(), except: except.clone() }.current_servers()
                }
                Ok(file) => name_servers(&file, except),
                Err(error) => {
                    tracing::debug!(path = %path.display(), %error, "failed to read the upstream name servers");
                    Vec::new()
                }
            },
        }
    }

    /// The servers to which systemd-resolved sends the names that belong to no VPN.
    fn behind_stub(&self) -> Vec<SocketAddr> {
        let Upstreams::File { except, .. } = self else { return Vec::new() };
        match ResolvConf::read(Path::new(SYSTEMD_UPSTREAMS)) {
            Ok(file) if file.name_servers.is_empty() => Vec::new(),
            Ok(file) => name_servers(&file, except)
                .into_iter()
                .filter(|server| !is_systemd_stub(server.ip()))
                .collect(),
            Err(error) => {
                tracing::debug!(%error, "failed to read the name servers behind systemd-resolved");
                Vec::new()
            }
        }
    }
}

/// The name servers of a resolv.conf, without ourselves. As for glibc, a file without any means the host's own.
fn name_servers(file: &ResolvConf, except: &[IpAddr]) -> Vec<SocketAddr> {
    if file.name_servers.is_empty() {
        return vec![(Ipv4Addr::LOCALHOST, 53).into()];
    }
    let others = file.name_servers.iter().filter(|server| !except.contains(&server.address));
    others.filter_map(|server| server.socket_address()).take(MAX_NAME_SERVERS).collect()
}

/// A server and a transport, since a firewall may drop only one of the transports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Upstream {
    server: SocketAddr,
    transport: Transport,
}

/// The servers that [`Upstreams`] had when it was last read.
struct KnownServers {
    servers: Vec<SocketAddr>,
    /// `None` while a query is reading them.
    next_read: Option<Instant>,
}

impl KnownServers {
    fn read(upstreams: &Upstreams) -> KnownServers {
        KnownServers {
            servers: upstreams.current_servers(),
            next_read: Some(Instant::now() + REREAD_INTERVAL),
        }
    }
}

/// Chooses the servers for a query, and tracks which are down.
pub struct Forwarder {
    upstreams: Upstreams,
    known_servers: Mutex<KnownServers>,
    sockets: UpstreamSockets,
    stub_domains: Mutex<Arc<StubDomains>>,
    /// Replaced when the servers change, so that late responses of the former ones are lost with it.
    cache: Mutex<Arc<Cache>>,
    /// The servers that are down, and whether each is being checked.
    down: Mutex<BTreeMap<Upstream, bool>>,
    entropy: Entropy,
}

impl Forwarder {
    /// A forwarder without stub domains.
    pub fn new(upstreams: Upstreams, entropy: Entropy) -> Self {
        Self {
            known_servers: Mutex::new(KnownServers::read(&upstreams)),
            sockets: UpstreamSockets::default(),
            cache: Mutex::default(),
            upstreams,
            stub_domains: Mutex::default(),
            down: Mutex::default(),
            entropy,
        }
    }

    /// Replaces the stub domains.
    pub fn set_stub_domains(&self, domains: StubDomains) {
        *self.stub_domains.lock() = Arc::new(domains);
        *self.cache.lock() = Arc::default();
    }

    pub(crate) fn cache(&self) -> Arc<Cache> {
        self.cache.lock().clone()
    }

    /// One query at a time reads resolv.conf, so that a stalled disk holds up only that one.
    fn default_servers(&self) -> Vec<SocketAddr> {
        let mut known = self.known_servers.lock();
        let previous = known.servers.clone();
        if known.next_read.take_if(|due| *due <= Instant::now()).is_none() {
            return previous;
        }
        drop(known);

        let current = KnownServers::read(&self.upstreams);
        let servers = current.servers.clone();
        *self.known_servers.lock() = current;
        if previous != servers {
            *self.cache.lock() = Arc::default();
        }
        servers
    }

    pub(crate) fn stub_domains(&self) -> Arc<StubDomains> {
        self.stub_domains.lock().clone()
    }

    /// The first response that is no server error, or else the last one. Servers that are down are checked on `tasks`.
    pub async fn forward(
        self: &Arc<Self>,
        query: &[u8],
        transport: Transport,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        self.forward_as(query, query, transport, tasks).await
    }

    /// Forwards `query` to the servers for the name in `original`: a rewritten query stays in its server block.
    pub(crate) async fn forward_as(
        self: &Arc<Self>,
        original: &[u8],
        query: &[u8],
        transport: Transport,
        tasks: &TaskTracker,
    ) -> Option<Vec<u8>> {
        let (client_id, rest) = query.split_first_chunk::<2>()?;
        let sent = [&self.fresh_id()[..], rest].concat();

        let name = queried_name(original)?;
        let route = self.stub_domains.lock().route_for(&name);
        let is_default = route.servers.is_none();
        let servers = route.servers.unwrap_or_else(|| self.default_servers());
        let onward = if route.is_tcp_only { Transport::Tcp } else { transport };
        let (server, mut response) = self.query_in_order(servers, &sent, onward, tasks).await?;

        if is_default
            && is_systemd_stub(server.ip())
            && host_view::is_hosts_view(&queried_name(query)?, &response)
        {
            let behind = self.upstreams.behind_stub();
            let of_network = self.query_in_order(behind, &sent, onward, tasks).await;
            response = host_view::choose(response, of_network.map(|(_, response)| response))?;
        }

        response[..2].copy_from_slice(client_id);
        match transport {
            // Some servers ignore the client's size, and Go's resolver then fails instead of retrying over TCP.
            Transport::Udp => fit_datagram(query, response),
            Transport::Tcp => Some(response),
        }
    }

    /// Returns the response with the server that it is from.
    async fn query_in_order(
        self: &Arc<Self>,
        servers: Vec<SocketAddr>,
        query: &[u8],
        transport: Transport,
        tasks: &TaskTracker,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        let (down, up): (Vec<Upstream>, Vec<Upstream>) = servers
            .into_iter()
            .map(|server| Upstream { server, transport })
            .partition(|upstream| self.down.lock().contains_key(upstream));
        if !up.is_empty() {
            down.iter().for_each(|upstream| self.recheck_down_server(*upstream, query, tasks));
        }

        // Those that are down are asked all at once. They get the full time, since their outage may be over.
        let in_turn = stream::iter(up)
            .then(|upstream| async move { (upstream, self.exchange_and_probe(upstream, query).await) });
        let at_once: FuturesUnordered<_> = down
            .into_iter()
            .map(|upstream| async move { (upstream, self.query_down_server(upstream, query).await) })
            .collect();
        let mut responses = pin!(in_turn.chain(at_once));

        let mut last = None;
        while let Some((upstream, response)) = responses.next().await {
            let Some(response) = response else { continue };
            if !wire::is_server_error(&response) {
                return Some((upstream.server, self.complete_over_tcp(upstream, query, response).await));
            }
            last = Some((upstream.server, response));
        }
        last
    }

    async fn query_down_server(&self, upstream: Upstream, query: &[u8]) -> Option<Vec<u8>> {
        let response = self.exchange(upstream, query).await.ok().flatten();
        if response.is_none() {
            metrics::record_upstream_failure(upstream.server);
        }
        response
    }

    fn fresh_id(&self) -> [u8; 2] {
        let mut id = [0; 2];
        self.entropy.fill(&mut id);
        id
    }

    /// One exchange. An error that comes at once, such as a closed port, is `Ok(None)`.
    async fn exchange(&self, upstream: Upstream, query: &[u8]) -> Result<Option<Vec<u8>>, Elapsed> {
        let started = Instant::now();
        let Upstream { server, transport } = upstream;
        let attempt = async {
            match transport {
                Transport::Udp => self.sockets.exchange(server, query).await,
                Transport::Tcp => exchange_tcp(server, query).await,
            }
        };

        match timeout(UPSTREAM_TIMEOUT, attempt).await? {
            Ok(response) => {
                metrics::record_upstream_response(server, &response, started.elapsed());
                if self.down.lock().remove(&upstream).is_some() {
                    tracing::info!(%server, "an upstream name server responds again");
                }
                Ok(Some(response))
            }
            Err(error) => {
                tracing::debug!(%server, %error, "upstream DNS query failed");
                Ok(None)
            }
        }
    }

    async fn exchange_and_probe(&self, upstream: Upstream, query: &[u8]) -> Option<Vec<u8>> {
        let is_alive = AtomicBool::new(false);
        let probe = async {
            tokio::time::sleep(PROBE_DELAY).await;
            let response = self.exchange(upstream, &wire::root_query(self.fresh_id())).await;
            is_alive.store(matches!(response, Ok(Some(_))), Ordering::Relaxed);
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = self.exchange(upstream, query) => outcome,
            never = probe => never,
        };

        if outcome.is_err() && !is_alive.load(Ordering::Relaxed) {
            self.mark_down(upstream);
        }
        outcome.ok().flatten()
    }

    fn mark_down(&self, upstream: Upstream) {
        let mut down = self.down.lock();
        if down.contains_key(&upstream) {
            return;
        }

        if down.len() == MAX_DOWN {
            down.pop_first();
        }
        down.insert(upstream, false);
        drop(down);
        metrics::record_upstream_failure(upstream.server);
        tracing::warn!(server = %upstream.server, "an upstream name server does not respond");
    }

    /// Sends a server that is down a copy of the query, unless an earlier copy is still in flight.
    fn recheck_down_server(self: &Arc<Self>, upstream: Upstream, query: &[u8], tasks: &TaskTracker) {
        match self.down.lock().get_mut(&upstream) {
            Some(is_checked) if !*is_checked => *is_checked = true,
            _ => return,
        }

        let this = self.clone();
        let query = query.to_vec();
        tasks.spawn_boxed(async move {
            if this.query_down_server(upstream, &query).await.is_none() {
                tracing::debug!(server = %upstream.server, "an upstream name server is still down");
            }
            if let Some(is_checked) = this.down.lock().get_mut(&upstream) {
                *is_checked = false;
            }
        });
    }

    /// Many servers truncate a response to nothing. Clients that never retry over TCP need the records that fit.
    async fn complete_over_tcp(&self, upstream: Upstream, query: &[u8], response: Vec<u8>) -> Vec<u8> {
        let over_tcp = Upstream { transport: Transport::Tcp, ..upstream };
        if upstream.transport == Transport::Tcp
            || !wire::is_truncated_and_empty(&response)
            || self.down.lock().contains_key(&over_tcp)
        {
            return response;
        }

        match self.exchange_and_probe(over_tcp, query).await {
            Some(complete) if !wire::is_server_error(&complete) => complete,
            _ => response,
        }
    }
}

async fn exchange_tcp(upstream: SocketAddr, query: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(upstream).await?;
    write_frame(&mut stream, query).await?;
    let response = read_frame(&mut stream).await?;
    if !wire::is_response_to(&response, query) {
        return Err(std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            "the response does not match the query",
        ));
    }
    Ok(response)
}

/// Writes a length-prefixed message (RFC 1035, 4.2.2).
pub async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> std::io::Result<()> {
    let length = u16::try_from(message.len())
        .map_err(|_| std::io::Error::new(std::io::ErrorKind::InvalidData, "DNS message exceeds 64 KiB"))?;
    let mut frame = Vec::with_capacity(message.len() + 2);
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(message);
    stream.write_all(&frame).await
}

/// Reads a length-prefixed message.
pub async fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_read_in_order_without_ourselves() {
        let text = "# comment\nsearch example.org\nnameserver 10.43.0.10\nnameserver 192.0.2.1\n nameserver 2001:db8::1\nnameserver x\n";
        let except = "10.43.0.10".parse().unwrap();
        let expected: Vec<SocketAddr> =
            ["192.0.2.1:53", "[2001:db8::1]:53"].map(|a| a.parse().unwrap()).into();
        assert_eq!(name_servers(&ResolvConf::parse(text), &[except]), expected);
    }

    #[test]
    fn comments_are_skipped_and_the_default_is_the_hosts_own_server() {
        let first = |text: &str| name_servers(&ResolvConf::parse(text), &[])[0].to_string();
        assert_eq!(first("nameserver 192.0.2.1 # office"), "192.0.2.1:53");
        assert_eq!(first("search example.org"), "127.0.0.1:53");
    }

    #[test]
    fn another_file_without_name_servers_leaves_those_of_the_host() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let own = IpAddr::from([10, 43, 0, 10]);
        std::fs::write(file.path(), "search example.org\n").unwrap();
        let upstreams = Upstreams::File { path: file.path().to_owned(), except: vec![own] };
        assert_eq!(upstreams.current_servers(), Upstreams::of_this_machine(own).current_servers());
    }

    #[tokio::test(start_paused = true)]
    async fn resolv_conf_is_read_once_a_second() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let server = |last: u8| [SocketAddr::from(([192, 0, 2, last], 53))];
        std::fs::write(file.path(), "nameserver 192.0.2.1\n").unwrap();
        let upstreams = Upstreams::File { path: file.path().to_owned(), except: Vec::new() };
        let forwarder = Forwarder::new(upstreams, Entropy::seeded(1));

        std::fs::write(file.path(), "nameserver 192.0.2.2\n").unwrap();
        assert_eq!(forwarder.default_servers(), server(1));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(forwarder.default_servers(), server(2));

        drop(file);
        assert_eq!(forwarder.default_servers(), server(2));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(forwarder.default_servers(), []);
    }
}
