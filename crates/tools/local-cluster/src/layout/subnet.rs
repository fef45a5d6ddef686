//! The addresses of a cluster's nodes, switch and load balancers.

use std::fmt;
use std::net::Ipv4Addr;

use anyhow::{Result, bail, ensure};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// A /24 network, by its first address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet(Ipv4Addr);

impl Default for Subnet {
    fn default() -> Self {
        Self(Ipv4Addr::new(172, 30, 0, 0))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/24", self.0)
    }
}

impl Subnet {
    /// Of a larger network, takes the first /24.
    pub fn parse(text: &str) -> Result<Self> {
        let first = match text.trim().parse::<Ipv4Net>() {
            Ok(network) if network.prefix_len() <= 24 => network.network(),
            _ => bail!("invalid subnet {text:?}: write an IPv4 network of size /24, such as 10.99.0.0/24"),
        };

        let is_special = matches!(first.octets()[0], 0 | 127 | 224..) || first.is_link_local();
        ensure!(
            !is_special,
            "invalid subnet {text:?}: these addresses are reserved; use one such as 10.99.0.0/24"
        );
        Ok(Self(first))
    }

    fn address(self, last_byte: u8) -> Ipv4Addr {
        let mut bytes = self.0.octets();
        bytes[3] = last_byte;
        bytes.into()
    }

    pub fn switch(self) -> Ipv4Addr {
        self.address(1)
    }

    pub fn node(self, index: usize) -> Ipv4Addr {
        // At most 100 nodes.
        self.address(u8::try_from(index + 2).unwrap_or(u8::MAX))
    }

    /// The pool for LoadBalancer Services, above all node addresses.
    pub fn load_balancers(self) -> String {
        format!("{}-{}", self.address(200), self.address(250))
    }

    /// Where nodes and pods reach this machine's loopback ports.
    pub fn host(self) -> Ipv4Addr {
        self.address(254)
    }

    pub fn overlaps(self, other: Ipv4Net) -> bool {
        other.contains(&self.0) || (self.0..=self.address(255)).contains(&other.network())
    }

    /// A network in the text of /proc/net/route of which this subnet would hide a part.
    pub fn find_hidden_route(self, routes: &str) -> Option<Ipv4Net> {
        let mut networks = routes.lines().filter_map(parse_route);
        // VPNs split the default route into halves.
        networks.find(|network| network.prefix_len() >= 8 && self.overlaps(*network))
    }
}

/// The destination of a line in /proc/net/route, whose addresses are hexadecimal in the machine's byte order.
fn parse_route(line: &str) -> Option<Ipv4Net> {
    let parse_address = |hex: &str| Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes()));
    let fields: Vec<&str> = line.split_whitespace().collect();
    let destination = parse_address(fields.get(1)?)?;
    let mask = parse_address(fields.get(7)?)?;
    Ipv4Net::with_netmask(destination, mask).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_into_the_subnet_is_found() {
        let routes =
            "eth0 00000000 0100000A 0003 0 0 0 00000000\ntun0 000010AC 00000000 0001 0 0 0 0000F0FF\n";
        assert_eq!(Subnet::default().find_hidden_route(routes), "172.16.0.0/12".parse().ok());
        assert_eq!(Subnet::parse("10.99.0.0/16").expect("valid").find_hidden_route(routes), None);
    }
}
