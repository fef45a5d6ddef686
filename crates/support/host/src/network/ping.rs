//! ICMP echo requests.

use std::io;
use std::net::{IpAddr, UdpSocket};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};

use crate::network::ip_family::IpFamily;

/// Opens a raw socket in the calling thread's network namespace. It is read and written as a connected UDP socket is.
pub fn connect(target: IpAddr) -> io::Result<UdpSocket> {
    let (family, protocol) = match target {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let raw = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;

    let socket = UdpSocket::from(raw);
    socket.connect((target, 0))?;
    Ok(socket)
}

/// A request that makes an IP packet of `packet_bytes`.
pub fn request(family: IpFamily, packet_bytes: usize) -> Vec<u8> {
    let ip_header_bytes = family.select(20, 40);
    let mut request = vec![0; packet_bytes.saturating_sub(ip_header_bytes).max(8)];
    // The type, the code and the checksum, which the zeros after them do not change. For IPv6, the kernel computes it.
    request[..4].copy_from_slice(&family.select([8, 0, !8, !0], [128, 0, 0, 0]));
    request
}

/// Whether what the socket has received is the reply to `request`.
pub fn is_reply(family: IpFamily, request: &[u8], received: &[u8]) -> bool {
    // Only IPv4 sockets receive the IP header.
    let message = received.get(family.select(20, 0)..).unwrap_or_default();
    let echo_reply_type = family.select(0, 129);
    message.len() == request.len() && message.first() == Some(&echo_reply_type)
}
