//! Finds the hosts and ports in a command, a setting or a line of a log.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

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
/// Words that `HOST port PORT` follows in an error.
const BEFORE_HOST_AND_PORT: [&str; 7] = ["host", "hostname", "address", "to", "at", "for", "on"];
/// Words of errors that stand where a host could, as in "failed to lookup address information".
const NO_HOSTS: [&str; 11] =
    ["a", "address", "failed", "for", "host", "hostname", "port", "socket", "that", "the", "this"];
const FIRST_EPHEMERAL_PORT: u16 = 32768;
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

fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || "\"'`,;()<>|&=".contains(letter)
}

/// The addresses in an error. Unlike settings, errors often have the host and the port apart.
pub fn find_in_error(text: &str) -> Vec<Address> {
    let words = text.split(|letter: char| is_separator(letter) || "{}".contains(letter));
    let words = Vec::from_iter(
        words.map(|word| word.trim_matches([':', '.'])).filter(|word| !word.is_empty()).take(MAX_WORDS),
    );

    let mut found = Vec::new();
    for start in 0..words.len() {
        let is_label = BEFORE_HOST_AND_PORT.contains(&words[start]);
        let (host, port) = match words[start..] {
            [_, host, "port", port, ..] if is_label => (host, port),
            // PostgreSQL's clients put the IP address between them.
            [_, host, ip, "port", port, ..] if is_label && ip.parse::<Ipv4Addr>().is_ok() => (host, port),
            ["server", "on" | "host", host, ..] | ["getaddrinfo", "for", host, ..] => (host, ""),
            // Java writes NAME/IP:PORT, or NAME/<unresolved>:PORT.
            [host, "unresolved", port, ..] => (host.trim_end_matches('/'), port),
            [word, ..] => match word.split_once('/').zip(word.rsplit_once(':')) {
                Some(((host, ip), (_, port))) if ip.parse::<SocketAddr>().is_ok() => (host, port),
                _ => continue,
            },
            [] => continue,
        };

        if let Some(address) = Address::parse(host) {
            found.push(Address { port: port.parse().ok().or(address.port), ..address });
        }
    }
    found.extend(text.lines().flat_map(find));

    // A server's errors name its clients, whose ports are of this range.
    let mut addresses = Vec::new();
    for address in found {
        let is_client = address.is_ip() && address.port >= Some(FIRST_EPHEMERAL_PORT);
        if !is_client && !NO_HOSTS.contains(&address.host.as_str()) && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// The addresses in a text.
pub fn find(text: &str) -> Vec<Address> {
    let words = text.split(is_separator);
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

    #[test]
    fn an_error_may_have_the_host_and_the_port_apart() {
        for (text, expected) in [
            (r#"{"error":"refused","host":"db","port":5433}"#, "db:5433"),
            ("Connection refused: db/10.43.0.20:5433", "db:5433"),
            ("Can't connect to MySQL server on 'db' (111)", "db"),
            ("cannot connect to the port 80 of 10.42.0.9:51234", ""),
        ] {
            let found: Vec<String> = find_in_error(text).iter().map(Address::to_string).collect();
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }
}
