//! The only way to listen for TCP. It tells the node's kube-proxy about the listener, whose connections no packet rule may
//! then redirect.
//!
//! A reservation is an abstract Unix socket that has the listener's address in its name. Like the listener, it needs no
//! privilege, belongs to one network namespace and ends when it is closed. Processes of different versions share a
//! machine, so the names must not change.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Deref;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener, UnixStream};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Followed by `PID/ADDRESS`.
const TCP_PREFIX: &str = "skiff/listener/";
const UDP_PREFIX: &str = "skiff/udp-listener/";
/// kube-proxy's socket. It looks for reservations when a client connects, and closes the connection once they apply.
const GUARD: &str = "skiff/listener-guard";
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";
const GUARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The kernel completes a connection to a local listener at once, without the listener's process.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// More than the connections by which this process and kube-proxy check a port.
const MAX_PROBES: usize = 16;

/// A socket with the reservation of its address. Dropping it releases both.
#[derive(Debug)]
#[must_use = "the reservation ends when this is dropped"]
pub struct Reserved<Socket> {
    /// Declared first, so that its name is free by the time that the port is.
    reservation: Option<UnixListener>,
    socket: Socket,
}

/// What every TCP server accepts connections from.
pub type Listener = Reserved<TcpListener>;
/// A [`Listener`] that belongs to no runtime yet.
pub type DetachedListener = Reserved<std::net::TcpListener>;

impl<Socket> Deref for Reserved<Socket> {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        &self.socket
    }
}

impl crate::accept::Listener for Listener {
    type Stream = TcpStream;
    type Address = SocketAddr;

    fn accept(&self) -> impl Future<Output = io::Result<(TcpStream, SocketAddr)>> + Send {
        self.socket.accept()
    }
}

/// Listens on an address, and reserves it. It does not wait for kube-proxy, so that a server starts without one.
pub async fn bind(address: SocketAddr) -> io::Result<Listener> {
    bind_detached(address)?.attach()
}

/// Like [`bind`], for a process that has no runtime yet, or that waits until the port is protected.
pub fn bind_detached(address: SocketAddr) -> io::Result<DetachedListener> {
    let socket = listen_for_tcp(address)?;
    let reservation = create_reservation(TCP_PREFIX, socket.local_addr()?)?;
    Ok(Reserved { reservation: Some(reservation), socket })
}

/// Listens on a port that belongs to a Service, such as its health check node port. A reservation would take it from the
/// Service, so there is none.
pub fn bind_for_service(address: SocketAddr) -> io::Result<Listener> {
    Reserved { reservation: None, socket: listen_for_tcp(address)? }.attach()
}

/// Binds a UDP socket that does not block, and reserves its address. kube-proxy honours that only for root.
pub fn bind_udp(address: SocketAddr) -> io::Result<Reserved<UdpSocket>> {
    let socket = UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    let reservation = create_reservation(UDP_PREFIX, socket.local_addr()?)?;
    Ok(Reserved { reservation: Some(reservation), socket })
}

/// Reserves an address at which another socket or another program listens for TCP.
pub fn reserve(address: SocketAddr) -> io::Result<Reserved<()>> {
    Ok(Reserved { reservation: Some(create_reservation(TCP_PREFIX, address)?), socket: () })
}

/// Returns the error that listening on an address would give now.
pub fn check_free(address: SocketAddr) -> io::Result<()> {
    listen_for_tcp(address).map(drop)
}

#[expect(clippy::disallowed_methods, reason = "this is the one place that listens")]
fn listen_for_tcp(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = std::net::TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    // The default backlog of 128 drops most of the clients that reconnect after a restart. The kernel lowers this one to
    // `net.core.somaxconn`, which is what Go asks for.
    rustix::net::listen(&socket, i32::MAX)?;
    Ok(socket)
}

fn create_reservation(prefix: &str, address: SocketAddr) -> io::Result<UnixListener> {
    let pid = std::process::id();
    let reservation = match listen(&format!("{prefix}{pid}/{address}")) {
        // Any local user can take a name that can be predicted. No version reads the number.
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            listen(&format!("{prefix}{}/{address}", RandomState::new().hash_one(pid)))?
        }
        outcome => outcome?,
    };

    // A security module may forbid the connection, which must not stop a server.
    if let Err(error) = notify_guard() {
        tracing::warn!(%error, %address, "failed to tell kube-proxy about a listener");
    }
    Ok(reservation)
}

impl DetachedListener {
    /// Registers it with the current runtime.
    pub fn attach(self) -> io::Result<Listener> {
        Ok(Reserved { reservation: self.reservation, socket: TcpListener::from_std(self.socket)? })
    }

    /// Returns once kube-proxy protects the port, if one runs, and fails if something else gets the port's connections on
    /// 127.0.0.1. Call it before telling anyone the address: connections that are waiting are closed.
    pub async fn wait_until_protected(&self) -> io::Result<()> {
        if let Some(connection) = notify_guard()? {
            let connection = tokio::net::UnixStream::from_std(connection)?;
            let Ok(closed) = timeout(GUARD_TIMEOUT, connection.readable()).await else {
                let message = "this machine's kube-proxy does not respond, so a Service could take the port";
                return Err(io::Error::new(ErrorKind::TimedOut, message));
            };
            closed?;
        }

        let address = self.socket.local_addr()?;
        let is_on_localhost =
            [Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].iter().any(|ip| address.ip() == *ip);
        if is_on_localhost && !reaches_local_listener(address.port()).await? {
            return Err(io::Error::other("a Service, a hostPort or a firewall takes the port's connections"));
        }

        // A relay would pass the probes on to its server.
        for probe in self.socket.incoming().take(MAX_PROBES).map_while(Result::ok) {
            drop(probe);
        }
        Ok(())
    }
}

/// Whether a TCP connection to this port of 127.0.0.1 arrives at a listener on the same port of this host. Sends no data,
/// and needs no privilege.
pub async fn reaches_local_listener(port: u16) -> io::Result<bool> {
    let Ok(Ok(client)) = timeout(CONNECT_TIMEOUT, TcpStream::connect((Ipv4Addr::LOCALHOST, port))).await
    else {
        return Ok(false);
    };

    // The server's end of a redirected connection has other addresses, and is usually in a pod's network namespace.
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let server_end = format!(": {host:08X}:{port:04X} {host:08X}:{:04X} 01 ", client.local_addr()?.port());
    Ok(std::fs::read_to_string("/proc/thread-self/net/tcp")?.contains(&server_end))
}

/// Whether Skiff's kube-proxy runs in this network namespace.
pub fn has_guard() -> io::Result<bool> {
    Ok(notify_guard()?.is_some())
}

/// kube-proxy also looks when it starts and at intervals, so it may be absent or busy.
fn notify_guard() -> io::Result<Option<UnixStream>> {
    match connect(GUARD) {
        Ok(connection) => Ok(Some(connection)),
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::WouldBlock) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// kube-proxy's end of [`Reserved::wait_until_protected`].
pub fn listen_as_guard() -> io::Result<tokio::net::UnixListener> {
    let listener = listen(GUARD)?;
    listener.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(listener)
}

/// A reservation. Any local user can create one, for any address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// The listener's address.
    pub address: SocketAddr,
    /// Whether it is for UDP rather than TCP.
    pub is_udp: bool,
    name: String,
    /// Tells it from a later socket with the same name.
    inode: u64,
}

impl Reservation {
    /// The reservations in this thread's network namespace.
    pub fn list() -> io::Result<Vec<Self>> {
        let table = std::fs::read("/proc/thread-self/net/unix")?;
        Ok(String::from_utf8_lossy(&table).lines().filter_map(Self::parse).collect())
    }

    fn parse(line: &str) -> Option<Self> {
        let (columns, name) = line.split_once(" @")?;
        let is_udp = name.starts_with(UDP_PREFIX);
        let prefix = if is_udp { UDP_PREFIX } else { TCP_PREFIX };
        let (_pid, address) = name.strip_prefix(prefix)?.split_once('/')?;

        let columns: Vec<&str> = columns.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode] = columns[..] else { return None };
        Some(Self {
            address: address.parse().ok()?,
            is_udp,
            name: name.to_owned(),
            inode: inode.parse().ok()?,
        })
    }

    /// Whether the kernel confirms that root created it.
    pub fn is_by_root(&self) -> bool {
        let Ok(connection) = connect(&self.name).and_then(tokio::net::UnixStream::from_std) else {
            return false;
        };
        connection.peer_cred().is_ok_and(|owner| owner.uid() == 0)
    }
}

fn listen(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&UnixAddress::from_abstract_name(name)?)
}

/// Never blocks, even if the other end has a full backlog.
fn connect(name: &str) -> io::Result<UnixStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    fn reservations_of(address: SocketAddr) -> Vec<Reservation> {
        let mut all = Reservation::list().expect("the table of sockets");
        all.retain(|reservation| reservation.address == address);
        all
    }

    #[tokio::test]
    async fn a_reservation_has_the_released_name_and_ends_with_its_listener() {
        // No other test has this address, whichever port it gets.
        let listener = bind(([127, 65, 0, 1], 0).into()).await.expect("a listener");
        let address = listener.local_addr().expect("an address");
        let name = format!("skiff/listener/{}/{address}", std::process::id());
        assert_eq!(reservations_of(address)[0].name, name);

        drop(listener);
        assert_eq!(reservations_of(address), []);
    }

    #[test]
    fn a_taken_name_does_not_prevent_a_reservation() {
        let address = SocketAddr::from(([127, 65, 0, 2], 1));
        let other = listen(&format!("{TCP_PREFIX}{}/{address}", std::process::id())).expect("the name");
        let _reserved = reserve(address).expect("a reservation");

        drop(other);
        assert_eq!(reservations_of(address).len(), 1);
    }

    #[test]
    fn a_udp_reservation_is_not_taken_for_one_of_tcp() {
        let socket = bind_udp(([127, 65, 0, 3], 0).into()).expect("a socket");
        let found = reservations_of(socket.local_addr().expect("an address"));
        assert!(found[0].is_udp && !found[0].name.starts_with(TCP_PREFIX));
    }

    #[tokio::test]
    async fn the_check_of_a_port_leaves_no_connection_to_serve() {
        let listener = bind_detached(ANY_PORT).expect("a listener");
        listener.wait_until_protected().await.expect("nothing takes the port");
        assert_eq!(listener.socket.accept().expect_err("no client").kind(), ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn a_burst_of_clients_waits_in_the_backlog() {
        let listener = bind(ANY_PORT).await.expect("a listener");
        let address = listener.local_addr().expect("an address");

        for number in 0..500 {
            let connected = TcpStream::connect_timeout(&address, Duration::from_secs(10));
            assert!(connected.is_ok(), "client {number}: {connected:?}");
        }
    }
}
