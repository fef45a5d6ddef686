//! The chains of a Service port in upstream's layout, and the base chains. Chains named SKIFF-* are additions: they
//! masquerade pod egress and reject untranslated Service traffic.

use std::collections::BTreeMap;

use super::{Chains, names};
use crate::plan::{Access, Backend, Frontend, FrontendType, PortName, PortPlan, Ranges};

/// A table of iptables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// `filter`.
    Filter,
    /// `nat`.
    Nat,
}

impl Table {
    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Filter => "filter",
            Self::Nat => "nat",
        }
    }
}

/// A chain to which every Service adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedChain {
    /// Addresses that lead to backends.
    Services,
    /// Node ports that lead to backends.
    NodePorts,
    /// ClusterIPs without backends.
    Refused,
    /// Other addresses without backends, or without local ones.
    ExternalRefused,
    /// Drops sources outside `loadBalancerSourceRanges`.
    Firewall,
}

impl SharedChain {
    /// All of them.
    pub const ALL: [Self; 5] =
        [Self::Services, Self::NodePorts, Self::Refused, Self::ExternalRefused, Self::Firewall];

    /// The chain.
    pub fn chain(self) -> (Table, &'static str) {
        match self {
            Self::Services => (Table::Nat, "KUBE-SERVICES"),
            Self::NodePorts => (Table::Nat, "KUBE-NODEPORTS"),
            Self::Refused => (Table::Filter, "KUBE-SERVICES"),
            Self::ExternalRefused => (Table::Filter, "KUBE-EXTERNAL-SERVICES"),
            Self::Firewall => (Table::Filter, "KUBE-PROXY-FIREWALL"),
        }
    }

    /// The rules that must come last in the chain.
    pub fn trailing_rules(self, ranges: &Ranges) -> Vec<String> {
        const COMMENT: &str = "kubernetes service nodeports; NOTE: this must be the last rule in this chain";
        if self != Self::Services {
            return Vec::new();
        }

        let jump = |to: &str| {
            format!("-m comment --comment \"{COMMENT}\" -m addrtype --dst-type LOCAL {to} -j KUBE-NODEPORTS")
        };
        match ranges.node_port_networks() {
            None => vec![jump("! -d 127.0.0.0/8")],
            Some(networks) => {
                let jumps = networks.iter().map(|network| jump(&format!("-d {network}")));
                // A rule can match only one destination.
                std::iter::once("-d 127.0.0.0/8 -j RETURN".to_owned()).chain(jumps).collect()
            }
        }
    }
}

/// Whether a chain belongs to the kubelet despite its KUBE- prefix.
pub fn is_kubelet_chain(name: &str) -> bool {
    ["KUBE-KUBELET-CANARY", "KUBE-FIREWALL", "KUBE-IPTABLES-HINT", "KUBE-MARK-DROP"].contains(&name)
}

const MARK: &str = "0x4000";
const HEALTH_CHECK_CHAIN: &str = "KUBE-NODEPORTS";

/// A rule in a built-in chain that leads to one of kube-proxy's.
pub struct Jump {
    /// The table of both chains.
    pub table: Table,
    /// The built-in chain.
    pub chain: &'static str,
    /// kube-proxy's chain.
    pub target: &'static str,
    /// The rule's matches, with its comment.
    pub matches: &'static str,
}

/// All jumps from built-in chains. Each is inserted at the top of its chain, so a later one comes first there.
pub fn jumps() -> [Jump; 15] {
    const PORTALS: &str = "-m comment --comment \"kubernetes service portals\"";
    const NEW: &str = "-m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\"";
    const EXTERNAL: &str =
        "-m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\"";
    const FIREWALL: &str =
        "-m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\"";
    [
        (Table::Nat, "PREROUTING", "KUBE-SERVICES", PORTALS),
        (Table::Nat, "OUTPUT", "KUBE-SERVICES", PORTALS),
        (Table::Nat, "POSTROUTING", "SKIFF-POSTROUTING", ""),
        (
            Table::Nat,
            "POSTROUTING",
            "KUBE-POSTROUTING",
            "-m comment --comment \"kubernetes postrouting rules\"",
        ),
        (Table::Filter, "FORWARD", "SKIFF-REFUSE", ""),
        (Table::Filter, "OUTPUT", "SKIFF-REFUSE", ""),
        (Table::Filter, "FORWARD", "KUBE-FORWARD", "-m comment --comment \"kubernetes forwarding rules\""),
        (Table::Filter, "FORWARD", "KUBE-SERVICES", NEW),
        (Table::Filter, "OUTPUT", "KUBE-SERVICES", NEW),
        (
            Table::Filter,
            "INPUT",
            HEALTH_CHECK_CHAIN,
            "-m comment --comment \"kubernetes health check service ports\"",
        ),
        (Table::Filter, "INPUT", "KUBE-EXTERNAL-SERVICES", EXTERNAL),
        (Table::Filter, "FORWARD", "KUBE-EXTERNAL-SERVICES", EXTERNAL),
        (Table::Filter, "INPUT", "KUBE-PROXY-FIREWALL", FIREWALL),
        (Table::Filter, "OUTPUT", "KUBE-PROXY-FIREWALL", FIREWALL),
        (Table::Filter, "FORWARD", "KUBE-PROXY-FIREWALL", FIREWALL),
    ]
    .map(|(table, chain, target, matches)| Jump { table, chain, target, matches })
}

/// The chain that lets load balancers reach health check node ports on a host whose firewall drops by default.
pub fn health_checks(ports: &[u16]) -> Chains {
    let accept = |port| {
        format!("-m comment --comment \"health check node port\" -p tcp -m tcp --dport {port} -j ACCEPT")
    };
    Chains::from([((Table::Filter, HEALTH_CHECK_CHAIN.to_owned()), ports.iter().map(accept).collect())])
}

/// Chains that do not depend on Services. `is_tcp_liberal` is the sysctl `nf_conntrack_tcp_be_liberal`.
pub fn base_chains(ranges @ Ranges { pods, .. }: &Ranges, is_tcp_liberal: bool) -> Chains {
    let services = ranges.service_networks();
    let mut egress = vec![format!("! -s {pods} -j RETURN"), format!("-d {pods} -j RETURN")];
    egress.extend(services.iter().map(|network| format!("-d {network} -j RETURN")));
    // Multicast and broadcast stay on the bridge, where the discovery protocols of pods need the real source.
    egress.extend(["224.0.0.0/4", "255.255.255.255"].map(|network| format!("-d {network} -j RETURN")));
    egress.push("-m addrtype ! --dst-type LOCAL -j MASQUERADE --random-fully".to_owned());

    let refuse: Vec<String> = services
        .iter()
        .map(|network| format!("-d {network} -m addrtype ! --dst-type LOCAL -j REJECT"))
        .collect();

    let mut forward = Vec::new();
    // A packet outside the TCP window is not translated back, and its receiver would reset the connection. Liberal
    // tracking prevents that too, and is how hosts with asymmetric routes opt out of this rule.
    if !is_tcp_liberal {
        forward.push("-m conntrack --ctstate INVALID -j DROP".to_owned());
    }
    forward.extend([
        format!(
            "-m comment --comment \"kubernetes forwarding rules\" -m mark --mark {MARK}/{MARK} -j ACCEPT"
        ),
        "-m comment --comment \"kubernetes forwarding conntrack rule\" \
         -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
            .to_owned(),
    ]);

    let chain = |table, name: &str, rules: &[String]| ((table, name.to_owned()), rules.to_vec());
    Chains::from([
        chain(Table::Nat, "KUBE-MARK-MASQ", &[format!("-j MARK --or-mark {MARK}")]),
        chain(
            Table::Nat,
            "KUBE-POSTROUTING",
            &[
                format!("-m mark ! --mark {MARK}/{MARK} -j RETURN"),
                // Once is enough: a packet may pass again, encapsulated.
                format!("-j MARK --xor-mark {MARK}"),
                "-m comment --comment \"kubernetes service traffic requiring SNAT\" -j MASQUERADE --random-fully"
                    .to_owned(),
            ],
        ),
        chain(Table::Nat, "SKIFF-POSTROUTING", if ranges.masquerades() { &egress[..] } else { &[] }),
        chain(Table::Filter, "SKIFF-REFUSE", &refuse),
        chain(Table::Filter, "KUBE-FORWARD", &forward),
    ])
}

/// One port's chains, and its rules in shared chains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortChains {
    /// Chains of the nat table that only this port has.
    pub own: BTreeMap<String, Vec<String>>,
    /// Rules in shared chains.
    pub shared: BTreeMap<SharedChain, Vec<String>>,
}

/// Builds one port.
pub fn build_port_chains(name: &PortName, plan: &PortPlan, ranges: &Ranges) -> PortChains {
    let mut builder = Builder { name, plan, part: PortChains::default() };
    let external = plan.frontends.values().find(|access| access.frontend_type != FrontendType::ClusterIp);
    builder.add_backend_chains(external, ranges);
    for (frontend, access) in &plan.frontends {
        builder.add_frontend(*frontend, access);
    }
    builder.part
}

struct Builder<'a> {
    name: &'a PortName,
    plan: &'a PortPlan,
    part: PortChains,
}

impl Builder<'_> {
    fn chain(&self, prefix: &str) -> String {
        names::port(prefix, self.name)
    }

    fn add_shared_rule(&mut self, shared: SharedChain, rule: String) {
        self.part.shared.entry(shared).or_default().push(rule);
    }

    /// The chains that choose a backend: cluster-wide, local, and for external clients.
    fn add_backend_chains(&mut self, external: Option<&Access>, ranges: &Ranges) {
        let cluster = self.chain("KUBE-SVC-");
        let local = self.chain("KUBE-SVL-");
        let internal_local = self.plan.frontends.values().any(is_local_cluster_ip);
        if !self.plan.cluster.is_empty() {
            let leading_rules = self.masquerade_outside(ranges);
            self.add_balancing_chain(cluster.clone(), leading_rules, &self.plan.cluster);
        }

        let external_local = external.is_some_and(|access| access.local_only);
        if (external_local || internal_local) && !self.plan.local.is_empty() {
            let leading_rules = if internal_local { self.masquerade_outside(ranges) } else { Vec::new() };
            self.add_balancing_chain(local.clone(), leading_rules, &self.plan.local);
        }

        if external.is_some() && !self.plan.cluster.is_empty() {
            let rules = self.external_rules(external_local, &cluster, &local, &ranges.pods);
            self.part.own.insert(self.chain("KUBE-EXT-"), rules);
        }
    }

    /// The rules that lead from external frontends to the chain `cluster` or `local`.
    fn external_rules(&self, is_policy_local: bool, cluster: &str, local: &str, pods: &str) -> Vec<String> {
        let name = self.name;
        let comment =
            |what: &str| format!("-m comment --comment \"{what} for {name} external destinations\"");
        if !is_policy_local {
            return vec![
                format!("{} -j KUBE-MARK-MASQ", comment("masquerade traffic")),
                format!("-j {cluster}"),
            ];
        }

        // Traffic policy Local restricts only external clients. Pods and the node itself reach every backend.
        let mut rules = vec![
            format!("-s {pods} {} -j {cluster}", comment("pod traffic")),
            format!("{} -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ", comment("masquerade LOCAL traffic")),
            format!("{} -m addrtype --src-type LOCAL -j {cluster}", comment("route LOCAL traffic")),
        ];
        if !self.plan.local.is_empty() {
            rules.push(format!("-j {local}"));
        }
        rules
    }

    /// Masquerades ClusterIP traffic that is not from a pod, so that replies return through this node.
    fn masquerade_outside(&self, Ranges { pods, masquerade_all, .. }: &Ranges) -> Vec<String> {
        let clients = if *masquerade_all { String::new() } else { format!("! -s {pods} ") };
        let cluster =
            self.plan.frontends.iter().filter(|(_, access)| access.frontend_type == FrontendType::ClusterIp);
        cluster
            .map(|(frontend, _)| {
                let comment = self.comment("cluster IP");
                format!("{comment} {} {clients}-j KUBE-MARK-MASQ", destination_match(*frontend))
            })
            .collect()
    }

    fn comment(&self, what: &str) -> String {
        comment(self.name, what)
    }

    /// A chain that picks a random backend, or the client's previous one under session affinity.
    fn add_balancing_chain(&mut self, chain: String, leading_rules: Vec<String>, backends: &[Backend]) {
        let mut rules = leading_rules;
        let name = self.name;
        let comment = |(address, port): &Backend| comment(name, &format!("-> {address}:{port}"));
        if let Some(affinity) = self.plan.affinity {
            for backend in backends {
                let comment = comment(backend);
                let endpoint_chain = names::endpoint(self.name, backend);
                let seconds = affinity.as_secs();
                let is_recent =
                    format!("-m recent --name {endpoint_chain} --rcheck --seconds {seconds} --reap");
                rules.push(format!("{comment} {is_recent} -j {endpoint_chain}"));
            }
        }

        for (index, backend) in backends.iter().enumerate() {
            let comment = comment(backend);
            let endpoint_chain = names::endpoint(self.name, backend);
            // A rule sees only the connections that the earlier ones passed on, so 1/n, 1/(n-1), ... are equal
            // shares.
            let remaining = backends.len() - index;
            let probability = match remaining {
                1 => String::new(),
                _ => format!("-m statistic --mode random --probability {:0.10} ", 1.0 / remaining as f64),
            };
            rules.push(format!("{comment} {probability}-j {endpoint_chain}"));
            self.part.own.insert(endpoint_chain, self.endpoint_rules(backend));
        }
        self.part.own.insert(chain, rules);
    }

    fn endpoint_rules(&self, backend: &Backend) -> Vec<String> {
        let (address, port) = backend;
        let protocol = self.name.protocol.name();
        let comment = format!("-m comment --comment {}", self.name);
        let remember = match self.plan.affinity {
            Some(_) => format!("-m recent --name {} --set ", names::endpoint(self.name, backend)),
            None => String::new(),
        };

        vec![
            // Hairpin: a pod that reaches itself must not see its own address as the source.
            format!("{comment} -s {address} -j KUBE-MARK-MASQ"),
            format!(
                "{comment} {remember}-p {protocol} -m {protocol} -j DNAT --to-destination {address}:{port}"
            ),
        ]
    }

    fn add_frontend(&mut self, frontend: Frontend, access: &Access) {
        let what = match (access.frontend_type, frontend) {
            (FrontendType::ClusterIp, _) => "cluster IP",
            (FrontendType::LoadBalancer, _) => "loadbalancer IP",
            (FrontendType::External, Frontend::Address(..)) => "external IP",
            (FrontendType::External, Frontend::NodePort(..)) => "node port",
        };
        let comment = self.comment(what);
        let to = destination_match(frontend);

        let is_external = access.frontend_type != FrontendType::ClusterIp;
        let refused = if is_external { SharedChain::ExternalRefused } else { SharedChain::Refused };
        let local_match = match frontend {
            Frontend::Address(..) => "",
            Frontend::NodePort(..) => "-m addrtype --dst-type LOCAL ",
        };
        if self.plan.cluster.is_empty() {
            let comment = self.comment("has no endpoints");
            self.add_shared_rule(refused, format!("{comment} {local_match}{to} -j REJECT"));
            return;
        }
        if access.local_only && self.plan.local.is_empty() {
            let comment = self.comment("has no local endpoints");
            self.add_shared_rule(refused, format!("{comment} {local_match}{to} -j DROP"));
            if !is_external {
                return;
            }
        }

        let target = match (is_external, access.local_only) {
            (false, false) => self.chain("KUBE-SVC-"),
            (false, true) => self.chain("KUBE-SVL-"),
            (true, _) if access.sources.is_empty() => self.chain("KUBE-EXT-"),
            (true, _) => self.add_firewall_chain(frontend, access),
        };
        match frontend {
            Frontend::Address(..) => {
                self.add_shared_rule(SharedChain::Services, format!("{comment} {to} -j {target}"))
            }
            Frontend::NodePort(..) => {
                let comment = format!("-m comment --comment {}", self.name);
                self.add_shared_rule(SharedChain::NodePorts, format!("{comment} {to} -j {target}"));
            }
        }
    }

    /// Sources outside `loadBalancerSourceRanges` pass untranslated and are dropped.
    fn add_firewall_chain(&mut self, frontend: Frontend, access: &Access) -> String {
        let chain = self.chain("KUBE-FW-");
        let external = self.chain("KUBE-EXT-");
        let comment = self.comment("loadbalancer IP");
        let rules = access.sources.iter().map(|network| format!("{comment} -s {network} -j {external}"));
        self.part.own.insert(chain.clone(), rules.collect());

        let comment = format!("-m comment --comment \"{} traffic not accepted by {chain}\"", self.name);
        let addresses = match frontend {
            Frontend::Address(..) => "",
            Frontend::NodePort(..) => "! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL ",
        };
        let to = destination_match(frontend);
        self.add_shared_rule(SharedChain::Firewall, format!("{comment} {addresses}{to} -j DROP"));
        chain
    }
}

/// Whether this is a ClusterIP with traffic policy Local.
fn is_local_cluster_ip(access: &Access) -> bool {
    access.frontend_type == FrontendType::ClusterIp && access.local_only
}

fn comment(name: &PortName, what: &str) -> String {
    format!("-m comment --comment \"{name} {what}\"")
}

fn destination_match(frontend: Frontend) -> String {
    match frontend {
        Frontend::Address(address, protocol, port) => {
            let protocol = protocol.name();
            format!("-p {protocol} -m {protocol} -d {address}/32 --dport {port}")
        }
        Frontend::NodePort(protocol, port) => {
            let protocol = protocol.name();
            format!("-p {protocol} -m {protocol} --dport {port}")
        }
    }
}
