//! The `log` plugin: which queries get a line in the log, and what it says. Pure.

use std::net::SocketAddr;
use std::time::Duration;

use super::{PluginError, is_in_zone, normalize};
use crate::corefile::Directive;
use crate::message::{CLASS_INTERNET, Query, ResponseCode, Transport, record_type};
use crate::{metrics, wire};

/// CoreDNS's, so that the same tools read it.
const COMMON_FORMAT: &str = r#"{remote}:{port} - {>id} "{type} {class} {name} {proto} {size} {>do} {>bufsize}" {rcode} {>rflags} {rsize} {duration}"#;
const MAX_FORMAT_BYTES: usize = 1024;
/// The flags in the second word of a header.
const FLAGS: [(&str, u16); 7] =
    [("qr", 0x8000), ("aa", 0x400), ("tc", 0x200), ("rd", 0x100), ("ra", 0x80), ("ad", 0x20), ("cd", 0x10)];

/// A query and its response.
pub(crate) struct Exchange<'a> {
    pub client: SocketAddr,
    pub transport: Transport,
    pub query: &'a [u8],
    pub response: &'a [u8],
    pub elapsed: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Success,
    /// The name or the type does not exist.
    Denial,
    Error,
}

#[derive(Clone, Debug)]
pub(super) struct Log {
    zones: Vec<String>,
    format: String,
    /// Empty for all.
    classes: Vec<Class>,
}

impl Log {
    pub fn parse(directive: &Directive<'_>) -> Result<Self, PluginError> {
        let (zones, format) = match &directive.words[1..] {
            [] => (&["."][..], COMMON_FORMAT),
            [zones @ .., format] if !zones.is_empty() && format.contains('{') => (zones, *format),
            zones => (zones, COMMON_FORMAT),
        };
        if format.len() > MAX_FORMAT_BYTES {
            return Err(PluginError::Invalid("log: the format is longer than 1024 bytes"));
        }

        let mut classes = Vec::new();
        let usage = || PluginError::Invalid("log: expected `class` with success, denial, error or all");
        for option in &directive.body {
            let ["class", names @ ..] = option.words.as_slice() else { return Err(usage()) };
            for name in names {
                classes.extend(match *name {
                    "success" => &[Class::Success][..],
                    "denial" => &[Class::Denial],
                    "error" => &[Class::Error],
                    "all" => &[Class::Success, Class::Denial, Class::Error],
                    _ => return Err(usage()),
                });
            }
        }

        let format = format.replace("\\\"", "\"").replace("{combined}", r#"{common} "{>opcode}""#);
        Ok(Self {
            zones: zones.iter().map(|zone| normalize(zone)).collect(),
            format: format.replace("{common}", COMMON_FORMAT),
            classes,
        })
    }

    pub fn covers(&self, name: &str) -> bool {
        self.zones.iter().any(|zone| is_in_zone(name, zone))
    }

    /// `None` if the response is of another class. `query` is that of the exchange.
    pub fn line(&self, query: &Query, exchange: &Exchange<'_>) -> Option<String> {
        if !self.classes.is_empty() && !self.classes.contains(&classify(exchange.response)) {
            return None;
        }

        let mut pieces = self.format.split('{');
        let mut line = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let placeholder = piece.split_once('}');
            match placeholder.and_then(|(label, after)| Some((value_of(label, query, exchange)?, after))) {
                Some((value, after)) => line.extend([&value, after]),
                None => line.extend(["{", piece]),
            }
        }
        Some(line)
    }
}

fn classify(response: &[u8]) -> Class {
    const NO_ERROR: u8 = ResponseCode::NoError as u8;
    const NAME_ERROR: u8 = ResponseCode::NameError as u8;
    const ANSWER_COUNT: usize = 6;
    const AUTHORITY_COUNT: usize = 8;

    let has = |section| wire::read_u16(response, section) != Some(0);
    match wire::response_code(response) {
        Some(NO_ERROR) if has(ANSWER_COUNT) || !has(AUTHORITY_COUNT) => Class::Success,
        Some(NO_ERROR | NAME_ERROR) => Class::Denial,
        _ => Class::Error,
    }
}

/// `None` if the label is no placeholder.
fn value_of(label: &str, query: &Query, exchange: &Exchange<'_>) -> Option<String> {
    let Exchange { client, transport, response, .. } = *exchange;
    Some(match label {
        "remote" if client.is_ipv6() => format!("[{}]", client.ip()),
        "remote" => client.ip().to_string(),
        "port" => client.port().to_string(),
        "proto" => if transport == Transport::Udp { "udp" } else { "tcp" }.to_owned(),
        "name" => format!("{}.", query.name.to_lowercase()),
        "type" => record_type::name(query.record_type),
        "class" if query.class == CLASS_INTERNET => "IN".to_owned(),
        "class" => format!("CLASS{}", query.class),
        "size" => exchange.query.len().to_string(),
        ">id" => query.id.to_string(),
        // Other opcodes are rejected before the plugins.
        ">opcode" => "0".to_owned(),
        ">do" => query.edns.is_some_and(|edns| edns.wants_dnssec()).to_string(),
        ">bufsize" => query.size_limit(transport).to_string(),
        "rcode" => metrics::code_name(response).to_owned(),
        "rsize" => response.len().to_string(),
        ">rflags" => {
            let set = wire::read_u16(response, 2)?;
            Vec::from_iter(FLAGS.iter().filter(|(_, bit)| set & bit != 0).map(|(name, _)| *name)).join(",")
        }
        "duration" => format!("{}s", exchange.elapsed.as_secs_f64()),
        // CoreDNS writes this for a value that it lacks, such as metadata.
        _ if label == "local" || label.starts_with('/') => "-".to_owned(),
        _ => return None,
    })
}
