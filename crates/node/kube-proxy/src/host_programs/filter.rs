//! Removes the frontends of a plan that would hide a program that came first. Pure, and independent of the proxy mode.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use pod_rules::host_ports::{Conflict, Port};
use tokio::time::Instant;

use super::record::ServiceClaims;
use super::sockets::Sockets;
use crate::plan::{Access, Frontend, FrontendType, PortPlan, Protocol, ServicePlan};
use crate::protected_ports::{PortFilter, is_wildcard_for};

/// How much of a frontend's traffic was meant for a socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    None,
    /// Only that of a node port on 127.0.0.1.
    Localhost,
    Whole,
}

/// The filter for one Service's plan in one IP family.
pub(super) struct ProgramFilter<'a> {
    pub host: &'a PortFilter<'a>,
    pub sockets: &'a Sockets,
    /// The ports that are in the Service's annotation, or await it.
    pub taken: BTreeSet<Port>,
    pub service: &'a mut ServiceClaims,
    pub now: Instant,
    /// For the Service's event.
    pub messages: Vec<String>,
}

impl ProgramFilter<'_> {
    pub fn apply(&mut self, planned: &mut ServicePlan) {
        for plan in planned.ports.values_mut() {
            for (frontend, access) in plan.frontends.clone() {
                let Some(port) = host_port(frontend, &access) else { continue };
                match self.find_held(plan, frontend, &access, port) {
                    Overlap::Whole => {
                        plan.frontends.remove(&frontend);
                        continue;
                    }
                    Overlap::Localhost => plan.is_node_port_off_localhost = true,
                    Overlap::None => {}
                }
                self.record_served(plan, frontend, &access, port);
            }
        }
    }

    /// How much of a frontend belongs to programs.
    fn find_held(&mut self, plan: &PortPlan, frontend: Frontend, access: &Access, port: Port) -> Overlap {
        let node = &self.host.node.name;
        if self.taken.contains(&port) {
            return Overlap::None;
        }
        let Some(claim) = self.service.claims.get(&port) else {
            self.messages
                .push(format!("{frontend} is not served on node {node}, which cannot list its sockets"));
            return Overlap::Whole;
        };

        let mut widest = Overlap::None;
        for socket in claim.held() {
            let overlap = self.overlap(frontend, access, socket.address);
            if overlap == Overlap::None {
                continue;
            }
            if widest != Overlap::Whole {
                widest = overlap;
            }

            if !self.is_endpoint(plan, access, port) {
                let what = if overlap == Overlap::Whole { "" } else { " on 127.0.0.1" };
                self.messages.push(format!(
                    "{frontend} is not served{what} on node {node}, because a program of the host uses it"
                ));
                let conflict = Conflict { service: self.service.uid.clone(), port, address: socket.address };
                self.service.kept.insert(conflict);
            }
        }
        widest
    }

    fn record_served(&mut self, plan: &PortPlan, frontend: Frontend, access: &Access, port: Port) {
        let is_taken = self.taken.contains(&port);
        let is_endpoint = self.is_endpoint(plan, access, port);
        let listening = self.sockets.get(&port).into_iter().flatten();
        let hidden: Vec<_> = listening
            .filter(|socket| self.overlap(frontend, access, socket.address) != Overlap::None)
            .collect();

        let Some(claim) = self.service.claims.get_mut(&port) else { return };
        claim.mark_served(self.now);
        if is_taken {
            claim.settle();
        }

        for socket in hidden {
            if is_taken {
                let conflict = Conflict { service: self.service.uid.clone(), port, address: socket.address };
                self.service.taken.insert(conflict);
            } else if !is_endpoint && !claim.held().any(|held| held == *socket) {
                let node = &self.host.node.name;
                self.messages.push(format!("{frontend} hides a program that came later on node {node}"));
            }
        }
    }

    fn overlap(&self, frontend: Frontend, access: &Access, bound: IpAddr) -> Overlap {
        let is_whole = match frontend {
            Frontend::Address(address, ..) => {
                bound == address
                    || (is_wildcard_for(bound, address) && self.host.is_own(address, access.frontend_type))
            }
            Frontend::NodePort(..) if bound == Ipv4Addr::LOCALHOST && self.host.serves_localhost => {
                return Overlap::Localhost;
            }
            // A node port is on all other addresses of its family, or on none.
            Frontend::NodePort(..) => {
                let any: IpAddr =
                    self.host.node.family.select(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
                is_wildcard_for(bound, any) || (bound.is_ipv4() == any.is_ipv4() && !bound.is_loopback())
            }
        };
        if is_whole { Overlap::Whole } else { Overlap::None }
    }

    /// Whether the program is the Service's own `hostNetwork` pod, so that clients get there either way.
    fn is_endpoint(&self, plan: &PortPlan, access: &Access, port: Port) -> bool {
        let is_on_port =
            |(address, number): &(IpAddr, u16)| *number == port.number && self.host.own.contains(*address);
        access.sources.is_empty() && plan.local.iter().any(is_on_port)
    }
}

/// The port of a frontend that may be on an address of the host.
fn host_port(frontend: Frontend, access: &Access) -> Option<Port> {
    let (Frontend::Address(_, protocol, number) | Frontend::NodePort(protocol, number)) = frontend;
    if access.frontend_type == FrontendType::ClusterIp || protocol == Protocol::Sctp {
        return None;
    }
    Some(Port { number, is_udp: protocol == Protocol::Udp })
}

#[cfg(test)]
mod tests {
    use host::network::ip_family::IpFamily;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::{from_value, json};

    use super::super::claim::Claim;
    use super::super::sockets::Socket;
    use super::*;
    use crate::node_services::OwnAddresses;
    use crate::plan::Node;
    use crate::protected_ports::ProtectedPorts;
    use crate::proxier::ProxyMode;

    /// What a Service loses to a program on `port` and `bound`, and the numbers of kept and taken conflicts.
    fn lost(
        mode: ProxyMode,
        family: IpFamily,
        port: &str,
        bound: &str,
        taken: &str,
    ) -> (String, usize, usize) {
        let service = json!({
            "metadata": {"name": "git", "namespace": "team"},
            "spec": {
                "clusterIPs": ["10.43.0.9", "fd43::9"], "externalIPs": ["192.0.2.1", "2001:db8::1", "198.51.100.7"],
                "ports": [{"name": "a", "port": 22, "nodePort": 30022}, {"name": "b", "port": 53, "protocol": "UDP"}],
            },
        });
        let addresses =
            ["192.0.2.1", "2001:db8::1"].map(|address| json!({"type": "InternalIP", "address": address}));
        let own = &OwnAddresses::of(&from_value(json!({"status": {"addresses": addresses}})).unwrap(), mode);
        let node = &Node { family, ..Node::default() };
        let whole = crate::plan::plan(&from_value(service).unwrap(), &[] as &[&EndpointSlice], node);

        let now = Instant::now();
        let sockets = Sockets::from([(
            port.parse().unwrap(),
            [Socket { user: 1000, address: bound.parse().unwrap() }].into(),
        )]);
        let mut claims = ServiceClaims::default();
        for port in pod_rules::host_ports::parse("22,30022,53/UDP").flatten() {
            claims.claims.insert(port, Claim::new(port, sockets.get(&port).unwrap_or(&BTreeSet::new()), now));
        }

        let serves_localhost = family == IpFamily::V4;
        let host = &PortFilter {
            ports: &ProtectedPorts::default(),
            node,
            own,
            mode,
            serves_localhost,
            is_local: |_| false,
        };
        let taken = pod_rules::host_ports::parse(taken).flatten().collect();
        let mut planned = whole.clone();
        ProgramFilter { host, sockets: &sockets, taken, service: &mut claims, now, messages: Vec::new() }
            .apply(&mut planned);

        let mut lost = Vec::new();
        for (before, after) in whole.ports.values().zip(planned.ports.values()) {
            let removed = before.frontends.keys().filter(|frontend| !after.frontends.contains_key(frontend));
            lost.extend(removed.map(ToString::to_string));
            lost.extend(after.is_node_port_off_localhost.then(|| "localhost".to_owned()));
        }
        (lost.join(" "), claims.kept.len(), claims.taken.len())
    }

    #[test]
    fn a_service_loses_only_the_frontends_that_would_hide_the_program() {
        use IpFamily::{V4, V6};
        for mode in [ProxyMode::Nftables, ProxyMode::Iptables, ProxyMode::Ipvs] {
            for (family, port, bound, expected) in [
                (V4, "22", "0.0.0.0", "192.0.2.1:22/tcp"),
                (V4, "22", "::", "192.0.2.1:22/tcp"),
                (V4, "22", "192.0.2.1", "192.0.2.1:22/tcp"),
                (V4, "22", "192.0.2.101", ""),
                (V4, "22", "127.0.0.1", ""),
                (V4, "22/UDP", "0.0.0.0", ""),
                (V4, "53/UDP", "0.0.0.0", "192.0.2.1:53/udp"),
                (V4, "53/UDP", "127.0.0.53", ""),
                (V4, "30022", "0.0.0.0", "node port 30022/tcp"),
                (V4, "30022", "192.0.2.101", "node port 30022/tcp"),
                (V4, "30022", "127.0.0.1", "localhost"),
                (V4, "30022", "2001:db8::1", ""),
                (V6, "22", "::", "[2001:db8::1]:22/tcp"),
                (V6, "22", "0.0.0.0", ""),
                (V6, "30022", "2001:db8::1", "node port 30022/tcp"),
                (V6, "30022", "::1", ""),
            ] {
                let conflicts = usize::from(!expected.is_empty());
                let case = format!("{mode:?} {family:?} {port} {bound}");
                assert_eq!(
                    lost(mode, family, port, bound, "80"),
                    (expected.to_owned(), conflicts, 0),
                    "{case}"
                );
                assert_eq!(lost(mode, family, port, bound, port), (String::new(), 0, conflicts), "{case}");
            }
        }
    }
}
