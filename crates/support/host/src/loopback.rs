//! Finds out whether a packet rule redirects a port of 127.0.0.1. Needs no privilege.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::net::TcpStream;

/// The kernel completes a connection to a local listener at once, without the listener's process.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a TCP connection to this port arrives at a listener on the same port of this host. Sends no data.
pub async fn reaches_local_listener(port: u16) -> io::Result<bool> {
    let connecting = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
    let Ok(Ok(client)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await else {
        return Ok(false);
    };

    // The server's end of a redirected connection has other addresses, and is usually in a pod's network namespace.
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let server_end = format!(": {host:08X}:{port:04X} {host:08X}:{:04X} 01 ", client.local_addr()?.port());
    Ok(std::fs::read_to_string("/proc/thread-self/net/tcp")?.contains(&server_end))
}
