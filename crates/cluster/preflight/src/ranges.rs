//! Whether the pod and Service CIDRs overlap networks or name servers that this machine uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api_machinery::range::Range;
use host::network::links::LinkError;
use host::network::resolv_conf::ResolvConf;

use crate::finding::{Finding, or_passed};
use crate::setup::{Node, VXLAN_DEVICE};

/// Route flags in `/proc/net`.
const GATEWAY: u32 = 0x2;
const REJECT: u32 = 0x200;
/// The most overlapping routes that are reported for one CIDR.
const MAX_REPORTED: usize = 3;

/// A route of this machine.
#[derive(Debug)]
struct Route {
    destination: Range,
    link: String,
    flags: u32,
}

impl Route {
    /// Whether it leads to a specific network that is not Skiff's.
    fn is_foreign(&self) -> bool {
        let is_own = self.link.starts_with("skiff-") || self.link == host::network::DNS_LINK;
        // A VPN replaces the default route with two of length 1.
        let is_default = self.destination.prefix() <= 1;
        !is_own && !is_default && self.flags & REJECT == 0
    }

    /// A wider route through a gateway loses only the addresses in the CIDR, which may well be unused.
    fn loses_addresses_to(&self, cidr: &Range) -> bool {
        let is_in_use = self.flags & GATEWAY == 0 || cidr.covers(&self.destination);
        self.is_foreign() && self.destination.overlaps(cidr) && is_in_use
    }
}

pub async fn check(node: &Node) -> Vec<Finding> {
    if node.pod_cidrs.is_empty() {
        return vec![Finding::unknown(
            "the CIDRs come from the server; to check them now, pass --cluster-cidr and --service-cidr",
        )];
    }

    let routes = match read_routes(node.route_protocol).await {
        Ok(routes) => routes,
        Err(error) => return vec![Finding::unknown(error.to_string())],
    };

    let resolver = read("/etc/resolv.conf") + "\n" + &read("/run/systemd/resolve/resolv.conf");
    let servers = ResolvConf::parse(&resolver).name_servers.into_iter().map(|server| server.address);
    find_overlaps(node, &routes, &servers.collect::<Vec<_>>())
}

/// A network of this machine, with its link, that certainly shares addresses with the pods.
pub(crate) async fn find_host_network(
    pod_cidrs: &[Range],
    route_protocol: u8,
) -> Result<Option<(Range, String)>, LinkError> {
    let mut routes = read_routes(route_protocol).await?.into_iter();
    let found = routes.find(|route| pod_cidrs.iter().any(|cidr| route.loses_addresses_to(cidr)));
    Ok(found.map(|route| (route.destination, route.link)))
}

/// All routes but those to other nodes' pods.
async fn read_routes(route_protocol: u8) -> Result<Vec<Route>, LinkError> {
    let v4 = read("/proc/net/route");
    let v6 = read("/proc/net/ipv6_route");
    let mut routes: Vec<Route> =
        v4.lines().filter_map(parse_ipv4_route).chain(v6.lines().filter_map(parse_ipv6_route)).collect();

    let own = host::network::links::overlay_state(VXLAN_DEVICE, route_protocol).await?;
    let own: Vec<String> = own.routes.iter().map(|route| route.destination.to_string()).collect();
    routes.retain(|route| !own.contains(&route.destination.to_string()));
    Ok(routes)
}

/// The routers of the machine's default routes for IPv4.
pub fn default_gateways() -> std::io::Result<Vec<Ipv4Addr>> {
    Ok(host::files::read_lossy("/proc/net/route")?.lines().filter_map(parse_default_gateway).collect())
}

/// The line is that of [`parse_ipv4_route`].
fn parse_default_gateway(line: &str) -> Option<Ipv4Addr> {
    let number = |index: usize| u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok();
    let gateway = Ipv4Addr::from(number(2)?.to_ne_bytes());
    (number(7)? == 0 && !gateway.is_unspecified()).then_some(gateway)
}

fn read(path: &str) -> String {
    host::files::read_lossy(path).unwrap_or_default()
}

fn find_overlaps(node: &Node, routes: &[Route], name_servers: &[IpAddr]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (flag, cidrs) in [("--cluster-cidr", &node.pod_cidrs), ("--service-cidr", &node.service_cidrs)] {
        let remedy = format!("Choose another {flag} before the cluster's first start, or move that network.");
        for cidr in cidrs {
            let conflicting = routes.iter().filter(|route| is_conflict(route, cidr, node));
            for route @ Route { destination, link, .. } in conflicting.take(MAX_REPORTED) {
                let is_certain = route.loses_addresses_to(cidr);
                let message = format!("{flag} {cidr} overlaps with the route to {destination} on {link}");
                findings.push(Finding::problem(is_certain, message, &remedy));
            }

            if let Some(server) = name_servers.iter().find(|server| cidr.contains(**server)) {
                let message = format!("{flag} {cidr} contains this machine's name server {server}");
                findings.push(Finding::warning(message, &remedy));
            }
        }
    }

    let all: Vec<String> = node.pod_cidrs.iter().chain(&node.service_cidrs).map(Range::to_string).collect();
    or_passed(findings, format!("no route of this machine overlaps with {}", all.join(" or ")))
}

fn is_conflict(route: &Route, cidr: &Range, node: &Node) -> bool {
    // Another pod network adds its own links and routes within the CIDRs.
    let is_expected = node.cni_plugins.is_none() && cidr.covers(&route.destination);
    route.is_foreign() && route.destination.overlaps(cidr) && !is_expected
}

/// `LINK DESTINATION GATEWAY FLAGS REFERENCES USE METRIC MASK ...`, with addresses in the machine's byte order.
fn parse_ipv4_route(line: &str) -> Option<Route> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let number = |index: usize| u32::from_str_radix(fields.get(index)?, 16).ok();

    let address = Ipv4Addr::from(number(1)?.to_ne_bytes());
    let prefix = number(7)?.count_ones();
    let destination = format!("{address}/{prefix}");
    Some(Route { destination: destination.parse().ok()?, link: fields[0].to_owned(), flags: number(3)? })
}

/// `DESTINATION LENGTH SOURCE LENGTH GATEWAY METRIC REFERENCES USE FLAGS LINK`.
fn parse_ipv6_route(line: &str) -> Option<Route> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let number = |index: usize| u128::from_str_radix(fields.get(index)?, 16).ok();

    let destination = format!("{}/{}", Ipv6Addr::from(number(0)?), number(1)?).parse().ok()?;
    Some(Route { destination, link: (*fields.get(9)?).to_owned(), flags: number(8)?.try_into().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn only_foreign_routes_overlap() {
        let range = |text: &str| text.parse::<Range>().expect("a CIDR");
        let node = Node {
            pod_cidrs: vec![range("10.42.0.0/16")],
            service_cidrs: vec![range("10.43.0.0/16")],
            cni_plugins: Some("/usr/lib/cni".into()),
            ..Node::default()
        };
        let table = [
            ("0.0.0.0/0", "eth0", GATEWAY, Status::Passed),
            ("0.0.0.0/1", "tun0", GATEWAY, Status::Passed),
            ("10.42.0.0/16", "*", REJECT, Status::Passed),
            ("10.42.0.0/24", "skiff-pods", 0, Status::Passed),
            ("10.42.0.0/24", "wlan0", 0, Status::Failure),
            ("10.43.7.0/24", "tun0", GATEWAY, Status::Failure),
            ("10.0.0.0/8", "tun0", GATEWAY, Status::Warning),
        ];
        for (destination, link, flags, status) in table {
            let routes = [Route { destination: range(destination), link: link.to_owned(), flags }];
            assert_eq!(find_overlaps(&node, &routes, &[])[0].status, status, "{destination} on {link}");
            assert_eq!(routes[0].loses_addresses_to(&node.pod_cidrs[0]), link == "wlan0", "{destination}");
        }
        assert_eq!(find_overlaps(&node, &[], &[IpAddr::from([10, 43, 0, 2])])[0].status, Status::Warning);
    }

    #[test]
    fn routes_of_both_families_are_read() {
        let [destination, mask] = [[10, 42, 1, 0], [255, 255, 255, 0]].map(u32::from_ne_bytes);
        let v4 = parse_ipv4_route(&format!(
            "eth0\t{destination:08X}\t00000000\t0003\t0\t0\t0\t{mask:08X}\t0\t0\t0"
        ));
        assert_eq!(v4.expect("a route").destination.to_string(), "10.42.1.0/24");
        let v6 = parse_ipv6_route(
            "fd000042000000000000000000000000 40 0 00 0 00000100 00000001 00000000 00000001 eth0",
        );
        assert_eq!(v6.expect("a route").destination.to_string(), "fd00:42::/64");
    }
}
