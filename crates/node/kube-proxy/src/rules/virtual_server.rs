//! The nftables rules of IPVS mode: source ranges, masquerading and rejection. Upstream uses ipset and iptables for
//! this. Here the sets have the same table and names as in nftables mode, so switching modes is an ordinary sync.
//!
//! Service addresses are assigned to the node, so all packets to them are delivered locally. Unserved ports are
//! rejected, or they would reach node processes that listen on all addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::build::{
    self, BaseChain, FILTER_OUTPUT, FORWARD, FrontendMaps, INPUT, MARK, MASQUERADE, Marking, OUTPUT,
    POSTROUTING, PREROUTING,
};
use super::element::MapGroup;
use super::{Fragment, Key, MapName, Ruleset, Value};
use crate::plan::{Access, Frontend, FrontendType, PortName, PortPlan, Ranges};

/// The chain that passes a connection to IPVS unchanged.
const SERVED: &str = "serve";

/// Builds the objects of one port. `own` are the node's own addresses.
pub(super) fn fragment(name: &PortName, plan: &PortPlan, own: &BTreeSet<Ipv4Addr>) -> Fragment {
    let mut fragment = Fragment::default();
    for (frontend, access) in &plan.frontends {
        if let Frontend::Address(address, ..) = frontend
            && !matches!(address, IpAddr::V4(address) if own.contains(address))
        {
            fragment.elements.insert((MapName::Held, Key::Host(*address)), Value::Nothing);
        }
        fragment.add_virtual_service(name, plan, *frontend, access);
    }
    fragment
}

impl Fragment {
    fn add_virtual_service(&mut self, name: &PortName, plan: &PortPlan, frontend: Frontend, access: &Access) {
        let FrontendMaps { key, internal, external } = FrontendMaps::of(frontend);
        self.restrict_sources(name, frontend, access);
        // Without any backend nothing is served, and so refused.
        if plan.cluster.is_empty() {
            return;
        }

        let backends = plan.backends(access);
        if access.frontend_type == FrontendType::ClusterIp && backends.is_empty() {
            // Only other nodes have backends: drop instead of rejecting, since the Service is still available.
            self.set_verdict(internal, key, Value::Drop);
        }
        if internal == MapGroup::Service {
            self.elements.insert((MapName::Served, key), Value::Nothing);
        }

        self.add_hairpins(&plan.cluster);
        // Hints can exclude local backends from the cluster-wide ones.
        if access.local_only {
            self.add_hairpins(backends);
        }

        if access.frontend_type == FrontendType::ClusterIp {
            return;
        }
        self.set_verdict(internal, key, Value::Goto(Marking::of(access).chain_name(SERVED).into()));
        if access.local_only {
            let verdict = if backends.is_empty() { Value::Drop } else { Value::Goto(SERVED.into()) };
            self.set_verdict(external, key, verdict);
        }
    }
}

/// The ruleset without any Service.
pub(super) fn base(ranges: &Ranges) -> Ruleset {
    let services = build::service_networks(ranges);
    let (incoming, outgoing) = build::lookup_rules(ranges);

    let mut masquerade = vec![
        // IPVS has already translated the packet; the original destination shows whether it was a Service.
        format!(
            "ct original ip daddr {services} ip daddr != {services} {}{MASQUERADE}",
            build::masqueraded_clients(ranges)
        ),
        format!("ip saddr . ip daddr @{} {MASQUERADE}", MapName::Hairpin),
        format!("ct mark and {MARK} == {MARK} {MASQUERADE}"),
    ];
    masquerade.extend(build::masquerade_egress(ranges));

    // Replies to the node's own connections come to such addresses, too: they are not new.
    let unserved = |protocols: &str| {
        format!(
            "ct state new meta l4proto {protocols} ip daddr @{} {} != @{}",
            MapName::Held,
            MapGroup::Service.key_expression(ranges.family()),
            MapName::Served
        )
    };
    let refuse_here = vec![
        format!("{} reject with tcp reset", unserved("tcp")),
        format!("{} reject", unserved("{ udp, sctp }")),
    ];
    let refuse = vec![build::reject_untranslated(ranges)];

    build::assemble(
        ranges.family(),
        [MapName::Hairpin, MapName::Held, MapName::Served],
        [
            BaseChain { name: SERVED, hook: "", rules: Vec::new() },
            BaseChain {
                name: &Marking::Everyone.chain_name(SERVED),
                hook: "",
                rules: vec![Marking::Everyone.rule()],
            },
            BaseChain {
                name: &Marking::OwnNode.chain_name(SERVED),
                hook: "",
                rules: vec![Marking::OwnNode.rule()],
            },
            BaseChain { name: "translate-in", hook: PREROUTING, rules: incoming },
            BaseChain { name: "translate-out", hook: OUTPUT, rules: outgoing },
            BaseChain { name: "masquerade-out", hook: POSTROUTING, rules: masquerade },
            BaseChain { name: "refuse-here", hook: INPUT, rules: refuse_here },
            BaseChain { name: "refuse-forwarded", hook: FORWARD, rules: refuse.clone() },
            BaseChain { name: "refuse-own", hook: FILTER_OUTPUT, rules: refuse },
        ],
    )
}
