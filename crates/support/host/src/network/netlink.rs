//! The one blocking netlink socket, for every netlink family. The framing of messages and attributes is that of
//! `netlink-packet-core`, on borrowed bytes.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rtnetlink::packet_core::{
    Emitable as _, NLA_HEADER_SIZE, NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkHeader,
    NlaBuffer, NlasIterator,
};
pub(crate) use rtnetlink::packet_core::{NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, sockopt};

/// How often an inconsistent dump is tried before it is an error.
pub(crate) const MAX_DUMP_ATTEMPTS: usize = 10;
/// Fits into any send buffer. Enlarging the buffer needs `CAP_NET_ADMIN`.
const SMALL_REQUEST_BYTES: usize = 2048;
/// Receive buffer size, for bursts of notifications and acknowledgements.
const RECEIVE_BUFFER_BYTES: usize = 32 << 20;

/// `GENL_ID_CTRL`, which resolves the names of generic families, with its command and attributes.
const CONTROL: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// A rejected request of a batch.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) sequence: u32,
    pub(crate) source: io::Error,
}

/// A socket in the network namespace of the thread that opened it.
pub(crate) struct Socket {
    fd: OwnedFd,
    port: u32,
}

/// Opens a socket subscribed to multicast groups.
pub(crate) fn open_bound(protocol: Option<Protocol>, groups: u32, flags: SocketFlags) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | flags;
    let fd = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    match sockopt::set_socket_recv_buffer_size_force(&fd, RECEIVE_BUFFER_BYTES) {
        // The root of a user namespace gets no more than `rmem_max`.
        Err(rustix::io::Errno::PERM) => sockopt::set_socket_recv_buffer_size(&fd, RECEIVE_BUFFER_BYTES)?,
        forced => forced?,
    }

    rustix::net::bind(&fd, &netlink::SocketAddrNetlink::new(0, groups))?;
    Ok(fd)
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Socket {
    pub(crate) fn open(protocol: Option<Protocol>) -> io::Result<Self> {
        Self::from_bound(open_bound(protocol, 0, SocketFlags::empty())?)
    }

    pub(crate) fn from_bound(fd: OwnedFd) -> io::Result<Self> {
        let address = SocketAddrNetlink::try_from(rustix::net::getsockname(&fd)?)?;
        Ok(Self { fd, port: address.pid() })
    }

    /// The port ID, which identifies this socket's changes in notifications.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// Sends requests. The kernel executes them during this call.
    pub(crate) fn send(&self, requests: &[u8]) -> io::Result<()> {
        if requests.len() > SMALL_REQUEST_BYTES {
            let size = requests.len() * 2 + (1 << 16);
            match sockopt::set_socket_send_buffer_size_force(&self.fd, size) {
                // The root of a user namespace gets no more than `wmem_max`.
                Err(rustix::io::Errno::PERM) => sockopt::set_socket_send_buffer_size(&self.fd, size)?,
                forced => forced?,
            }
        }

        match rustix::net::send(&self.fd, requests, SendFlags::empty())? {
            sent if sent == requests.len() => Ok(()),
            _ => Err(io::ErrorKind::WriteZero.into()),
        }
    }

    /// Reads the acknowledgements up to sequence number `last` and returns the first error. All of them are queued by
    /// the time [`Self::send`] returns.
    pub(crate) fn read_acknowledgements(&self, last: u32) -> Result<(), Refused> {
        let mut outcome = Ok(());
        let mut complete = false;
        self.receive(|message| {
            if message.kind == NLMSG_ERROR {
                let code = message.code();
                complete |= message.sequence == last || code != 0;
                if code != 0 && outcome.is_ok() {
                    let source = io::Error::from_raw_os_error(-code);
                    outcome = Err(Refused { sequence: message.sequence, source });
                }
            }
            true
        })
        .map_err(|source| Refused { sequence: last, source })?;

        if !complete {
            let source = io::Error::other("no netlink acknowledgement from the kernel");
            return Err(Refused { sequence: last, source });
        }
        outcome
    }

    /// Sends one request and returns the response's messages that `parse` accepts. A dump that the kernel marks as
    /// interrupted is repeated.
    pub(crate) fn dump<T>(
        &self,
        request: &[u8],
        parse: impl Fn(&Message<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        collect_dump(parse, |each| {
            self.send(request)?;
            self.receive(each)
        })
    }

    /// The ID of a generic netlink family, whose module the kernel loads if necessary. `None` if it has no such family.
    pub(crate) fn generic_family(&self, name: &str) -> io::Result<Option<u16>> {
        let mut request = Vec::new();
        put_generic_message(&mut request, CONTROL, NLM_F_REQUEST | NLM_F_ACK, 0, GET_FAMILY, |out| {
            put_attribute(out, FAMILY_NAME, |out| put_string(out, name));
        });

        let found = self.dump(&request, |message| {
            find_attribute(message.body.get(4..)?, FAMILY_ID)?.first_chunk().copied()
        });
        match found {
            Ok(found) => Ok(found.first().copied().map(u16::from_ne_bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Passes queued messages to `each` until it returns false.
    fn receive(&self, mut each: impl FnMut(&Message<'_>) -> bool) -> io::Result<()> {
        // Not zeroed: most responses fill a small part of it.
        let mut buffer = Vec::with_capacity(1 << 17);
        loop {
            buffer.clear();
            match rustix::net::recv(
                &self.fd,
                rustix::buffer::spare_capacity(&mut buffer),
                RecvFlags::DONTWAIT,
            ) {
                Ok(_) => {}
                Err(rustix::io::Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }

            // The rest of the datagram is passed on too.
            let mut wanted = true;
            for message in messages(&buffer) {
                wanted &= each(&message);
            }
            if !wanted {
                return Ok(());
            }
        }
    }
}

/// Runs `exchange`, which passes each message of one dump to its argument, until a dump is not interrupted.
fn collect_dump<T>(
    parse: impl Fn(&Message<'_>) -> Option<T>,
    mut exchange: impl FnMut(&mut dyn FnMut(&Message<'_>) -> bool) -> io::Result<()>,
) -> io::Result<Vec<T>> {
    for _ in 0..MAX_DUMP_ATTEMPTS {
        let mut found = Vec::new();
        let mut code = None;
        let mut interrupted = false;
        exchange(&mut |message| {
            interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
            match message.kind {
                NLMSG_ERROR | NLMSG_DONE => code = Some(message.code()),
                _ => found.extend(parse(message)),
            }
            code.is_none()
        })?;

        match code {
            None => return Err(io::Error::other("incomplete netlink dump")),
            Some(0) if interrupted => {}
            Some(0) => return Ok(found),
            Some(code) => return Err(io::Error::from_raw_os_error(-code)),
        }
    }
    Err(inconsistent_dump())
}

pub(crate) fn inconsistent_dump() -> io::Error {
    io::Error::other(format!("the kernel's table changed during each of {MAX_DUMP_ATTEMPTS} dumps"))
}

/// Writes a message; `body` begins with the family's own header.
pub(crate) fn put_message(
    out: &mut Vec<u8>,
    kind: u16,
    flags: u16,
    sequence: u32,
    body: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    let mut header = NetlinkHeader::default();
    out.resize(start + header.buffer_len(), 0);
    body(out);

    header.length = u32::try_from(out.len() - start).expect("a message is at most some 64 KiB");
    header.message_type = kind;
    header.flags = flags;
    header.sequence_number = sequence;
    header.emit(&mut out[start..]);
}

/// Writes a message of version 1 of a generic netlink family.
pub(crate) fn put_generic_message(
    out: &mut Vec<u8>,
    family: u16,
    flags: u16,
    sequence: u32,
    command: u8,
    body: impl FnOnce(&mut Vec<u8>),
) {
    put_message(out, family, flags, sequence, |out| {
        out.extend([command, 1, 0, 0]);
        body(out);
    });
}

pub(crate) fn put_attribute(out: &mut Vec<u8>, kind: u16, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.resize(start + NLA_HEADER_SIZE, 0);
    body(out);

    let length = u16::try_from(out.len() - start).expect("so many elements fit into an attribute");
    let mut header = NlaBuffer::new(&mut out[start..]);
    header.set_length(length);
    header.set_kind(kind);
    if kind & NLA_F_NESTED != 0 {
        header.set_nested_flag();
    }
    out.resize(out.len().next_multiple_of(4), 0);
}

/// Writes a NUL-terminated string.
pub(crate) fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend(text.bytes().chain([0]));
}

pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    flags: u16,
    pub(crate) sequence: u32,
    /// Port ID of the socket that caused it.
    pub(crate) port: u32,
    /// The family's own header, and attributes.
    pub(crate) body: &'a [u8],
}

impl Message<'_> {
    /// The status of an acknowledgement: zero or a negative errno.
    fn code(&self) -> i32 {
        self.body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code))
    }
}

/// Splits a datagram into messages. A truncated one is omitted.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(bytes).ok()?;
        let padded_length = (message.length() as usize).next_multiple_of(4);
        bytes = bytes.get(padded_length..).unwrap_or_default();

        Some(Message {
            kind: message.message_type(),
            flags: message.flags(),
            sequence: message.sequence_number(),
            port: message.port_number(),
            body: message.payload(),
        })
    })
}

/// Splits attributes into types, without flags, and values. A truncated one is omitted.
pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(bytes).map_while(Result::ok).map(|attribute| {
        let kind = attribute.kind();
        let end = usize::from(attribute.length());
        (kind, &attribute.into_inner()[NLA_HEADER_SIZE..end])
    })
}

/// The value of the first attribute of a type.
pub(crate) fn find_attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Decodes an IP address, whose length tells its family.
pub(crate) fn decode_ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Dump number `n` holds the entry `n`; the first `interrupted` dumps have the flag on a message of type `marked`.
    fn dump(interrupted: usize, marked: u16) -> io::Result<Vec<usize>> {
        let mut attempt = 0;
        let parse = |message: &Message<'_>| Some(usize::from_ne_bytes(*message.body.first_chunk()?));
        collect_dump(parse, |each| {
            let mut bytes = Vec::new();
            for (kind, value) in [(20, attempt), (NLMSG_DONE, 0)] {
                let flags = if attempt < interrupted && kind == marked { NLM_F_DUMP_INTR } else { 0 };
                put_message(&mut bytes, kind, flags, 0, |out| out.extend(usize::to_ne_bytes(value)));
            }
            attempt += 1;
            assert_eq!(messages(&bytes).map(|message| each(&message)).collect::<Vec<_>>(), [true, false]);
            Ok(())
        })
    }

    #[test]
    fn interrupted_dumps_are_discarded_and_repeated_up_to_a_limit() {
        for marked in [20, NLMSG_DONE] {
            assert_eq!(dump(0, marked).unwrap(), [0]);
            assert_eq!(dump(3, marked).unwrap(), [3]);
            assert!(dump(MAX_DUMP_ATTEMPTS, marked).is_err());
        }
    }

    #[test]
    fn generic_families_are_found_by_name() {
        let socket = Socket::open(Some(netlink::GENERIC)).unwrap();
        assert_eq!(socket.generic_family("nlctrl").unwrap(), Some(CONTROL));
        assert_eq!(socket.generic_family("skiff-absent").unwrap(), None);
    }
}
