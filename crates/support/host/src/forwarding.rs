//! IP forwarding, which pods need and which is a setting of the whole host.
//!
//! If Skiff turns it on, the networks that the host is on must stay apart. A program that needs forwarding later finds it on and
//! gives no sign, but it brings a link of its own. So Skiff records which links existed, in the alias of [`SERVICE_LINK`]: like the
//! sysctl, that belongs to the network namespace, outlasts the agent and a flushed firewall, and ends with a reboot.

use std::collections::{BTreeMap, BTreeSet};

use crate::ip_family::IpFamily;
use crate::links::{self, Change, LinkDetails, LinkError, RouteSocket};
use crate::tunables::{replace_sysctl, sysctl};

/// The link for the Service CIDR and for ClusterIPs that the node serves itself. It is a bridge without ports, since
/// not every kernel has dummy links.
pub const SERVICE_LINK: &str = "skiff-services";

/// Later versions read the records of earlier ones.
const RECORD_PREFIX: &str = "forwarding was off:";

/// For each family in which Skiff turned forwarding on, the names of the links between which the host did not forward.
pub type SeparateLinks = BTreeMap<IpFamily, BTreeSet<String>>;

/// The sysctl, by its path below `/proc/sys`.
pub fn sysctl_name(family: IpFamily) -> &'static str {
    family.select("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")
}

/// Whether the host is known not to forward.
pub fn is_off(family: IpFamily) -> bool {
    sysctl(sysctl_name(family)).is_ok_and(|value| value == 0)
}

/// For each family in which forwarding was off, the index of the newest link at that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingRecord(BTreeMap<IpFamily, u32>);

impl ForwardingRecord {
    /// Adds what the kernel has recorded, and those of `families` in which forwarding is off, and stores the result. Call it
    /// before turning forwarding on. Blocks briefly.
    pub fn update(&mut self, families: &[IpFamily]) -> Result<SeparateLinks, LinkError> {
        let socket = RouteSocket::open()?;
        let links = socket.links()?;
        let stored = Self::read(&links);
        self.0.extend(&stored.0);

        let newest = links.iter().map(|link| link.index).max().unwrap_or_default();
        for &family in families.iter().filter(|family| is_off(**family)) {
            self.0.entry(family).or_insert(newest);
        }

        if *self != stored {
            let link = || SERVICE_LINK.to_owned();
            socket.apply(&[Change::AddBridge(link()), Change::SetAlias(link(), self.to_alias())])?;
        }

        let mut separate = SeparateLinks::new();
        for (&family, &newest) in &self.0 {
            let names = separate.entry(family).or_default();
            for link in routed_links(&links).filter(|link| !may_need_forwarding(link, newest)) {
                names.insert(link.name.clone());
            }
        }
        Ok(separate)
    }

    fn read(links: &[LinkDetails]) -> Self {
        let link = links.iter().find(|link| link.name == SERVICE_LINK);
        link.map(|link| Self::from_alias(&link.alias)).unwrap_or_default()
    }

    fn from_alias(alias: &str) -> Self {
        let mut record = Self::default();
        for word in alias.strip_prefix(RECORD_PREFIX).unwrap_or_default().split(' ') {
            if let Some((name, index)) = word.split_once('=')
                && let Some(family) = IpFamily::ALL.into_iter().find(|family| family.name() == name)
                && let Ok(index) = index.parse()
            {
                record.0.insert(family, index);
            }
        }
        record
    }

    fn to_alias(&self) -> String {
        let entries: String = self.0.iter().map(|(family, index)| format!(" {family}={index}")).collect();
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
    link.index > newest || links::is_internal(&link.name)
}

/// Turns forwarding off where Skiff turned it on, unless another program may have come to rely on it. Call it before
/// [`SERVICE_LINK`] and the packet rules are removed. Blocks briefly.
pub fn release() -> Result<(), LinkError> {
    let links = RouteSocket::open()?.links()?;
    for (family, newest) in ForwardingRecord::read(&links).0 {
        match routed_links(&links).find(|link| may_need_forwarding(link, newest)) {
            Some(link) => tracing::warn!(
                "{family} forwarding stays on, since the link {} may need it. To turn it off: sysctl -w {}=0",
                link.name,
                sysctl_name(family).replace('/', ".")
            ),
            None => _ = replace_sysctl(sysctl_name(family), 0)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_its_format() {
        let alias = "forwarding was off: IPv4=3 IPv6=12";
        let record = ForwardingRecord(BTreeMap::from([(IpFamily::V4, 3), (IpFamily::V6, 12)]));

        assert_eq!(ForwardingRecord::from_alias(alias), record);
        assert_eq!(record.to_alias(), alias);
        assert_eq!(ForwardingRecord::from_alias("IPv4=3"), ForwardingRecord::default());
    }
}
