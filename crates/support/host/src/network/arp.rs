//! ARP on one Ethernet link: a pure, bounded packet codec and a packet socket behind a trait. No neighbour table is
//! kept.

use std::fmt;
use std::io;
use std::mem::MaybeUninit;
use std::net::Ipv4Addr;

use async_trait::async_trait;
use rustix::fd::OwnedFd;
use rustix::net::addr::SocketAddrStorage;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrAny, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// An Ethernet MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MacAddress(pub [u8; 6]);

impl MacAddress {
    /// The broadcast address.
    pub const BROADCAST: Self = Self([0xff; 6]);
    /// The target MAC address in a request.
    pub const UNKNOWN: Self = Self([0; 6]);

    /// Parses six pairs of hex digits separated by colons.
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = Vec::new();
        for part in text.split(':') {
            // `from_str_radix` would accept a sign.
            if part.len() != 2 || part.starts_with('+') {
                return None;
            }
            bytes.push(u8::from_str_radix(part, 16).ok()?);
        }
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = self.0;
        write!(formatter, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}

/// The ARP operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Asks for the MAC address of the target's IP address.
    Request,
    /// States the sender's MAC address.
    Reply,
}

/// The sender or target of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArpEndpoint {
    /// MAC address.
    pub mac: MacAddress,
    /// IP address.
    pub address: Ipv4Addr,
}

/// One ARP packet for IPv4 on Ethernet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// Request or reply.
    pub operation: Operation,
    /// Sender addresses.
    pub sender: ArpEndpoint,
    /// Target addresses.
    pub target: ArpEndpoint,
}

/// Size of an Ethernet header and an ARP packet.
const FRAME_BYTES: usize = 42;
const ETHERTYPE: [u8; 2] = [0x08, 0x06];
/// Hardware type Ethernet, protocol type IPv4, and their address lengths.
const ADDRESS_TYPES: [u8; 6] = [0, 1, 0x08, 0x00, 6, 4];

/// Encodes a packet in an Ethernet frame.
#[must_use]
pub fn encode(to: MacAddress, packet: &Packet) -> [u8; FRAME_BYTES] {
    let Packet { operation, sender, target } = packet;
    let operation: [u8; 2] = match operation {
        Operation::Request => [0, 1],
        Operation::Reply => [0, 2],
    };
    let parts: [&[u8]; 9] = [
        &to.0,
        &sender.mac.0,
        &ETHERTYPE,
        &ADDRESS_TYPES,
        &operation,
        &sender.mac.0,
        &sender.address.octets(),
        &target.mac.0,
        &target.address.octets(),
    ];

    let mut frame = [0; FRAME_BYTES];
    let mut rest = &mut frame[..];
    for part in parts {
        let (field, after) = rest.split_at_mut(part.len());
        field.copy_from_slice(part);
        rest = after;
    }
    frame
}

/// Decodes a frame, which may be padded; `None` if it is truncated or not ARP for IPv4.
#[must_use]
pub fn decode(frame: &[u8]) -> Option<Packet> {
    let frame: &[u8; FRAME_BYTES] = frame.first_chunk()?;
    if frame[12..14] != ETHERTYPE || frame[14..20] != ADDRESS_TYPES {
        return None;
    }

    let operation = match frame[20..22] {
        [0, 1] => Operation::Request,
        [0, 2] => Operation::Reply,
        _ => return None,
    };
    Some(Packet { operation, sender: decode_endpoint(&frame[22..])?, target: decode_endpoint(&frame[32..])? })
}

fn decode_endpoint(bytes: &[u8]) -> Option<ArpEndpoint> {
    let (mac, rest) = bytes.split_first_chunk()?;
    let address: [u8; 4] = *rest.first_chunk()?;
    Some(ArpEndpoint { mac: MacAddress(*mac), address: address.into() })
}

/// Sends and receives ARP packets on one link.
#[async_trait]
pub trait ArpSocket: Send + Sync {
    /// The link's current MAC address. Fails if the link was deleted.
    fn hardware_address(&self) -> io::Result<MacAddress>;

    /// Sends a packet. Fails if the link is down or deleted, or its queue is full.
    fn send(&self, to: MacAddress, packet: &Packet) -> io::Result<()>;

    /// Receives the next packet from another host. Cancel safe. Fails if the link goes down or is deleted.
    async fn receive(&self) -> io::Result<Packet>;
}

/// An `AF_PACKET` socket bound to one link.
#[derive(Debug)]
pub struct PacketSocket {
    socket: AsyncFd<OwnedFd>,
}

/// Size of `struct sockaddr_ll`: family, protocol, index, hardware type, packet type, address length, address.
const SOCKADDR_BYTES: usize = 20;
const ADDRESS_LENGTH_OFFSET: usize = 11;
/// A link going down is reported as an error, with nothing to read.
const RECEIVE_INTEREST: Interest = Interest::READABLE.add(Interest::ERROR);

impl PacketSocket {
    /// Opens a socket on a link in this thread's network namespace. Needs `CAP_NET_RAW`.
    pub fn open(link: &str) -> io::Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        // Without a protocol the socket receives nothing, from any link, until it is bound.
        let socket = net::socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        let index = net::netdevice::name_to_index(&socket, link)?;
        net::bind(&socket, &link_address(index))?;
        Ok(Self { socket: crate::process::register_with_interest(socket, RECEIVE_INTEREST)? })
    }
}

/// The `sockaddr_ll` that selects a link's ARP packets.
fn link_address(index: u32) -> SocketAddrAny {
    let mut bytes = [0_u8; SOCKADDR_BYTES];
    bytes[..2].copy_from_slice(&AddressFamily::PACKET.as_raw().to_ne_bytes());
    bytes[2..4].copy_from_slice(&ETHERTYPE);
    bytes[4..8].copy_from_slice(&index.to_ne_bytes());

    let mut storage = MaybeUninit::<SocketAddrStorage>::zeroed();
    let length = u32::try_from(SOCKADDR_BYTES).expect("a small number");
    // SAFETY: the storage is large enough for any socket address, and the bytes are a valid `sockaddr_ll`.
    #[expect(unsafe_code, reason = "rustix has no type for addresses of links")]
    unsafe {
        storage.as_mut_ptr().cast::<[u8; SOCKADDR_BYTES]>().write_unaligned(bytes);
        SocketAddrAny::new(storage, length)
    }
}

fn mac_of_socket_address(address: &SocketAddrAny) -> Option<MacAddress> {
    let length = usize::try_from(address.addr_len()).ok()?;
    // SAFETY: rustix guarantees that this many bytes are valid, and they live as long as the borrowed address.
    #[expect(unsafe_code, reason = "rustix has no type for addresses of links")]
    let bytes = unsafe { std::slice::from_raw_parts(address.as_ptr().cast::<u8>(), length) };

    let (&address_length, hardware_address) = bytes.get(ADDRESS_LENGTH_OFFSET..)?.split_first()?;
    if address_length != 6 {
        return None;
    }
    Some(MacAddress(*hardware_address.first_chunk()?))
}

#[async_trait]
impl ArpSocket for PacketSocket {
    fn hardware_address(&self) -> io::Result<MacAddress> {
        let address = net::getsockname(self.socket.get_ref())?;
        mac_of_socket_address(&address).ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the network interface was deleted or is not Ethernet")
        })
    }

    fn send(&self, to: MacAddress, packet: &Packet) -> io::Result<()> {
        let frame = encode(to, packet);
        match net::send(self.socket.get_ref(), &frame, SendFlags::DONTWAIT)? {
            FRAME_BYTES => Ok(()),
            _ => Err(io::ErrorKind::WriteZero.into()),
        }
    }

    async fn receive(&self) -> io::Result<Packet> {
        let read = |socket: &OwnedFd| {
            // Anything beyond this is padding, or not ARP.
            let mut frame = [0; 64];
            let (length, _) = net::recv(socket, &mut frame, RecvFlags::DONTWAIT)?;
            Ok(decode(&frame[..length.min(frame.len())]))
        };
        loop {
            if let Some(packet) = self.socket.async_io(RECEIVE_INTEREST, read).await? {
                return Ok(packet);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn station(last: u8) -> ArpEndpoint {
        ArpEndpoint { mac: MacAddress([2, 0, 0, 0, 0, last]), address: Ipv4Addr::new(192, 0, 2, last) }
    }

    fn packet(operation: Operation) -> Packet {
        Packet { operation, sender: station(1), target: station(2) }
    }

    #[test]
    fn only_six_hex_pairs_are_a_mac_address() {
        assert_eq!(MacAddress::parse("0E:53:ac:00:00:01"), Some(MacAddress([0x0e, 0x53, 0xac, 0, 0, 1])));
        for text in ["", "0e:53:ac:00:00", "0e:53:ac:00:00:01:02", "e:53:ac:00:00:001", "+e:53:ac:00:00:01"] {
            assert_eq!(MacAddress::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_packet_survives_its_frame() {
        for operation in [Operation::Request, Operation::Reply] {
            let frame = encode(MacAddress::BROADCAST, &packet(operation));
            assert_eq!(decode(&frame), Some(packet(operation)));
            let padded = [&frame[..], &[0; 18]].concat();
            assert_eq!(decode(&padded), Some(packet(operation)));
        }
    }

    #[test]
    fn the_wire_format_follows_the_standard() {
        let mut question = packet(Operation::Request);
        question.target.mac = MacAddress::UNKNOWN;
        let expected = [
            "ffffffffffff 020000000001 0806",
            "0001 0800 06 04 0001",
            "020000000001 c0000201",
            "000000000000 c0000202",
        ];
        let hex: String =
            encode(MacAddress::BROADCAST, &question).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, expected.concat().replace(' ', ""));
    }

    #[test]
    fn other_frames_are_rejected() {
        let fine = encode(MacAddress::BROADCAST, &packet(Operation::Reply));
        for length in 0..FRAME_BYTES {
            assert_eq!(decode(&fine[..length]), None, "cut off at {length}");
        }
        for (at, byte) in
            [(12, 0x86), (13, 0), (15, 6), (16, 0x86), (18, 8), (19, 16), (20, 1), (21, 3), (21, 0)]
        {
            let mut other = fine;
            other[at] = byte;
            assert_eq!(decode(&other), None, "byte {at} is {byte}");
        }
    }

    #[test]
    fn a_link_address_gives_the_mac_address() {
        assert_eq!(mac_of_socket_address(&link_address(7)), None, "a link that is gone has none");
    }
}
