//! The order of a pod's addresses.

use std::net::IpAddr;

/// A sandbox's addresses as a pod reports them: one per family, first that of the node's primary address. The runtime
/// puts IPv4 first whatever the cluster prefers.
pub(crate) fn order_pod_ips(sandbox: &[String], node: &[String]) -> Vec<String> {
    let is_ipv6 = |text: &String| text.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6());
    let prefers_ipv6 = node.first().is_some_and(is_ipv6);
    let primary = sandbox.iter().find(|ip| is_ipv6(ip) == prefers_ipv6);
    let secondary = sandbox.iter().find(|ip| is_ipv6(ip) != prefers_ipv6);
    primary.into_iter().chain(secondary).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_family_of_the_node_comes_first() {
        let sandbox = ["10.42.7.2", "fd42::2", "fd42::3"].map(String::from);
        assert_eq!(order_pod_ips(&sandbox, &["fd30::1".into()]), ["fd42::2", "10.42.7.2"]);
        assert_eq!(order_pod_ips(&sandbox, &["192.0.2.1".into()]), ["10.42.7.2", "fd42::2"]);
    }
}
