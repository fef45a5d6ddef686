//! How a process tells the node's kube-proxy about a TCP listener, whose connections no packet rule may then redirect.
//!
//! A reservation is an abstract Unix socket that has the listener's address in its name. Like the listener, it needs no
//! privilege, belongs to one network namespace and ends with its process. Processes of different versions share a
//! machine, so the names must not change.

use std::io;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener, UnixStream};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// Followed by `PID/ADDRESS`.
const PREFIX: &str = "skiff/listener/";
/// kube-proxy's socket. It looks for reservations when a client connects, and closes the connection once they apply.
const GUARD: &str = "skiff/listener-guard";
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";

/// Reserves a listener's address until this process ends.
pub fn reserve(address: SocketAddr) -> io::Result<()> {
    match listen(&format!("{PREFIX}{}/{address}", std::process::id())) {
        Ok(socket) => std::mem::forget(socket),
        // This process has listened there before.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(error) => return Err(error),
    }

    // A security module may forbid the connection, which must not stop a server.
    if let Err(error) = notify_guard() {
        tracing::warn!(%error, %address, "failed to tell kube-proxy about a listener");
    }
    Ok(())
}

/// Listens on an address, and reserves it.
pub async fn bind(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    // The default backlog of 128 drops most of the clients that reconnect after a restart. The kernel lowers this one to
    // `net.core.somaxconn`, which is what Go asks for.
    rustix::net::listen(&listener, i32::MAX)?;

    reserve(listener.local_addr()?)?;
    Ok(listener)
}

/// Returns when kube-proxy has seen this process's reservations, or at once if none runs.
pub async fn wait_for_guard() -> io::Result<()> {
    if let Some(connection) = notify_guard()? {
        tokio::net::UnixStream::from_std(connection)?.readable().await?;
    }
    Ok(())
}

/// kube-proxy also looks when it starts and at intervals, so it may be absent or busy.
fn notify_guard() -> io::Result<Option<UnixStream>> {
    match connect(GUARD) {
        Ok(connection) => Ok(Some(connection)),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::WouldBlock) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// kube-proxy's end of [`wait_for_guard`].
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
        let (_pid, address) = name.strip_prefix(PREFIX)?.split_once('/')?;
        let columns: Vec<&str> = columns.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode] = columns[..] else { return None };
        Some(Self { address: address.parse().ok()?, name: name.to_owned(), inode: inode.parse().ok()? })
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
    use std::net::{Ipv4Addr, TcpStream};
    use std::time::Duration;

    #[tokio::test]
    async fn a_burst_of_clients_waits_in_the_backlog() {
        let listener = super::bind((Ipv4Addr::LOCALHOST, 0).into()).await.expect("a listener");
        let address = listener.local_addr().expect("an address");

        for number in 0..500 {
            let connected = TcpStream::connect_timeout(&address, Duration::from_secs(10));
            assert!(connected.is_ok(), "client {number}: {connected:?}");
        }
    }
}
