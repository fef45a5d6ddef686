//! The API's address on every node, by default 127.0.0.1:6444 as in k3s. A CNI plugin that replaces kube-proxy needs one,
//! since it cannot reach the Service `kubernetes` before it runs.
//!
//! Bytes are relayed, so TLS ends at the server, and a client has only its own rights. They go to the server that the agent
//! itself uses: that one has been verified, is probed, and has the newest restore.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::failover::Failover;
use small_code::SpawnBoxed;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::accept::ConnectionLimit;
use transport::reservation::{self, Listener};
use transport::retry::Backoff;

/// Further clients wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 1024;
/// How long a client waits for a server. The agent takes up to 20 s to leave one that does not respond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that refuses connections is left at once, unless it is the only one.
const MAX_REFUSALS: u32 = 6;
const RETRY: Backoff = Backoff::from_millis(50, 1_000);

/// The servers that an agent uses.
#[derive(Clone, Debug)]
pub struct Servers {
    /// The host and port of the agent's URL.
    configured: (String, u16),
    failover: Arc<Failover>,
}

impl Servers {
    pub(crate) fn new(url: &str, failover: Arc<Failover>) -> Result<Self> {
        let url: http::Uri = url.parse().context("invalid URL of the server")?;
        let host = url.host().context("the URL of the server has no host")?.trim_matches(['[', ']']);
        Ok(Self { configured: (host.to_owned(), url.port_u16().unwrap_or(443)), failover })
    }

    /// Whether the agent's server listens on this port of this machine. It could not restart if the agent took the port.
    fn has_local_port(&self, port: u16, node: IpAddr) -> bool {
        let (host, configured_port) = &self.configured;
        let is_local =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip == node);
        is_local && *configured_port == port
    }

    /// Connects to the current server. The token is cancelled when the agent leaves it.
    async fn connect(&self) -> io::Result<(TcpStream, CancellationToken)> {
        let mut backoff = RETRY;
        let mut refusals = 0;
        loop {
            let (server, on_switch) = self.failover.current();
            match on_switch.run_until_cancelled(self.dial(server)).await {
                Some(Ok(stream)) => return Ok((stream, on_switch)),
                Some(Err(error)) if refusals == MAX_REFUSALS => return Err(error),
                Some(Err(error)) => {
                    refusals += u32::from(error.kind() == io::ErrorKind::ConnectionRefused);
                    backoff.wait().await;
                }
                None => {}
            }
        }
    }

    async fn dial(&self, server: Option<SocketAddr>) -> io::Result<TcpStream> {
        let addresses: Vec<SocketAddr> = match server {
            Some(address) => vec![address],
            None => tokio::net::lookup_host(self.configured.clone()).await?.collect(),
        };

        let mut outcome = Err(io::Error::other("the server's name has no address"));
        for address in addresses {
            outcome = transport::tcp::connect(address).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }
}

/// Relays the connections to a port of 127.0.0.1 until shutdown. Port 0 turns that off.
///
/// A program that has the port keeps it, also across its own restarts, so this does not try again.
pub async fn serve(port: u16, node: IpAddr, servers: Servers, shutdown: CancellationToken) {
    if port == 0 || servers.has_local_port(port, node) {
        return;
    }

    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    match reservation::bind(address).await {
        Ok(listener) => {
            shutdown.run_until_cancelled(accept(&listener, &servers, &shutdown)).await;
        }
        Err(error) => tracing::warn!(
            %address, %error,
            "pods on the host's network cannot reach the API at this address; free it and restart the agent, or change --lb-server-port"
        ),
    }
}

async fn accept(listener: &Listener, servers: &Servers, shutdown: &CancellationToken) {
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    let tasks = TaskTracker::new();
    loop {
        let (client, _, permit) = limit.accept(listener).await;
        let servers = servers.clone();
        tasks.spawn_isolated(shutdown.clone().run_until_cancelled_owned(async move {
            if let Err(error) = relay(client, &servers).await {
                tracing::debug!(%error, "a relayed connection to the API server failed");
            }
            drop(permit);
        }));
    }
}

/// Ends when the agent leaves the server, so that the client's watches move too.
async fn relay(client: TcpStream, servers: &Servers) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (server, on_switch) = timeout(CONNECT_TIMEOUT, servers.connect()).await??;
    on_switch.run_until_cancelled(transport::relay::relay(client, server)).await.unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn listen() -> (Listener, SocketAddr) {
        let listener = reservation::bind((Ipv4Addr::LOCALHOST, 0).into()).await.expect("a listener");
        let address = listener.local_addr().expect("an address");
        (listener, address)
    }

    #[tokio::test]
    async fn connections_follow_the_agent_to_another_server() {
        let (first, first_address) = listen().await;
        let (second, second_address) = listen().await;
        let failover = Arc::new(Failover::default());
        failover.set_servers(vec![second_address]);
        let servers = Servers::new(&format!("https://{first_address}"), failover.clone()).expect("a URL");

        let (local, local_address) = listen().await;
        let use_both = async {
            for server in [&first, &second] {
                let mut client = TcpStream::connect(local_address).await.expect("connected");
                let (mut accepted, _) = server.accept().await.expect("relayed");
                accepted.write_all(b"x").await.expect("sent");
                assert_eq!(client.read_u8().await.expect("received"), b'x');

                // The server keeps its end open, as one that hangs does.
                failover.switch_to_next();
                assert_eq!(client.read(&mut [0]).await.expect("closed"), 0);
            }
        };

        let shutdown = CancellationToken::new();
        tokio::select! {
            () = accept(&local, &servers, &shutdown) => panic!("it stopped accepting"),
            () = use_both => {}
        }
    }

    #[test]
    fn the_port_of_a_server_on_this_machine_is_not_taken() {
        let node = IpAddr::from([192, 0, 2, 1]);
        for (url, expected) in [
            ("https://127.0.0.1:6444", true),
            ("https://[::1]:6444", true),
            ("https://192.0.2.1:6444", true),
            ("https://192.0.2.2:6444", false),
            ("https://127.0.0.1:6443", false),
        ] {
            let servers = Servers::new(url, Arc::default()).expect("a URL");
            assert_eq!(servers.has_local_port(6444, node), expected, "{url}");
        }
    }
}
