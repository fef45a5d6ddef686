//! IP forwarding, which pods need and which is a setting of the whole host.
//!
//! If Skiff turns it on, the networks that the host is on must stay apart. A program that needs forwarding later finds it on and
//! gives no sign, but it brings a link of its own. So Skiff records which links existed, in the alias of [`SERVICE_LINK`]: like the
//! sysctl, that belongs to the network namespace, outlasts the agent and a flushed firewall, and ends with a reboot.

use std::collections::{BTreeMap, BTreeSet};

use crate::network::ip_family::IpFamily;
use crate::network::links::{self, Change, LinkDetails, LinkError, RouteSocket};
use crate::system::tunables::{replace_sysctl, sysctl};

/// The link for the Service CIDR and for ClusterIPs that the node serves itself. It is a bridge without ports, since
/// not every kernel has dummy links.
pub const SERVICE_LINK: &str = "skiff-services";

/// Later versions read the records of earlier ones.
const RECORD_PREFIX: &str = "forwarding was off:";
/// The name of the record's entry for [`ForwardingRecord::exceptions`].
const EXCEPTIONS: &str = "except";
/// More may not fit into an alias. A host with that many is a router.
const MAX_EXCEPTIONS: usize = 16;

/// For each family in which Skiff turned forwarding on, the links between which the host did not forward.
pub type SeparateLinks = BTreeMap<IpFamily, Separation>;

/// The names of those links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Separation {
    /// What arrived on these was not forwarded. A link's own sysctl decides that, and nothing about what leaves by it.
    pub sources: BTreeSet<String>,
    /// These, and the links that forwarded all the same.
    pub destinations: BTreeSet<String>,
}

/// The sysctl, by its path below `/proc/sys`.
pub fn sysctl_name(family: IpFamily) -> &'static str {
    family.select("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")
}

/// Whether the host is known not to forward.
pub fn is_off(family: IpFamily) -> bool {
    sysctl(sysctl_name(family)).is_ok_and(|value| value == 0)
}

/// IPv4 can be forwarded from single links while it is off for the host. A change of the host's sysctl overwrites theirs.
fn link_sysctl_name(link: &LinkDetails) -> String {
    format!("net/ipv4/conf/{}/forwarding", link.name)
}

/// What the host forwarded before Skiff.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingRecord {
    /// For each family in which forwarding was off, the index of the newest link at that time.
    newest: BTreeMap<IpFamily, u32>,
    /// The indexes of the links that forwarded IPv4 all the same.
    exceptions: BTreeSet<u32>,
}

impl ForwardingRecord {
    /// Adds what the kernel has recorded, and those of `families` in which forwarding is off, and stores the result. Call it
    /// before turning forwarding on. Blocks briefly.
    pub fn update(&mut self, families: &[IpFamily]) -> Result<SeparateLinks, LinkError> {
        let socket = RouteSocket::open()?;
        let links = socket.links()?;
        let stored = Self::read(&links);
        self.newest.extend(&stored.newest);
        self.exceptions.extend(&stored.exceptions);

        for &family in families {
            if is_off(family) && !self.newest.contains_key(&family) {
                self.add(family, &links);
            }
        }

        if *self != stored {
            let link = || SERVICE_LINK.to_owned();
            socket.apply(&[Change::AddBridge(link()), Change::SetAlias(link(), self.to_alias())])?;
        }

        let mut separate = SeparateLinks::new();
        for (&family, &newest) in &self.newest {
            let names = separate.entry(family).or_default();
            for link in routed_links(&links).filter(|link| !may_need_forwarding(link, newest)) {
                names.destinations.insert(link.name.clone());
                if !self.is_exception(family, link) {
                    names.sources.insert(link.name.clone());
                }
            }
        }
        Ok(separate)
    }

    fn add(&mut self, family: IpFamily, links: &[LinkDetails]) {
        if family == IpFamily::V4 {
            let forwards =
                |link: &&LinkDetails| sysctl(&link_sysctl_name(link)).is_ok_and(|value| value != 0);
            let exceptions: BTreeSet<u32> =
                routed_links(links).filter(forwards).map(|link| link.index).collect();
            if exceptions.len() > MAX_EXCEPTIONS {
                return;
            }
            self.exceptions = exceptions;
        }
        self.newest.insert(family, links.iter().map(|link| link.index).max().unwrap_or_default());
    }

    fn is_exception(&self, family: IpFamily, link: &LinkDetails) -> bool {
        family == IpFamily::V4 && self.exceptions.contains(&link.index)
    }

    fn read(links: &[LinkDetails]) -> Self {
        let link = links.iter().find(|link| link.name == SERVICE_LINK);
        link.map(|link| Self::from_alias(&link.alias)).unwrap_or_default()
    }

    fn from_alias(alias: &str) -> Self {
        let mut record = Self::default();
        for word in alias.strip_prefix(RECORD_PREFIX).unwrap_or_default().split(' ') {
            let Some((name, value)) = word.split_once('=') else { continue };
            if name == EXCEPTIONS {
                record.exceptions = value.split(',').filter_map(|index| index.parse().ok()).collect();
            } else if let Some(family) = IpFamily::ALL.into_iter().find(|family| family.name() == name)
                && let Ok(index) = value.parse()
            {
                record.newest.insert(family, index);
            }
        }
        record
    }

    fn to_alias(&self) -> String {
        let mut entries: String =
            self.newest.iter().map(|(family, index)| format!(" {family}={index}")).collect();
        if !self.exceptions.is_empty() {
            let indexes: Vec<String> = self.exceptions.iter().map(u32::to_string).collect();
            entries += &format!(" {EXCEPTIONS}={}", indexes.join(","));
        }
        format!("{RECORD_PREFIX}{entries}")
    }
}

/// The links of others that packets can be routed through. The ports of a bridge or bond are represented by that.
fn routed_links(links: &[LinkDetails]) -> impl Iterator<Item = &LinkDetails> {
    let is_own = |name: &str| name.starts_with("skiff-") || name.starts_with("cni-skiff-");
    links.iter().filter(move |link| link.master.is_none() && link.name != "lo" && !is_own(&link.name))
}

/// Whether a link appeared after forwarding was turned on, or leads to containers or virtual machines.
fn may_need_forwarding(link: &LinkDetails, newest: u32) -> bool {
    // Docker names a bridge by 12 digits of its network's ID. Others, such as `br-lan`, are the host's own.
    let is_for_guests = match link.name.strip_prefix("br-") {
        Some(id) => id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit()),
        None => links::is_internal(&link.name),
    };
    link.index > newest || is_for_guests
}

/// Turns forwarding off where Skiff turned it on, unless another program may have come to rely on it. Call it before
/// [`SERVICE_LINK`] and the packet rules are removed. Blocks briefly.
pub fn release() -> Result<(), LinkError> {
    let links = RouteSocket::open()?.links()?;
    let record = ForwardingRecord::read(&links);
    for (&family, &newest) in &record.newest {
        if let Some(link) = routed_links(&links).find(|link| may_need_forwarding(link, newest)) {
            tracing::warn!(
                "{family} forwarding stays on, since the link {} may need it. To turn it off: sysctl -w {}=0",
                link.name,
                sysctl_name(family).replace('/', ".")
            );
            continue;
        }

        replace_sysctl(sysctl_name(family), 0)?;
        for link in links.iter().filter(|link| record.is_exception(family, link)) {
            replace_sysctl(&link_sysctl_name(link), 1)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_its_format() {
        let alias = "forwarding was off: IPv4=3 IPv6=12 except=2,3";
        let newest = BTreeMap::from([(IpFamily::V4, 3), (IpFamily::V6, 12)]);
        let record = ForwardingRecord { newest, exceptions: [2, 3].into() };

        assert_eq!(ForwardingRecord::from_alias(alias), record);
        assert_eq!(record.to_alias(), alias);
        assert_eq!(ForwardingRecord::from_alias("IPv4=3"), ForwardingRecord::default());
    }

    #[test]
    fn only_the_links_that_did_not_forward_stay_apart() {
        crate::network::isolate().expect("this test needs root, to create a network namespace");
        let set = |name: &str, value| replace_sysctl(name, value).expect("a sysctl");
        let (host, routed) = (sysctl_name(IpFamily::V4), "net/ipv4/conf/routed/forwarding");
        let socket = RouteSocket::open().expect("a socket");
        let docker = "br-0123456789ab";
        let bridges = ["eth0", "br-lan", "routed", docker].map(|name| Change::AddBridge(name.to_owned()));
        socket.apply(&bridges).expect("links");
        set(host, 0);
        set(routed, 1);

        // The second start finds forwarding on.
        for _ in 0..2 {
            let separate = ForwardingRecord::default().update(&[IpFamily::V4]).expect("recorded");
            let Separation { sources: names, destinations } = &separate[&IpFamily::V4];
            assert!(destinations.contains("routed") && !destinations.contains(docker), "{destinations:?}");
            assert!(names.contains("eth0") && names.contains("br-lan"), "{names:?}");
            assert!(!names.contains("routed") && !names.contains(docker), "{names:?}");
            set(host, 1);
        }

        socket.apply(&[Change::DeleteLink(docker.to_owned())]).expect("deleted");
        release().expect("released");
        assert_eq!([host, routed].map(|name| sysctl(name).expect("a sysctl")), [0, 1]);
    }
}
