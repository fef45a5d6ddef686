//! Reads queries and writes responses (RFC 1035, 4.1; RFC 6891). Pure.
//!
//! Types and classes stay numbers, so that a query of a type that no library knows yet is still answered or forwarded.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Record types.
pub mod record_type {
    pub const A: u16 = 1;
    pub const NS: u16 = 2;
    pub const CNAME: u16 = 5;
    pub const SOA: u16 = 6;
    pub const PTR: u16 = 12;
    pub const MX: u16 = 15;
    pub const TXT: u16 = 16;
    pub const AAAA: u16 = 28;
    pub const SRV: u16 = 33;
    pub const OPT: u16 = 41;
    pub const IXFR: u16 = 251;
    pub const AXFR: u16 = 252;
    pub const ANY: u16 = 255;

    /// The types that clients commonly ask for.
    const NAMES: [(&str, u16); 17] = [
        ("A", A),
        ("NS", NS),
        ("CNAME", CNAME),
        ("SOA", SOA),
        ("PTR", PTR),
        ("HINFO", 13),
        ("MX", MX),
        ("TXT", TXT),
        ("AAAA", AAAA),
        ("SRV", SRV),
        ("NAPTR", 35),
        ("DS", 43),
        ("DNSKEY", 48),
        ("SVCB", 64),
        ("HTTPS", 65),
        ("ANY", ANY),
        ("CAA", 257),
    ];

    pub fn parse(name: &str) -> Option<u16> {
        NAMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, number)| *number)
    }

    /// A type without a known name is written as in RFC 3597.
    pub fn name(number: u16) -> String {
        match NAMES.iter().find(|(_, known)| *known == number) {
            Some((name, _)) => (*name).to_owned(),
            None => format!("TYPE{number}"),
        }
    }
}

pub const CLASS_INTERNET: u16 = 1;
pub const CLASS_ANY: u16 = 255;
const HEADER_BYTES: usize = 12;
const OPT_RECORD_BYTES: usize = 11;
const MAX_LABEL_BYTES: usize = 63;
const MAX_NAME_BYTES: usize = 255;
/// The UDP payload that every client accepts, and the largest that fits an IPv4 packet.
const MIN_UDP_PAYLOAD: u16 = 512;
const MAX_UDP_PAYLOAD: u16 = 65_507;
/// A compression pointer has these bits set, and the offset in the others.
const POINTER: u16 = 0xc000;

const FLAG_RESPONSE: u16 = 0x8000;
const OPCODE_MASK: u16 = 0x7800;
const FLAG_AUTHORITATIVE: u16 = 0x0400;
const FLAG_TRUNCATED: u16 = 0x0200;
const FLAG_RECURSION_DESIRED: u16 = 0x0100;
const FLAG_RECURSION_AVAILABLE: u16 = 0x0080;
const FLAG_CHECKING_DISABLED: u16 = 0x0010;
/// In the flags of an OPT record.
const FLAG_DNSSEC_OK: u16 = 0x8000;

/// The transport of a response, which limits its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// One datagram.
    Udp,
    /// Up to 64 KiB.
    Tcp,
}

/// A response code. Those above 15 need EDNS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseCode {
    #[default]
    NoError = 0,
    FormatError = 1,
    ServerFailure = 2,
    NameError = 3,
    NotImplemented = 4,
    Refused = 5,
    BadVersion = 16,
}

impl ResponseCode {
    /// Those that need no EDNS, in the order of their numbers.
    pub const NAMES: [(&str, Self); 6] = [
        ("NOERROR", Self::NoError),
        ("FORMERR", Self::FormatError),
        ("SERVFAIL", Self::ServerFailure),
        ("NXDOMAIN", Self::NameError),
        ("NOTIMP", Self::NotImplemented),
        ("REFUSED", Self::Refused),
    ];
}

/// A valid name in its uncompressed encoding, without the final zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(Vec<u8>);

impl Name {
    /// `None` if a label or the name is too long, or a label is empty.
    pub fn from_labels<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut encoded = Vec::new();
        for label in labels {
            if !(1..=MAX_LABEL_BYTES).contains(&label.len()) {
                return None;
            }
            encoded.push(u8::try_from(label.len()).ok()?);
            encoded.extend_from_slice(label);
        }
        (encoded.len() < MAX_NAME_BYTES).then_some(Self(encoded))
    }

    /// Parses a name without the final dot.
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_labels(text.split('.').map(str::as_bytes))
    }

    /// Its encoding with the final zero.
    pub fn encode(&self) -> Vec<u8> {
        [&self.0[..], &[0]].concat()
    }

    /// The name in lower case without the final dot. A dot within a label becomes `?`, which no known name contains,
    /// and so do bytes that are not printable.
    pub fn to_lowercase(&self) -> String {
        let mut text = String::with_capacity(self.0.len());
        for (label, _) in self.labels_with_suffixes() {
            if !text.is_empty() {
                text.push('.');
            }
            for byte in label {
                let is_plain = byte.is_ascii_graphic() && *byte != b'.';
                text.push(if is_plain { char::from(byte.to_ascii_lowercase()) } else { '?' });
            }
        }
        text
    }

    /// Each label, with the encoding of the name from that label on.
    fn labels_with_suffixes(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.0.as_slice();
        std::iter::from_fn(move || {
            let suffix = rest;
            let (length, after_length) = suffix.split_first()?;
            let (label, after_label) = after_length.split_at(usize::from(*length));
            rest = after_label;
            Some((label, suffix))
        })
    }
}

/// The data of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordData {
    /// A or AAAA.
    Address(IpAddr),
    Cname(Name),
    Ns(Name),
    Ptr(Name),
    Srv {
        weight: u16,
        port: u16,
        target: Name,
    },
    Soa {
        name_server: Name,
        mailbox: Name,
    },
    /// At most 255 bytes.
    Txt(&'static str),
    /// A type and its encoded data, of less than 64 KiB.
    Other(u16, Vec<u8>),
}

/// A record of the Internet class.
#[derive(Clone, Debug)]
pub struct Record {
    pub owner: Name,
    pub ttl_seconds: u32,
    pub data: RecordData,
}

/// What a client says in its OPT record.
#[derive(Clone, Copy, Debug)]
pub struct Edns {
    pub udp_payload: u16,
    pub version: u8,
    flags: u16,
}

impl Edns {
    pub fn wants_dnssec(self) -> bool {
        self.flags & FLAG_DNSSEC_OK != 0
    }
}

/// A query with one question.
#[derive(Clone, Debug)]
pub struct Query {
    pub id: u16,
    flags: u16,
    pub name: Name,
    pub record_type: u16,
    /// Only echoed. Like CoreDNS, the zone answers every class with its Internet records.
    pub class: u16,
    pub edns: Option<Edns>,
    /// It has a signature, a client subnet or the like, so its response is for this client only.
    is_personal: bool,
}

/// Why a message is not a query that can be answered.
#[derive(Debug)]
pub enum InvalidQuery {
    /// A response, or less than a header. Responding could start a loop between two servers.
    NotAQuery,
    /// The client gets this error response.
    Rejected(Vec<u8>),
}

impl Query {
    pub fn parse(message: &[u8]) -> Result<Self, InvalidQuery> {
        let mut reader = Reader { message, offset: 0 };
        let (Some(id), Some(flags)) = (reader.read_u16(), reader.read_u16()) else {
            return Err(InvalidQuery::NotAQuery);
        };
        if message.len() < HEADER_BYTES || flags & FLAG_RESPONSE != 0 {
            return Err(InvalidQuery::NotAQuery);
        }

        let reject = |code: ResponseCode| {
            let flags = FLAG_RESPONSE | flags & OPCODE_MASK | code as u16;
            InvalidQuery::Rejected([id, flags, 0, 0, 0, 0].map(u16::to_be_bytes).concat())
        };
        if flags & OPCODE_MASK != 0 {
            return Err(reject(ResponseCode::NotImplemented));
        }
        Self::parse_sections(id, flags, &mut reader).ok_or_else(|| reject(ResponseCode::FormatError))
    }

    fn parse_sections(id: u16, flags: u16, reader: &mut Reader<'_>) -> Option<Self> {
        if reader.read_u16()? != 1 {
            return None;
        }

        // The answer, authority and additional sections.
        let mut record_count = 0;
        for _ in 0..3 {
            record_count += usize::from(reader.read_u16()?);
        }

        // The first name of a message has nothing before it to point to.
        let (labels, false) = reader.read_labels()? else { return None };
        let name = Name::from_labels(labels)?;
        let record_type = reader.read_u16()?;
        let class = reader.read_u16()?;

        let mut edns = None;
        let mut is_personal = false;
        for _ in 0..record_count {
            reader.read_labels()?;
            let is_opt = reader.read_u16()? == record_type::OPT;
            // An OPT record has these in place of the class and the TTL.
            let udp_payload = reader.read_u16()?;
            let [_extended_code, version] = reader.read_u16()?.to_be_bytes();
            let flags = reader.read_u16()?;
            let data_length = reader.read_u16()?;
            let data = reader.read_bytes(usize::from(data_length))?;

            is_personal |= !is_opt || version != 0 || has_meaningful_option(data);
            if is_opt {
                edns = Some(Edns { udp_payload, version, flags });
            }
        }
        Some(Self { id, flags, name, record_type, class, edns, is_personal })
    }

    /// The largest response that the client accepts. As in CoreDNS, its offer is not capped at the size of one packet:
    /// HAProxy, for one, offers 8 KiB because it never retries over TCP.
    pub fn size_limit(&self, transport: Transport) -> usize {
        match transport {
            Transport::Tcp => usize::from(u16::MAX),
            Transport::Udp => usize::from(self.udp_payload()),
        }
    }

    fn udp_payload(&self) -> u16 {
        self.edns.map_or(MIN_UDP_PAYLOAD, |edns| edns.udp_payload.clamp(MIN_UDP_PAYLOAD, MAX_UDP_PAYLOAD))
    }

    /// The OPT record of a response; empty if the query has none.
    pub fn response_option(&self, code: ResponseCode) -> Vec<u8> {
        let Some(edns) = self.edns else { return Vec::new() };
        let extended_code = code as u16 >> 4 << 8;
        let fields = [record_type::OPT, self.udp_payload(), extended_code, edns.flags & FLAG_DNSSEC_OK, 0];
        let mut record = Vec::with_capacity(OPT_RECORD_BYTES);
        record.push(0);
        record.extend(fields.map(u16::to_be_bytes).concat());
        record
    }

    /// The query without its ID and options and in lower case, which is equal for all clients that can share a response.
    pub fn encode_shareable(&self) -> Option<Vec<u8>> {
        if self.is_personal {
            return None;
        }
        // No label is long enough for its length to look like a letter.
        let name = Name(self.name.0.to_ascii_lowercase());
        let mut writer = Writer::with_question(&name, self);
        writer.finish(0, self.flags, [0; 3], &self.response_option(ResponseCode::NoError));
        Some(writer.message)
    }

    /// Encodes a recursive query of the same type for another name.
    pub fn encode_for(&self, name: &Name) -> Vec<u8> {
        let mut writer = Writer::with_question(name, self);
        writer.finish(self.id, FLAG_RECURSION_DESIRED, [0; 3], &self.response_option(ResponseCode::NoError));
        writer.message
    }
}

/// Whether the data of an OPT record has an option that a response may depend on.
fn has_meaningful_option(options: &[u8]) -> bool {
    const COOKIE: u16 = 10;
    const PADDING: u16 = 12;

    let mut reader = Reader { message: options, offset: 0 };
    while let Some(code) = reader.read_u16() {
        let value = reader.read_u16().and_then(|length| reader.read_bytes(length.into()));
        if value.is_none() || !matches!(code, COOKIE | PADDING) {
            return true;
        }
    }
    false
}

struct Reader<'a> {
    message: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    fn read_bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let bytes = self.message.get(self.offset..self.offset + count)?;
        self.offset += count;
        Some(bytes)
    }

    fn read_u16(&mut self) -> Option<u16> {
        self.read_bytes(2)?.try_into().ok().map(u16::from_be_bytes)
    }

    /// The labels of a name, and whether a pointer follows them.
    fn read_labels(&mut self) -> Option<(Vec<&'a [u8]>, bool)> {
        let mut labels = Vec::new();
        loop {
            match self.read_bytes(1)?[0] {
                0 => return Some((labels, false)),
                length @ 1..64 => labels.push(self.read_bytes(usize::from(length))?),
                0xc0.. => return self.read_bytes(1).map(|_| (labels, true)),
                _ => return None,
            }
        }
    }
}

/// A response before it is encoded.
#[derive(Debug, Default)]
pub struct Response {
    pub code: ResponseCode,
    /// Records are missing already.
    pub is_truncated: bool,
    pub answers: Vec<Record>,
    pub authority: Vec<Record>,
    pub additional: Vec<Record>,
}

impl Response {
    pub fn error(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }

    /// Encodes the records that fit. As in CoreDNS, missing additional records count as truncation too: clients that
    /// take the addresses of SRV targets from there need all of them.
    pub fn encode(&self, query: &Query, transport: Transport) -> Vec<u8> {
        let option = query.response_option(self.code);
        let limit = query.size_limit(transport) - option.len();
        let mut writer = Writer::with_question(&query.name, query);

        let mut flags = FLAG_RESPONSE | FLAG_RECURSION_AVAILABLE | self.code as u16 & 0xf;
        flags |= query.flags & (FLAG_RECURSION_DESIRED | FLAG_CHECKING_DISABLED);
        if matches!(self.code, ResponseCode::NoError | ResponseCode::NameError) {
            flags |= FLAG_AUTHORITATIVE;
        }
        if self.is_truncated {
            flags |= FLAG_TRUNCATED;
        }

        let mut counts = [0; 3];
        let sections = [&self.answers, &self.authority, &self.additional];
        'sections: for (section, records) in sections.into_iter().enumerate() {
            for record in records {
                let start = writer.message.len();
                writer.write_record(record);
                if writer.message.len() > limit {
                    writer.message.truncate(start);
                    flags |= FLAG_TRUNCATED;
                    break 'sections;
                }
                counts[section] += 1;
            }
        }

        writer.finish(query.id, flags, counts, &option);
        writer.message
    }
}

struct Writer<'a> {
    message: Vec<u8>,
    /// Where each name, and each suffix of one, was first written.
    offsets: BTreeMap<&'a [u8], u16>,
}

impl<'a> Writer<'a> {
    fn with_question(name: &'a Name, query: &Query) -> Self {
        let mut writer = Self { message: vec![0; HEADER_BYTES], offsets: BTreeMap::new() };
        writer.write_name(name, true);
        writer.write_u16(query.record_type);
        writer.write_u16(query.class);
        writer
    }

    /// Fills in the header, and appends the OPT record if `option` is not empty.
    fn finish(&mut self, id: u16, flags: u16, [answers, authority, additional]: [u16; 3], option: &[u8]) {
        let header = [id, flags, 1, answers, authority, additional + u16::from(!option.is_empty())];
        self.message[..HEADER_BYTES].copy_from_slice(&header.map(u16::to_be_bytes).concat());
        self.message.extend_from_slice(option);
    }

    fn write_u16(&mut self, number: u16) {
        self.message.extend(number.to_be_bytes());
    }

    fn write_name(&mut self, name: &'a Name, may_compress: bool) {
        for (label, suffix) in name.labels_with_suffixes() {
            if may_compress && let Some(offset) = self.offsets.get(suffix) {
                return self.write_u16(POINTER | offset);
            }

            // A pointer has only 14 bits for the offset.
            if let Ok(offset) = u16::try_from(self.message.len())
                && offset & POINTER == 0
            {
                self.offsets.entry(suffix).or_insert(offset);
            }
            self.message.extend_from_slice(&suffix[..=label.len()]);
        }
        self.message.push(0);
    }

    fn write_record(&mut self, record: &'a Record) {
        self.write_name(&record.owner, true);
        self.write_u16(match record.data {
            RecordData::Address(IpAddr::V4(_)) => record_type::A,
            RecordData::Address(IpAddr::V6(_)) => record_type::AAAA,
            RecordData::Cname(_) => record_type::CNAME,
            RecordData::Ns(_) => record_type::NS,
            RecordData::Ptr(_) => record_type::PTR,
            RecordData::Srv { .. } => record_type::SRV,
            RecordData::Soa { .. } => record_type::SOA,
            RecordData::Txt(_) => record_type::TXT,
            RecordData::Other(record_type, _) => record_type,
        });
        self.write_u16(CLASS_INTERNET);
        self.message.extend(record.ttl_seconds.to_be_bytes());

        // The length precedes the data, but compression decides it, so it is filled in afterwards.
        self.write_u16(0);
        let start = self.message.len();
        self.write_record_data(record);
        let length =
            u16::try_from(self.message.len() - start).expect("a record has less than 64 KiB of data");
        self.message[start - 2..start].copy_from_slice(&length.to_be_bytes());
    }

    fn write_record_data(&mut self, record: &'a Record) {
        match &record.data {
            RecordData::Address(IpAddr::V4(address)) => self.message.extend(address.octets()),
            RecordData::Address(IpAddr::V6(address)) => self.message.extend(address.octets()),
            RecordData::Cname(name) | RecordData::Ns(name) | RecordData::Ptr(name) => {
                self.write_name(name, true)
            }
            RecordData::Srv { weight, port, target } => {
                let priority = 0;
                self.message.extend([priority, *weight, *port].map(u16::to_be_bytes).concat());
                // RFC 2782 forbids compression here, and older versions of Go's resolver reject it.
                self.write_name(target, false);
            }
            RecordData::Soa { name_server, mailbox } => {
                self.write_name(name_server, true);
                self.write_name(mailbox, true);
                // Serial, refresh, retry and expiry matter only to secondary servers. The last is the negative TTL.
                self.message
                    .extend([1, 7200, 1800, 86_400, record.ttl_seconds].map(u32::to_be_bytes).concat());
            }
            RecordData::Txt(text) => {
                self.message.push(u8::try_from(text.len()).expect("texts are short constants"));
                self.message.extend(text.as_bytes());
            }
            RecordData::Other(_, data) => self.message.extend(data),
        }
    }
}
