//! The resolver configuration, resolv.conf(5), as the kubelet and the DNS server read it.
//!
//! The rules are glibc's: invalid lines are skipped, the last `search` or `domain` line wins, and `options` lines add
//! up. Like musl and Go, this parser also accepts indentation, CRLF and a comment at the end of a line.

use std::fmt;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;

/// The host's own file.
pub const DEFAULT_PATH: &str = "/etc/resolv.conf";
/// Where systemd-resolved lists the servers that its stub forwards to.
pub const SYSTEMD_UPSTREAMS: &str = "/run/systemd/resolve/resolv.conf";
/// Resolvers use only this many name servers.
pub const MAX_NAME_SERVERS: usize = 3;
const MAX_FILE_BYTES: u64 = 64 * 1024;
const PORT: u16 = 53;

/// The contents of a resolv.conf.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// The name servers in order, without duplicates.
    pub name_servers: Vec<NameServer>,
    /// The search domains, without final dots and without the root domain.
    pub searches: Vec<String>,
    /// The options. Of several with one name, the last is kept.
    pub options: Vec<String>,
}

/// The value of a `nameserver` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameServer {
    /// Its address.
    pub address: IpAddr,
    /// The link of an IPv6 address, by name or index: `eth0` in `fe80::1%eth0`.
    pub zone: Option<String>,
}

impl ResolvConf {
    /// Reads a file of at most 64 KiB.
    pub fn read(path: &Path) -> io::Result<Self> {
        offload::in_place(|| Self::read_blocking(path))
    }

    fn read_blocking(path: &Path) -> io::Result<Self> {
        // Opening a FIFO would block. /dev/null is a common way to inherit nothing.
        if !offload::fs::metadata(path)?.is_file()
            && offload::fs::canonicalize(path)? != Path::new("/dev/null")
        {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }

        let mut bytes = Vec::new();
        offload::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is larger than 64 KiB"));
        }
        Ok(Self::parse(&String::from_utf8_lossy(&bytes)))
    }

    /// Parses the text of a file.
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_ascii_whitespace();
            let (Some(keyword), Some(first)) = (words.next(), words.next()) else { continue };
            let values = std::iter::once(first).chain(words);

            match keyword {
                "nameserver" => {
                    if let Some(server) = NameServer::parse(first)
                        && !parsed.name_servers.contains(&server)
                    {
                        parsed.name_servers.push(server);
                    }
                }
                "domain" => parsed.searches = search_domains(values.take(1)),
                "search" => parsed.searches = search_domains(values),
                "options" => {
                    for option in values {
                        set_option(&mut parsed.options, option);
                    }
                }
                _ => {}
            }
        }
        parsed
    }
}

/// Whether systemd-resolved listens at this address.
#[must_use]
pub fn is_systemd_stub(address: IpAddr) -> bool {
    [[127, 0, 0, 53], [127, 0, 0, 54]].map(IpAddr::from).contains(&address)
}

/// Adds an option such as `ndots:2`, replacing one of the same name.
pub fn set_option(options: &mut Vec<String>, option: &str) {
    options.retain(|known| known.split(':').next() != option.split(':').next());
    options.push(option.to_owned());
}

/// systemd-resolved writes `search .`, which breaks lookups with musl.
fn search_domains<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut domains: Vec<String> = Vec::new();
    for domain in words.map(|word| word.trim_end_matches('.')) {
        if !domain.is_empty() && !domains.iter().any(|known| known == domain) {
            domains.push(domain.to_owned());
        }
    }
    domains
}

impl NameServer {
    fn parse(text: &str) -> Option<Self> {
        match text.split_once('%') {
            Some((address, zone)) => Some(Self {
                address: IpAddr::V6(address.parse().ok()?),
                zone: if zone.is_empty() { None } else { Some(zone.to_owned()) },
            }),
            None => {
                let address = text.parse().ok().or_else(|| inet_aton(text).map(IpAddr::V4))?;
                Some(Self { address, zone: None })
            }
        }
    }

    /// Whether the address has its meaning only in the host's network namespace.
    pub fn is_host_only(&self) -> bool {
        match self.address.to_canonical() {
            IpAddr::V6(address) if address.is_unicast_link_local() => true,
            address => address.is_loopback() || address.is_unspecified(),
        }
    }

    /// Where to send queries; `None` if the link of its zone does not exist.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        let (IpAddr::V6(address), Some(zone)) = (self.address, &self.zone) else {
            return Some(SocketAddr::new(self.address, PORT));
        };
        let index = zone.parse().ok().or_else(|| link_index(zone))?;
        Some(SocketAddrV6::new(address, PORT, 0, index).into())
    }
}

impl fmt::Display for NameServer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(formatter, "{}%{zone}", self.address),
            None => self.address.fmt(formatter),
        }
    }
}

/// The index of a link that has an IPv6 address. Unlike /sys, this file follows the thread's network namespace.
fn link_index(name: &str) -> Option<u32> {
    let table = crate::files::read_lossy("/proc/thread-self/net/if_inet6").ok()?;
    let line = table.lines().find(|line| line.split_ascii_whitespace().last() == Some(name))?;
    u32::from_str_radix(line.split_ascii_whitespace().nth(1)?, 16).ok()
}

/// The forms of inet_aton(3): up to four decimal, octal or hexadecimal numbers, of which the last fills the remaining
/// bytes.
fn inet_aton(text: &str) -> Option<Ipv4Addr> {
    let numbers: Vec<u32> = text.split('.').map(parse_c_integer).collect::<Option<_>>()?;
    if numbers.len() > 4 {
        return None;
    }

    let (last, leading) = numbers.split_last()?;
    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading) {
        if *octet != 0 {
            // The last number does not fit into the remaining bytes.
            return None;
        }
        *octet = u8::try_from(*number).ok()?;
    }
    Some(octets.into())
}

fn parse_c_integer(text: &str) -> Option<u32> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None if text.starts_with('0') => (text, 8),
        None => (text, 10),
    };

    // `from_str_radix` would accept a sign.
    if digits.starts_with('+') {
        return None;
    }
    u32::from_str_radix(digits, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(text: &str) -> String {
        let parsed = ResolvConf::parse(text);
        let servers = parsed.name_servers.iter().map(ToString::to_string).collect();
        [servers, parsed.searches, parsed.options].map(|list: Vec<String>| list.join(" ")).join("|")
    }

    #[test]
    fn files_are_parsed_as_glibc_does() {
        for (text, expected) in [
            ("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n", "127.0.0.53||edns0 trust-ad"),
            ("nameserver\t192.0.2.1 # office\nnameserver 192.0.2.2;home", "192.0.2.1 192.0.2.2||"),
            ("nameserver 192.0.2.1 192.0.2.2\nnameserver 192.0.2.1", "192.0.2.1||"),
            ("#nameserver 192.0.2.1\n;nameserver 192.0.2.2\nnameserver192.0.2.3\nnameserver", "||"),
            ("nameserver x\nnameserver 192.0.2.1:53\nnameserver 1.2.3.4.5\nnameserver 1.2.3.256", "||"),
            ("nameserver 127.1\nnameserver 0xc0.0.02.010", "127.0.0.1 192.0.2.8||"),
            ("nameserver fe80::1%eth0\nnameserver 192.0.2.1%eth0", "fe80::1%eth0||"),
            ("\u{feff}nameserver 192.0.2.1\r\nsearch a.example\r\n", "192.0.2.1|a.example|"),
            ("search a b\ndomain c. d", "|c|"),
            ("domain c\nsearch a. . b a # d\nsearch", "|a b|"),
            ("options ndots:2 rotate\noptions timeout:1 ndots:3", "||rotate timeout:1 ndots:3"),
        ] {
            assert_eq!(summary(text), expected, "{text:?}");
        }
    }

    #[test]
    fn loopback_and_link_local_servers_are_host_only() {
        let host_only = |text: &str| NameServer::parse(text).expect("an address").is_host_only();
        assert!(["127.0.0.53", "::1", "0.0.0.0", "::ffff:127.0.0.1", "fe80::1%2"].into_iter().all(host_only));
        assert!(!["192.0.2.1", "169.254.20.10", "2001:db8::1"].into_iter().any(host_only));
    }

    #[test]
    fn a_zone_becomes_the_scope_of_the_socket_address() {
        let address = |text: &str| NameServer::parse(text)?.socket_address().map(|found| found.to_string());
        assert_eq!(address("fe80::1%7").as_deref(), Some("[fe80::1%7]:53"));
        assert_eq!(address("fe80::1%no-such-link"), None);
    }

    #[test]
    fn only_small_regular_files_are_read() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("resolv.conf");
        std::fs::write(&path, b"# caf\xe9\nsearch example.org\n").expect("written");
        assert_eq!(ResolvConf::read(&path).expect("read").searches, ["example.org"]);
        std::fs::write(&path, "#".repeat(70_000)).expect("written");
        assert_eq!(ResolvConf::read(&path).expect_err("too large").kind(), io::ErrorKind::InvalidData);
        assert_eq!(
            ResolvConf::read(directory.path()).expect_err("no file").kind(),
            io::ErrorKind::InvalidInput
        );
        assert_eq!(ResolvConf::read(Path::new("/dev/null")).expect("read"), ResolvConf::default());
    }
}
