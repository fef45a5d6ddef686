//! A sandbox's loopback interface: bringing it up, and connecting through it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use host::network::links::{self, Change, RouteSocket};
use offload::fs::File;
use tokio::net::{TcpSocket, TcpStream};

use crate::error::Error;

pub(crate) async fn bring_up(netns: &Path) -> Result<(), Error> {
    let work = || RouteSocket::open()?.apply(&[Change::SetUp("lo".to_owned())]);
    Ok(run_in(netns.to_owned(), work).await.map_err(Error::file(netns))??)
}

/// Connects to a port of localhost, over IPv4 or else IPv6, in a network namespace or in this process's.
pub async fn connect(netns: Option<&Path>, port: u16) -> io::Result<TcpStream> {
    let ipv4_error = match connect_to(netns, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    connect_to(netns, Ipv6Addr::LOCALHOST.into(), port).await.map_err(|ipv6_error| {
        let message =
            format!("failed to connect to localhost:{port}: IPv4: {ipv4_error}; IPv6: {ipv6_error}");
        io::Error::new(ipv4_error.kind(), message)
    })
}

async fn connect_to(netns: Option<&Path>, address: IpAddr, port: u16) -> io::Result<TcpStream> {
    let open = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let socket = match netns {
        Some(netns) => run_in(netns.to_owned(), open).await??,
        None => open()?,
    };
    socket.set_nodelay(true)?;
    socket.connect(SocketAddr::new(address, port)).await
}

async fn run_in<T: Send + 'static>(netns: PathBuf, work: fn() -> T) -> io::Result<T> {
    small_code::spawn_blocking(move || links::in_namespace(&File::open(netns)?, work)).await?
}
