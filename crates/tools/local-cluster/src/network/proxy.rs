//! Accepts TCP connections and relays them. A socket stays in the network namespace in which it was created, so a relay
//! needs no privilege to join two namespaces.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures::future::BoxFuture;
use small_code::SpawnBoxedInSet;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use transport::fair::FairConnectionLimit;
use transport::reservation::{self, DetachedListener, Listener};

/// For each listener of a relay.
pub const MAX_CONNECTIONS: usize = 4096;

/// Adds the remedy to the error of a `bind`.
pub fn explain_bind_error(address: SocketAddr, error: std::io::Error) -> anyhow::Error {
    let port = address.port();
    match error.kind() {
        ErrorKind::AddrInUse => anyhow!(
            "port {port} is in use; stop the program or cluster that listens on {address}, or choose another port"
        ),
        ErrorKind::PermissionDenied => {
            anyhow!("only root may listen on port {port}; choose a port from 1024, such as 8080")
        }
        _ => anyhow!(error).context(format!("cannot listen on {address}")),
    }
}

/// Listens on a port that the user chose.
pub fn listen(address: SocketAddr) -> Result<DetachedListener> {
    reservation::bind_detached(address).map_err(|error| explain_bind_error(address, error))
}

/// Runs `handle` for each connection. Beyond `max_connections`, the address that has the most loses its oldest.
pub async fn serve(
    listener: Listener,
    max_connections: usize,
    handle: impl Fn(TcpStream) -> BoxFuture<'static, Result<()>>,
) -> Infallible {
    let limit = FairConnectionLimit::new(max_connections);
    let mut connections = JoinSet::new();
    loop {
        let (client, _, slot) = limit.accept(&listener).await;
        while connections.try_join_next().is_some() {}

        let connection = handle(client);
        connections.spawn_isolated(async move {
            if let Some(Err(error)) = slot.run(connection).await {
                tracing::debug!(error = format!("{error:#}"), "connection closed with an error");
            }
        });
    }
}

/// Relays a connection to the first of the targets that accepts it within `timeout`.
pub async fn forward(mut client: TcpStream, targets: Vec<SocketAddr>, timeout: Duration) -> Result<()> {
    for target in &targets {
        let Ok(Ok(mut server)) = tokio::time::timeout(timeout, TcpStream::connect(target)).await else {
            continue;
        };

        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        // A node that is killed does not close its connections.
        rustix::net::sockopt::set_socket_keepalive(&client, true)?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await?;
        return Ok(());
    }

    reset(client)?;
    bail!("nothing accepts connections at {}", describe_targets(&targets))
}

/// Closes a connection so that the client does not take that for an empty response.
pub fn reset(client: TcpStream) -> Result<()> {
    Ok(rustix::net::sockopt::set_socket_linger(client, Some(Duration::ZERO))?)
}

pub fn describe_targets(targets: &[SocketAddr]) -> String {
    if targets.is_empty() {
        return "any node".to_owned();
    }
    targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
