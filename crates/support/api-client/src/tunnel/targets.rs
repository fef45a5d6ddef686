//! The targets that a server may reach through a tunnel: the node's kubelet, its pods and, if configured, Services.
//! Pure.
//!
//! Everything else is refused: a tunnel gives no access to the node's network or its loopback addresses. A pod need not
//! declare its ports, so while a hostNetwork pod runs, every port of the node's address is open. A target is a literal
//! address: the node resolves no names.

use std::net::{IpAddr, SocketAddr};

use api_machinery::range::Range;
use api_machinery::tunnel::is_dialable;
use offload::RwLock;

/// Why a target is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// It is not an address and a port.
    #[error("{0:?} is not an address and a port")]
    Malformed(String),
    /// It is not an allowed target.
    #[error("{0} may not be reached through the tunnel of this node")]
    Forbidden(SocketAddr),
}

/// The allowed targets of one node.
#[derive(Debug, Default)]
pub struct Targets {
    /// The kubelet's addresses.
    pub kubelet: Vec<SocketAddr>,
    /// The service CIDR, if Services may be reached.
    pub services: Option<Range>,
    pods: RwLock<Vec<Range>>,
    host_network: RwLock<Option<IpAddr>>,
}

impl Targets {
    /// The node's kubelet and, if a range is given, Services.
    pub fn new(kubelet: Vec<SocketAddr>, services: Option<Range>) -> Targets {
        Targets { kubelet, services, ..Targets::default() }
    }

    /// Sets the node's pod CIDRs.
    pub fn set_pods(&self, ranges: Vec<Range>) {
        *self.pods.write() = ranges;
    }

    /// The address of the node's hostNetwork pods from now on; `None` while it has none.
    pub fn set_host_network(&self, address: Option<IpAddr>) {
        *self.host_network.write() = address;
    }

    /// The address of a target such as `10.42.1.7:80` that may be reached.
    pub fn check(&self, target: &str) -> Result<SocketAddr, Refused> {
        let address: SocketAddr = target.parse().map_err(|_| Refused::Malformed(target.to_owned()))?;
        if self.kubelet.contains(&address) {
            return Ok(address);
        }
        if is_dialable(address.ip()) && (self.in_ranges(address.ip()) || self.on_host_network(&address)) {
            return Ok(address);
        }
        Err(Refused::Forbidden(address))
    }

    fn on_host_network(&self, address: &SocketAddr) -> bool {
        *self.host_network.read() == Some(address.ip())
    }

    fn in_ranges(&self, address: IpAddr) -> bool {
        let pods = self.pods.read();
        pods.iter().chain(&self.services).any(|block| block.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_own_targets_are_allowed() {
        let kubelet = "192.0.2.7:10250".parse().expect("an address");
        let targets = Targets::new(vec![kubelet], None);
        assert!(targets.check("10.42.1.7:80").is_err(), "no range is known yet");
        targets.set_pods(vec![
            "10.42.1.0/24".parse().expect("a range"),
            "fd00:1::/64".parse().expect("a range"),
        ]);
        for good in ["192.0.2.7:10250", "10.42.1.7:80", "10.42.1.7:10250", "[fd00:1::7]:443"] {
            assert_eq!(targets.check(good), Ok(good.parse().expect("an address")), "{good}");
        }
        for bad in [
            "192.0.2.7:22",
            "192.0.2.8:10250",
            "127.0.0.1:10250",
            "127.0.0.1:10248",
            "169.254.169.254:80",
            "0.0.0.0:10250",
            "10.42.2.7:80",
            "10.43.0.1:443",
            "[::1]:10250",
            "[::ffff:10.42.1.7]:80",
        ] {
            let address = bad.parse().expect("an address");
            assert_eq!(targets.check(bad), Err(Refused::Forbidden(address)), "{bad}");
        }
        for odd in ["", "10.42.1.7", "node:10250", "localhost:10250", "10.42.1.7:99999", "10.42.1.7:80/x"] {
            assert_eq!(targets.check(odd), Err(Refused::Malformed(odd.to_owned())), "{odd}");
        }
    }

    #[test]
    fn pods_on_the_nodes_network_are_reached_at_any_port() {
        let kubelet = "192.0.2.7:10250".parse().expect("an address");
        let targets = Targets::new(vec![kubelet], None);
        targets.set_host_network("127.0.0.1".parse().ok());
        assert!(targets.check("127.0.0.1:22").is_err(), "loopback is never a pod's address");
        targets.set_host_network("192.0.2.7".parse().ok());
        assert!(targets.check("192.0.2.7:9100").is_ok());
        for bad in ["192.0.2.8:9100", "127.0.0.1:22", "169.254.169.254:80"] {
            assert!(matches!(targets.check(bad), Err(Refused::Forbidden(_))), "{bad}");
        }
        targets.set_host_network(None);
        assert!(targets.check("192.0.2.7:9100").is_err(), "the pod has gone");
    }

    #[test]
    fn a_range_that_is_too_large_opens_nothing_of_the_nodes_own() {
        let targets = Targets::new(Vec::new(), Some("10.43.0.0/16".parse().expect("a range")));
        targets.set_pods(vec!["0.0.0.0/0".parse().expect("a range"), "::/0".parse().expect("a range")]);
        for bad in [
            "127.0.0.1:1",
            "169.254.169.254:80",
            "0.0.0.1:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
            "[::1]:1",
            "[fe80::1]:1",
        ] {
            assert!(matches!(targets.check(bad), Err(Refused::Forbidden(_))), "{bad}");
        }
        targets.set_pods(Vec::new());
        assert!(targets.check("10.43.0.1:443").is_ok(), "Services, as configured");
        assert!(targets.check("10.42.0.1:443").is_err());
    }
}
