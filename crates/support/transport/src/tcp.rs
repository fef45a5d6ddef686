//! TCP connections that notice a peer that has vanished, and that firewalls do not forget.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// The longest silence on a connection that is kept alive, at any layer. Load balancers close idle ones after as little as 20 s.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Together 45 s, which is how long client-go's HTTP/2 pings take to give up.
const PROBES_OF_SERVER: u32 = 6;
/// Together 150 s, as with Go's listener. A laptop's shell outlasts a short loss of its network.
const PROBES_OF_CLIENT: u32 = 27;

/// Connects as Go's dialer does: without Nagle's algorithm, and with keep-alive probes.
///
/// Without the probes, a reader would wait forever for a machine that has lost power, and a firewall might forget the connection.
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    configure(&stream, PROBES_OF_SERVER)?;
    Ok(stream)
}

/// Does the same for a connection that was accepted, as Go's listener does.
pub fn configure_accepted(stream: &TcpStream) -> io::Result<()> {
    configure(stream, PROBES_OF_CLIENT)
}

fn configure(stream: &TcpStream, probes: u32) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, probes)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}
