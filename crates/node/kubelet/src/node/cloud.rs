//! The node's taints, annotations and addresses with an external cloud provider. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus, Taint};

use crate::config::Config;

/// Keeps pods off the node until the cloud controller manager has initialized it.
const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// Passes `--node-ip` to the cloud controller manager.
pub(super) const PROVIDED_IP_ANNOTATION: &str = "alpha.kubernetes.io/provided-node-ip";

pub(super) fn taints(config: &Config) -> Vec<Taint> {
    let mut taints = config.taints.clone();
    if config.external_cloud && !taints.iter().any(|taint| taint.key == UNINITIALIZED_TAINT) {
        taints.push(Taint {
            key: UNINITIALIZED_TAINT.to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        });
    }
    taints
}

pub(super) fn annotations(config: &Config) -> Option<BTreeMap<String, String>> {
    let addresses: Vec<_> = config.node_ips.iter().map(ToString::to_string).collect();
    if !config.external_cloud || addresses.is_empty() {
        return None;
    }
    Some(BTreeMap::from([(PROVIDED_IP_ANNOTATION.to_owned(), addresses.join(","))]))
}

/// The addresses to write; `None` once a cloud provider's node has some. Until then only `--node-ip` is reported, which
/// the provider is expected to confirm.
pub(super) fn addresses(config: &Config, own: &[IpAddr], old: &NodeStatus) -> Option<Vec<NodeAddress>> {
    if config.external_cloud && old.addresses.as_ref().is_some_and(|addresses| !addresses.is_empty()) {
        return None;
    }

    let own = if config.external_cloud { config.node_ips.as_slice() } else { own };
    let mut addresses = Vec::new();
    for (kind, ips) in [("InternalIP", own), ("ExternalIP", &config.external_ips)] {
        for ip in ips {
            addresses.push(NodeAddress { type_: kind.to_owned(), address: ip.to_string() });
        }
    }
    addresses.push(NodeAddress { type_: "Hostname".to_owned(), address: config.node_name.clone() });
    Some(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn external() -> Config {
        Config { external_cloud: true, ..Config::new("n", "/d") }
    }

    fn kinds(addresses: Option<Vec<NodeAddress>>) -> Vec<String> {
        addresses.into_iter().flatten().map(|one| one.type_).collect()
    }

    #[test]
    fn an_external_cloud_provider_taints_the_node() {
        assert!(taints(&Config::new("n", "/d")).is_empty());
        let wanted = taints(&external());
        assert_eq!(
            (wanted[0].key.as_str(), wanted[0].value.as_deref(), wanted[0].effect.as_str()),
            (UNINITIALIZED_TAINT, Some("true"), "NoSchedule")
        );
        let reported = Config { taints: wanted.clone(), ..external() };
        assert_eq!(taints(&reported), wanted, "once is enough");
    }

    #[test]
    fn addresses_from_the_cloud_provider_are_kept() {
        let own: Vec<IpAddr> = vec![[192, 0, 2, 1].into()];
        let none = NodeStatus::default();
        let usual = Config::new("n", "/d");
        let posted = NodeStatus { addresses: addresses(&usual, &own, &none), ..NodeStatus::default() };
        assert_eq!(kinds(posted.addresses.clone()), ["InternalIP", "Hostname"]);
        assert_eq!(kinds(addresses(&usual, &own, &posted)), ["InternalIP", "Hostname"]);
        assert_eq!(
            kinds(addresses(&external(), &own, &none)),
            ["Hostname"],
            "an unreported address is unknown"
        );
        assert_eq!(addresses(&external(), &own, &posted), None);
        let reported = Config { node_ips: own.clone(), ..external() };
        assert_eq!(kinds(addresses(&reported, &own, &none)), ["InternalIP", "Hostname"]);
        assert_eq!(
            annotations(&reported).expect("a hint").get(PROVIDED_IP_ANNOTATION).map(String::as_str),
            Some("192.0.2.1")
        );
        assert_eq!(annotations(&external()), None);
    }
}
