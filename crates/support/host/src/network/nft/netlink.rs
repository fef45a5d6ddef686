//! nftables over netlink, where speed needs it: element updates in one message, since `nft` reads the whole ruleset
//! first, and notifications that name the changed table. Tables, chains and rules are left to `nft`.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::netlink::NETFILTER;
use rustix::net::{RecvFlags, SocketFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::network::ip_family::IpFamily;
use crate::network::netlink::{
    self, Message, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, Socket, attributes, messages,
    put_attribute, put_string,
};

/// The family of a table.
#[derive(Clone, Copy, Debug)]
pub enum Family {
    /// `ip` or `ip6`.
    Ip(IpFamily),
    /// `bridge`.
    Bridge,
}

impl Family {
    fn number(self) -> u8 {
        match self {
            Self::Ip(family) => family.select(IPV4, IPV6),
            Self::Bridge => BRIDGE,
        }
    }
}

/// A change to an element of a map or set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementChange {
    /// The map or set.
    pub map: String,
    /// The key, in the kernel's encoding.
    pub key: Vec<u8>,
    /// The operation.
    pub change: Change,
}

/// An operation on an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Deletes it.
    Delete,
    /// Adds it to a set.
    Member,
    /// Adds it with a value, in the kernel's encoding.
    Data(Vec<u8>),
    /// Adds it with a verdict.
    Verdict(Verdict),
}

/// An nftables verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// `drop`.
    Drop,
    /// `goto` a chain.
    Goto(String),
    /// `jump` to a chain.
    Jump(String),
}

const INET: u8 = 1;
const IPV4: u8 = 2;
const BRIDGE: u8 = 7;
const IPV6: u8 = 10;
const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_ELEMENTS: u16 = SUBSYSTEM << 8 | 12;
const DELETE_ELEMENTS: u16 = SUBSYSTEM << 8 | 14;
const NEW_GENERATION: u16 = SUBSYSTEM << 8 | 15;
/// Elements in one message: an attribute's length is 16 bits.
const MAX_ELEMENTS_PER_MESSAGE: usize = 300;
/// The multicast group `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;

// Attribute types and verdict codes, named as in the kernel's headers.
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NF_DROP: i32 = 0;
const NFT_JUMP: i32 = -3;
const NFT_GOTO: i32 = -4;

/// An nftables netlink socket, tied to the network namespace in which it was opened.
pub struct Connection(Socket);

impl Connection {
    /// Opens a socket.
    pub fn open() -> io::Result<Self> {
        Socket::open(Some(NETFILTER)).map(Self)
    }

    /// The port ID, which identifies this socket's changes in notifications.
    pub fn port(&self) -> u32 {
        self.0.port()
    }

    /// Changes elements of a table in order, in one transaction. Blocks while the kernel works.
    pub fn change(&self, family: Family, table: &str, changes: &[ElementChange]) -> io::Result<()> {
        let (batch, last) = encode_batch(family, table, changes);
        self.0.send(&batch)?;
        self.0.read_acknowledgements(last).map_err(|refused| refused.source)
    }
}

/// The messages of a transaction, and the last sequence number that is acknowledged.
fn encode_batch(family: Family, table: &str, changes: &[ElementChange]) -> (Vec<u8>, u32) {
    let mut batch = Vec::with_capacity(changes.len() * 96 + 64);
    let mut sequence = 0;
    put_nft_message(&mut batch, BATCH_BEGIN, NLM_F_REQUEST, sequence, 0, SUBSYSTEM, |_| {});

    for group in changes.chunk_by(can_share_message).flat_map(|group| group.chunks(MAX_ELEMENTS_PER_MESSAGE))
    {
        let (kind, flags) = match group[0].change {
            Change::Delete => (DELETE_ELEMENTS, NLM_F_REQUEST | NLM_F_ACK),
            _ => (NEW_ELEMENTS, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE),
        };
        sequence += 1;
        put_nft_message(&mut batch, kind, flags, sequence, family.number(), 0, |out| {
            put_attribute(out, NFTA_SET_ELEM_LIST_TABLE, |out| put_string(out, table));
            put_attribute(out, NFTA_SET_ELEM_LIST_SET, |out| put_string(out, &group[0].map));
            put_attribute(out, NFTA_SET_ELEM_LIST_ELEMENTS | NLA_F_NESTED, |out| {
                for change in group {
                    put_element(out, change);
                }
            });
        });
    }

    put_nft_message(&mut batch, BATCH_END, NLM_F_REQUEST, sequence + 1, 0, SUBSYSTEM, |_| {});
    (batch, sequence)
}

/// A message names one set, and either adds or deletes.
fn can_share_message(one: &ElementChange, other: &ElementChange) -> bool {
    one.map == other.map && (one.change == Change::Delete) == (other.change == Change::Delete)
}

fn put_element(out: &mut Vec<u8>, ElementChange { key, change, .. }: &ElementChange) {
    put_attribute(out, NFTA_LIST_ELEM | NLA_F_NESTED, |out| {
        put_attribute(out, NFTA_SET_ELEM_KEY | NLA_F_NESTED, |out| {
            put_attribute(out, NFTA_DATA_VALUE, |out| out.extend_from_slice(key))
        });

        match change {
            Change::Delete | Change::Member => {}
            Change::Data(data) => {
                put_attribute(out, NFTA_SET_ELEM_DATA | NLA_F_NESTED, |out| {
                    put_attribute(out, NFTA_DATA_VALUE, |out| out.extend_from_slice(data))
                });
            }
            Change::Verdict(verdict) => {
                put_attribute(out, NFTA_SET_ELEM_DATA | NLA_F_NESTED, |out| {
                    put_attribute(out, NFTA_DATA_VERDICT | NLA_F_NESTED, |out| verdict_body(out, verdict))
                });
            }
        }
    });
}

fn verdict_body(out: &mut Vec<u8>, verdict: &Verdict) {
    let (code, chain) = match verdict {
        Verdict::Drop => (NF_DROP, None),
        Verdict::Jump(chain) => (NFT_JUMP, Some(chain)),
        Verdict::Goto(chain) => (NFT_GOTO, Some(chain)),
    };
    put_attribute(out, NFTA_VERDICT_CODE, |out| out.extend(code.to_be_bytes()));
    if let Some(chain) = chain {
        put_attribute(out, NFTA_VERDICT_CHAIN, |out| put_string(out, chain));
    }
}

fn put_nft_message(
    out: &mut Vec<u8>,
    kind: u16,
    flags: u16,
    sequence: u32,
    family: u8,
    resource: u16,
    body: impl FnOnce(&mut Vec<u8>),
) {
    netlink::put_message(out, kind, flags, sequence, |out| {
        out.extend([family, 0]);
        out.extend(resource.to_be_bytes());
        body(out);
    });
}

/// A notification that a table changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableEvent {
    /// The sender: a [`Connection::port`], or the PID of a program that opens one socket.
    pub by: u32,
    /// The table of the `ip`, `ip6`, `inet` or `bridge` family.
    pub table: String,
}

/// Receives nftables notifications.
pub struct Monitor {
    socket: AsyncFd<OwnedFd>,
    buffer: Vec<u8>,
}

impl Monitor {
    /// Starts monitoring.
    pub fn open() -> io::Result<Self> {
        let socket = netlink::open_bound(Some(NETFILTER), NFTABLES_GROUP, SocketFlags::NONBLOCK)?;
        Ok(Self { socket: crate::process::register_readable(socket)?, buffer: vec![0; 1 << 17] })
    }

    /// The next changes of tables of the `ip`, `ip6`, `inet` or `bridge` family; `None` when some were lost.
    pub async fn next(&mut self) -> io::Result<Option<Vec<TableEvent>>> {
        let Self { socket, buffer } = self;
        let mut read = |socket: &OwnedFd| Ok(rustix::net::recv(socket, &mut *buffer, RecvFlags::DONTWAIT)?.0);
        match socket.async_io_mut(Interest::READABLE, |socket| read(socket)).await {
            Ok(length) => Ok(Some(parse_table_events(&self.buffer[..length]))),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error()) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn parse_table_events(bytes: &[u8]) -> Vec<TableEvent> {
    messages(bytes).filter_map(parse_table_event).collect()
}

fn parse_table_event(message: Message<'_>) -> Option<TableEvent> {
    let ([family, ..], rest) = message.body.split_first_chunk::<4>()?;
    let is_about_table = message.kind >> 8 == SUBSYSTEM && message.kind != NEW_GENERATION;
    if !is_about_table || ![IPV4, IPV6, INET, BRIDGE].contains(family) {
        return None;
    }

    // In every message about a table or what is in it, the table's name is the attribute of kind 1.
    let Some((1, terminated_name)) = attributes(rest).next() else { return None };
    let name = terminated_name.split(|byte| *byte == 0).next()?;
    Some(TableEvent { by: message.port, table: String::from_utf8_lossy(name).into_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_its_table_and_its_origin() {
        let mut bytes = Vec::new();
        for (kind, family, table) in [
            (NEW_ELEMENTS, IPV4, "proxy"),
            (NEW_ELEMENTS, 3, "arp"),
            (SUBSYSTEM << 8 | 15, IPV4, "generation"),
        ] {
            put_nft_message(&mut bytes, kind, 0, 7, family, 0, |out| {
                put_attribute(out, 1, |out| put_string(out, table))
            });
        }
        bytes[12..16].copy_from_slice(&4711_u32.to_ne_bytes());
        assert_eq!(parse_table_events(&bytes), [TableEvent { by: 4711, table: "proxy".to_owned() }]);
        assert_eq!(parse_table_events(&bytes[..9]), [], "cut off");
    }

    #[test]
    fn many_elements_are_several_messages_of_one_transaction() {
        let change = |number: usize| ElementChange {
            map: format!("map-{}", number / 400),
            key: vec![0; 12],
            change: if number < 10 { Change::Delete } else { Change::Verdict(Verdict::Goto("c".repeat(60))) },
        };
        let changes: Vec<_> = (0..800).map(change).collect();
        let (bytes, last) = encode_batch(Family::Ip(IpFamily::V4), "proxy", &changes);
        let kinds: Vec<u16> = messages(&bytes).map(|message| message.kind).collect();
        let new = NEW_ELEMENTS;
        let delete = DELETE_ELEMENTS;
        assert_eq!(kinds, [BATCH_BEGIN, delete, new, new, new, new, BATCH_END]);
        assert_eq!(last, 5);
    }
}
