//! Sends packets from a network namespace, and waits for the response.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use host::network::ip_family::IpFamily;
use host::network::links::in_namespace;
use host::network::ping;
use offload::fs::File;
use simple_dns::{CLASS, Name, Packet, Question, RCODE, TYPE};

use crate::node::TestedNode;

/// How many attempts fit into the time limit if none gets a response.
const MIN_ATTEMPTS: u32 = 5;
/// How many other ICMP packets from the same host may come before the reply.
const MAX_UNRELATED_PACKETS: usize = 16;

/// A network namespace.
pub type Network = Arc<File>;

#[derive(Clone)]
pub enum Probe {
    /// A TCP connection.
    Connect(SocketAddr),
    /// A query for a name that exists.
    Resolve {
        server: IpAddr,
        name: String,
    },
    /// A datagram to a socket in another namespace.
    Deliver {
        network: Network,
        address: IpAddr,
    },
    Ping {
        target: IpAddr,
        packet_bytes: usize,
    },
}

impl Probe {
    /// Repeats the probe until it succeeds, for about `limit`. The node's rules may be a moment behind.
    pub async fn send(&self, node: &TestedNode, from: &Network, limit: Duration) -> io::Result<()> {
        let mut attempts = node.attempts(limit);
        loop {
            let probe = self.clone();
            let from = from.clone();
            let attempt = small_code::spawn_blocking(move || {
                in_namespace(&from, || probe.send_once(limit / MIN_ATTEMPTS))?
            });
            let Err(error) = attempt.await? else { return Ok(()) };
            if attempts.next().await {
                continue;
            }

            return match error.kind() {
                // A socket's read reports its timeout in this way.
                ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
                _ => Err(error),
            };
        }
    }

    fn send_once(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Self::Connect(address) => TcpStream::connect_timeout(address, timeout).map(drop),
            Self::Resolve { server, name } => resolve(*server, name, timeout),
            Self::Deliver { network, address } => {
                let receiver = in_namespace(network, || UdpSocket::bind((*address, 0)))??;
                receiver.set_read_timeout(Some(timeout))?;
                connect_udp(receiver.local_addr()?)?.send(&[0])?;
                receiver.recv(&mut [0]).map(drop)
            }
            Self::Ping { target, packet_bytes } => send_ping(*target, *packet_bytes, timeout),
        }
    }
}

fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(target)?;
    Ok(socket)
}

fn resolve(server: IpAddr, name: &str, timeout: Duration) -> io::Result<()> {
    let mut query = Packet::new_query(1);
    query.questions.push(Question::new(Name::new_unchecked(name), TYPE::A.into(), CLASS::IN.into(), false));
    let socket = connect_udp((server, 53).into())?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(&query.build_bytes_vec().map_err(io::Error::other)?)?;

    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    match Packet::parse(&response[..length]).map_err(io::Error::other)?.rcode() {
        RCODE::NoError => Ok(()),
        code => Err(io::Error::other(format!("{code:?} for {name}"))),
    }
}

fn send_ping(target: IpAddr, packet_bytes: usize, timeout: Duration) -> io::Result<()> {
    let family = IpFamily::of(target);
    let request = ping::request(family, packet_bytes);
    let socket = ping::connect(target)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(&request)?;

    let mut received = vec![0; packet_bytes];
    for _ in 0..MAX_UNRELATED_PACKETS {
        let length = socket.recv(&mut received)?;
        if ping::is_reply(family, &request, &received[..length]) {
            return Ok(());
        }
    }
    Err(ErrorKind::TimedOut.into())
}
