//! Whether a firewall drops what Skiff needs. Rules are not evaluated: a firewall that drops by default is expected to
//! name each port and the pods in some rule that accepts.

use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use host::network::ip_family::IpFamily;
use host::network::iptables::{Backend, Iptables};
use host::process::{Command, LinuxRunner, ProcessError, Runner};
use serde_json::Value;

use crate::finding::{Finding, or_passed};
use crate::setup::{Port, Setup};

const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LISTING_BYTES: usize = 4 << 20;
/// The pods' bridge.
const BRIDGE: &str = "skiff-pods";

/// What manages a set of rules.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Manager {
    Ufw,
    Firewalld,
    Iptables,
    /// With the family and name of the table.
    Nftables(String),
}

impl Manager {
    fn name(&self) -> String {
        match self {
            Manager::Ufw => "ufw".to_owned(),
            Manager::Firewalld => "firewalld".to_owned(),
            Manager::Iptables => "iptables".to_owned(),
            Manager::Nftables(table) => format!("the nftables table {table}"),
        }
    }

    /// A table of the family `ip` or `ip6` sees only that family's packets.
    fn filters_family(&self, is_v4: bool) -> bool {
        let other_family = if is_v4 { "ip6 " } else { "ip " };
        !matches!(self, Manager::Nftables(table) if table.starts_with(other_family))
    }
}

/// A set of rules that is not Skiff's.
#[derive(Debug)]
struct Firewall {
    manager: Manager,
    drops_input: bool,
    drops_forwarded: bool,
    /// Its rules, or at least those that accept.
    rules: String,
}

/// The traffic that a check is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    Pods,
    PodsAndNodes,
}

pub async fn check(setup: &Setup, traffic: Traffic) -> Vec<Finding> {
    if !host::system::access::administers_network() {
        return vec![Finding::unknown("only root can read the firewall's rules")];
    }

    let iptables = Iptables { backend: Backend::Default, family: IpFamily::V4 };
    let (iptables, nftables) = tokio::join!(iptables.save("filter"), read_nftables());
    let mut firewalls = Vec::new();
    let mut findings = Vec::new();
    for read in [iptables.map(|saved| vec![parse_iptables(&saved)]), nftables] {
        match read {
            Ok(found) => firewalls.extend(found),
            Err(error) => findings.push(Finding::unknown(format!("cannot list rules: {error}"))),
        }
    }

    findings.extend(firewalls.iter().flat_map(|firewall| find_blocked_traffic(firewall, setup, traffic)));
    or_passed(findings, "no firewall is known to drop Skiff's traffic")
}

async fn run_listing(program: &str, arguments: &[&str]) -> Result<String, ProcessError> {
    let command = Command::new(program).args(arguments.iter().copied()).timeout(LIST_TIMEOUT);
    let output = LinuxRunner.run(&Command { output_limit: MAX_LISTING_BYTES, ..command }).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn parse_iptables(saved: &str) -> Firewall {
    const DROPS_INPUT: [&str; 3] = [":INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"];

    Firewall {
        manager: if saved.contains(":ufw-user-input") { Manager::Ufw } else { Manager::Iptables },
        drops_input: saved.lines().any(|line| DROPS_INPUT.iter().any(|start| line.starts_with(start))),
        // Skiff adds its own rules to iptables' FORWARD chain.
        drops_forwarded: false,
        rules: saved.lines().filter(|line| line.ends_with("-j ACCEPT")).collect::<Vec<_>>().join("\n"),
    }
}

async fn read_nftables() -> Result<Vec<Firewall>, ProcessError> {
    let chains = run_listing("nft", &["--json", "list", "chains"]).await?;
    let listing = serde_json::from_str(&chains).unwrap_or_default();

    let mut firewalls = Vec::new();
    for (table, DefaultDrops { drops_input, drops_forwarded }) in dropping_tables(&listing) {
        let (family, name) = table.split_once(' ').unwrap_or_default();
        let rules = run_listing("nft", &["list", "table", family, name]).await?;
        let manager = if name == "firewalld" { Manager::Firewalld } else { Manager::Nftables(table) };
        firewalls.push(Firewall { manager, drops_input, drops_forwarded, rules });
    }
    Ok(firewalls)
}

/// The hooks at which a table drops what no rule accepts.
#[derive(Debug, Default, PartialEq)]
struct DefaultDrops {
    drops_input: bool,
    drops_forwarded: bool,
}

/// The native tables that drop by default, by family and name.
fn dropping_tables(listing: &Value) -> Vec<(String, DefaultDrops)> {
    let mut tables = std::collections::BTreeMap::<String, DefaultDrops>::new();
    for chain in listing["nftables"].array_or_empty().iter().map(|entry| &entry["chain"]) {
        if !is_dropping_chain(chain) {
            continue;
        }

        let table = format!("{} {}", chain.str_field("family"), chain.str_field("table"));
        match chain.str_field("hook") {
            "input" => tables.entry(table).or_default().drops_input = true,
            "forward" => tables.entry(table).or_default().drops_forwarded = true,
            _ => {}
        }
    }
    tables.into_iter().collect()
}

/// Whether a chain drops by default, and belongs to neither iptables nor Skiff.
fn is_dropping_chain(chain: &Value) -> bool {
    let table = chain.str_field("table");
    let is_of_iptables = chain["family"] != "inet" && ["INPUT", "FORWARD"].contains(&chain.str_field("name"));
    let is_ours = table.starts_with("skiff") || table.starts_with("cluster-");
    // The name is later passed to nft, which would parse other characters as syntax.
    let has_plain_name = table.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-".contains(letter));
    if is_of_iptables || is_ours || !has_plain_name {
        return false;
    }

    // firewalld's chains accept by policy, and end with a rule that rejects.
    chain["policy"] == "drop" || table == "firewalld"
}

fn find_blocked_traffic(firewall: &Firewall, setup: &Setup, traffic: Traffic) -> Vec<Finding> {
    let words: Vec<&str> = firewall.rules.split([' ', '\n', '\t', ',', '"']).collect();

    let mut findings = Vec::new();
    if traffic == Traffic::PodsAndNodes {
        findings.extend(find_closed_ports(firewall, &words, setup));
    }
    findings.extend(find_blocked_pods(firewall, &words, setup));
    findings
}

fn find_closed_ports(firewall: &Firewall, rule_words: &[&str], setup: &Setup) -> Option<Finding> {
    let mut closed = setup.ports();
    closed.retain(|port| {
        !port.address.ip().is_loopback() && !rule_words.iter().any(|word| names_port(word, port))
    });
    if !firewall.drops_input || closed.is_empty() {
        return None;
    }

    let name = firewall.manager.name();
    let ports: Vec<String> =
        closed.iter().map(|port| format!("{}/{}", port.address.port(), port.protocol)).collect();
    let commands: Vec<String> = closed.iter().map(|port| open_port_remedy(&firewall.manager, port)).collect();
    Some(Finding::warning(
        format!("{name} drops incoming traffic, and has no rule for {}", ports.join(", ")),
        format!("If other machines join or use the cluster, admit them: {}", commands.join("; ")),
    ))
}

fn find_blocked_pods(firewall: &Firewall, rule_words: &[&str], setup: &Setup) -> Option<Finding> {
    let node = setup.node.as_ref()?;
    let drops = firewall.drops_input || firewall.drops_forwarded;
    if !drops || rule_words.contains(&BRIDGE) {
        return None;
    }

    let filtered = node.pod_cidrs.iter().filter(|cidr| firewall.manager.filters_family(cidr.is_v4()));
    let cidr = filtered.map(ToString::to_string).find(|cidr| !rule_words.contains(&cidr.as_str()))?;
    let remedy = admit_pods_remedy(&firewall.manager, &cidr)?;

    let name = firewall.manager.name();
    let target = if firewall.drops_input { "DNS and the API server" } else { "other pods and networks" };
    Some(Finding::warning(
        format!("{name} has no rule for the pods ({cidr}), so they may not reach {target}"),
        format!("Admit them: {remedy}"),
    ))
}

/// Whether a word is the port's number, or a range that contains it.
fn names_port(word: &str, port: &Port) -> bool {
    let (first, last) = word.split_once([':', '-']).unwrap_or((word, word));
    let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) else { return false };
    (first..=last).contains(&port.address.port())
}

fn open_port_remedy(manager: &Manager, port: &Port) -> String {
    let number = port.address.port();
    let protocol = port.protocol;
    match manager {
        Manager::Ufw => format!("ufw allow from NETWORK to any port {number} proto {protocol}"),
        Manager::Firewalld => format!("firewall-cmd --permanent --add-port={number}/{protocol}"),
        Manager::Iptables => format!("iptables -I INPUT -s NETWORK -p {protocol} --dport {number} -j ACCEPT"),
        Manager::Nftables(_) => format!("add \"{protocol} dport {number} accept\" to its input chain"),
    }
}

/// `None` for iptables, to which Skiff adds its own rules.
fn admit_pods_remedy(manager: &Manager, cidr: &str) -> Option<String> {
    let family = if cidr.contains(':') { "ip6" } else { "ip" };
    match manager {
        Manager::Ufw | Manager::Iptables => None,
        Manager::Firewalld => Some(format!(
            "firewall-cmd --permanent --zone=trusted --add-source={cidr}; firewall-cmd --reload"
        )),
        Manager::Nftables(_) => Some(format!(
            "add \"{family} saddr {cidr} accept\" to its input and forward chains, and \"{family} daddr {cidr} accept\" \
             to its forward chain"
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::setup::Node;

    fn findings(firewall: &Firewall) -> Vec<String> {
        let node = Node {
            addresses: vec![[192, 0, 2, 1].into()],
            pod_cidrs: vec!["10.42.0.0/16".parse().expect("a CIDR")],
            kube_proxy: true,
            ..Node::default()
        };
        let setup =
            Setup { api_server: Some(([0, 0, 0, 0], 6443).into()), node: Some(node), ..Setup::default() };
        find_blocked_traffic(firewall, &setup, Traffic::PodsAndNodes)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn warnings_end_when_the_remedy_is_applied() {
        let iptables = |saved: &str| findings(&parse_iptables(saved));
        assert!(iptables(":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n").is_empty());
        assert_eq!(iptables(":INPUT ACCEPT [0:0]\n-A INPUT -j REJECT --reject-with x\n").len(), 1);
        let ufw =
            ":INPUT DROP [0:0]\n:ufw-user-input - [0:0]\n-A ufw-user-input -p tcp --dport 6443 -j ACCEPT\n";
        let found = iptables(ufw);
        assert!(
            found[0].ends_with("admit them: ufw allow from NETWORK to any port 10250 proto tcp"),
            "{found:?}"
        );
        assert!(iptables(&format!("{ufw}-A x --dports 22,10000:11000 -j ACCEPT\n")).is_empty());
        let native = |rules: &str| {
            let manager = Manager::Nftables("inet filter".into());
            findings(&Firewall { manager, drops_input: false, drops_forwarded: true, rules: rules.into() })
        };
        assert!(native("")[0].contains("ip saddr 10.42.0.0/16 accept"));
        assert!(native("ip saddr 10.42.0.0/16 accept").is_empty());

        let manager = Manager::Nftables("ip6 filter".into());
        assert!(
            findings(&Firewall { manager, drops_input: false, drops_forwarded: true, rules: String::new() })
                .is_empty()
        );
    }

    #[test]
    fn tables_of_iptables_and_of_skiff_are_not_native_firewalls() {
        let chain = |family, table, name, hook, policy| json!({"chain": {"family": family, "table": table, "name": name, "hook": hook, "policy": policy}});
        let listing = json!({"nftables": [
            {"metainfo": {}},
            chain("ip", "filter", "FORWARD", "forward", "drop"),
            chain("inet", "skiff-policy", "forward", "forward", "drop"),
            chain("inet", "filter", "input", "input", "accept"),
            chain("inet", "filter", "forward", "forward", "drop"),
            chain("inet", "firewalld", "filter_INPUT", "input", "accept"),
        ]});
        let expected = [
            ("inet filter".to_owned(), DefaultDrops { drops_input: false, drops_forwarded: true }),
            ("inet firewalld".to_owned(), DefaultDrops { drops_input: true, drops_forwarded: false }),
        ];
        assert_eq!(dropping_tables(&listing), expected);
    }
}
