//! Exchanges datagrams with upstream name servers.
//!
//! A forged response must match the port, which the kernel picks at random, the ID and the question. As in CoreDNS's `forward`, a
//! socket is connected, carries one query at a time, and is used again. Unlike there, a busy socket is replaced too, and so is
//! one that has received anything but its responses.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use offload::Mutex;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use crate::wire;

/// A datagram is sent again after this time, since it or its response may be lost.
const RESEND_INTERVAL: Duration = Duration::from_millis(700);
/// A socket gets no new query after this time, so that a port that someone has found is soon worthless.
const SOCKET_LIFETIME: Duration = Duration::from_secs(1);
const MAX_IDLE_SOCKETS: usize = 64;
/// The largest datagram: a client may offer that size, and a smaller buffer would cut the response unnoticed.
const MAX_RESPONSE_BYTES: usize = 65_535;

/// The sockets that wait for their next query. Those that have expired are closed by the next query to any server.
#[derive(Default)]
pub(crate) struct UpstreamSockets {
    idle: Mutex<Vec<Connection>>,
}

struct Connection {
    socket: UdpSocket,
    server: SocketAddr,
    expires: Instant,
}

impl UpstreamSockets {
    /// Sends the query until its response arrives.
    pub(crate) async fn exchange(&self, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let connection = match self.take_idle(server) {
            Some(connection) if connection.has_received_nothing() => connection,
            _ => Connection::open(server).await?,
        };

        let mut response = Vec::with_capacity(MAX_RESPONSE_BYTES);
        let mut may_reuse = true;
        loop {
            connection.socket.send(query).await?;
            let resend_at = Instant::now() + RESEND_INTERVAL;
            while let Ok(received) = timeout_at(resend_at, connection.socket.recv_buf(&mut response)).await {
                received?;
                if wire::is_response_to(&response, query) {
                    if may_reuse {
                        self.keep_idle(connection);
                    }
                    return Ok(response);
                }

                // The real response may still arrive, but someone else may know the port.
                may_reuse = false;
                response.clear();
            }
        }
    }

    fn take_idle(&self, server: SocketAddr) -> Option<Connection> {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        idle.retain(|connection| now < connection.expires);

        let position = idle.iter().position(|connection| connection.server == server)?;
        Some(idle.swap_remove(position))
    }

    fn keep_idle(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_SOCKETS {
            idle.push(connection);
        }
    }
}

impl Connection {
    async fn open(server: SocketAddr) -> io::Result<Connection> {
        let any: SocketAddr = match server {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(server).await?;
        Ok(Connection { socket, server, expires: Instant::now() + SOCKET_LIFETIME })
    }

    /// Guesses that were queued while the socket was idle would be read before the real response.
    fn has_received_nothing(&self) -> bool {
        self.socket.try_recv(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}
