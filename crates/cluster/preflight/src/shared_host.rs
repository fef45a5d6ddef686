//! What a node's host-wide settings would do to the machine's other uses. A setting that already has Skiff's value is
//! somebody's choice, or was reported at an earlier start.

use std::collections::BTreeSet;
use std::path::Path;

use host::ip_family::IpFamily;
use host::links::Reach;
use host::network::node_sysctls;
use host::tunables::sysctl;

use crate::finding::{Finding, or_passed};
use crate::setup::{Node, Runtime};

/// The state of the machine in one IP family.
#[derive(Debug, Default)]
struct Machine {
    forwards: bool,
    filters_bridges: bool,
    /// The bridges that join at least two links, and are not a pod network's.
    bridges: BTreeSet<String>,
    /// The links that lead to other hosts.
    uplinks: BTreeSet<String>,
}

pub fn check(node: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    for family in IpFamily::ALL {
        let is_v4 = family == IpFamily::V4;
        let mut ranges = node.pod_cidrs.iter().chain(&node.service_cidrs).peekable();
        let is_used = if ranges.peek().is_none() { is_v4 } else { ranges.any(|cidr| cidr.is_v4() == is_v4) };
        if !is_used {
            continue;
        }

        match read_machine(family) {
            Ok(machine) => findings.extend(find_effects(&machine, family)),
            Err(error) => findings.push(Finding::unknown(format!("cannot list the links: {error}"))),
        }
    }

    let enforce = offload::fs::read_to_string("/sys/fs/selinux/enforce");
    if enforce.is_ok_and(|mode| mode.trim() == "1") {
        findings.extend(find_unconfined_pods(&node.runtime));
    }
    or_passed(findings, "the node's settings are not known to affect other programs or networks")
}

fn read_machine(family: IpFamily) -> anyhow::Result<Machine> {
    // The second is absent until br_netfilter is loaded.
    let [forwards, filters_bridges] = node_sysctls(family).map(|name| matches!(sysctl(name), Ok(1)));

    let mut uplinks = BTreeSet::new();
    for one in host::links::host_addresses()? {
        if IpFamily::of(one.address) == family && one.reach != Reach::Host {
            uplinks.insert(one.link);
        }
    }
    Ok(Machine { forwards, filters_bridges, bridges: read_bridges(Path::new("/sys/class/net"))?, uplinks })
}

fn read_bridges(links: &Path) -> std::io::Result<BTreeSet<String>> {
    let mut bridges = BTreeSet::new();
    for link in offload::fs::read_dir(links)? {
        let link = link?;
        let name = link.file_name().to_string_lossy().into_owned();
        // Only a bridge has this directory.
        let ports = offload::fs::read_dir(link.path().join("brif")).map_or(0, Iterator::count);
        if ports >= 2 && !name.starts_with("skiff") && !name.starts_with("cni") {
            bridges.insert(name);
        }
    }
    Ok(bridges)
}

fn find_effects(machine: &Machine, family: IpFamily) -> Vec<Finding> {
    let [forwarding, bridge_filter] = node_sysctls(family).map(|name| name.replace('/', "."));
    let iptables = family.select("iptables", "ip6tables");
    let list = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");

    let mut findings = Vec::new();
    if !machine.filters_bridges
        && let Some(first) = machine.bridges.first()
    {
        findings.push(Finding::warning(
            format!(
                "a node sets {bridge_filter} to 1, so the host's forwarding and NAT rules will apply to the guests \
                 on {}",
                list(&machine.bridges)
            ),
            format!("If a firewall drops forwarded packets, admit theirs: {iptables} -I FORWARD -i {first} -o {first} -j ACCEPT"),
        ));
    }

    let mut uplinks = machine.uplinks.iter();
    if !machine.forwards
        && let Some((first, second)) = uplinks.next().zip(uplinks.next())
    {
        findings.push(Finding::warning(
            format!(
                "a node sets {forwarding} to 1, so this machine will route between the networks on {}",
                list(&machine.uplinks)
            ),
            format!("If they must stay apart, drop each direction: {iptables} -I FORWARD -i {first} -o {second} -j DROP"),
        ));
    }
    findings
}

/// For a host on which SELinux is enforcing. Another runtime has a configuration of its own.
fn find_unconfined_pods(runtime: &Runtime) -> Option<Finding> {
    match runtime {
        Runtime::Builtin { .. } => Some(Finding::warning(
            "SELinux is enforcing, but all pods are unconfined: the built-in runtime applies no labels",
            "To confine pods, use --container-runtime containerd and give them seLinuxOptions",
        )),
        Runtime::Containerd => Some(Finding::warning(
            "SELinux is enforcing, but pods without seLinuxOptions are unconfined",
            "To confine a pod, install container-selinux and give it the type container_t",
        )),
        Runtime::External(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(machine: &Machine) -> Vec<String> {
        find_effects(machine, IpFamily::V4).into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn only_a_setting_that_will_change_and_has_a_neighbour_is_reported() {
        let names = |all: &[&str]| all.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(messages(&Machine { uplinks: names(&["eth0"]), ..Machine::default() }), [""; 0]);

        let shared =
            Machine { bridges: names(&["vmbr0"]), uplinks: names(&["eth0", "eth1"]), ..Machine::default() };
        let found = messages(&shared);
        assert!(found[0].contains("net.bridge.bridge-nf-call-iptables") && found[0].ends_with("vmbr0"));
        assert!(found[1].contains("net.ipv4.ip_forward") && found[1].ends_with("eth0, eth1"));

        assert_eq!(messages(&Machine { forwards: true, filters_bridges: true, ..shared }), [""; 0]);
    }

    #[test]
    fn a_bridge_counts_if_it_joins_links_and_is_not_the_pods() {
        let links = tempfile::tempdir().expect("a directory");
        let ports = [
            "vmbr0/brif/eth0",
            "vmbr0/brif/tap1",
            "docker0/brif",
            "skiff-pods/brif/a",
            "skiff-pods/brif/b",
            "eth0",
        ];
        for path in ports {
            std::fs::create_dir_all(links.path().join(path)).expect("created");
        }
        assert_eq!(read_bridges(links.path()).expect("read"), BTreeSet::from(["vmbr0".to_owned()]));
    }
}
