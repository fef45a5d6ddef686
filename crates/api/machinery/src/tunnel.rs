//! The protocol of node tunnels: a node connects to an API server, which reaches the node's kubelet and pods through
//! that connection.
//!
//! The node requests [`PATH`]`/NODE` with an upgrade to [`PROTOCOL`]. The server then acts as an HTTP/2 client: each
//! stream is a CONNECT to a literal address and port, which the node dials or refuses. This module does no I/O.

use std::io::{Error, ErrorKind};
use std::net::IpAddr;

/// The URL path of tunnels, followed by a slash and the node's name.
pub const PATH: &str = "/v1-skiff/connect";
/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "skiff-tunnel";
/// The limit on concurrent streams of one tunnel: several for each pod of a full node.
pub const STREAMS: u32 = 2048;
/// The flow control window of one stream.
pub const STREAM_BYTES: u32 = 128 << 10;
/// The flow control window of the connection, large enough that a stalled stream blocks no other.
pub const CONNECTION_BYTES: u32 = STREAMS * STREAM_BYTES;

/// A dial error with Go's message, which clients recognize.
pub fn dial_error(error: &Error) -> String {
    let known = match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused",
        ErrorKind::ConnectionReset => "connect: connection reset by peer",
        ErrorKind::HostUnreachable => "connect: no route to host",
        ErrorKind::NetworkUnreachable => "connect: network is unreachable",
        ErrorKind::TimedOut => TIMEOUT,
        _ => return error.to_string(),
    };
    known.to_owned()
}

/// Go's message for a dial that timed out.
pub const TIMEOUT: &str = "i/o timeout";

/// Whether an address is unicast, and neither loopback nor link-local, as most metadata services are. Neither end of a tunnel dials any
/// other address, whatever a Node, pod or EndpointSlice names.
pub fn is_dialable(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => {
            address.is_loopback()
                || address.is_link_local()
                || address.is_multicast()
                || address.is_broadcast()
                || address.octets()[0] == 0
        }
        IpAddr::V6(address) => {
            address.is_loopback()
                || address.is_unspecified()
                || address.is_unicast_link_local()
                || address.is_multicast()
                || address.to_ipv4_mapped().is_some()
        }
    };
    !is_special
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn where_users_do_not_lead_a_server_or_a_node() {
        let special = [
            "127.0.0.1",
            "127.9.9.9",
            "169.254.169.254",
            "224.0.0.1",
            "255.255.255.255",
            "0.0.0.0",
            "0.1.2.3",
            "::1",
            "::",
            "fe80::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "::ffff:169.254.169.254",
            "::ffff:10.42.0.7",
        ];
        for address in special {
            assert!(!is_dialable(address.parse().expect("an address")), "{address}");
        }
        for address in ["10.42.0.7", "192.0.2.1", "fd00::7", "2001:db8::1"] {
            assert!(is_dialable(address.parse().expect("an address")), "{address}");
        }
    }

    #[test]
    fn failures_have_their_usual_words() {
        let words = |kind: ErrorKind| dial_error(&Error::from(kind));
        assert_eq!(words(ErrorKind::ConnectionRefused), "connect: connection refused");
        assert_eq!(words(ErrorKind::TimedOut), "i/o timeout");
        assert_eq!(dial_error(&Error::other("odd")), "odd");
    }
}
