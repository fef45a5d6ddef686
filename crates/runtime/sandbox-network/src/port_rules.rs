//! A pod's hostPorts, and the nftables script for those of all pods. Pure.

use std::net::{IpAddr, SocketAddr};

use cri::messages::{PodSandboxConfig, PortMapping, Protocol};
use host::network::ip_family::IpFamily;

use crate::error::Error;
use crate::record::PodAddress;

/// The nftables table of hostPorts, in the `inet` family. It exists only while a pod has one.
pub const TABLE: &str = "skiff-hostports";
/// The packet mark that the portmap plugin uses too, so other programs leave it alone.
const MASQUERADE_MARK: &str = "0x2000";

/// A validated port mapping.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostPort {
    pub protocol: Protocol,
    /// `0.0.0.0` and `::` stand for all addresses of one family, `None` for those of both.
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
}

impl HostPort {
    /// The kubelet also lists container ports that have no hostPort.
    pub fn all_of(config: &PodSandboxConfig) -> Result<Vec<Self>, Error> {
        config.port_mappings.iter().filter(|mapping| mapping.host_port > 0).map(Self::parse).collect()
    }

    fn parse(mapping: &PortMapping) -> Result<Self, Error> {
        let host_ip: Option<IpAddr> = match mapping.host_ip.as_str() {
            "" => None,
            text => {
                Some(text.parse().map_err(|_| invalid_field("hostIP", text.to_owned(), "an IP address"))?)
            }
        };

        Ok(Self {
            protocol: Protocol::try_from(mapping.protocol)
                .map_err(|_| invalid_field("protocol", mapping.protocol.to_string(), "TCP, UDP or SCTP"))?,
            host_ip: host_ip.map(|address| address.to_canonical()),
            host_port: parse_port("hostPort", mapping.host_port)?,
            container_port: parse_port("containerPort", mapping.container_port)?,
        })
    }

    pub fn protocol_name(&self) -> &'static str {
        match self.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }

    pub fn specific_host_ip(&self) -> Option<IpAddr> {
        self.host_ip.filter(|address| !address.is_unspecified())
    }
}

fn parse_port(field: &'static str, number: i32) -> Result<u16, Error> {
    match u16::try_from(number) {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(invalid_field(field, number.to_string(), "between 1 and 65535")),
    }
}

fn invalid_field(field: &'static str, value: String, expected: &'static str) -> Error {
    Error::InvalidSandbox { field, value, expected }
}

/// A hostPort in one family.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forward {
    pub port: HostPort,
    pod: PodAddress,
}

impl Forward {
    /// As with portmap, a hostIP of a family that the pod does not have forwards nothing.
    pub fn all_of(ports: &[HostPort], addresses: &[PodAddress]) -> Vec<Self> {
        let pairs = ports.iter().flat_map(|port| addresses.iter().map(|pod| Self { port: *port, pod: *pod }));
        pairs.filter(|pair| pair.port.host_ip.is_none_or(|ip| IpFamily::of(ip) == pair.family())).collect()
    }

    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.pod.ip)
    }

    pub fn target(&self) -> SocketAddr {
        SocketAddr::new(self.pod.ip, self.port.container_port)
    }

    fn render_rules(&self) -> String {
        let family = self.family();
        let ip = family.nft();
        let destination = match self.port.specific_host_ip() {
            Some(address) => format!("{ip} daddr {address}"),
            None => format!("meta nfproto {}", family.select("ipv4", "ipv6")),
        };
        let matches = format!("{destination} {} dport {}", self.port.protocol_name(), self.port.host_port);

        // The pod's replies to localhost, to itself and to its neighbours would not be routed through the host.
        let mut sources = vec![format!("{}/{}", self.pod.ip, self.pod.prefix)];
        if family == IpFamily::V4 {
            sources.push("127.0.0.0/8".to_owned());
        }

        let mut rules = String::new();
        for source in sources {
            rules += &format!("{matches} {ip} saddr {source} meta mark set meta mark or {MASQUERADE_MARK}\n");
        }
        rules + &format!("{matches} dnat {ip} to {}\n", self.target())
    }
}

/// Replaces the table in one transaction.
pub(crate) fn render_script(forwards: &[Forward]) -> String {
    let delete = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
    if forwards.is_empty() {
        return delete;
    }

    let rules: String = forwards.iter().map(Forward::render_rules).collect();
    // `martians` makes `route_localnet` safe (CVE-2020-8558). It runs before NAT gives replies their loopback address.
    // NAT comes just after kube-proxy's, so that a Service wins. IPv6 cannot route from ::1, and clients should learn so at once.
    format!(
        "{delete}table inet {TABLE} {{
            chain martians {{
                type filter hook prerouting priority -300;
                iif != \"lo\" ip daddr 127.0.0.0/8 drop
                iif != \"lo\" ip saddr 127.0.0.0/8 drop
            }}
            chain ports {{
                ip6 daddr ::1 return
                {rules}
            }}
            chain prerouting {{
                type nat hook prerouting priority -99;
                fib daddr type local jump ports
            }}
            chain output {{
                type nat hook output priority -99;
                fib daddr type local jump ports
            }}
            chain postrouting {{
                type nat hook postrouting priority 100;
                ct status dnat meta mark and {MASQUERADE_MARK} != 0 masquerade
            }}
        }}\n"
    )
}
