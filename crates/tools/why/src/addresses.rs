//! Finds the hosts and ports in a command, a setting or a line of a log.

use std::fmt;
use std::net::Ipv4Addr;

use api_machinery::names;

use crate::text::{Piece, Text};

/// The most of one text that is searched.
const MAX_WORDS: usize = 2000;
const DEFAULT_PORTS: [(&str, u16); 9] = [
    ("http", 80),
    ("https", 443),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("redis", 6379),
    ("mongodb", 27017),
    ("amqp", 5672),
    ("nats", 4222),
];
/// Words that a host follows, after any flags: programs, and parts of resolvers' errors.
const BEFORE_HOST: [&str; 12] = [
    "nc",
    "nslookup",
    "telnet",
    "wget",
    "curl",
    "lookup",
    "ENOTFOUND",
    "EAI_AGAIN",
    "pg_isready",
    "redis-cli",
    "resolve",
    "--host",
];
/// Endings of `FILE:LINE`, which looks like `HOST:PORT`.
const FILE_ENDINGS: [&str; 12] =
    [".go", ".py", ".js", ".ts", ".rb", ".rs", ".java", ".conf", ".yaml", ".yml", ".sh", ".c"];

/// Where a client connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub host: String,
    pub port: Option<u16>,
}

impl Address {
    /// Parses `HOST`, `HOST:PORT` or a URL. Credentials are dropped.
    pub fn parse(text: &str) -> Option<Address> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let authority = rest.rsplit('@').next()?.split(['/', '?']).next()?;
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => {
                (host, Some(port.parse().ok().filter(|port| *port > 0)?))
            }
            _ => (authority, default_port(scheme)),
        };

        let host = host.trim_end_matches('.').to_lowercase();
        if let Some(ip) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            return Some(Address { host: ip.parse::<std::net::Ipv6Addr>().ok()?.to_string(), port });
        }

        // Underscores are a common mistake of those who come from Compose.
        let is_name = host.starts_with(|letter: char| letter.is_ascii_alphabetic())
            && names::is_dns1123_subdomain(&host.replace('_', "-")).is_empty();
        let is_file = FILE_ENDINGS.iter().any(|ending| host.ends_with(ending)) && scheme.is_empty();
        ((is_name && !is_file) || host.parse::<Ipv4Addr>().is_ok()).then_some(Address { host, port })
    }

    pub fn is_ip(&self) -> bool {
        self.host.parse::<std::net::IpAddr>().is_ok()
    }

    pub fn is_local(&self) -> bool {
        matches!(self.host.as_str(), "localhost" | "127.0.0.1" | "::1" | "0.0.0.0")
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) if self.host.contains(':') => write!(out, "[{}]:{port}", self.host),
            Some(port) => write!(out, "{}:{port}", self.host),
            None => out.write_str(&self.host),
        }
    }
}

impl Piece for Address {
    fn add_to(&self, text: &mut Text) {
        self.to_string().add_to(text);
    }
}

/// Only the last part of a scheme counts, as in `jdbc:postgresql`.
fn default_port(scheme: &str) -> Option<u16> {
    let protocol = scheme.rsplit(':').next()?;
    DEFAULT_PORTS.iter().find(|(known, _)| *known == protocol).map(|(_, port)| *port)
}

/// Whether a host is expected after these two words.
fn precedes_host(previous: &str, word: &str) -> bool {
    BEFORE_HOST.contains(&word)
        || word.ends_with("UnknownHostException")
        || matches!(
            (previous, word),
            ("bad", "address")
                | ("in", "upstream")
                | ("host", "name")
                | ("resolve" | "unknown", "host")
                | ("getent", "hosts")
        )
}

/// The addresses in a text.
pub fn find(text: &str) -> Vec<Address> {
    let words = text.split(|letter: char| letter.is_whitespace() || "\"'`,;()<>|&=".contains(letter));
    // With a colon, the name of a program begins its error.
    let words: Vec<&str> = words
        .filter(|word| !["wget:", "curl:", "nc:", "nslookup:"].contains(word))
        .map(|word| word.trim_end_matches([':', '.']))
        .filter(|word| !word.is_empty())
        .take(MAX_WORDS)
        .collect();

    let mut found = Vec::new();
    let mut expects_host = false;
    for (index, word) in words.iter().enumerate() {
        let previous = index.checked_sub(1).map_or("", |index| words[index]);
        let introduces_host = precedes_host(previous, word);
        let is_flag = word.starts_with(['-', '/']) || word.parse::<u32>().is_ok();
        if introduces_host || is_flag {
            // `nc -l` listens.
            expects_host = (expects_host || introduces_host) && !word.starts_with("-l");
            continue;
        }

        // In an image, the number is a version.
        let has_port =
            word.contains("://") || word.split('/').next().is_some_and(|start| start.contains(':'));
        if (has_port || expects_host)
            && let Some(mut address) = Address::parse(word)
        {
            if address.port.is_none() {
                let next = words[index + 1..].iter().find(|next| !matches!(**next, "-p" | "--port" | "port"));
                address.port = next.and_then(|next| next.parse().ok()).filter(|port| *port > 20);
            }
            // A resolver's error names the DNS server too.
            if address.port != Some(53) && !found.contains(&address) {
                found.push(address);
            }
        }
        expects_host = false;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_in_commands_and_errors() {
        for (text, expected) in [
            ("until nc -z -w 2 db 5432; do sleep 1; done", "db:5432"),
            ("wget -qO- http://api.shop/items 2>&1", "api.shop:80"),
            ("jdbc:postgresql://ann:pass/word@db/app", "db:5432"),
            ("main.go:17: dial tcp: lookup cache on 10.43.0.10:53: no such host", "cache"),
            ("wget: bad address 'my_db:8080'", "my_db:8080"),
            ("connecting to upstream, client: 10.0.0.1, upstream: \"http://10.0.0.2:80/\"", "10.0.0.2:80"),
            ("12:30:01 nc -ll -p 80 -e cat; pull team/app:3", ""),
        ] {
            let found: Vec<String> = find(text).iter().map(Address::to_string).collect();
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
