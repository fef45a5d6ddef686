//! Clears stale UDP conntrack entries with the `conntrack` program. TCP entries stay: those clients notice by
//! themselves, and may still be served.

use std::collections::{BTreeMap, BTreeSet};

use host::ip_family::IpFamily;
use host::process::{self, Command, LinuxRunner, ProcessError, Runner};
use small_code::CollectBTree;

use crate::plan::{Backend, Changes, Frontend, Plan, PortPlan, Protocol};

/// The output of `conntrack` when nothing matched, which is not a failure.
const NO_MATCH: &str = "0 flow entries";
/// Limit on the conntrack listing: about 400,000 entries.
const MAX_LISTING_BYTES: usize = 64 << 20;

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
            let now = reachable_backends(new, frontend);
            let lost = reachable_backends(old, frontend).into_iter().filter(|backend| !now.contains(backend));
            stale.extend(lost.map(|backend| StaleFlow { frontend: *frontend, backend: Some(backend) }));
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

/// Flows in a listing of `conntrack -L -p udp`.
pub fn parse_flows(listing: &str) -> Vec<Flow> {
    let flow = |line: &str| {
        // A line has each field twice: for the original direction, and then for replies.
        let value = |name: &'static str, occurrence: usize| {
            line.split_whitespace().filter_map(|word| word.strip_prefix(name)).nth(occurrence)
        };
        let reply_address = value("src=", 1)?;
        let reply_port = value("sport=", 1)?;
        Some(Flow {
            to: (value("dst=", 0)?.parse().ok()?, value("dport=", 0)?.parse().ok()?),
            reply_source: (reply_address.parse().ok()?, reply_port.parse().ok()?),
        })
    };
    listing.lines().filter_map(flow).collect()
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
    for Flow { to: (address, port), reply_source } in flows {
        let frontends =
            [Frontend::Address(*address, Protocol::Udp, *port), Frontend::NodePort(Protocol::Udp, *port)];
        for frontend in frontends {
            if allowed.get(&frontend).is_some_and(|backends| !backends.contains(reply_source)) {
                stale.insert(StaleFlow { frontend, backend: Some(*reply_source) });
            }
        }
    }
    stale
}

/// Lists the UDP conntrack entries of a family.
pub async fn list(family: IpFamily) -> Result<Vec<Flow>, ProcessError> {
    let command = Command {
        output_limit: MAX_LISTING_BYTES,
        ..Command::new("conntrack").args(["-L", "-f", family.select("ipv4", "ipv6"), "-p", "udp"])
    };
    let output = LinuxRunner.run(&command).await?;
    Ok(parse_flows(&String::from_utf8_lossy(&output.stdout)))
}

/// Deletes the matching conntrack entries.
pub async fn delete_entries(family: IpFamily, flow: &StaleFlow) -> Result<(), ProcessError> {
    let (address, port) = match flow.frontend {
        Frontend::Address(address, _, port) => (Some(address), port),
        Frontend::NodePort(_, port) => (None, port),
    };
    let mut arguments = ["-D", "-f", family.select("ipv4", "ipv6"), "-p", "udp", "--orig-port-dst"]
        .map(str::to_owned)
        .to_vec();
    arguments.push(port.to_string());
    let mut option = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
    if let Some(address) = address {
        option("--orig-dst", address.to_string());
    }
    if let Some((address, port)) = flow.backend {
        option("--reply-src", address.to_string());
        option("--reply-port-src", port.to_string());
    }
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match process::run("conntrack", &arguments).await {
        Err(ProcessError::Failed { stderr, .. }) if stderr.contains(NO_MATCH) => Ok(()),
        outcome => outcome.map(drop),
    }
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
    fn stale_entries_are_found_after_a_restart() {
        let listing = "\
udp      17 29 src=10.42.0.7 dst=10.43.0.9 sport=4000 dport=53 src=10.42.0.1 dst=10.42.0.7 sport=5353 dport=4000 [ASSURED] mark=0 use=1
udp      17 29 src=10.42.0.7 dst=10.43.0.9 sport=4001 dport=53 [UNREPLIED] src=10.42.0.2 dst=10.42.0.7 sport=5353 dport=4001 mark=0 use=1
udp      17 29 src=192.0.2.9 dst=192.0.2.1 sport=4000 dport=30053 [UNREPLIED] src=192.0.2.1 dst=192.0.2.9 sport=30053 dport=4000 mark=0 use=1
udp      17 29 src=192.0.2.9 dst=192.0.2.1 sport=4000 dport=123 src=192.0.2.1 dst=192.0.2.9 sport=123 dport=4000 mark=0 use=1
";
        let flows = parse_flows(listing);
        assert_eq!(flows.len(), 4);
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
