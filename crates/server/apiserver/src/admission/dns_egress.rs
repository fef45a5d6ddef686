//! Warns about a NetworkPolicy, or one of Cilium's own policies, that allows DNS only to the pods of kube-dns, where another program enforces policies.
//!
//! The built-in DNS server is part of the node. Skiff's own enforcement treats it as such a pod, but a CNI plugin such as
//! Calico finds no pod to match, and drops the queries.

use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::meta;
use api_machinery::range::Range;
use api_machinery::selector::LabelSelector;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::types::{AdmissionRequest, Lookup};

const DNS_NAMESPACE: &str = "kube-system";
const DNS_PORT: u64 = 53;
/// The name of the UDP port in the pods of CoreDNS.
const DNS_PORT_NAME: &str = "dns";

/// Checks the NetworkPolicies that are written. It rejects none, since another policy may allow the queries.
pub struct DnsEgressCheck {
    /// The addresses of the built-in DNS server.
    pub addresses: Vec<IpAddr>,
    pub lookup: Arc<dyn Lookup>,
}

impl DnsEgressCheck {
    /// The warning about the object of this request, if it needs one.
    pub async fn warning(&self, request: &AdmissionRequest<'_>) -> Result<Option<String>, ApiError> {
        let Some(policy) = request.object.as_deref() else {
            return Ok(None);
        };

        match (&*request.resource.group, &*request.resource.plural) {
            ("networking.k8s.io", "networkpolicies") => {
                let dns_namespace = self.lookup.get("", "namespaces", "", DNS_NAMESPACE).await?;
                Ok(dns_namespace.and_then(|namespace| check_policy(policy, &namespace, &self.addresses)))
            }
            ("cilium.io", "ciliumnetworkpolicies" | "ciliumclusterwidenetworkpolicies") => {
                Ok(check_cilium_policy(policy, &self.addresses))
            }
            _ => Ok(None),
        }
    }
}

fn host_block(address: IpAddr) -> String {
    format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 })
}

/// Every example of Cilium's DNS policies selects the pods of kube-dns.
fn check_cilium_policy(policy: &Value, addresses: &[IpAddr]) -> Option<String> {
    let specs = [&policy["spec"]].into_iter().chain(policy.array_field("specs"));
    let rules: Vec<&Value> = specs.flat_map(|spec| spec.array_field("egress")).collect();

    // A label's key may begin with its source.
    let selects_dns_pods = |selector: &Value| {
        ["k8s-app", "k8s:k8s-app", "any:k8s-app"].iter().any(|key| selector["matchLabels"][key] == "kube-dns")
    };
    if !rules.iter().any(|rule| rule.array_field("toEndpoints").iter().any(selects_dns_pods)) {
        return None;
    }

    let is_allowed =
        |block: &String| rules.iter().any(|rule| rule.array_field("toCIDR").iter().any(|cidr| cidr == block));
    let missing: Vec<String> =
        addresses.iter().copied().map(host_block).filter(|block| !is_allowed(block)).collect();
    if missing.is_empty() {
        return None;
    }

    Some(format!(
        "the cluster DNS is not a pod, so toEndpoints does not allow DNS; add a rule with the same toPorts and \
         toCIDR: [{}], or install CoreDNS",
        missing.join(", ")
    ))
}

fn check_policy(policy: &Value, dns_namespace: &Value, addresses: &[IpAddr]) -> Option<String> {
    if !policy.array_at("/spec/policyTypes").iter().any(|direction| direction == "Egress") {
        return None;
    }

    // A policy that would not allow DNS upstream either is left alone.
    let rules = policy.array_at("/spec/egress");
    let index =
        rules.iter().position(|rule| allows_dns_pods(rule, meta::namespace(policy), dns_namespace))?;

    let mut missing_blocks = Vec::new();
    for address in addresses {
        if !rules.iter().any(|rule| allows_dns_address(rule, *address)) {
            missing_blocks.push(host_block(*address));
        }
    }
    if missing_blocks.is_empty() {
        return None;
    }

    Some(format!(
        "spec.egress[{index}]: the cluster DNS is not a pod, so this rule does not allow DNS if a CNI plugin enforces it; \
         allow port {DNS_PORT} to the ipBlock {}, or install CoreDNS",
        missing_blocks.join(" and ")
    ))
}

/// Whether an egress rule would allow queries to the pods that serve DNS upstream.
fn allows_dns_pods(rule: &Value, policy_namespace: &str, dns_namespace: &Value) -> bool {
    allows(rule, "ports", |port| is_udp(port) && (covers_dns_port(port) || port["port"] == DNS_PORT_NAME))
        && allows(rule, "to", |peer| selects_dns_pods(peer, policy_namespace, dns_namespace))
}

/// Whether an egress rule allows queries to an address. A named port does not, since only pods name their ports.
fn allows_dns_address(rule: &Value, address: IpAddr) -> bool {
    allows(rule, "ports", |port| is_udp(port) && covers_dns_port(port))
        && allows(rule, "to", |peer| block_contains(&peer["ipBlock"], address))
}

/// Whether a list of a rule has a matching entry. An empty list allows everything.
fn allows(rule: &Value, list: &str, matches: impl Fn(&Value) -> bool) -> bool {
    let entries = rule.array_field(list);
    entries.is_empty() || entries.iter().any(matches)
}

fn is_udp(port: &Value) -> bool {
    port["protocol"] == "UDP"
}

fn covers_dns_port(port: &Value) -> bool {
    match port["port"].as_u64() {
        Some(first) => (first..=port["endPort"].as_u64().unwrap_or(first)).contains(&DNS_PORT),
        None => port["port"].is_null(),
    }
}

fn block_contains(block: &Value, address: IpAddr) -> bool {
    let contains =
        |cidr: &Value| cidr.str_or_empty().parse::<Range>().is_ok_and(|range| range.contains(address));
    contains(&block["cidr"]) && !block.array_field("except").iter().any(contains)
}

fn selects_dns_pods(peer: &Value, policy_namespace: &str, dns_namespace: &Value) -> bool {
    if peer["ipBlock"].is_object() {
        return false;
    }

    let selects_namespace = match peer.get("namespaceSelector") {
        Some(selector) => selects(selector, &|key| dns_namespace["metadata"]["labels"][key].as_str()),
        None => policy_namespace == DNS_NAMESPACE,
    };
    let selects_pods = match peer.get("podSelector") {
        Some(selector) => selects(selector, &|key| (key == "k8s-app").then_some("kube-dns")),
        None => true,
    };
    selects_namespace && selects_pods
}

fn selects<'a>(selector: &Value, label: &dyn Fn(&str) -> Option<&'a str>) -> bool {
    LabelSelector::from_object(Some(selector)).is_ok_and(|selector| selector.matches_with(label))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(namespace: &str, direction: &str, rules: &Value, addresses: &[&str]) -> Option<String> {
        let policy = json!({"metadata": {"namespace": namespace}, "spec": {"policyTypes": [direction], "egress": rules}});
        let dns_namespace = json!({"metadata": {"labels": {"name": "system"}}});
        let addresses: Vec<IpAddr> = addresses.iter().map(|text| text.parse().unwrap()).collect();
        check_policy(&policy, &dns_namespace, &addresses)
    }

    #[test]
    fn only_policies_that_depend_on_dns_pods_get_a_warning() {
        let pods = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
        let block = json!({"ipBlock": {"cidr": "10.43.0.10/32"}});
        let udp = json!([{"protocol": "UDP", "port": 53}]);
        let tcp = json!([{"protocol": "TCP", "port": 53}]);

        for (rules, warns) in [
            (json!([{"to": [pods], "ports": udp}]), true),
            (json!([{"to": [pods], "ports": [{"protocol": "UDP"}]}]), true),
            (json!([{"to": [pods], "ports": [{"protocol": "UDP", "port": 1, "endPort": 53}]}]), true),
            (json!([{"to": [{"namespaceSelector": {"matchLabels": {"name": "system"}}}]}]), true),
            (json!([{"ports": [{"protocol": "UDP", "port": "dns"}]}]), true),
            (json!([{"to": [pods]}, {"to": [block], "ports": tcp}]), true),
            (json!([{"to": [pods, {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}]}]), true),
            (json!([{"to": [pods, block], "ports": udp}]), false),
            (json!([{"to": [pods]}, {"ports": udp}]), false),
            (json!([{"to": [pods], "ports": [{"protocol": "UDP", "port": 52}]}]), false),
            (json!([{"to": [{"namespaceSelector": {"matchLabels": {"name": "shop"}}}]}]), false),
            (
                json!([{"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}}]}]),
                false,
            ),
            (json!([{"to": [{"podSelector": {}}]}]), false),
            (json!([]), false),
        ] {
            assert_eq!(check("shop", "Egress", &rules, &["10.43.0.10"]).is_some(), warns, "{rules}");
            assert_eq!(check("shop", "Ingress", &rules, &["10.43.0.10"]), None, "{rules}");
        }
    }

    #[test]
    fn a_policy_of_cilium_gets_a_warning_until_it_has_the_address() {
        let pods = json!({"toEndpoints": [{"matchLabels": {"k8s:k8s-app": "kube-dns"}}]});
        let check = |policy: Value| check_cilium_policy(&policy, &[IpAddr::from([10, 43, 0, 10])]);

        assert!(check(json!({"spec": {"egress": [pods]}})).unwrap().contains("toCIDR: [10.43.0.10/32]"));
        assert!(check(json!({"specs": [{"egress": [pods]}]})).is_some());
        assert_eq!(check(json!({"spec": {"egress": [pods, {"toCIDR": ["10.43.0.10/32"]}]}})), None);
        assert_eq!(check(json!({"spec": {"egress": [{"toEndpoints": [{}]}]}})), None);
    }

    #[test]
    fn the_warning_names_the_rule_and_the_missing_addresses() {
        let rules = json!([{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}, {"to": [{"podSelector": {}}]}]);

        let warning = check("kube-system", "Egress", &rules, &["10.43.0.10", "fd00:43::a"]).unwrap();

        assert!(warning.starts_with("spec.egress[1]: "), "{warning}");
        assert!(warning.contains("the ipBlock fd00:43::a/128,"), "{warning}");
    }
}
