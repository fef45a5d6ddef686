//! What a node's host-wide settings would do to the machine's other uses. A setting that already has Skiff's value is
//! somebody's choice, or was reported at an earlier start.

use std::collections::BTreeSet;
use std::path::Path;

use host::network::bridge_filter_sysctl;
use host::network::ip_family::IpFamily;
use host::system::tunables::sysctl;

use crate::finding::{Finding, or_passed};
use crate::setup::{Node, Runtime};

pub fn check(node: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    for family in IpFamily::ALL {
        let is_v4 = family == IpFamily::V4;
        let mut ranges = node.pod_cidrs.iter().chain(&node.service_cidrs).peekable();
        let is_used = if ranges.peek().is_none() { is_v4 } else { ranges.any(|cidr| cidr.is_v4() == is_v4) };
        // Skiff's own pod network filters only its own bridge. The sysctl is absent until br_netfilter is loaded.
        if !is_used || node.cni_plugins.is_some() || matches!(sysctl(bridge_filter_sysctl(family)), Ok(1)) {
            continue;
        }

        match read_bridges(Path::new("/sys/class/net")) {
            Ok(bridges) => findings.extend(find_filtered_guests(&bridges, family)),
            Err(error) => findings.push(Finding::unknown(format!("cannot list the links: {error}"))),
        }
    }

    let enforce = offload::fs::read_to_string("/sys/fs/selinux/enforce");
    if enforce.is_ok_and(|mode| mode.trim() == "1") {
        findings.extend(find_unconfined_pods(&node.runtime));
    }
    or_passed(findings, "the node's settings are not known to affect other programs or networks")
}

/// The bridges that join at least two links, and are not a pod network's.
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

fn find_filtered_guests(bridges: &BTreeSet<String>, family: IpFamily) -> Option<Finding> {
    let first = bridges.first()?;
    let name = bridge_filter_sysctl(family).replace('/', ".");
    let iptables = family.select("iptables", "ip6tables");
    let all = bridges.iter().map(String::as_str).collect::<Vec<_>>().join(", ");

    Some(Finding::warning(
        format!(
            "with another CNI plugin, a node sets {name} to 1, so the host's forwarding and NAT rules will apply to the \
             guests on {all}"
        ),
        format!(
            "If a firewall drops forwarded packets, admit theirs: {iptables} -I FORWARD -i {first} -o {first} -j ACCEPT"
        ),
    ))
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

    #[test]
    fn filtering_all_bridges_is_reported_only_if_there_are_guests() {
        assert!(find_filtered_guests(&BTreeSet::new(), IpFamily::V4).is_none());

        let found =
            find_filtered_guests(&BTreeSet::from(["vmbr0".to_owned()]), IpFamily::V4).expect("a warning");
        assert!(
            found.message.contains("net.bridge.bridge-nf-call-iptables") && found.message.ends_with("vmbr0")
        );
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
