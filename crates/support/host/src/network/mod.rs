//! Node network setup: the sysctls that pod routing needs, and routes for the pod and Service CIDRs, so that a packet
//! to an unassigned address never leaves the node. CNI plugins assign pod addresses; kube-proxy translates Service
//! addresses.
//!
//! This part also owns links, packet filters and the resolver's file. It plans no rule.

pub mod arp;
pub mod forwarding;
pub mod ip_family;
pub mod iptables;
pub mod ipvs;
pub mod links;
pub(crate) mod netlink;
pub mod nft;
pub mod ping;
pub mod resolv_conf;
pub mod wireguard;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use ipnet::IpNet;
use offload::PathExt;

pub use self::forwarding::SERVICE_LINK;
use self::ip_family::IpFamily;
use self::links::{Change, LinkError};
use crate::process::{self, ProcessError};
use crate::system::tunables::{SysctlError, replace_sysctl, restore_sysctl, set_ipv6_option, sysctl};

/// The link that has those ClusterIPs instead if another plugin provides the pod network. Calico takes the node's address
/// from the newest link that has one, but skips names that start with `cni`.
pub const DNS_LINK: &str = "cni-skiff-dns";

/// Why the node's network could not be prepared.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// `modprobe` failed.
    #[error(transparent)]
    Program(#[from] ProcessError),
    /// A link, address or route was rejected.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// A sysctl could not be set.
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    /// The pod or Service CIDR is malformed.
    #[error("invalid CIDR {0:?}")]
    InvalidCidr(String),
    /// An IPv6 CIDR is configured on a kernel without IPv6.
    #[error("the cluster has IPv6 CIDRs, but IPv6 is disabled in the kernel; boot without ipv6.disable=1")]
    Ipv6Disabled,
}

/// The address ranges that a node routes locally.
#[derive(Clone, Debug)]
pub struct NodeRanges {
    /// The cluster's pod CIDRs, separated by commas. Empty if another network plugin routes them.
    pub pods: String,
    /// The Service CIDRs, separated by commas.
    pub services: String,
    /// ClusterIPs that a process on this node serves.
    pub local: Vec<IpAddr>,
}

/// Cumulative traffic statistics of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The link's name.
    pub link: String,
    /// Received.
    pub received: LinkCounters,
    /// Sent.
    pub sent: LinkCounters,
}

/// Counters for one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounters {
    /// Bytes.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
    /// Packets with errors.
    pub errors: u64,
    /// Dropped packets.
    pub dropped: u64,
}

/// Statistics of all links in the network namespace of a process, or of this thread.
pub fn link_stats(process: Option<u32>) -> std::io::Result<Vec<LinkStats>> {
    let directory = process.map_or_else(|| "thread-self".to_owned(), |pid| pid.to_string());
    Ok(parse_net_dev(&crate::files::read_lossy(format!("/proc/{directory}/net/dev"))?))
}

/// Lines such as `eth0: BYTES PACKETS ERRORS DROPPED FIFO FRAME COMPRESSED MULTICAST BYTES PACKETS ERRORS DROPPED ...`.
fn parse_net_dev(text: &str) -> Vec<LinkStats> {
    text.lines().filter_map(parse_link_stats).collect()
}

fn parse_link_stats(line: &str) -> Option<LinkStats> {
    let (name, columns) = line.split_once(':')?;
    let numbers: Vec<u64> =
        columns.split_ascii_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let (received, sent) = numbers.split_at_checked(8)?;
    Some(LinkStats {
        link: name.trim().to_owned(),
        received: link_counters(received)?,
        sent: link_counters(sent)?,
    })
}

fn link_counters(numbers: &[u64]) -> Option<LinkCounters> {
    let &[bytes, packets, errors, dropped] = numbers.first_chunk()?;
    Some(LinkCounters { bytes, packets, errors, dropped })
}

/// The bridges whose packets must pass the IP hooks, so that Services and NetworkPolicy apply between the pods of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilteredBridges {
    /// Only Skiff's own, which has an option for that.
    Own,
    /// All of the host's, because the pods may be on another plugin's.
    All,
}

const SYSTEMD_SYSCTL: &str = "/lib/systemd/systemd-sysctl";

/// The sysctl that passes the packets of all bridges through the IP hooks.
pub fn bridge_filter_sysctl(family: IpFamily) -> &'static str {
    family.select("net/bridge/bridge-nf-call-iptables", "net/bridge/bridge-nf-call-ip6tables")
}

/// Loads `br_netfilter` unless it is loaded, without an effect on any bridge.
pub async fn load_bridge_filter() -> Result<(), NetworkError> {
    if Path::new("/proc/sys/net/bridge").is_present() {
        return Ok(());
    }

    // The module starts out filtering all bridges, which puts the host's virtual machines behind its FORWARD policy.
    process::run("modprobe", &["br_netfilter"]).await?;
    for tables in ["iptables", "ip6tables", "arptables"] {
        replace_sysctl(&format!("net/bridge/bridge-nf-call-{tables}"), 0)?;
    }

    // udev runs this for a new module too, but may have been faster, and the choice of sysctl.d has to come last.
    if Path::new(SYSTEMD_SYSCTL).is_present()
        && let Err(error) = process::run(SYSTEMD_SYSCTL, &["--prefix=/net/bridge"]).await
    {
        // It fails for an invalid line about anything, and applies the others.
        tracing::warn!(%error, "failed to apply all of sysctl.d to the settings of bridges");
    }
    Ok(())
}

fn families_of(ranges: &NodeRanges) -> Result<Vec<IpFamily>, NetworkError> {
    let cidrs = [parse_cidrs(&ranges.pods)?, parse_cidrs(&ranges.services)?].concat();
    let is_used = |family: &IpFamily| cidrs.iter().any(|cidr| IpFamily::of(cidr.addr()) == *family);
    Ok(IpFamily::ALL.into_iter().filter(is_used).collect())
}

/// Like [`prepare_node_with`], for a component that does not know which plugin attaches the pods.
pub async fn prepare_node(ranges: &NodeRanges) -> Result<(), NetworkError> {
    prepare_node_with(ranges, FilteredBridges::All).await
}

/// Installs the routes, link and sysctls. Idempotent. Call it before anything else uses the network.
pub async fn prepare_node_with(ranges: &NodeRanges, bridges: FilteredBridges) -> Result<(), NetworkError> {
    load_bridge_filter().await?;

    let pods = parse_cidrs(&ranges.pods)?;
    let services = parse_cidrs(&ranges.services)?;
    let families = families_of(ranges)?;
    if families.contains(&IpFamily::V6) {
        if !Path::new("/proc/sys/net/ipv6").is_present() {
            return Err(NetworkError::Ipv6Disabled);
        }
        // Turning IPv6 off for all links takes the addresses and routes of these too.
        set_ipv6_option(SERVICE_LINK, "disable_ipv6", 0)?;
        set_ipv6_option(DNS_LINK, "disable_ipv6", 0)?;
    }

    let link = || SERVICE_LINK.to_owned();
    let mut changes: Vec<_> = pods.iter().copied().map(Change::ReplaceUnreachableRoute).collect();
    changes.extend([Change::AddBridge(link()), Change::SetUp(link()), Change::SetUp("lo".to_owned())]);
    if pods.is_empty() {
        changes.extend([Change::AddBridge(DNS_LINK.to_owned()), Change::SetUp(DNS_LINK.to_owned())]);
        changes.extend(move_addresses(&ranges.local, SERVICE_LINK, DNS_LINK));
    } else {
        changes.extend(move_addresses(&ranges.local, DNS_LINK, SERVICE_LINK));
    }
    // The routes come last: the kernel deletes a link's IPv4 routes together with its last address.
    changes.extend(services.iter().map(|net| Change::ReplaceLinkRoute(link(), *net)));
    links::apply(changes).await?;

    if families.contains(&IpFamily::V6) {
        keep_router_advertisements().await?;
    }
    for family in families {
        replace_sysctl(forwarding::sysctl_name(family), 1)?;
        if bridges == FilteredBridges::All {
            replace_sysctl(bridge_filter_sysctl(family), 1)?;
        }
    }
    Ok(())
}

/// Puts back forwarding, as after `sysctl --system`. Tries each family, and returns the first error.
pub async fn restore_sysctls(ranges: &NodeRanges) -> Result<(), NetworkError> {
    // Every pod network needs forwarding, but another one may have no use for bridges.
    let mut outcome = if ranges.pods.is_empty() { Ok(()) } else { load_bridge_filter().await };

    for family in families_of(ranges)? {
        if family == IpFamily::V6 && forwarding::is_off(family) {
            outcome = outcome.and(keep_router_advertisements().await);
        }
        outcome = outcome.and(restore_sysctl(forwarding::sysctl_name(family), 1).map_err(NetworkError::from));
    }
    outcome
}

/// Adds addresses to a link, and then removes them from the one where an earlier start may have put them.
fn move_addresses(addresses: &[IpAddr], from: &str, to: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    for &address in addresses {
        changes.push(Change::ReplaceAddress(to.to_owned(), address.into()));
        changes.push(Change::DeleteAddress(from.to_owned(), address.into()));
    }
    changes
}

/// Whether the routes and addresses of [`prepare_node`] are all there.
pub async fn is_node_prepared(ranges: &NodeRanges) -> Result<bool, NetworkError> {
    let routed = links::route_destinations(links::PROTOCOL_BOOT).await?;
    let wanted = [parse_cidrs(&ranges.pods)?, parse_cidrs(&ranges.services)?].concat();
    let has_routes = wanted.iter().all(|net| routed.contains(&net.trunc()));
    Ok(has_routes && ranges.local.iter().copied().all(links::can_bind))
}

/// With forwarding on, the kernel ignores router advertisements unless `accept_ra` is 2, and a host that has its default
/// route from them loses it. Links to pods and containers are left out: their peers must not become routers.
async fn keep_router_advertisements() -> Result<(), NetworkError> {
    for link in links::all().await?.iter().filter(|link| !links::is_internal(&link.name)) {
        let name = |setting: &str| format!("net/ipv6/conf/{}/{setting}", link.name);
        if matches!((sysctl(&name("accept_ra")), sysctl(&name("forwarding"))), (Ok(1), Ok(0))) {
            replace_sysctl(&name("accept_ra"), 2)?;
        }
    }
    Ok(())
}

/// Parses CIDRs that are separated by commas.
pub fn parse_cidrs(list: &str) -> Result<Vec<IpNet>, NetworkError> {
    let all = list.split(',').map(str::trim).filter(|text| !text.is_empty());
    all.map(|text| parse_cidr(text).ok_or_else(|| NetworkError::InvalidCidr(text.to_owned()))).collect()
}

/// Parses a CIDR and keeps its host bits. Unlike `IpNet`'s own parser it rejects leading zeros in an IPv4 address,
/// which are ambiguous, and accepts them in the prefix length, as the API does.
pub fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Moves the calling thread and its future children into a new network namespace with only loopback, which no traffic
/// can leave.
pub fn isolate() -> std::io::Result<()> {
    // SAFETY: only the network namespace is unshared; no memory or file descriptor table is affected.
    #[expect(unsafe_code, reason = "rustix marks unshare unsafe for its other flags")]
    unsafe {
        rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET)?;
    }
    Ok(())
}

/// The host's primary address, as [`links::primary_address`] chooses it: IPv4 unless the host has only IPv6, and
/// loopback if it has no address. No packet is sent.
#[must_use]
pub fn primary_address() -> IpAddr {
    let chosen = links::primary_address_of_any_family().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to list the host's addresses over netlink; using the lowest one");
        first_local_address()
    });
    chosen.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

fn first_local_address() -> Option<IpAddr> {
    let trie = offload::fs::read_to_string("/proc/net/fib_trie").ok()?;
    local_addresses(&trie).first().copied().map(IpAddr::V4)
}

/// The local addresses in `/proc/net/fib_trie`: a line with the address, then one that marks it as local.
fn local_addresses(trie: &str) -> Vec<Ipv4Addr> {
    let mut found = Vec::new();
    let mut last: Option<Ipv4Addr> = None;
    for line in trie.lines() {
        if let Some(address) = line.trim().strip_prefix("|-- ") {
            last = address.parse().ok();
        } else if line.trim() == "/32 host LOCAL"
            && let Some(address) = last
            && !address.is_loopback()
            && !found.contains(&address)
        {
            found.push(address);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_read_by_link() {
        let text = "Inter-|   Receive                                                |  Transmit\n \
                    face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed\n\
                    \x20   lo: 10 1 0 0 0 0 0 0 10 1 0 0 0 0 0 0\n  eth0:2000 20 3 4 0 0 0 0 5000 50 6 7 0 0 0 0\n";
        let found = parse_net_dev(text);
        assert_eq!(found.iter().map(|link| link.link.as_str()).collect::<Vec<_>>(), ["lo", "eth0"]);
        assert_eq!(found[1].received, LinkCounters { bytes: 2000, packets: 20, errors: 3, dropped: 4 });
        assert_eq!(found[1].sent, LinkCounters { bytes: 5000, packets: 50, errors: 6, dropped: 7 });
        assert!(!link_stats(None).expect("our own").is_empty());
    }

    #[test]
    fn own_addresses_are_found_in_the_trie() {
        let trie = "Local:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.2.0\n        /24 link UNICAST\n     |-- 10.0.2.15\n        /32 host LOCAL\n     |-- 127.0.0.1\n        /32 host LOCAL\n";
        assert_eq!(local_addresses(trie), [Ipv4Addr::new(10, 0, 2, 15)]);
    }
}
