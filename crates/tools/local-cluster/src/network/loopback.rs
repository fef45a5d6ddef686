//! The ports of this machine's loopback that a cluster may reach: those that the user has named, the registry, and the
//! nodes' proxies. Programs listen there, often without a password, so that nothing else reaches them.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

use crate::layout::mappings::{MAX_PORTS, parse_range};
use crate::layout::{Description, HOST_NAME, Layout};

/// Parses `PORT` or `FIRST-LAST`.
pub fn parse_ports(text: &str) -> Result<impl Iterator<Item = u16> + use<>> {
    parse_range(text.trim().trim_end_matches("/tcp")).with_context(|| {
        format!("invalid loopback port {text:?}: write a TCP port or a range, such as 3000 or 8000-8009")
    })
}

/// Adds ports and ranges to a set.
pub fn add_ports(ports: &mut BTreeSet<u16>, texts: &[String]) -> Result<()> {
    for text in texts {
        ports.extend(parse_ports(text)?);
        ensure!(ports.len() <= MAX_PORTS, "at most {MAX_PORTS} loopback ports can be named");
    }
    Ok(())
}

/// A sentence about the named ports, if there are any.
pub fn describe(description: &Description) -> Option<String> {
    let ports = Vec::from_iter(description.loopback_ports.iter().copied());
    let describe_range = |range: &[u16]| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    };
    let ranges = Vec::from_iter(ports.chunk_by(|port, next| *port == next - 1).map(describe_range));
    if ranges.is_empty() {
        return None;
    }

    let condition = if description.internet { "" } else { ", once network access is on" };
    Some(format!("pods reach these loopback ports at {HOST_NAME}{condition}: {}", ranges.join(", ")))
}

/// The record of a node's proxies on this machine's loopback, with a port on each line. The node cannot see it.
pub fn proxy_record(layout: &Layout, node: &str) -> PathBuf {
    layout.node(node).join("proxy-ports")
}

/// Tells the switch the ports of a node's proxies. Each node has those of the shell that started it.
pub fn record_proxies(layout: &Layout, node: &str, ports: &[u16]) -> Result<()> {
    let text: String = ports.iter().map(|port| format!("{port}\n")).collect();
    let path = proxy_record(layout, node);
    host::files::write_atomic(&path, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Decides where the switch's relay may connect.
pub struct Destinations {
    layout: Layout,
    host_address: Ipv4Addr,
    /// The named ports and the registry's. A change of either restarts the switch.
    open_ports: BTreeSet<u16>,
}

impl Destinations {
    pub fn new(layout: &Layout, description: &Description) -> Self {
        let mut open_ports = description.loopback_ports.clone();
        open_ports.extend(description.registry_port);
        Self { layout: layout.clone(), host_address: description.subnet.host(), open_ports }
    }

    /// The addresses to try for a connection to `original`, or why it is refused.
    pub fn resolve(&self, original: SocketAddrV4) -> Result<Vec<SocketAddr>> {
        let (address, port) = (*original.ip(), original.port());
        // Packets are diverted before the kernel would drop them for such a destination.
        ensure!(!address.is_loopback() && !address.is_unspecified(), "{original} is this machine's loopback");
        if address != self.host_address {
            return Ok(vec![original.into()]);
        }

        if !self.open_ports.contains(&port) && !self.is_proxy(port)? {
            bail!(
                "{HOST_NAME}:{port} is closed; open it with `skiff cluster update {} --loopback-port {port}`",
                self.layout.name
            );
        }
        // Development servers that listen on "localhost" often have only one of the two.
        Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()])
    }

    fn is_proxy(&self, port: u16) -> Result<bool> {
        for node in self.layout.nodes()? {
            let path = proxy_record(&self.layout, &node);
            match std::fs::read_to_string(&path) {
                Ok(text) if text.lines().any(|line| line.parse() == Ok(port)) => return Ok(true),
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot read {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn fixture(name: &str) -> Layout {
        Layout::new(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures"), name).expect("a name")
    }

    fn reaches(cluster: &str, address: &str) -> bool {
        let layout = fixture(cluster);
        let destinations = Destinations::new(&layout, &layout.description().expect("readable"));
        destinations.resolve(address.parse().expect("an address")).is_ok()
    }

    #[test]
    fn only_named_ports_the_registry_and_proxies_are_open() {
        for port in [3000, 8001, 5000, 3128] {
            assert!(reaches("format-4", &format!("10.99.0.254:{port}")), "{port}");
        }
        assert!(reaches("format-4", "198.51.100.2:9222"));

        for address in ["10.99.0.254:9222", "127.0.0.1:9222", "127.0.0.53:53", "0.0.0.0:9222"] {
            assert!(!reaches("format-4", address), "{address}");
        }
    }

    #[test]
    fn a_cluster_of_an_earlier_version_reaches_only_its_registry() {
        assert!(reaches("format-3", "10.99.0.254:5000"));
        assert!(!reaches("format-3", "10.99.0.254:3000"));
    }

    #[test]
    fn ports_are_parsed_and_described() {
        let mut description = fixture("format-4").description().expect("readable");
        add_ports(&mut description.loopback_ports, &["8002/tcp".into(), "65535".into()]).expect("valid");
        assert!(describe(&description).expect("ports").ends_with(": 3000, 8000-8002, 65535"));

        for invalid in ["0", "53/udp", "9-8", "80:80", "1-65535"] {
            assert!(add_ports(&mut BTreeSet::new(), &[invalid.into()]).is_err(), "{invalid}");
        }
    }
}
