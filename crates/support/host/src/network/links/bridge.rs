//! The bridge that pods are attached to: creating it, and repairing what other programs change.
//!
//! The ports of a deleted bridge cannot be told from other veths. So each port gets an alias while it is attached, which stays
//! with it in the kernel, whichever runtime or CNI plugin created it. The alias also names the port's owner, once that is known.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use offload::fs::File;

use super::socket::LinkDetails;
use super::{Change, LinkError, RouteSocket, in_namespace};
use crate::network::arp::MacAddress;
use crate::network::ip_family::IpFamily;
use crate::system::tunables::{restore_sysctl, set_ipv6_option};

/// How the names of pods' ports begin, with the built-in runtime and with the bridge plugin.
const PORT_PREFIX: &str = "veth";
const OWNER_PREFIX: &str = " owner=";
/// The other end of a port.
const POD_INTERFACE: &str = "eth0";
/// For a bridge that has lost its link-local address. The kernel looks for the receiver of a forwarded packet only from one.
const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1)), 64);

/// The bridge as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodBridge {
    /// Link name.
    pub name: String,
    /// The MAC address that it gets if it has to be created.
    pub mac: MacAddress,
    /// Its address in each of the node's pod CIDRs.
    pub gateways: Vec<IpNet>,
}

/// The result of [`PodBridge::repair`].
#[derive(Debug, Default)]
pub struct Repair {
    /// What was wrong.
    pub changes: Vec<Change>,
    /// Whether a pod had been attached. Until then, a runtime may be halfway through creating the bridge.
    pub was_in_use: bool,
    /// The number of pods' ports.
    pub ports: usize,
    /// The bridge's MAC address, if it existed.
    pub mac: Option<MacAddress>,
}

/// The result of [`PodBridge::adopt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodPort {
    /// The pod has its interface.
    Present,
    /// The pair was deleted, which no change on the host undoes.
    Deleted,
}

/// The sandbox behind a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortOwner {
    /// The sandbox's ID.
    pub sandbox: String,
    /// The MAC address of its interface.
    pub mac: MacAddress,
    /// The addresses that it was given.
    pub addresses: Vec<IpAddr>,
}

impl PortOwner {
    /// What follows the mark in a port's alias.
    fn to_suffix(&self) -> String {
        let addresses: String = self.addresses.iter().map(|address| format!(" {address}")).collect();
        format!("{OWNER_PREFIX}{} {}{addresses}", self.sandbox, self.mac)
    }

    fn from_alias(alias: &str) -> Option<Self> {
        let mut words = alias.split_once(OWNER_PREFIX)?.1.split(' ');
        Some(Self {
            sandbox: words.next()?.to_owned(),
            mac: MacAddress::parse(words.next()?)?,
            addresses: words.filter_map(|word| word.parse().ok()).collect(),
        })
    }
}

/// What the kernel has.
#[derive(Default)]
struct Observed {
    links: Vec<LinkDetails>,
    /// The bridge's addresses of global scope.
    addresses: Vec<IpNet>,
    has_link_local: bool,
    /// The destinations that are routed to the bridge.
    routes: Vec<IpNet>,
}

/// A locally administered MAC address that follows from the IP address, so that neighbours' caches stay right when that is reused.
pub fn mac_of(address: IpAddr) -> MacAddress {
    let [a, b, c, d] = match address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => {
            let [.., a, b, c, d] = address.octets();
            [a, b, c, d]
        }
    };
    MacAddress([0x0a, 0x58, a, b, c, d])
}

fn links_in(namespace: &File) -> Result<Vec<LinkDetails>, LinkError> {
    let entered = in_namespace(namespace, RouteSocket::open);
    entered.map_err(LinkError::during("enter a pod's network namespace"))??.links()
}

fn are_pair(port: &LinkDetails, interface: &LinkDetails) -> bool {
    interface.peer == Some(port.index) && port.peer == Some(interface.index)
}

impl PodBridge {
    /// The bridge for pod CIDRs, of which there is at least one. It has the first host address of each.
    pub fn new(name: &str, subnets: &[IpNet]) -> Self {
        let gateway_of = |subnet: &IpNet| {
            let first_host = subnet.hosts().find(|address| *address != subnet.network());
            IpNet::new_assert(first_host.unwrap_or(subnet.network()), subnet.prefix_len())
        };
        let gateways: Vec<IpNet> = subnets.iter().map(gateway_of).collect();
        Self { name: name.to_owned(), mac: mac_of(gateways[0].addr()), gateways }
    }

    /// Creates the bridge if it is missing, brings it up and assigns its addresses. Blocks.
    pub fn ensure(&self, socket: &RouteSocket) -> Result<(), LinkError> {
        let present = socket.global_addresses(&self.name)?;
        if present.is_empty() {
            self.create(socket)?;
        }

        self.enable_ipv6_if_needed(&present)?;
        socket.apply(&[vec![Change::SetUp(self.name.clone())], self.address_changes(&present)].concat())
    }

    /// Marks a link as a port of this bridge, whose pod has this MTU.
    pub fn mark_port(&self, port: &str, mtu: u32) -> Change {
        Change::SetAlias(port.to_owned(), format!("{}{mtu}", self.mark_prefix()))
    }

    /// Marks new ports, and restores the bridge and its ports. Without either, it creates nothing. Blocks.
    pub fn repair(&self, socket: &RouteSocket) -> Result<Repair, LinkError> {
        let mut observed = Observed { links: socket.links()?, ..Observed::default() };
        let mut repair = Repair { ports: self.ports(&observed.links).count(), ..Repair::default() };
        repair.was_in_use = self.ports(&observed.links).any(|port| !port.alias.is_empty());
        match self.find(&observed.links) {
            Some(bridge) => {
                repair.mac = bridge.mac;
                for address in socket.addresses(Some(bridge.index))? {
                    observed.has_link_local |= LINK_LOCAL.contains(&address.net.addr());
                    if address.global {
                        observed.addresses.push(address.net);
                    }
                }
                observed.routes = socket.destinations_of_link(bridge.index)?;
            }
            None if repair.ports == 0 => return Ok(repair),
            None => self.create(socket)?,
        }

        self.enable_ipv6_if_needed(&observed.addresses)?;
        repair.changes = self.plan_repair(&observed);
        self.filter(socket, &observed.links)?;
        socket.apply(&[self.plan_marks(&observed.links), repair.changes.clone()].concat())?;

        // A port needs no address, and must not take a pod for a router.
        for port in self.ports(&observed.links) {
            set_ipv6_option(&port.name, "disable_ipv6", 1)?;
        }
        Ok(repair)
    }

    /// Restores the bridge's own sysctls, if it exists. No notification tells of a change.
    pub fn restore_sysctls(&self) -> Result<(), LinkError> {
        let mut sysctls = vec![(format!("net/ipv6/conf/{}/accept_ra", self.name), 0)];
        if self.gateways.iter().any(|gateway| gateway.addr().is_ipv4()) {
            sysctls.push((format!("net/ipv4/conf/{}/forwarding", self.name), 1));
        }

        for (name, value) in sysctls {
            if let Err(error) = restore_sysctl(&name, value)
                && !error.is_missing()
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Marks the port of the pod with this network namespace, which may have been detached before it had a mark. Blocks.
    pub fn adopt(&self, socket: &RouteSocket, namespace: &File) -> Result<PodPort, LinkError> {
        let pod_links = links_in(namespace)?;
        let Some(interface) = pod_links.iter().find(|link| link.name == POD_INTERFACE) else {
            return Ok(PodPort::Deleted);
        };

        let is_its_port = |link: &LinkDetails| {
            are_pair(link, interface) && link.name.starts_with(PORT_PREFIX) && link.master.is_none()
        };
        if let Some(port) = socket.links()?.into_iter().find(is_its_port)
            && self.marked_mtu(&port).is_none()
        {
            socket.apply(&[self.mark_port(&port.name, port.mtu)])?;
        }
        Ok(PodPort::Present)
    }

    /// Makes the bridge pass its packets through the IP hooks, if it exists. The bridge plugin creates it without that. Blocks.
    pub fn ensure_filtered(&self, socket: &RouteSocket) -> Result<(), LinkError> {
        self.filter(socket, socket.link_named(&self.name)?.as_slice())
    }

    /// Records the owner of the port that leads into a sandbox's network namespace. A port keeps its first owner, which was
    /// recorded before any container could change that namespace. Returns the port's name and its owner, if it has a
    /// port. Blocks.
    pub fn record_owner(
        &self,
        socket: &RouteSocket,
        namespace: &File,
        sandbox: &str,
        addresses: &[IpAddr],
    ) -> Result<Option<(String, PortOwner)>, LinkError> {
        // Listing the host's links would cost each start as much as the node has pods.
        let pod_links = links_in(namespace)?;
        let mut links = Vec::from_iter(socket.link_named(&self.name)?);
        for peer in pod_links.iter().filter_map(|interface| interface.peer).filter(|peer| *peer != 0) {
            links.extend(socket.link_at(peer)?);
        }

        for port in self.ports(&links) {
            let Some(interface) = pod_links.iter().find(|interface| are_pair(port, interface)) else {
                continue;
            };
            let Some(mac) = interface.mac else { continue };
            if let Some(first) = PortOwner::from_alias(&port.alias) {
                return Ok(Some((port.name.clone(), first)));
            }

            let owner = PortOwner { sandbox: sandbox.to_owned(), mac, addresses: addresses.to_vec() };
            let mtu = self.marked_mtu(port).unwrap_or(port.mtu);
            let alias = format!("{}{mtu}{}", self.mark_prefix(), owner.to_suffix());
            socket.apply(&[Change::SetAlias(port.name.clone(), alias)])?;
            return Ok(Some((port.name.clone(), owner)));
        }
        Ok(None)
    }

    /// The recorded owners, by the names of their ports. Blocks.
    pub fn owners(&self, socket: &RouteSocket) -> Result<BTreeMap<String, PortOwner>, LinkError> {
        let mut owners = BTreeMap::new();
        for port in self.ports(&socket.links()?) {
            if let Some(owner) = PortOwner::from_alias(&port.alias) {
                owners.insert(port.name.clone(), owner);
            }
        }
        Ok(owners)
    }

    fn filter(&self, socket: &RouteSocket, links: &[LinkDetails]) -> Result<(), LinkError> {
        if self.find(links).is_some_and(|bridge| bridge.is_unfiltered_bridge) {
            socket.apply(&[Change::FilterBridge(self.name.clone())])?;
        }
        Ok(())
    }

    fn create(&self, socket: &RouteSocket) -> Result<(), LinkError> {
        let name = || self.name.clone();
        socket.apply(&[
            Change::AddBridge(name()),
            // Without an address of its own, a bridge takes the lowest of its ports', which changes under the pods.
            Change::SetMac(name(), self.mac),
            // Services and NetworkPolicy apply between the pods of one node too.
            Change::FilterBridge(name()),
        ])?;
        // A pod must not become the host's router (CVE-2020-10749).
        set_ipv6_option(&self.name, "accept_ra", 0)?;
        // Packets are not forwarded to a new neighbour while the link-local address is tentative.
        Ok(set_ipv6_option(&self.name, "accept_dad", 0)?)
    }

    fn enable_ipv6_if_needed(&self, present: &[IpNet]) -> Result<(), LinkError> {
        if self.gateways.iter().any(|gateway| gateway.addr().is_ipv6() && !present.contains(gateway)) {
            set_ipv6_option(&self.name, "disable_ipv6", 0)?;
        }
        Ok(())
    }

    fn find<'a>(&self, links: &'a [LinkDetails]) -> Option<&'a LinkDetails> {
        links.iter().find(|link| link.name == self.name)
    }

    /// Later versions read the marks of earlier ones.
    fn mark_prefix(&self) -> String {
        format!("{} mtu=", self.name)
    }

    fn marked_mtu(&self, link: &LinkDetails) -> Option<u32> {
        link.alias.strip_prefix(&self.mark_prefix())?.split(' ').next()?.parse().ok()
    }

    fn ports<'a>(&'a self, links: &'a [LinkDetails]) -> impl Iterator<Item = &'a LinkDetails> {
        let index = self.find(links).map(|bridge| bridge.index);
        links.iter().filter(move |link| {
            let is_attached = index.is_some() && link.master == index;
            link.name.starts_with(PORT_PREFIX) && (is_attached || self.marked_mtu(link).is_some())
        })
    }

    /// Another program's alias stays.
    fn plan_marks(&self, links: &[LinkDetails]) -> Vec<Change> {
        let unmarked = self.ports(links).filter(|port| port.alias.is_empty());
        unmarked.map(|port| self.mark_port(&port.name, port.mtu)).collect()
    }

    fn plan_repair(&self, Observed { links, addresses, has_link_local, routes }: &Observed) -> Vec<Change> {
        let bridge = self.find(links);
        let name = || self.name.clone();

        let mut changes = Vec::new();
        // The runtime may still be setting up a port that has no mark.
        for port in self.ports(links).filter(|port| !port.alias.is_empty()) {
            self.add_port_changes(port, bridge, &mut changes);
        }

        // The kernel keeps a bridge's MTU at the lowest of its ports', until someone sets it.
        let port_mtu = self.ports(links).map(|port| self.marked_mtu(port).unwrap_or(port.mtu)).min();
        if let (Some(bridge), Some(mtu)) = (bridge, port_mtu)
            && bridge.mtu != mtu
        {
            changes.push(Change::SetMtu(name(), mtu));
        }

        let is_up = bridge.is_some_and(|bridge| bridge.up);
        if !is_up {
            changes.push(Change::SetUp(name()));
        }
        changes.extend(self.address_changes(addresses));

        // The kernel adds a subnet's route when the bridge comes up or gets its address.
        for gateway in &self.gateways {
            if is_up && addresses.contains(gateway) && !routes.contains(&gateway.trunc()) {
                changes.push(Change::ReplaceLinkRoute(name(), gateway.trunc()));
            }
        }

        // The kernel assigns a link-local address when the bridge gets its carrier, but not again after a flush.
        let has_ipv6 = self.gateways.iter().any(|gateway| gateway.addr().is_ipv6());
        if has_ipv6 && !has_link_local && bridge.is_some_and(|bridge| bridge.is_running) {
            changes.push(Change::ReplaceSubnetAddress(name(), LINK_LOCAL));
        }
        changes
    }

    fn add_port_changes(&self, port: &LinkDetails, bridge: Option<&LinkDetails>, changes: &mut Vec<Change>) {
        let name = || port.name.clone();
        if let Some(mtu) = self.marked_mtu(port).filter(|mtu| *mtu != port.mtu) {
            changes.push(Change::SetMtu(name(), mtu));
        }

        let is_attached = bridge.is_some_and(|bridge| port.master == Some(bridge.index));
        if !is_attached {
            changes.push(Change::SetMaster(name(), Some(self.name.clone())));
        }
        if !is_attached || !port.is_open_port {
            changes.push(Change::OpenPort(name()));
        }
        if !port.up {
            changes.push(Change::SetUp(name()));
        }
    }

    fn address_changes(&self, present: &[IpNet]) -> Vec<Change> {
        let mut changes = Vec::new();
        for gateway in self.gateways.iter().filter(|gateway| !present.contains(gateway)) {
            // The node's earlier pod CIDR may belong to another node now.
            let family = IpFamily::of(gateway.addr());
            let outdated = present.iter().filter(|address| IpFamily::of(address.addr()) == family);
            changes.extend(outdated.map(|address| Change::DeleteAddress(self.name.clone(), *address)));
            changes.push(Change::ReplaceSubnetAddress(self.name.clone(), *gateway));
        }
        changes
    }
}
