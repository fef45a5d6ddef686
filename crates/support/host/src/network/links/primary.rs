//! Chooses the address that a node has by default. No packet is sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use small_code::StableSort;

use super::{LinkError, RouteSocket};
use crate::network::ip_family::IpFamily;

/// Name prefixes of links whose addresses are never the node's: they hold pod gateways and Service addresses.
const CLUSTER_LINKS: [&str; 12] = [
    "skiff-pods",
    "skiff-services",
    "skiff-vxlan",
    "skiff-wg",
    "skiff-ipvs",
    "kube-",
    "cni",
    "flannel",
    "cilium_",
    "vxlan.calico",
    "tunl0",
    "nodelocaldns",
];
/// Name prefixes of links to local containers and virtual machines, which other hosts usually cannot reach.
const GUEST_LINKS: [&str; 10] =
    ["docker", "br-", "virbr", "lxc", "lxdbr", "incusbr", "podman", "veth", "cali", "skiff"];

fn has_prefix(link: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| link.starts_with(prefix))
}

/// Whether a link's name marks it as leading to pods, containers or virtual machines on this host.
pub(crate) fn is_internal(link: &str) -> bool {
    has_prefix(link, &CLUSTER_LINKS) || has_prefix(link, &GUEST_LINKS)
}

#[derive(Clone, Debug)]
struct Candidate {
    address: IpAddr,
    link: String,
    up: bool,
    /// Not an IPv6 privacy address, nor a deprecated or duplicate one.
    stable: bool,
    /// Nothing can bind to it yet.
    tentative: bool,
}

/// Who can probably reach an address of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// It is on the link of the default route.
    Routed,
    /// It is on another link to other hosts.
    Link,
    /// It is on a container bridge or a link that is down, or the host gave it to itself for lack of a DHCP lease.
    Host,
}

/// An address that a node could have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    /// The address.
    pub address: IpAddr,
    /// The name of its link.
    pub link: String,
    /// Who can reach it.
    pub reach: Reach,
}

/// All usable addresses. Those of one family are in the order in which [`primary_address`] prefers them.
pub fn host_addresses() -> Result<Vec<HostAddress>, LinkError> {
    let mut all = candidates()?;
    all.retain(|candidate| !candidate.tentative);

    let mut addresses = Vec::new();
    for family in IpFamily::ALL {
        let source = default_source(family);
        let routed = routed_link(&all, source);
        for candidate in rank(&all, family, source) {
            let reach = match candidate.address {
                IpAddr::V4(address) if address.is_link_local() => Reach::Host,
                _ if Some(&candidate.link) == routed => Reach::Routed,
                _ if candidate.up && !is_internal(&candidate.link) => Reach::Link,
                _ => Reach::Host,
            };
            addresses.push(HostAddress { address: candidate.address, link: candidate.link.clone(), reach });
        }
    }
    Ok(addresses)
}

/// The host's address in one family: the source of the default route, else the lowest address of a link that leads to
/// other hosts, else that of a container bridge. Never one of the pod network or of a Service.
pub fn primary_address(family: IpFamily) -> Result<Option<IpAddr>, LinkError> {
    Ok(choose(&candidates()?, family, default_source(family)).map(|chosen| chosen.address))
}

/// The host's IPv4 address, unless only its IPv6 address can lead to other hosts.
pub(crate) fn primary_address_of_any_family() -> Result<Option<IpAddr>, LinkError> {
    let all = candidates()?;

    let mut host_only = None;
    for family in IpFamily::ALL {
        let source = default_source(family);
        let Some(chosen) = choose(&all, family, source) else { continue };
        if !is_internal(&chosen.link) || source == Some(chosen.address) {
            return Ok(Some(chosen.address));
        }
        host_only.get_or_insert(chosen.address);
    }
    Ok(host_only)
}

fn choose(all: &[Candidate], family: IpFamily, source: Option<IpAddr>) -> Option<&Candidate> {
    rank(all, family, source).first().copied()
}

fn routed_link(all: &[Candidate], source: Option<IpAddr>) -> Option<&String> {
    all.iter().find(|candidate| Some(candidate.address) == source).map(|candidate| &candidate.link)
}

fn rank(all: &[Candidate], family: IpFamily, source: Option<IpAddr>) -> Vec<&Candidate> {
    let routed = routed_link(all, source);
    let usable = all.iter().filter(|candidate| !has_prefix(&candidate.link, &CLUSTER_LINKS));
    let mut ranked: Vec<_> = usable.filter(|candidate| IpFamily::of(candidate.address) == family).collect();

    ranked.stable_sort_by_key(|candidate| {
        let elsewhere = Some(&candidate.link) != routed;
        // The preferences, strongest first; `false` wins.
        (
            elsewhere,
            !candidate.up,
            is_internal(&candidate.link),
            !candidate.stable,
            Some(candidate.address) != source,
            candidate.address,
        )
    });
    ranked
}

fn candidates() -> Result<Vec<Candidate>, LinkError> {
    let socket = RouteSocket::open()?;
    let mut all = Vec::new();
    // Link by link: a dump of all addresses may never be consistent while kube-proxy adds thousands for IPVS.
    for link in socket.links()?.iter().filter(|link| !has_prefix(&link.name, &CLUSTER_LINKS)) {
        for own in socket.addresses(Some(link.index))? {
            let address = own.net.addr();
            if !address.is_loopback() && (own.global || address.is_ipv4()) {
                all.push(Candidate {
                    address,
                    link: link.name.clone(),
                    up: link.up,
                    stable: own.stable,
                    tentative: own.tentative,
                });
            }
        }
    }
    Ok(all)
}

/// Connecting a datagram socket only looks up the route. It fails if there is none.
fn default_source(family: IpFamily) -> Option<IpAddr> {
    let (any, remote): (IpAddr, IpAddr) = match family {
        IpFamily::V4 => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()),
        IpFamily::V6 => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()),
    };

    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entries are `LINK ADDRESS [down] [temporary]`.
    fn chosen(entries: &[&str], family: IpFamily, source: Option<&str>) -> Option<String> {
        let candidate = |entry: &&str| {
            let words: Vec<&str> = entry.split(' ').collect();
            let up = !words.contains(&"down");
            let stable = !words.contains(&"temporary");
            Candidate {
                link: words[0].to_owned(),
                address: words[1].parse().unwrap(),
                up,
                stable,
                tentative: false,
            }
        };
        let all: Vec<_> = entries.iter().map(candidate).collect();
        choose(&all, family, source.map(|source| source.parse().unwrap()))
            .map(|candidate| candidate.address.to_string())
    }

    #[test]
    fn without_a_default_route_a_link_to_other_hosts_is_chosen() {
        let own = ["skiff-pods 10.42.0.1", "skiff-vxlan 10.42.0.0", "skiff-services 10.43.0.10"];
        let others = ["docker0 172.17.0.1", "eth1 192.168.0.9 down", "eth0 192.168.1.5", "eth0 fd00::5"];
        let all = [&own[..], &others].concat();
        for source in [None, Some("10.43.0.10")] {
            assert_eq!(chosen(&all, IpFamily::V4, source).as_deref(), Some("192.168.1.5"));
            assert_eq!(chosen(&all[..4], IpFamily::V4, source).as_deref(), Some("172.17.0.1"));
            assert_eq!(chosen(&own, IpFamily::V4, source), None);
        }
        assert_eq!(chosen(&all, IpFamily::V6, None).as_deref(), Some("fd00::5"));
    }

    #[test]
    fn the_source_of_the_default_route_wins_unless_it_is_temporary() {
        let all = ["eth0 10.0.0.1", "br-lan 192.168.1.4", "br-lan 192.168.1.5"];
        assert_eq!(chosen(&all, IpFamily::V4, Some("192.168.1.5")).as_deref(), Some("192.168.1.5"));
        let all = ["eth0 2001:db8::1", "eth1 2001:db8:1::2 temporary", "eth1 2001:db8:1::9"];
        assert_eq!(chosen(&all, IpFamily::V6, Some("2001:db8:1::2")).as_deref(), Some("2001:db8:1::9"));
    }
}
