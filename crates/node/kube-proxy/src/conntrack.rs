//! Clears stale UDP conntrack entries. TCP entries stay: those clients notice by
//! themselves, and may still be served.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use host::network::ip_family::IpFamily;
use host::network::nft::conntrack as kernel;
use small_code::CollectBTree;

use crate::plan::{Backend, Changes, Frontend, Plan, PortPlan, Protocol};

/// Selects UDP conntrack entries to delete. Their NAT, or lack of it, would otherwise outlive the rules for as long as
/// the client keeps sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StaleFlow {
    /// The original destination.
    pub frontend: Frontend,
    /// The translated destination; `None` matches any.
    pub backend: Option<Backend>,
}

/// The entries that changes make stale: those to endpoints that no longer serve, and all of a port that had no backends.
/// As with TCP, a flow stays with an endpoint that only terminates or that topology no longer prefers.
pub fn stale_after_changes(changes: &Changes) -> BTreeSet<StaleFlow> {
    let mut stale = BTreeSet::new();
    let none = PortPlan::default();
    for (_, change) in changes.iter().filter(|(name, _)| name.protocol == Protocol::Udp) {
        let old = change.old.as_ref().unwrap_or(&none);
        let new = change.new.as_ref().unwrap_or(&none);

        for frontend in old.frontends.keys() {
            let still_reachable = reachable_backends(new, frontend);
            for backend in reachable_backends(old, frontend) {
                if !still_reachable.contains(&backend) {
                    stale.insert(StaleFlow { frontend: *frontend, backend: Some(backend) });
                }
            }
        }

        for frontend in new.frontends.keys() {
            let had_backends = old.frontends.contains_key(frontend) && !old.cluster.is_empty();
            if !had_backends && !new.cluster.is_empty() {
                stale.insert(StaleFlow { frontend: *frontend, backend: None });
            }
        }
    }
    stale
}

fn reachable_backends(plan: &PortPlan, frontend: &Frontend) -> BTreeSet<Backend> {
    if plan.frontends.contains_key(frontend) {
        plan.cluster.iter().chain(&plan.local).chain(&plan.draining).copied().collect_btree()
    } else {
        BTreeSet::new()
    }
}

/// A conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The original destination.
    pub to: Backend,
    /// The source of replies; the same without NAT.
    pub reply_source: Backend,
}

impl From<&kernel::Flow> for Flow {
    fn from(flow: &kernel::Flow) -> Self {
        Self {
            to: (flow.destination.ip(), flow.destination.port()),
            reply_source: (flow.reply_source.ip(), flow.reply_source.port()),
        }
    }
}

impl Flow {
    /// The frontends that it may have been sent to.
    fn frontends(self) -> [Frontend; 2] {
        let (address, port) = self.to;
        [Frontend::Address(address, Protocol::Udp, port), Frontend::NodePort(Protocol::Udp, port)]
    }

    fn is_among(self, stale: &BTreeSet<StaleFlow>) -> bool {
        self.frontends().into_iter().any(|frontend| {
            stale.contains(&StaleFlow { frontend, backend: None })
                || stale.contains(&StaleFlow { frontend, backend: Some(self.reply_source) })
        })
    }
}

/// The entries that became stale while kube-proxy was down: those from a plan's frontend to anything but its backends.
pub fn stale_at_startup(flows: &[Flow], plan: &Plan) -> BTreeSet<StaleFlow> {
    let mut allowed: BTreeMap<Frontend, BTreeSet<Backend>> = BTreeMap::new();
    for (_, port) in plan.ports.iter().filter(|(name, _)| name.protocol == Protocol::Udp) {
        for frontend in port.frontends.keys() {
            allowed.entry(*frontend).or_default().extend(reachable_backends(port, frontend));
        }
    }

    let mut stale = BTreeSet::new();
    for flow in flows {
        for frontend in flow.frontends() {
            if allowed.get(&frontend).is_some_and(|backends| !backends.contains(&flow.reply_source)) {
                stale.insert(StaleFlow { frontend, backend: Some(flow.reply_source) });
            }
        }
    }
    stale
}

/// Lists the UDP conntrack entries of a family.
pub async fn list(family: IpFamily) -> io::Result<Vec<Flow>> {
    Ok(kernel::list_udp_flows(family).await?.iter().map(Flow::from).collect())
}

/// Deletes the matching conntrack entries in one pass. Each pass takes the kernel through its whole table, while no rules are updated.
pub async fn delete_entries(family: IpFamily, stale: BTreeSet<StaleFlow>) -> io::Result<()> {
    if stale.is_empty() {
        return Ok(());
    }
    kernel::delete_flows(family, Box::new(move |flow| flow.is_udp && Flow::from(flow).is_among(&stale))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Access, FrontendType, PortChange, PortName};
    use std::net::{IpAddr, Ipv4Addr};

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 9));

    fn pod(number: u8) -> Backend {
        (IpAddr::from([10, 42, 0, number]), 5353)
    }

    fn name(protocol: Protocol) -> PortName {
        PortName { namespace: "shop".to_owned(), service: "dns".to_owned(), port: String::new(), protocol }
    }

    fn port(protocol: Protocol, pods: &[u8]) -> PortPlan {
        let access = |frontend_type| Access { frontend_type, local_only: false, sources: Vec::new() };
        PortPlan {
            frontends: BTreeMap::from([
                (Frontend::Address(ADDRESS, protocol, 53), access(FrontendType::ClusterIp)),
                (Frontend::NodePort(protocol, 30053), access(FrontendType::External)),
            ]),
            cluster: pods.iter().map(|number| pod(*number)).collect(),
            ..PortPlan::default()
        }
    }

    #[test]
    fn only_datagrams_to_lost_backends_or_to_what_had_none_are_stale() {
        let of = |protocol, old: &[u8], new: &[u8]| {
            let old = Some(port(protocol, old));
            let new = Some(port(protocol, new));
            stale_after_changes(&Changes::from([(name(protocol), PortChange { old, new })]))
                .into_iter()
                .collect::<Vec<_>>()
        };
        let both = |backend| {
            [Frontend::Address(ADDRESS, Protocol::Udp, 53), Frontend::NodePort(Protocol::Udp, 30053)]
                .map(|frontend| StaleFlow { frontend, backend })
        };
        assert_eq!(of(Protocol::Udp, &[1, 2, 3], &[2, 3, 4]), both(Some(pod(1))));
        assert_eq!(of(Protocol::Udp, &[], &[1]), both(None));
        assert_eq!(of(Protocol::Udp, &[1], &[1, 2]), []);
        assert_eq!(of(Protocol::Tcp, &[1, 2], &[2]), []);
    }

    #[test]
    fn flows_stay_with_a_draining_endpoint_until_it_stops_serving() {
        let stale_backends = |old: &PortPlan, new: &PortPlan| {
            let change = PortChange { old: Some(old.clone()), new: Some(new.clone()) };
            let flows = stale_after_changes(&Changes::from([(name(Protocol::Udp), change)]));
            flows.iter().map(|flow| flow.backend).collect::<Vec<_>>()
        };
        let draining = PortPlan { draining: vec![pod(1)], ..port(Protocol::Udp, &[2]) };
        assert_eq!(stale_backends(&port(Protocol::Udp, &[1, 2]), &draining), []);
        assert_eq!(stale_backends(&draining, &port(Protocol::Udp, &[2])), [Some(pod(1)); 2]);
    }

    #[test]
    fn one_pass_finds_the_flows_to_all_lost_backends() {
        let stale_after = |old: &[u8], new: &[u8]| {
            let change =
                PortChange { old: Some(port(Protocol::Udp, old)), new: Some(port(Protocol::Udp, new)) };
            stale_after_changes(&Changes::from([(name(Protocol::Udp), change)]))
        };
        let node = IpAddr::from([192, 0, 2, 1]);

        let stale = stale_after(&Vec::from_iter(1..=200), &[7]);
        for (to, is_frontend) in [((ADDRESS, 53), true), ((node, 30053), true), ((node, 53), false)] {
            for number in 1..=200 {
                assert_eq!(
                    Flow { to, reply_source: pod(number) }.is_among(&stale),
                    is_frontend && number != 7
                );
            }
            assert_eq!(Flow { to, reply_source: to }.is_among(&stale_after(&[], &[7])), is_frontend);
        }
    }

    #[test]
    fn stale_entries_are_found_after_a_restart() {
        let node = IpAddr::from([192, 0, 2, 1]);
        let flows = [
            Flow { to: (ADDRESS, 53), reply_source: pod(1) },
            Flow { to: (ADDRESS, 53), reply_source: pod(2) },
            Flow { to: (node, 30053), reply_source: (node, 30053) },
            Flow { to: (node, 123), reply_source: (node, 123) },
        ];
        let ports = BTreeMap::from([(name(Protocol::Udp), port(Protocol::Udp, &[2]))]);
        let plan = Plan { ports, ..Plan::default() };
        let address = Frontend::Address(ADDRESS, Protocol::Udp, 53);
        let untranslated = (IpAddr::from([192, 0, 2, 1]), 30053);
        assert_eq!(
            stale_at_startup(&flows, &plan).into_iter().collect::<Vec<_>>(),
            [
                StaleFlow { frontend: address, backend: Some(pod(1)) },
                StaleFlow { frontend: Frontend::NodePort(Protocol::Udp, 30053), backend: Some(untranslated) },
            ]
        );
        assert!(stale_at_startup(&flows, &Plan::default()).is_empty());
    }
}
