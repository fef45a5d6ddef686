//! Egress of a cluster that belongs to root: a veth pair between the switch and this machine, with masquerading on
//! both sides. The switch's NAT allows clusters to have the same addresses as each other or as a surrounding network.
//!
//! The veth pair disappears with the switch. [`close`] removes the rest (an nftables table, IP forwarding, and a guard
//! table that records that forwarding was off), however far [`open`] got. Inbound connections to nodes are dropped, and
//! forwarding that was enabled for clusters forwards nothing else.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use host::network::links::{self, Change, PROTOCOL_BOOT, Route};
use host::process::{Identity, run};
use ipnet::IpNet;
use offload::fs::File;
use small_code::CollectBTree;

use crate::layout::{LOCK_TIMEOUT, Layout};

/// The switch's end of the veth pair.
pub const UPLINK: &str = "uplink";
/// The prefix of links and tables on this machine. It differs from the one that `skiff uninstall` removes.
const PREFIX: &str = "cluster-";
/// The suffix of the table that records that forwarding was off.
const GUARD: &str = "-guard";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
/// The number of /30 networks for uplinks.
const MAX_UPLINKS: u32 = 8192;

/// The veth pair between this machine (`host_address`) and the switch (`switch_address`).
struct Uplink {
    /// The name of the link and of its table on this machine.
    name: String,
    host_address: Ipv4Addr,
    switch_address: Ipv4Addr,
}

pub async fn open(layout: &Layout, switch: Identity) -> Result<()> {
    let name = uplink_name(layout);
    let _lock = lock_egress().await?;
    let links = links::all().await.context("cannot list network interfaces")?;
    // The link is brought up last.
    let own = links.iter().find(|link| link.name == name);
    // The link of a killed switch outlives it for a moment.
    if own.is_some_and(|link| link.up) && crate::owner::process::has_link(switch, UPLINK)? {
        return Ok(());
    }

    links::apply([Change::DeleteLink(name.clone())]).await?;
    let veth = Uplink::new(name, layout.directory_hash(), &links)?;
    veth.create_veth(switch).await.context("cannot create the switch's uplink")?;

    let tables = list_cluster_tables().await?;
    let link_names: BTreeSet<&str> = links.iter().map(|link| link.name.as_str()).collect_btree();
    let forwards = std::fs::read_to_string(FORWARDING).context("cannot read net.ipv4.ip_forward")?;
    let was_forwarding_off = forwards.trim() == "0" || tables.iter().any(|table| table.ends_with(GUARD));
    let guard = if was_forwarding_off { veth.guard_script(&link_names) } else { String::new() };

    // Passed as an argument, so that `close` finds the command if this process is killed. The listing keeps an older nft from
    // crashing on other tables; see `host::network::nft`.
    run("nft", &[&format!("{}{guard}\nlist table ip {}", veth.nat_script(), veth.name)])
        .await
        .context("cannot install the egress NAT rules")?;
    set_forward_exceptions(&veth.name, true).await?;

    set_ip_forwarding(true)?;
    links::apply([Change::SetUp(veth.name)]).await.context("cannot bring the uplink up")?;
    Ok(())
}

/// Removes whatever exists of the egress setup. Idempotent.
pub async fn close(layout: &Layout) -> Result<()> {
    let name = uplink_name(layout);
    let _lock = lock_egress().await?;

    let is_our_command = |words: &[String]| {
        let program = words.first().is_some_and(|program| program == "nft");
        program && words.iter().any(|word| word.contains(&name))
    };
    // Commands left by an `open` that was killed.
    for leftover in host::process::machines::find_processes(is_our_command).context("cannot read /proc")? {
        crate::owner::process::wait_for_exit(leftover, "an egress setup command").await?;
    }

    links::apply([Change::DeleteLink(name.clone())]).await.context("cannot delete the uplink")?;
    set_forward_exceptions(&name, false).await?;

    let tables = list_cluster_tables().await?;
    let guard = format!("{name}{GUARD}");
    let guards = tables.iter().filter(|table| table.ends_with(GUARD));
    if tables.contains(&guard) && guards.count() == 1 {
        set_ip_forwarding(false)?;
    }
    for table in [name, guard].iter().filter(|table| tables.contains(*table)) {
        host::network::nft::delete_table("ip", table).await.context("cannot remove an nftables table")?;
    }
    Ok(())
}

/// Docker and ufw make iptables drop what is forwarded, which no other table can overrule. The exceptions come last, so that an
/// administrator's own rules still apply.
async fn set_forward_exceptions(link: &str, is_open: bool) -> Result<()> {
    if host::system::access::find_program("iptables").is_none() {
        return Ok(());
    }
    let listed = match run("iptables", &["--wait", "--list-rules", "FORWARD"]).await {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(error) => {
            tracing::warn!(%error, "cannot tell whether iptables drops the cluster's egress");
            return Ok(());
        }
    };

    let is_wanted = is_open && listed.contains("-P FORWARD DROP");
    for rule in [
        format!("FORWARD -i {link} -j ACCEPT"),
        format!("FORWARD -o {link} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    ] {
        if listed.contains(&rule) != is_wanted {
            let mut arguments = vec!["--wait", if is_wanted { "--append" } else { "--delete" }];
            arguments.extend(rule.split(' '));
            run("iptables", &arguments).await.context("cannot change the iptables chain FORWARD")?;
        }
    }
    Ok(())
}

impl Uplink {
    /// Picks an unused /30 in the lower half of 169.254.0.0/16, away from clouds' metadata addresses.
    fn new(name: String, directory_hash: u64, links: &[links::Link]) -> Result<Uplink> {
        let taken: BTreeSet<u32> = links
            .iter()
            .flat_map(|link| &link.addresses)
            .map(|address| u32::from(*address) / 4)
            .collect_btree();

        let first = u32::from(Ipv4Addr::new(169, 254, 0, 0)) / 4;
        let wanted = u32::try_from(directory_hash % u64::from(MAX_UPLINKS)).unwrap_or_default();
        let free = (0..MAX_UPLINKS)
            .map(|offset| first + (wanted + offset) % MAX_UPLINKS)
            .find(|subnet| !taken.contains(subnet));
        let subnet = free.context("no free link-local address for the uplink")? * 4;

        Ok(Uplink {
            name,
            host_address: Ipv4Addr::from(subnet + 1),
            switch_address: Ipv4Addr::from(subnet + 2),
        })
    }

    /// Creates and configures the veth pair, but leaves this machine's end down.
    async fn create_veth(&self, switch: Identity) -> Result<()> {
        let Uplink { name, host_address, switch_address } = self;
        links::apply([
            Change::AddVeth { name: name.clone(), peer: UPLINK.into(), peer_pid: switch.pid.try_into()? },
            Change::ReplaceAddress(name.clone(), IpNet::new((*host_address).into(), 30)?),
        ])
        .await?;

        let address = Change::ReplaceAddress(UPLINK.into(), IpNet::new((*switch_address).into(), 30)?);
        let changes = [Change::SetUp(UPLINK.into()), address, default_route(UPLINK, *host_address)];
        Ok(links::apply_in(switch, changes).await?)
    }

    /// An nftables script that replaces the cluster's table.
    fn nat_script(&self) -> String {
        let Uplink { name, switch_address, .. } = self;
        format!(
            "table ip {name}; delete table ip {name}
             table ip {name} {{
               chain translate {{ type nat hook postrouting priority srcnat; ip saddr {switch_address} oifname != {name} masquerade fully-random; }}
               chain pass {{ type filter hook forward priority filter
                 ct state established,related accept
                 oifname {name} drop
               }}
             }}
             "
        )
    }

    /// A table that records that forwarding was off, and keeps dropping new connections from the links that existed
    /// then.
    fn guard_script(&self, links: &BTreeSet<&str>) -> String {
        let name = format!("{}{GUARD}", self.name);
        let before = links.iter().filter(|link| **link != "lo" && !link.starts_with(PREFIX));
        let before: Vec<String> = before.map(|link| format!("\"{link}\"")).collect();
        let drop = if before.is_empty() {
            String::new()
        } else {
            format!("iifname {{ {} }} drop", before.join(", "))
        };

        format!(
            "table ip {name}; delete table ip {name}
             table ip {name} {{
               chain pass {{ type filter hook forward priority filter
                 ct state established,related accept
                 ct status dnat accept
                 {drop}
               }}
             }}
             "
        )
    }
}

/// The name of the link on this machine, within the kernel's limit of 15 bytes.
fn uplink_name(layout: &Layout) -> String {
    format!("{PREFIX}{:07x}", layout.directory_hash() & 0xfff_ffff)
}

/// Serialises egress changes of all clusters, since the last to close disables forwarding.
async fn lock_egress() -> Result<File> {
    let lock = small_code::spawn_blocking(|| {
        // One lock for each network namespace, and no file to clean up.
        host::files::lock::acquire_within(File::open("/proc/self/ns/net")?, LOCK_TIMEOUT)
    });
    lock.await.context("a thread failed")?.context("cannot lock the network namespace")
}

async fn list_cluster_tables() -> Result<BTreeSet<String>> {
    let tables = host::network::nft::list_tables().await.context("cannot list nftables tables")?;
    let own = tables.into_iter().filter(|table| table.family == "ip" && table.name.starts_with(PREFIX));
    Ok(own.map(|table| table.name).collect_btree())
}

fn set_ip_forwarding(on: bool) -> Result<()> {
    std::fs::write(FORWARDING, if on { "1" } else { "0" }).context("cannot set net.ipv4.ip_forward")
}

pub fn default_route(link: &str, gateway: Ipv4Addr) -> Change {
    let route = Route { destination: IpNet::default(), gateway: gateway.into(), link: link.to_owned() };
    Change::ReplaceRoute { route, onlink: false, protocol: PROTOCOL_BOOT }
}
#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn link(name: &str, address: [u8; 4]) -> links::Link {
        links::Link { name: name.to_owned(), up: true, addresses: vec![Ipv4Addr::from(address)] }
    }

    #[test]
    fn an_uplink_gets_unused_addresses() {
        let at = |mark, links: &[links::Link]| {
            let veth = Uplink::new("cluster-1".to_owned(), mark, links).expect("there is room");
            (veth.host_address.octets(), veth.switch_address.octets())
        };
        assert_eq!(at(0, &[]), ([169, 254, 0, 1], [169, 254, 0, 2]));
        assert_eq!(at(0, &[link("a", [169, 254, 0, 2])]), ([169, 254, 0, 5], [169, 254, 0, 6]));
        let last = u64::from(MAX_UPLINKS) - 1;
        assert_eq!(at(last, &[]), ([169, 254, 127, 253], [169, 254, 127, 254]));
        assert_eq!(at(last, &[link("a", [169, 254, 127, 253])]), ([169, 254, 0, 1], [169, 254, 0, 2]));
        let all: Vec<_> = (0..MAX_UPLINKS)
            .map(|subnet| {
                link("a", Ipv4Addr::from((u32::from(Ipv4Addr::new(169, 254, 0, 0))) + subnet * 4).octets())
            })
            .collect();
        assert!(Uplink::new("cluster-1".to_owned(), 5, &all).is_err());
    }

    #[test]
    fn the_guard_covers_existing_links_except_uplinks() {
        let veth = Uplink::new("cluster-1".to_owned(), 0, &[]).expect("there is room");
        let rules = veth.guard_script(&BTreeSet::from(["lo", "eth0", "wlan0", "cluster-2"]));
        assert!(rules.contains("table ip cluster-1-guard {"), "{rules}");
        assert!(rules.contains(r#"iifname { "eth0", "wlan0" } drop"#), "{rules}");
        assert!(!veth.guard_script(&BTreeSet::from(["lo"])).contains("drop"));
    }

    #[test]
    fn uplink_names_fit_the_kernels_limit() {
        let of = |root: &str| uplink_name(&Layout::new(Path::new(root), "dev").expect("fine"));
        assert!(of("/a").len() <= 15 && of("/a").starts_with(PREFIX), "{}", of("/a"));
        assert_ne!(of("/a"), of("/b"));
    }
}
