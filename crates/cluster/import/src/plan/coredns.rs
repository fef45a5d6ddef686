//! Decides whether the built-in DNS server can take the place of the old cluster's CoreDNS.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use dns::stub_domains::{COREDNS_CUSTOM, Parser};
use serde_json::Value;

use crate::copy::Objects;
use crate::{arguments, networks};

/// What a user adds to the Corefile of k3s or kubeadm to change the responses.
const ADDED_PLUGINS: [&str; 7] = ["acl", "dns64", "etcd", "file", "k8s_external", "rewrite", "template"];

/// Why the cluster's own DNS server is kept; `None` if it has none, or the built-in one replaces it.
pub fn reason_to_keep(objects: &Objects) -> Option<String> {
    let mut workloads = objects
        .list_in("deployments.apps", "kube-system")
        .chain(objects.list_in("daemonsets.apps", "kube-system"));
    let coredns = workloads.find(is_dns_server)?;

    if is_installed_by_user(&coredns, objects) {
        return Some("it is not the distribution's".to_owned());
    }
    let has_kube_proxy =
        arguments::value(&arguments::of_servers(objects), "disable-kube-proxy") != Some("true");
    if !has_kube_proxy || objects.list("daemonsets.apps").any(|set| meta::name(&set) == "cilium") {
        return Some("the network plugin sends queries only to pods".to_owned());
    }
    if networks::backend(objects) == Some("none") && has_policy_for_dns_pods(objects) {
        return Some("the network plugin enforces policies that allow queries only to its pods".to_owned());
    }

    let config = objects.get("configmaps", "kube-system", "coredns").unwrap_or_default();
    if config.str_at("/data/Corefile").lines().any(is_customised) {
        return Some("its Corefile has been changed".to_owned());
    }
    unsupported_custom_entry(objects)
}

fn is_dns_server(workload: &Value) -> bool {
    meta::name(workload) == "coredns"
        || workload["spec"]["template"]["metadata"]["labels"]["k8s-app"] == "kube-dns"
}

fn is_installed_by_user(coredns: &Value, objects: &Objects) -> bool {
    if let Some(manifest) = meta::annotation(coredns, super::distribution::OWNER_NAME) {
        return manifest != "coredns";
    }

    // k3s marks its own, and kubeadm does not.
    let marks = ["meta.helm.sh/release-name", "kubectl.kubernetes.io/last-applied-configuration"];
    marks.iter().any(|mark| meta::annotation(coredns, mark).is_some())
        || objects.list("nodes").any(|node| arguments::is_k3s(&node))
}

/// The plugins' own kinds of policy count too.
fn has_policy_for_dns_pods(objects: &Objects) -> bool {
    objects.0.iter().any(|(key, stored)| {
        let is_policy = key.contains("networkpolicies/");
        is_policy && Objects::decode(stored)["spec"]["egress"].is_array()
    })
}

fn is_customised(line: &str) -> bool {
    match Vec::from_iter(line.split_whitespace())[..] {
        ["forward", zone, target, ..] => zone != "." || target != "/etc/resolv.conf",
        ["hosts", file, ..] => file != "/etc/coredns/NodeHosts",
        [plugin, ..] => ADDED_PLUGINS.contains(&plugin),
        [] => false,
    }
}

fn unsupported_custom_entry(objects: &Objects) -> Option<String> {
    let mut custom = objects.get("configmaps", "kube-system", COREDNS_CUSTOM)?;
    let entries = serde_json::from_value(custom["data"].take()).ok()?;

    let domain = networks::cluster_domain(objects);
    let problems =
        Parser::new(domain.as_deref().unwrap_or("cluster.local"), &[]).add(COREDNS_CUSTOM, &entries);
    Some(format!("the built-in server cannot use {COREDNS_CUSTOM} ({})", problems.first()?))
}
