//! A round-robin TCP load balancer for the API servers. It polls `/readyz`, prefers ready servers, and closes
//! connections to a server that misses two checks in a row, so that clients reconnect elsewhere.
//!
//! It does not terminate TLS: clients verify the server themselves.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use offload::Mutex;
use small_code::{SpawnBoxedInSet, StableSort};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use transport::fair::FairConnectionLimit;
use transport::reservation::Listener;

/// Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 1000;
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A server without quorum takes two seconds to respond.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// No response.
    Unreachable,
    /// It responds that it is not ready.
    Unready,
    Ready,
}

impl Health {
    fn as_str(self) -> &'static str {
        match self {
            Health::Unreachable => "unreachable",
            Health::Unready => "unready",
            Health::Ready => "ready",
        }
    }
}

struct Server {
    address: SocketAddr,
    state: Mutex<ServerState>,
}

struct ServerState {
    health: Health,
    /// Closes the current connections to the server.
    disconnect: CancellationToken,
}

impl Server {
    fn set_health(&self, new: Health) {
        let mut known = self.state.lock();
        if known.health == new {
            return;
        }

        tracing::info!(server = %self.address, from = %known.health.as_str(), to = %new.as_str(), "API server health changed");
        known.health = new;
        if new == Health::Unreachable {
            std::mem::take(&mut known.disconnect).cancel();
        }
    }
}

pub struct Balancer {
    servers: Vec<Arc<Server>>,
    turn: AtomicUsize,
}

impl Balancer {
    /// Servers count as ready until their first health check.
    pub fn new(addresses: impl IntoIterator<Item = IpAddr>, port: u16) -> Balancer {
        let server = |address| {
            let state =
                Mutex::new(ServerState { health: Health::Ready, disconnect: CancellationToken::new() });
            Arc::new(Server { address: SocketAddr::new(address, port), state })
        };
        Balancer { servers: addresses.into_iter().map(server).collect(), turn: AtomicUsize::new(0) }
    }

    pub async fn run(self, listeners: Vec<Listener>) -> Result<()> {
        let mut tasks = JoinSet::new();
        for server in &self.servers {
            tasks.spawn_boxed(check_health(server.clone()));
        }
        let this = Arc::new(self);
        for listener in listeners {
            tasks.spawn_boxed(this.clone().accept_connections(listener));
        }

        match tasks.join_next().await {
            Some(ended) => ended.context("a load balancer task panicked")?,
            None => Ok(()),
        }
    }

    async fn accept_connections(self: Arc<Self>, listener: Listener) -> Result<()> {
        let limit = FairConnectionLimit::new(MAX_CONNECTIONS);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                (client, _, slot) = limit.accept(&listener) => {
                    connections.spawn_isolated(slot.run(self.clone().proxy_connection(client)));
                }
                Some(ended) = connections.join_next() => match ended {
                    Ok(Some(Err(error))) => tracing::debug!(%error, "connection closed with an error"),
                    Ok(Some(Ok(())) | None) => {}
                    Err(error) => tracing::warn!(%error, "a connection task panicked"),
                },
            }
        }
    }

    async fn proxy_connection(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let mut last_error = std::io::Error::other("no API servers are configured");
        for server in self.servers_by_health() {
            let disconnect = server.state.lock().disconnect.clone();
            match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(server.address)).await {
                Ok(Ok(mut backend)) => {
                    let copying = tokio::io::copy_bidirectional(&mut client, &mut backend);
                    return disconnect.run_until_cancelled(copying).await.unwrap_or(Ok((0, 0))).map(drop);
                }
                Ok(Err(error)) => last_error = error,
                Err(elapsed) => last_error = elapsed.into(),
            }
        }
        Err(last_error)
    }

    /// The servers by health, rotating among equally healthy ones.
    fn servers_by_health(&self) -> Vec<Arc<Server>> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % self.servers.len().max(1);
        let (later, first) = self.servers.split_at(turn);
        let mut order: Vec<Arc<Server>> = first.iter().chain(later).cloned().collect();
        order.stable_sort_by_key(|server| std::cmp::Reverse(server.state.lock().health));
        order
    }
}

async fn check_health(server: Arc<Server>) -> Result<()> {
    let url = format!("https://{}", server.address);
    // Nothing secret is sent, and clients verify the server that they are routed to.
    let client = api_client::connect::unverified(&url).context("cannot create the health check client")?;

    let mut missed = false;
    loop {
        let request = http::Request::get("/readyz").body(kube::client::Body::empty())?;
        let state = match tokio::time::timeout(HEALTH_CHECK_TIMEOUT, client.send(request)).await {
            Ok(Ok(reply)) if reply.status().is_success() => Health::Ready,
            Ok(Ok(_)) => Health::Unready,
            Ok(Err(_)) | Err(_) => Health::Unreachable,
        };

        // One late response of a busy server does not cost its clients their requests.
        let is_first_miss = state == Health::Unreachable && !missed;
        missed = state == Health::Unreachable;
        server.set_health(if is_first_miss { Health::Unready } else { state });
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn balancer(states: &[Health]) -> Balancer {
        let made = Balancer::new((1u8..).zip(states).map(|(last, _)| IpAddr::from([192, 0, 2, last])), 1);
        made.servers.iter().zip(states).for_each(|(server, state)| server.set_health(*state));
        made
    }

    fn first_choices(balancer: &Balancer) -> Vec<u8> {
        let last = |server: &Arc<Server>| match server.address.ip() {
            IpAddr::V4(address) => address.octets()[3],
            IpAddr::V6(_) => 0,
        };
        (0..4).map(|_| last(&balancer.servers_by_health()[0])).collect()
    }

    #[test]
    fn ready_servers_take_turns_and_others_are_the_last_resort() {
        use Health::{Ready, Unreachable, Unready};
        assert_eq!(first_choices(&balancer(&[Ready, Ready, Ready])), [1, 2, 3, 1]);
        assert_eq!(first_choices(&balancer(&[Unreachable, Ready, Unready])), [2, 2, 2, 2]);
        assert_eq!(first_choices(&balancer(&[Unreachable, Unready, Unready])), [2, 2, 3, 2]);
        assert_eq!(balancer(&[Unreachable, Unready, Ready]).servers_by_health().len(), 3);
    }

    #[tokio::test]
    async fn unreachable_servers_are_skipped_and_disconnected() {
        let here = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let far = transport::reservation::bind((here, 0).into()).await.expect("a port");
        let port = far.local_addr().expect("an address").port();
        // Nothing listens on the first address.
        let balancer = Arc::new(Balancer::new([IpAddr::from([127, 0, 0, 2]), here], port));
        let listener = transport::reservation::bind((here, 0).into()).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut taking = JoinSet::new();
        taking.spawn(balancer.clone().accept_connections(listener));
        let mut near = TcpStream::connect(address).await.expect("taken");
        let (mut end, _) = far.accept().await.expect("passed on");
        near.write_all(b"ping").await.expect("written");
        let mut read = [0; 4];
        end.read_exact(&mut read).await.expect("read");
        assert_eq!(&read, b"ping");
        balancer.servers[1].set_health(Health::Unready);
        end.write_all(b"pong").await.expect("written");
        near.read_exact(&mut read).await.expect("an unready server may still respond");
        balancer.servers[1].set_health(Health::Unreachable);
        assert_eq!(near.read(&mut read).await.expect("ended"), 0);
    }
}
