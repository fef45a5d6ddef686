//! The ports and directories that a cluster shares with this machine, in Docker's notation.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use offload::PathExt;
use serde::{Deserialize, Serialize};

/// A volume at or above one of these would hide what a node runs on, or make nodes share their state.
const RESERVED_PATHS: [&str; 7] =
    ["/dev", "/etc", "/proc", "/run/skiff", "/sys", "/usr/bin", "/var/lib/skiff/agent"];

/// Each one takes a socket.
pub const MAX_PORTS: usize = 4096;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

impl Protocol {
    /// Its name in a Service.
    pub fn api_name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        }
    }

    fn suffix(self) -> &'static str {
        if self == Self::Udp { "/udp" } else { "" }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    pub listen: SocketAddr,
    /// The port of a LoadBalancer Service, or of the nodes.
    pub target: u16,
    #[serde(default)]
    pub protocol: Protocol,
    /// The index of the node that is tried first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<usize>,
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}{}", self.listen, self.target, self.protocol.suffix())
    }
}

impl PublishedPort {
    /// Parses `[ADDRESS:]PORTS[:CLUSTER_PORTS][/PROTOCOL]`, with one result for each port of a range.
    pub fn parse(text: &str) -> Result<Vec<Self>> {
        // k3d's suffix selects what happens here anyway.
        let plain = text.trim().trim_end_matches("@loadbalancer").to_ascii_lowercase();
        let (plain, protocol) = match plain.split_once('/').unwrap_or((&plain, "tcp")) {
            (ports, "tcp") => (ports, Protocol::Tcp),
            (ports, "udp") => (ports, Protocol::Udp),
            _ => bail!("invalid port {text:?}: only TCP and UDP ports can be published"),
        };

        let usage =
            || format!("invalid port {text:?}: write [ADDRESS:]PORT:CLUSTER_PORT[/udp], such as 8080:80");
        let (listen, targets) = plain.rsplit_once(':').unwrap_or((plain, plain));
        let (address, ports) = listen.rsplit_once(':').unwrap_or(("localhost", listen));
        let ports = parse_range(ports).with_context(usage)?;
        let targets = parse_range(targets).with_context(usage)?;
        ensure!(ports.len() == targets.len(), "invalid port {text:?}: both ranges must have the same length");
        ensure!(
            ports.len() <= MAX_PORTS,
            "invalid port {text:?}: at most {MAX_PORTS} ports can be published"
        );

        let address =
            parse_listen_address(&format!("{address}:{}", ports.start())).ok().with_context(usage)?.ip();
        Ok(ports
            .zip(targets)
            .map(|(port, target)| Self { listen: (address, port).into(), target, protocol, node: None })
            .collect())
    }

    /// Whether both need the same socket on this machine.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.listen.port() == other.listen.port() && self.shares_address_with(other)
    }

    /// Whether the two would conflict if they had the same number.
    pub fn shares_address_with(&self, other: &Self) -> bool {
        let addresses = [self.listen.ip(), other.listen.ip()];
        self.protocol == other.protocol
            && (addresses[0] == addresses[1] || addresses.iter().any(IpAddr::is_unspecified))
    }

    fn is_followed_by(&self, next: &Self) -> bool {
        self.protocol == next.protocol
            && self.listen.ip() == next.listen.ip()
            && self.listen.port().checked_add(1) == Some(next.listen.port())
            && self.target.checked_add(1) == Some(next.target)
    }
}

pub fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse::<NonZeroU16>().ok()?.get()..=last.parse().ok()?;
    (!range.is_empty()).then_some(range)
}

/// One sentence for each port or range.
pub fn describe_ports(ports: &[PublishedPort]) -> Vec<String> {
    ports.chunk_by(PublishedPort::is_followed_by).map(describe_range).collect()
}

fn describe_range(range: &[PublishedPort]) -> String {
    let PublishedPort { listen, target, protocol, .. } = range[0];
    let suffix = protocol.suffix();
    let mapping = match range {
        [_, .., last] => {
            format!("{listen}-{}{suffix} lead to ports {target}-{}", last.listen.port(), last.target)
        }
        _ => format!("{listen}{suffix} leads to port {target}"),
    };
    mapping + " of a LoadBalancer Service, or else of the nodes"
}

/// Parses `[ADDRESS:]PORT`. The default is loopback, so that nothing is exposed to the network unasked.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr> {
    let address = match text.trim().trim_start_matches("localhost:").parse::<u16>() {
        Ok(port) => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port))),
        Err(_) => text.trim().parse().ok(),
    };
    address
        .filter(|address| address.port() != 0)
        .with_context(|| format!("invalid port {text:?}: write [ADDRESS:]PORT, with a port from 1 to 65535"))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// A directory or file of this machine.
    pub source: PathBuf,
    /// Its path on the nodes.
    pub target: PathBuf,
    pub read_only: bool,
    /// The index of the only node that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<usize>,
}

impl Volume {
    /// Parses `SOURCE[:TARGET][:ro]`. A relative source starts at `base`.
    pub fn parse(text: &str, base: &Path) -> Result<Self> {
        let volume = Self::parse_allowing_missing(text, base)?;
        volume.source.stat().with_context(|| format!("cannot share {}", volume.source.display()))?;
        Ok(volume)
    }

    /// Creates a missing source as a directory, as Docker does for kind and k3d.
    pub fn create_source(&self) -> Result<()> {
        if self.source.exists() {
            return Ok(());
        }
        std::fs::create_dir_all(&self.source).with_context(|| {
            format!("cannot create {}; create it yourself, or change the mount", self.source.display())
        })
    }

    pub fn parse_allowing_missing(text: &str, base: &Path) -> Result<Self> {
        let mut parts: Vec<&str> = text.trim_end_matches("@all").split(':').collect();
        let read_only = parts.pop_if(|last| matches!(*last, "ro" | "rw")) == Some("ro");
        if !matches!(parts.len(), 1 | 2) || parts.contains(&"") {
            bail!("invalid volume {text:?}: write PATH[:NODE_PATH][:ro], such as ./data:/mnt/data");
        }

        let given = resolve_path(parts[0], base);
        let source = resolve_symlinks(&given).with_context(|| format!("cannot share {}", given.display()))?;
        let target = parts.get(1).map_or_else(|| source.clone(), PathBuf::from);

        ensure!(
            target.is_absolute() && !target.components().any(|part| part == Component::ParentDir),
            "invalid volume {text:?}: the path on the nodes must be absolute, without \"..\""
        );
        if let Some(reserved) = RESERVED_PATHS.iter().find(|path| Path::new(path).starts_with(&target)) {
            bail!(
                "invalid volume {text:?}: each node needs its own {reserved}; choose a path such as /mnt/data"
            );
        }
        Ok(Self { source, target, read_only, node: None })
    }
}

/// The absolute path, without symlinks as far as it exists.
pub fn resolve_symlinks(path: &Path) -> std::io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        resolved.push(part);
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    Ok(resolved)
}

/// Expands `~/`, which no shell does in a file or after `--flag=`.
pub fn resolve_path(text: &str, base: &Path) -> PathBuf {
    match text.strip_prefix("~/").zip(std::env::var_os("HOME")) {
        Some((rest, home)) => Path::new(&home).join(rest),
        None => base.join(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_listen_on_loopback_unless_an_address_is_given() {
        for (text, listen, target) in [
            ("8080:80", "127.0.0.1:8080", 80),
            ("3000", "127.0.0.1:3000", 3000),
            ("0.0.0.0:8443:443/tcp", "0.0.0.0:8443", 443),
            ("[::1]:8080:80@loadbalancer", "[::1]:8080", 80),
        ] {
            let expected = PublishedPort {
                listen: listen.parse().expect(listen),
                target,
                protocol: Protocol::Tcp,
                node: None,
            };
            assert_eq!(PublishedPort::parse(text).expect(text), [expected]);
        }
        for bad in [
            "",
            "0:80",
            "80:0",
            "70000:80",
            "53:53/sctp",
            "web:80",
            "0.0.0.0:80",
            "1-9:1-8",
            "9-1",
            "1-65535",
        ] {
            assert!(PublishedPort::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn volumes_exist_and_hide_nothing_that_a_node_needs() {
        let base = Path::new("/usr");
        let expected =
            Volume { source: "/usr/share".into(), target: "/mnt/a".into(), read_only: true, node: None };
        assert_eq!(Volume::parse("./share:/mnt/a:ro", base).expect("valid"), expected);
        assert_eq!(Volume::parse("share", base).expect("valid").target, expected.source);
        for bad in ["", ":/a", "missing:/a", "share:a", "share:/", "share:/var", "share:/a/..", "share:/a:z"]
        {
            assert!(Volume::parse(bad, base).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_range_is_published_port_by_port_and_described_once() {
        let ports = PublishedPort::parse("0.0.0.0:7000-7002:30000-30002/UDP").expect("valid");
        assert_eq!(ports[2].to_string(), "0.0.0.0:7002:30002/udp");
        assert!(describe_ports(&ports)[0].starts_with("0.0.0.0:7000-7002/udp lead to ports 30000-30002 "));
    }
}
