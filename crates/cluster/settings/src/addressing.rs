//! The addresses of a node and the CIDRs of its cluster. Each flag takes one value per IP family, the primary family
//! first, and a flag that is not set is derived from the others.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::range::{Range, check_no_overlap};
use clap::Args;
use host::network::NodeRanges;
use host::network::ip_family::IpFamily;

use crate::address_choice::Candidates;
use crate::interface::Interface;

/// A default CIDR for each IP family.
struct DefaultCidrs {
    v4: &'static str,
    v6: &'static str,
}

/// The defaults are those of k3s.
const POD_CIDRS: DefaultCidrs = DefaultCidrs { v4: "10.42.0.0/16", v6: "fd00:42::/56" };
const SERVICE_CIDRS: DefaultCidrs = DefaultCidrs { v4: "10.43.0.0/16", v6: "fd00:43::/112" };
/// The CNI configuration of the last start, below the data directory. It has a default route for each family.
const CNI_CONFIG: &str = "agent/cni/net.d/10-skiff.conflist";
/// The offset of the cluster DNS address in a Service CIDR.
const DNS_OFFSET: u128 = 10;
/// Used in any Service CIDR that contains it, since existing clusters with such a CIDR have it.
const USUAL_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));

/// What a server or agent found at its start. It is global because flags are parsed again as settings are learned, and all
/// components of a process must agree on its addresses however the host's change.
pub(crate) static PINNED: OnceLock<Candidates> = OnceLock::new();

/// Flags for addresses and CIDRs. No accessor returns an empty list.
#[derive(Args, Clone, Debug, Default)]
pub struct AddressingFlags {
    /// IP addresses of the node, one per IP family; defaults to the source address of the default route
    #[arg(long, short = 'i', value_delimiter = ',')]
    node_ip: Vec<IpAddr>,
    /// Network interface for the traffic between nodes; its addresses become the default of --node-ip
    #[arg(long, value_parser = Interface::find, value_name = "INTERFACE")]
    flannel_iface: Option<Interface>,
    /// CIDRs of pod IPs, one per IP family; defaults to 10.42.0.0/16 for IPv4 and fd00:42::/56 for IPv6
    #[arg(long, value_delimiter = ',', value_parser = cidr_parser("--cluster-cidr"))]
    cluster_cidr: Vec<Range>,
    /// CIDRs of Service cluster IPs, one per IP family; defaults to 10.43.0.0/16 for IPv4 and fd00:43::/112 for IPv6
    #[arg(long, value_delimiter = ',', value_parser = cidr_parser("--service-cidr"))]
    service_cidr: Vec<Range>,
    /// IP addresses of the cluster DNS, one per IP family; defaults to 10.43.0.10 if a Service CIDR contains it, and else to that CIDR's tenth address
    #[arg(long, value_delimiter = ',')]
    cluster_dns: Vec<IpAddr>,
}

impl AddressingFlags {
    /// `--node-ip`, or the address of `--flannel-iface` or the host in each family of the cluster's CIDRs, in their order.
    pub fn node_ips(&self) -> Vec<IpAddr> {
        if !self.node_ip.is_empty() {
            return self.node_ip.clone();
        }

        let given = self.configured_cidrs();
        let pinned = PINNED.get().map(Candidates::addresses);
        if let Some(addresses) = pinned.as_ref().or(self.flannel_iface.as_ref().map(|link| &link.addresses)) {
            let of_family =
                |range: &Range| addresses.iter().find(|address| address.is_ipv4() == range.is_v4());
            let found: Vec<IpAddr> = given.iter().filter_map(of_family).copied().collect();
            let first = addresses.first().copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
            return if found.is_empty() { vec![first] } else { found };
        }

        // Errors are ignored here, since the fallback reports why addresses cannot be listed.
        let mut found = Vec::new();
        for range in given {
            if let Ok(Some(address)) = host::network::links::primary_address(family_of(range)) {
                found.push(address);
            }
        }
        if found.is_empty() { vec![host::network::primary_address()] } else { found }
    }

    /// `--node-ip`, which may be empty.
    pub fn configured_ips(&self) -> &[IpAddr] {
        &self.node_ip
    }

    pub(crate) fn configured_cidrs(&self) -> &[Range] {
        if self.service_cidr.is_empty() { &self.cluster_cidr } else { &self.service_cidr }
    }

    pub(crate) fn interface_name(&self) -> Option<&str> {
        self.flannel_iface.as_ref().map(|interface| interface.name.as_str())
    }

    /// The node's addresses, followed by those that it has had and may get back.
    pub fn known_ips(&self) -> Vec<IpAddr> {
        let mut addresses = self.node_ips();
        let Some(pinned) = PINNED.get() else { return addresses };

        for known in pinned.known_after(&addresses) {
            if !addresses.contains(&known.address) {
                addresses.push(known.address);
            }
        }
        addresses
    }

    /// Describes what `--flannel-iface` lacks at this moment. An unreadable host is reported when the flags are parsed.
    pub fn missing_on_interface(&self) -> Option<String> {
        let Interface { name, addresses } = Interface::find(self.interface_name()?).ok()?;
        if !addresses.is_empty() && self.node_ip.iter().all(|address| addresses.contains(address)) {
            return None;
        }
        Some(format!("the interface {name:?} of --flannel-iface and its address"))
    }

    /// The node's address in the family of the primary Service CIDR, and so of the `kubernetes` Service; else its first.
    /// Without a network it is the last known one.
    pub fn api_server_ip(&self) -> IpAddr {
        let addresses = self.known_ips();
        let is_v4 = self.service_cidrs()[0].is_v4();
        let of_family = addresses.iter().copied().filter(|address| address.is_ipv4() == is_v4);
        of_family.min_by_key(IpAddr::is_loopback).unwrap_or(addresses[0])
    }

    /// Refuses a server address that cannot be the endpoint of an IPv6 `kubernetes` Service.
    pub fn check_advertised(&self, address: IpAddr) -> Result<()> {
        let primary = self.service_cidrs()[0];
        ensure!(
            primary.is_v4() || address.is_ipv6(),
            "--service-cidr: the first CIDR, {primary}, is IPv6, but the server's address {address} is not; give the \
             host an IPv6 address, set --node-ip or --advertise-address, or put the IPv4 CIDRs first"
        );
        Ok(())
    }

    /// The argument that keeps an existing IPv4 cluster IPv4 on a host that has only IPv6, where a new one would be IPv6.
    pub fn kept_family(&self, data_dir: &Path) -> Option<OsString> {
        let network = offload::fs::read_to_string(data_dir.join(CNI_CONFIG)).unwrap_or_default();
        let is_derived = self.cluster_cidr.is_empty() && self.service_cidr.is_empty();
        let was_ipv4 = network.contains("\"0.0.0.0/0\"");
        if !is_derived || !was_ipv4 || self.cluster_cidrs()[0].is_v4() {
            return None;
        }
        Some(format!("--cluster-cidr={}", POD_CIDRS.v4).into())
    }

    /// What a node routes locally.
    pub fn node_ranges(&self) -> NodeRanges {
        NodeRanges {
            pods: comma_separated(&self.cluster_cidrs()),
            services: comma_separated(&self.service_cidrs()),
            local: self.cluster_dns(),
        }
    }

    /// `--cluster-cidr`, or the default for each of the cluster's IP families.
    pub fn cluster_cidrs(&self) -> Vec<Range> {
        self.cidrs_or_default(&self.cluster_cidr, POD_CIDRS)
    }

    /// `--service-cidr`, or the default for each of the cluster's IP families.
    pub fn service_cidrs(&self) -> Vec<Range> {
        self.cidrs_or_default(&self.service_cidr, SERVICE_CIDRS)
    }

    /// `--cluster-dns`, or the tenth address of each Service CIDR. A smaller CIDR gives its last usable address.
    pub fn cluster_dns(&self) -> Vec<IpAddr> {
        if !self.cluster_dns.is_empty() {
            return self.cluster_dns.clone();
        }

        self.service_cidrs().iter().filter_map(default_dns_address).collect()
    }

    fn cidrs_or_default(&self, given: &[Range], defaults: DefaultCidrs) -> Vec<Range> {
        if !given.is_empty() {
            return given.to_vec();
        }

        let texts = self.cluster_families().into_iter().map(|family| match family {
            IpFamily::V4 => defaults.v4,
            IpFamily::V6 => defaults.v6,
        });
        texts.map(|text| text.parse().expect("a valid CIDR")).collect()
    }

    /// The families of the CIDR flag that is set. Without one, a cluster is IPv4 unless its node has only IPv6.
    fn cluster_families(&self) -> Vec<IpFamily> {
        let configured = self.configured_cidrs();
        if !configured.is_empty() {
            return configured.iter().map(family_of).collect();
        }

        // A cluster keeps its family while the host has no address in it.
        if let Some(stored) = PINNED.get().and_then(|pinned| pinned.families.first()) {
            return vec![*stored];
        }

        let has_ipv4 = self.node_ips().iter().any(IpAddr::is_ipv4);
        vec![if has_ipv4 { IpFamily::V4 } else { IpFamily::V6 }]
    }

    /// Refuses two values of one family, and CIDRs that overlap each other or the node's address, which would cut it off
    /// from other nodes.
    pub fn check(&self) -> Result<()> {
        check_one_per_family("--node-ip", self.node_ip.iter().map(IpAddr::is_ipv4))?;
        check_one_per_family("--cluster-dns", self.cluster_dns.iter().map(IpAddr::is_ipv4))?;
        check_one_per_family("--cluster-cidr", self.cluster_cidr.iter().map(Range::is_v4))?;
        check_one_per_family("--service-cidr", self.service_cidr.iter().map(Range::is_v4))?;
        self.check_interface()?;

        let pods = self.cluster_cidrs();
        let services = self.service_cidrs();
        let addresses = self.node_ips();
        let families = |ranges: &[Range]| ranges.iter().map(Range::family).collect::<Vec<_>>().join(",");
        ensure!(
            families(&pods) == families(&services),
            "--cluster-cidr ({}) and --service-cidr ({}) must have the same IP families, in the same order",
            families(&pods),
            families(&services)
        );
        for address in &self.cluster_dns {
            let is_served = services.iter().any(|range| range.is_v4() == address.is_ipv4());
            ensure!(
                is_served,
                "--cluster-dns: the cluster has no Service CIDR in the IP family of {address}"
            );
        }

        for pod_cidr in &pods {
            for service_cidr in &services {
                check_no_overlap(pod_cidr, service_cidr).context("--cluster-cidr")?;
            }
        }

        for (flag, ranges) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
            for range in ranges {
                if let Some(address) = addresses.iter().find(|address| range.contains(**address)) {
                    bail!(
                        "{flag}: {range} overlaps with the node's own address {address}; choose a CIDR that is unused on this network"
                    );
                }
            }
        }
        Ok(())
    }

    /// Pod traffic goes between the nodes' addresses. With another one, it would bypass the interface, which may be a VPN.
    pub fn check_interface(&self) -> Result<()> {
        let Some(Interface { name, addresses }) = &self.flannel_iface else { return Ok(()) };
        ensure!(
            !addresses.is_empty(),
            "--flannel-iface: this host has no network interface {name:?} with an IP address"
        );

        for address in &self.node_ip {
            ensure!(
                addresses.contains(address),
                "--flannel-iface: {name} does not have the address {address} of --node-ip, which carries the pod \
                 traffic; remove --node-ip, or move that address to --node-external-ip"
            );
        }
        Ok(())
    }
}

pub(crate) fn family_of(range: &Range) -> IpFamily {
    if range.is_v4() { IpFamily::V4 } else { IpFamily::V6 }
}

pub(crate) fn comma_separated(values: &[impl ToString]) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn default_dns_address(service_cidr: &Range) -> Option<IpAddr> {
    if service_cidr.contains(USUAL_DNS) {
        return Some(USUAL_DNS);
    }

    let last_usable = service_cidr.size().saturating_sub(2);
    service_cidr.nth(DNS_OFFSET.min(last_usable))
}

fn cidr_parser(flag: &'static str) -> impl Fn(&str) -> Result<Range> + Clone + Send + Sync + 'static {
    move |text| text.trim().parse().map_err(|error| anyhow!("{flag}: {error}"))
}

fn check_one_per_family(flag: &str, is_v4: impl Iterator<Item = bool>) -> Result<()> {
    let (v4, v6): (Vec<bool>, Vec<bool>) = is_v4.partition(|is_v4| *is_v4);
    ensure!(v4.len() <= 1 && v6.len() <= 1, "{flag}: at most one value per IP family is allowed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(node_ip: &str, cluster_cidr: &[&str], service_cidr: &[&str]) -> AddressingFlags {
        let ranges =
            |texts: &[&str]| -> Vec<Range> { texts.iter().map(|text| text.parse().unwrap()).collect() };
        AddressingFlags {
            node_ip: vec![node_ip.parse().unwrap()],
            cluster_cidr: ranges(cluster_cidr),
            service_cidr: ranges(service_cidr),
            ..AddressingFlags::default()
        }
    }

    #[test]
    fn the_flannel_interface_has_the_node_addresses() {
        let addresses: Vec<IpAddr> = ["192.0.2.7", "2001:db8::7"].map(|text| text.parse().unwrap()).into();
        let flannel_iface = Some(Interface { name: "wg0".to_owned(), addresses: addresses.clone() });
        let dual_stack = flags("192.0.2.1", &["10.42.0.0/16", "fd42::/56"], &[]);
        let mut flags = AddressingFlags { flannel_iface, ..dual_stack };
        let error = flags.check().unwrap_err().to_string();
        assert!(error.contains("wg0 does not have the address 192.0.2.1"), "{error}");
        flags.node_ip.clear();
        flags.check().unwrap();
        assert_eq!(flags.node_ips(), addresses);
        flags.cluster_cidr.clear();
        assert_eq!(flags.node_ips(), addresses[..1]);
    }

    #[test]
    fn families_must_agree() {
        let both = flags("192.0.2.1", &["fd42::/56", "10.42.0.0/16"], &[]);
        both.check().unwrap();
        assert_eq!(both.node_ranges().services, "fd00:43::/112,10.43.0.0/16");
        assert!(both.check_advertised(both.api_server_ip()).is_err());
        let error =
            flags("192.0.2.1", &["10.42.0.0/16", "fd42::/56"], &["10.43.0.0/16"]).check().unwrap_err();
        assert!(error.to_string().contains("same IP families"), "{error}");
    }

    #[test]
    fn an_existing_ipv4_cluster_stays_ipv4_on_an_ipv6_host() {
        let directory = tempfile::tempdir().unwrap();
        let ipv6 = flags("fd30::2", &[], &[]);
        assert!(ipv6.kept_family(directory.path()).is_none());
        let file = directory.path().join(CNI_CONFIG);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, r#"{"routes": [{"dst": "0.0.0.0/0"}]}"#).unwrap();
        assert_eq!(ipv6.kept_family(directory.path()).unwrap(), "--cluster-cidr=10.42.0.0/16");
        assert!(flags("192.0.2.1", &[], &[]).kept_family(directory.path()).is_none());
    }

    #[test]
    fn a_missing_interface_is_awaited_and_then_refused() {
        let flannel_iface = Some(Interface::find("no-such-link").unwrap());
        let flags = AddressingFlags { flannel_iface, ..AddressingFlags::default() };
        assert!(flags.missing_on_interface().is_some());
        let error = flags.check().unwrap_err().to_string();
        assert!(error.contains("this host has no network interface \"no-such-link\""), "{error}");
    }
}
