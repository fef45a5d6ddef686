//! Plans the Services that involve the node's own addresses: `servicelb` load balancers, and another DNS server at the
//! cluster DNS address.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::ops::Deref;

use host::network::ip_family::IpFamily;
use k8s_openapi::api::core::v1::{self as core, LoadBalancerIngress, LoadBalancerStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pod_rules::node_services::{has_serving_endpoint, ingress, is_granted, is_on_node_addresses};

use crate::plan::{self, Access, Frontend, FrontendType, Network, Node, ServicePlan};
use crate::proxier::ProxyMode;

/// The addresses of this proxy's Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnAddresses {
    /// Its internal and external IPs.
    all: Vec<IpAddr>,
    /// Those that get rules.
    served: Vec<IpAddr>,
    /// Whether the Node has a `providerID`.
    is_in_cloud: bool,
}

impl OwnAddresses {
    /// IPVS mode would assign an address that the node does not have, such as an external IP behind NAT, to a link,
    /// and reject the node's connections to its other ports. Traffic for it arrives at the internal IP anyway.
    pub fn of(node: &core::Node, mode: ProxyMode) -> Self {
        let all = listed_addresses(node);
        let served =
            all.iter().copied().filter(|address| mode != ProxyMode::Ipvs || is_local(*address)).collect();
        let provider_id = node.spec.as_ref().and_then(|spec| spec.provider_id.as_deref());
        Self { all, served, is_in_cloud: provider_id.is_some_and(|id| !id.is_empty()) }
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.all.contains(&address)
    }

    /// Those that are on a link of this machine.
    pub(crate) fn assigned(&self) -> Vec<IpAddr> {
        self.all.iter().copied().filter(|address| is_local(*address)).collect()
    }
}

/// A Node's internal and external IPs.
pub(crate) fn listed_addresses(node: &core::Node) -> Vec<IpAddr> {
    let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    listed
        .filter(|entry| matches!(entry.type_.as_str(), "InternalIP" | "ExternalIP"))
        .filter_map(|entry| entry.address.parse().ok())
        .collect()
}

/// The ports of loopback servers that make no reservation: etcd's metrics, upstream components, and containerd's streams on an
/// ephemeral port.
pub(crate) fn is_reserved_on_localhost(port: u16) -> bool {
    matches!(port, 2381 | 10248..=10259 | 32768..)
}

/// Sends nothing. With `ip_nonlocal_bind`, only the `connect` fails for a foreign address.
pub(crate) fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// [`plan::plan`], with four exceptions:
///
/// - A `servicelb` Service is served on this node's addresses only, and only on the ports that it was granted. Other
///   nodes' addresses get no rules, so they keep working in IPVS mode.
/// - The Service with the cluster DNS address gets rules once it has a serving endpoint.
/// - Source ranges do not restrict node ports that another load balancer may forward to.
/// - Source ranges that admit this node also admit the load balancer's addresses.
pub fn plan(
    service: &Service,
    slices: &[impl Deref<Target = EndpointSlice>],
    node: &Node,
    own: &OwnAddresses,
) -> ServicePlan {
    let replaces_local_dns = has_locally_served_address(service, node)
        && slices.iter().any(|slice| slice.address_type == node.family.name() && has_serving_endpoint(slice));
    let node = if replaces_local_dns { &Node { served_locally: Vec::new(), ..node.clone() } } else { node };

    if !is_on_node_addresses(service) {
        let mut planned = plan::plan(service, slices, node);
        if may_forward_to_node_ports(service, own) {
            open_node_ports(&mut planned);
        }
        return admit_own_node(planned, node, own);
    }

    let entry =
        |address: &IpAddr| LoadBalancerIngress { ip: Some(address.to_string()), ..Default::default() };
    let mut on_this_node = service.clone();
    on_this_node.status.get_or_insert_default().load_balancer =
        Some(LoadBalancerStatus { ingress: Some(own.served.iter().map(entry).collect()) });
    let mut planned = plan::plan(&on_this_node, slices, node);

    for port in planned.ports.values_mut() {
        port.frontends.retain(|frontend, access| match (frontend, access.frontend_type) {
            (Frontend::Address(_, protocol, number), FrontendType::LoadBalancer) => {
                is_granted(service, &own.all, &protocol.name().to_ascii_uppercase(), i32::from(*number))
            }
            _ => true,
        });
    }
    admit_own_node(planned, node, own)
}

/// Such a load balancer, and its health checks, connect from addresses of its own. It enforces the source ranges itself, and a
/// cloud's firewall keeps others from the node ports.
fn may_forward_to_node_ports(service: &Service, own: &OwnAddresses) -> bool {
    let is_proxy =
        |entry: &LoadBalancerIngress| entry.ip.is_none() || entry.ip_mode.as_deref() == Some("Proxy");
    own.is_in_cloud || ingress(service).iter().any(is_proxy)
}

fn open_node_ports(planned: &mut ServicePlan) {
    for (frontend, access) in planned.ports.values_mut().flat_map(|port| &mut port.frontends) {
        if matches!(frontend, Frontend::NodePort(..)) {
            access.sources.clear();
        }
    }
}

fn has_locally_served_address(service: &Service, node: &Node) -> bool {
    let Some(spec) = &service.spec else { return false };
    let mut cluster_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    cluster_ips.any(|text| text.parse().is_ok_and(|address| node.served_locally.contains(&address)))
}

/// Serves the ports that a `servicelb` Service has on this node on 127.0.0.1 too, as the host ports of k3s's pods are.
pub(crate) fn add_localhost(service: &Service, planned: &mut ServicePlan) {
    if !is_on_node_addresses(service) {
        return;
    }

    // Without endpoints, a program of the host keeps the port.
    for port in planned.ports.values_mut().filter(|port| !port.cluster.is_empty()) {
        let on_localhost =
            port.frontends.iter().find_map(|(frontend, access)| to_localhost(*frontend, access));
        port.frontends.extend(on_localhost);
    }
}

/// The counterpart of a load balancer's frontend on 127.0.0.1.
fn to_localhost(frontend: Frontend, access: &Access) -> Option<(Frontend, Access)> {
    let Frontend::Address(_, protocol, number) = frontend else { return None };
    if access.frontend_type != FrontendType::LoadBalancer || is_reserved_on_localhost(number) {
        return None;
    }

    // Only the node itself can connect, and it may use the cluster IP as well.
    let unrestricted = Access { sources: Vec::new(), ..access.clone() };
    Some((Frontend::Address(Ipv4Addr::LOCALHOST.into(), protocol, number), unrestricted))
}

/// Whether [`plan()`] needs the node's addresses for a Service.
pub fn depends_on_own_addresses(service: &Service) -> bool {
    is_on_node_addresses(service) || !pod_rules::source_ranges::of(service).is_empty()
}

/// Where a load balancer's address is assigned to the node, the node's connections to it have it as their source too.
fn admit_own_node(mut planned: ServicePlan, node: &Node, own: &OwnAddresses) -> ServicePlan {
    let Some(primary) = own.all.iter().find(|address| IpFamily::of(**address) == node.family) else {
        return planned;
    };

    for port in planned.ports.values_mut() {
        let mut balancers = Vec::new();
        let mut source_lists = Vec::new();
        for (frontend, access) in &mut port.frontends {
            if !access.sources.iter().any(|range| range.contains(*primary)) {
                continue;
            }
            if let Frontend::Address(address, ..) = frontend {
                balancers.push(Network::host(*address));
            }
            // A node port's too: in iptables mode, all frontends of a port share one chain.
            source_lists.push(&mut access.sources);
        }

        for sources in source_lists {
            sources.extend(&balancers);
        }
    }
    planned
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn frontends(service: Value, is_ready: bool, mode: ProxyMode) -> Vec<String> {
        let addresses = json!([
            {"type": "InternalIP", "address": "127.0.0.1"}, {"type": "ExternalIP", "address": "203.0.113.1"},
        ]);
        let own = OwnAddresses::of(&from_value(json!({"status": {"addresses": addresses}})).unwrap(), mode);
        let endpoints = json!([{"addresses": ["10.42.0.7"], "conditions": {"ready": is_ready}}]);
        let slice: EndpointSlice =
            from_value(json!({"addressType": "IPv4", "endpoints": endpoints})).unwrap();
        let node = Node { served_locally: vec![IpAddr::from([10, 43, 0, 10])], ..Node::default() };
        let planned = plan(&from_value(service).unwrap(), &[&slice], &node, &own);
        planned.ports.values().flat_map(|port| port.frontends.keys()).map(ToString::to_string).collect()
    }

    fn on_nodes(addresses: &[&str]) -> Value {
        let entry = |address: &&str| json!({"ip": address, "ports": [{"port": 80, "protocol": "TCP"}]});
        let condition = json!({
            "type": "skiff.dev/ServiceLB", "status": "True", "reason": "Assigned", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        json!({
            "metadata": {"name": "web", "namespace": "shop"},
            "spec": {"clusterIP": "10.43.0.9", "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 6443}]},
            "status": {
                "conditions": [condition],
                "loadBalancer": {"ingress": addresses.iter().map(entry).collect::<Vec<_>>()},
            },
        })
    }

    #[test]
    fn servicelb_gets_its_granted_ports_on_the_own_addresses_only() {
        let both = ["203.0.113.1", "203.0.113.2"];
        let other = ["203.0.113.2"];
        for (listed, mode, expected) in [
            (&both[..], ProxyMode::Nftables, &["127.0.0.1:80/tcp", "203.0.113.1:80/tcp"][..]),
            (&both[..], ProxyMode::Ipvs, &["127.0.0.1:80/tcp"][..]),
            (&other[..], ProxyMode::Nftables, &[][..]),
        ] {
            let mut found = frontends(on_nodes(listed), true, mode);
            found.retain(|frontend| !frontend.starts_with("10.43.0.9:"));
            assert_eq!(found, expected, "{listed:?} {mode:?}");
        }
    }

    #[test]
    fn localhost_gets_granted_ports_that_have_endpoints_and_are_not_the_nodes_own() {
        let addresses = vec![IpAddr::from([203, 0, 113, 1])];
        let own = OwnAddresses { all: addresses.clone(), served: addresses, is_in_cloud: false };
        for (port, is_ready, expected) in [(80, true, 1), (80, false, 0), (10248, true, 0), (40000, true, 0)]
        {
            let mut service = on_nodes(&["203.0.113.1"]);
            service["spec"]["ports"][0]["port"] = json!(port);
            service["status"]["loadBalancer"]["ingress"][0]["ports"][0]["port"] = json!(port);
            let service: Service = from_value(service).unwrap();
            let slice: EndpointSlice = from_value(json!({
                "addressType": "IPv4", "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}],
                "endpoints": [{"addresses": ["10.42.0.7"], "conditions": {"ready": is_ready, "serving": is_ready}}],
            }))
            .unwrap();
            let mut planned = plan(&service, &[&slice], &Node::default(), &own);
            add_localhost(&service, &mut planned);
            let frontends = planned.ports.values().flat_map(|port| port.frontends.keys());
            let found = frontends.filter(|frontend| frontend.to_string().starts_with("127.0.0.1:")).count();
            assert_eq!(found, expected, "{port} {is_ready}");
        }
    }

    #[test]
    fn source_ranges_that_admit_the_node_admit_the_load_balancers_address() {
        let own = OwnAddresses { all: vec![IpAddr::from([192, 0, 2, 1])], ..OwnAddresses::default() };
        for (range, expected) in
            [("192.0.2.0/24", "192.0.2.0/24 198.51.100.7/32"), ("192.0.3.0/24", "192.0.3.0/24")]
        {
            let service = json!({
                "metadata": {"name": "web", "namespace": "shop"},
                "spec": {"clusterIP": "10.43.0.9", "ports": [{"port": 80}], "loadBalancerSourceRanges": [range],
                         "externalIPs": ["198.51.100.7"]},
                "status": {"loadBalancer": {"ingress": [{"ip": "198.51.100.7"}]}},
            });
            let planned =
                plan(&from_value(service).unwrap(), &[] as &[&EndpointSlice], &Node::default(), &own);
            let frontends = planned.ports.values().flat_map(|port| port.frontends.values());
            let sources: Vec<String> =
                frontends.flat_map(|access| &access.sources).map(ToString::to_string).collect();
            assert_eq!(sources.join(" "), expected);
        }
    }

    #[test]
    fn source_ranges_hold_on_node_ports_unless_another_load_balancer_may_need_them() {
        let from_pool = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.7", "ipMode": "VIP"}]}});
        for (status, is_in_cloud, is_restricted) in [
            (on_nodes(&["203.0.113.1"])["status"].take(), false, true),
            (on_nodes(&["203.0.113.1"])["status"].take(), true, true),
            (json!({}), false, true),
            (from_pool.clone(), false, true),
            (from_pool, true, false),
            (json!({}), true, false),
            (json!({"loadBalancer": {"ingress": [{"hostname": "balancer.example"}]}}), false, false),
            (json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.7", "ipMode": "Proxy"}]}}), false, false),
        ] {
            let service = json!({
                "metadata": {"name": "web", "namespace": "shop"}, "status": status,
                "spec": {"clusterIP": "10.43.0.9", "ports": [{"port": 80, "nodePort": 30080}],
                         "loadBalancerSourceRanges": ["192.0.2.0/24"]},
            });
            let own = OwnAddresses { is_in_cloud, ..OwnAddresses::default() };
            let planned =
                plan(&from_value(service).unwrap(), &[] as &[&EndpointSlice], &Node::default(), &own);

            let frontends = &planned.ports.values().next().unwrap().frontends;
            let access = &frontends[&Frontend::NodePort(plan::Protocol::Tcp, 30080)];
            assert_eq!(!access.sources.is_empty(), is_restricted, "{status} {is_in_cloud}");
        }
    }

    #[test]
    fn the_dns_address_gets_rules_once_its_service_has_a_ready_endpoint() {
        let service = json!({
            "metadata": {"name": "coredns", "namespace": "kube-system"},
            "spec": {"clusterIP": "10.43.0.10", "ports": [{"port": 53, "protocol": "UDP"}]},
        });
        assert_eq!(frontends(service.clone(), false, ProxyMode::Nftables), [""; 0]);
        assert_eq!(frontends(service, true, ProxyMode::Nftables), ["10.43.0.10:53/udp"]);
    }
}
