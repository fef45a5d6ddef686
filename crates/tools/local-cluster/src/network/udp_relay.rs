//! Relays the datagrams of a published UDP port. Each client gets a socket in the cluster, so that responses find it.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use small_code::SpawnBoxedInSet;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// For each port. A further client replaces the one that has been silent longest.
const MAX_CLIENTS: usize = 512;
/// For each client. Further datagrams are dropped.
const QUEUE_LENGTH: usize = 64;
const MAX_DATAGRAM_BYTES: usize = 65536;
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

struct Client {
    address: SocketAddr,
    queue: mpsc::Sender<Vec<u8>>,
}

/// Returns only on failure.
pub async fn serve(
    socket: std::net::UdpSocket,
    find_targets: impl Fn() -> Result<Vec<SocketAddr>>,
) -> Result<()> {
    let socket = Arc::new(UdpSocket::from_std(socket)?);
    let mut clients: VecDeque<Client> = VecDeque::new();
    let mut sessions = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];

    loop {
        let (length, address) = socket.recv_from(&mut buffer).await?;
        while sessions.try_join_next().is_some() {}
        clients.retain(|client| !client.queue.is_closed());

        let position = clients.iter().position(|client| client.address == address);
        let client = position.and_then(|position| clients.remove(position)).unwrap_or_else(|| {
            let (queue, datagrams) = mpsc::channel(QUEUE_LENGTH);
            let session = Session { published: socket.clone(), address, datagrams, last_sent: None };
            let targets = find_targets();
            sessions.spawn_isolated(async move {
                if let Err(error) = async { session.run(targets?).await }.await {
                    tracing::debug!(error = format!("{error:#}"), "a UDP session ended with an error");
                }
            });
            Client { address, queue }
        });

        if let Err(error) = client.queue.try_send(buffer[..length].to_vec()) {
            tracing::debug!(%error, "dropped a datagram");
        }
        clients.push_front(client);
        clients.truncate(MAX_CLIENTS);

        // The session gets its turn before a burst fills its queue.
        tokio::task::yield_now().await;
    }
}

struct Session {
    published: Arc<UdpSocket>,
    address: SocketAddr,
    datagrams: mpsc::Receiver<Vec<u8>>,
    last_sent: Option<Vec<u8>>,
}

impl Session {
    /// Uses the first target that does not refuse: a `hostPort` is open on only one node.
    async fn run(mut self, targets: Vec<SocketAddr>) -> Result<()> {
        for target in &targets {
            match self.relay_to(*target).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                outcome => return Ok(outcome?),
            }
        }
        anyhow::bail!("nothing accepts datagrams at {}", crate::network::proxy::describe_targets(&targets))
    }

    async fn relay_to(&mut self, target: SocketAddr) -> io::Result<()> {
        let server = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        server.connect(target).await?;
        if let Some(refused) = &self.last_sent {
            server.send(refused).await?;
        }

        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            tokio::select! {
                datagram = self.datagrams.recv() => {
                    let Some(datagram) = datagram else { return Ok(()) };
                    server.send(self.last_sent.insert(datagram)).await?;
                }
                length = server.recv(&mut buffer) => {
                    self.published.send_to(&buffer[..length?], self.address).await?;
                }
                () = tokio::time::sleep(IDLE_TIMEOUT) => return Ok(()),
            }
        }
    }
}
