//! The names of addresses, for PTR queries.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{ServiceObjects, Zone, cluster_ips, endpoint_hostname, ready_addresses};

/// The names of each ready endpoint's address or cluster IP.
pub(super) type Index = BTreeMap<IpAddr, Vec<String>>;

struct NamedService<'a> {
    namespace: &'a str,
    name: &'a str,
    objects: &'a ServiceObjects,
}

impl Zone {
    /// The address that a name below `in-addr.arpa` or `ip6.arpa` stands for.
    pub fn reversed_address(name: &str) -> Option<IpAddr> {
        if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
            let reversed: Ipv4Addr = octets.parse().ok()?;
            return Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()).into());
        }

        let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
        let is_digit = |digit: &&str| digit.len() == 1 && digit.bytes().all(|byte| byte.is_ascii_hexdigit());
        if digits.len() != 32 || !digits.iter().all(is_digit) {
            return None;
        }
        Some(Ipv6Addr::from_bits(u128::from_str_radix(&digits.concat(), 16).ok()?).into())
    }

    /// The nodes that have an address.
    pub fn nodes_with_address(&self, address: IpAddr) -> Vec<String> {
        let owners = self.nodes.iter().filter(|(_, addresses)| addresses.contains(&address));
        owners.map(|(name, _)| name.clone()).collect()
    }

    /// The Service that has a cluster IP, or else the name of the address under every Service that it is an endpoint of.
    pub fn hosts_with_address(&self, address: IpAddr) -> &[String] {
        let index = self.reverse_index.get_or_init(|| self.build_reverse_index());
        index.get(&address).map_or(&[], Vec::as_slice)
    }

    pub(super) fn service_with_address(&self, address: IpAddr) -> Option<String> {
        let service =
            self.all_services().find(|service| service.objects.cluster_ips().any(|own| own == address))?;
        Some(self.service_host(service.namespace, service.name))
    }

    fn all_services(&self) -> impl Iterator<Item = NamedService<'_>> {
        self.services.iter().flat_map(|(namespace, services)| {
            services.iter().map(move |(name, objects)| NamedService { namespace, name, objects })
        })
    }

    fn build_reverse_index(&self) -> Index {
        let mut index = Index::new();
        // Resolvers take the first name. Kerberos, Hadoop and the like need that to be the pod's own hostname.
        for wants_hostname in [true, false] {
            for NamedService { namespace, name, objects } in self.all_services() {
                let service_host = self.service_host(namespace, name);
                for (endpoint, text) in objects.slices.iter().flat_map(|slice| ready_addresses(slice)) {
                    if endpoint.hostname.is_some() != wants_hostname {
                        continue;
                    }
                    let Ok(address) = text.parse() else { continue };

                    let host = format!("{}.{service_host}", endpoint_hostname(endpoint, text));
                    let hosts = index.entry(address).or_default();
                    if !hosts.contains(&host) {
                        hosts.push(host);
                    }
                }
            }
        }

        for NamedService { namespace, name, objects } in self.all_services() {
            for address in objects.cluster_ips() {
                index.insert(address, vec![self.service_host(namespace, name)]);
            }
        }
        index
    }
}

impl ServiceObjects {
    fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.service.iter().flat_map(|service| &service.spec).flat_map(cluster_ips)
    }
}
