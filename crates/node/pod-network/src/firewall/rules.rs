//! The chains that allow pod and Service traffic, and the script that brings a `filter` table to them. Pure.

use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use host::network::iptables::ALLOW_CHAIN_PREFIX;
use ipnet::IpNet;

/// The conntrack mark that kube-proxy gives connections through a node port, an external IP or a load balancer.
const EXTERNAL_MARK: &str = "0x4000/0x4000";

/// The rules for one built-in chain.
pub(super) struct Chain {
    built_in: &'static str,
    rules: Vec<AcceptRule>,
}

struct AcceptRule {
    /// Rules are compared by comment, because `iptables-save` rewrites matches.
    comment: String,
    matches: String,
}

/// The chains of one family.
pub(super) fn chains(family: IpFamily, bridge: &str, services: &[IpNet], dns: &[IpAddr]) -> [Chain; 2] {
    let translated = "-m conntrack --ctstate DNAT";
    let mut forward = vec![
        AcceptRule { comment: format!("from pods on {bridge}"), matches: format!("-i {bridge}") },
        AcceptRule { comment: format!("to pods on {bridge}"), matches: format!("-o {bridge}") },
        AcceptRule {
            comment: "through external Service addresses".to_owned(),
            matches: format!("{translated} -m connmark --mark {EXTERNAL_MARK}"),
        },
    ];

    // The cluster DNS and some endpoints, such as the API server, are on the node itself.
    let mut input = Vec::new();
    for cidr in services.iter().filter(|cidr| IpFamily::of(cidr.addr()) == family) {
        let through = format!("{translated} --ctorigdst {}", cidr.trunc());
        input.push(AcceptRule {
            comment: format!("from pods through Services in {cidr}"),
            matches: format!("-i {bridge} {through}"),
        });
        forward.push(AcceptRule { comment: format!("through Services in {cidr}"), matches: through });
    }
    for address in dns.iter().filter(|address| IpFamily::of(**address) == family) {
        for protocol in ["udp", "tcp"] {
            input.push(AcceptRule {
                comment: format!("from pods to the cluster DNS at {address} over {protocol}"),
                matches: format!("-i {bridge} -d {address} -p {protocol} --dport 53"),
            });
        }
    }

    [Chain { built_in: "FORWARD", rules: forward }, Chain { built_in: "INPUT", rules: input }]
}

/// The `iptables-restore` script for a table that `iptables-save` printed; `None` if nothing is to be done.
pub(super) fn repair_script(saved: &str, chains: &[Chain]) -> Option<String> {
    let mut declarations = String::new();
    let mut commands = String::new();
    for Chain { built_in, rules } in chains {
        let name = format!("{ALLOW_CHAIN_PREFIX}{built_in}");
        let existing = rules_of(saved, built_in);
        let jump = format!("-j {name}");
        let others: Vec<&str> = existing.iter().copied().filter(|rule| *rule != jump).collect();
        let default_verdict_at = others.iter().position(|rule| is_default_verdict(rule));

        let has_line = |start: String| saved.lines().any(|line| line.starts_with(&start));
        let drops = default_verdict_at.is_some() || has_line(format!(":{built_in} DROP"));
        if !has_line(format!(":{name} ")) && (!drops || rules.is_empty()) {
            continue;
        }

        let comments = rules_of(saved, &name).into_iter().map(|rule| rule.split('"').nth(1));
        if !comments.eq(rules.iter().map(|rule| Some(rule.comment.as_str()))) {
            declarations += &format!(":{name} - [0:0]\n");
            for AcceptRule { comment, matches } in rules {
                commands += &format!("-A {name} {matches} -m comment --comment \"{comment}\" -j ACCEPT\n");
            }
        }

        let default_verdict_at = default_verdict_at.unwrap_or(others.len());
        let jumps = existing.len() - others.len();
        // Other programs keep their own accepting rules last too; competing with them would never end.
        if jumps == 1
            && let Some(jump_at) = existing.iter().position(|rule| *rule == jump)
            && let Some(later) = others.get(jump_at..default_verdict_at)
            && later.iter().all(|rule| cannot_drop(rule))
        {
            continue;
        }
        commands += &format!("-D {built_in} {jump}\n").repeat(jumps);
        commands += &format!("-I {built_in} {} {jump}\n", default_verdict_at + 1);
    }

    if declarations.is_empty() && commands.is_empty() {
        return None;
    }
    Some(format!("*filter\n{declarations}{commands}COMMIT\n"))
}

fn rules_of<'a>(saved: &'a str, chain: &str) -> Vec<&'a str> {
    let start = format!("-A {chain}");
    let rests = saved.lines().filter_map(|line| line.strip_prefix(&start));
    // A rule may have neither a match nor a target.
    rests.filter_map(|rest| if rest.is_empty() { Some(rest) } else { rest.strip_prefix(' ') }).collect()
}

/// Whether a rule drops or rejects every packet, or is where ufw logs and rejects those that none of its rules matched.
fn is_default_verdict(rule: &str) -> bool {
    let target = match rule.strip_prefix("-m comment --comment ") {
        Some(rest) if rest.starts_with('"') => rest.rsplit_once("\" ").map_or("", |(_, target)| target),
        Some(rest) => rest.split_once(' ').map_or("", |(_, target)| target),
        None => rule,
    };

    let ufw = target.strip_prefix("-j ufw-").or(target.strip_prefix("-j ufw6-"));
    ["-j DROP", "-j REJECT"].contains(&target)
        || target.starts_with("-j REJECT --")
        || ufw.is_some_and(|chain| chain.starts_with("after-logging-") || chain.starts_with("reject-"))
}

fn cannot_drop(rule: &str) -> bool {
    rule.ends_with("-j ACCEPT") || rule.contains("-j MARK --")
}

#[cfg(test)]
mod tests {
    use super::*;

    const JUMP: &str = "-j SKIFF-ALLOW-FORWARD";

    fn wanted() -> [Chain; 2] {
        let services = ["10.43.0.0/16", "fd43::/112"].map(|cidr| cidr.parse().unwrap());
        chains(IpFamily::V4, "skiff-pods", &services, &["10.43.0.10".parse().unwrap()])
    }

    /// The commands for a FORWARD chain with this policy and these rules. A jump implies that its chain is complete.
    fn commands(policy: &str, rules: &[&str]) -> Vec<String> {
        let mut saved = format!("*filter\n:INPUT ACCEPT [0:0]\n:FORWARD {policy} [0:0]\n");
        if rules.contains(&JUMP) {
            let first = repair_script(":FORWARD DROP [0:0]\n", &wanted()).unwrap();
            saved.extend(first.split_inclusive('\n').filter(|line| !line.starts_with("-I")));
        }
        saved.extend(rules.iter().map(|rule| format!("-A FORWARD {rule}\n")));
        let script = repair_script(&saved, &wanted()).unwrap_or_default();
        script.lines().filter(|line| line.contains(" FORWARD ")).map(|line| line.replace(JUMP, "J")).collect()
    }

    #[test]
    fn the_jump_follows_explicit_rules_and_precedes_the_default_verdict() {
        let ufw = ["-j ufw-before-forward", "-j ufw-after-logging-forward", "-j ufw-reject-forward"];
        let cases: [(&str, &[&str], &[&str]); 11] = [
            ("ACCEPT", &["-j DOCKER-USER", "-s 192.0.2.1/32 -j DROP"], &[]),
            ("DROP", &[], &["-I FORWARD 1 J"]),
            ("DROP", &["-j DOCKER-USER", "-d 192.0.2.1/32 -j DROP"], &["-I FORWARD 3 J"]),
            ("DROP", &ufw, &["-I FORWARD 2 J"]),
            ("ACCEPT", &["-j REJECT --reject-with icmp-host-prohibited"], &["-I FORWARD 1 J"]),
            ("ACCEPT", &["-m comment --comment \"the rest\" -j DROP"], &["-I FORWARD 1 J"]),
            ("DROP", &["-j DOCKER-USER", JUMP], &[]),
            ("DROP", &[JUMP, "-m mark --mark 0x1 -j ACCEPT", "-j DROP"], &[]),
            ("DROP", &[JUMP, "-d 192.0.2.1/32 -j DROP"], &["-D FORWARD J", "-I FORWARD 2 J"]),
            ("ACCEPT", &["-j DROP", JUMP], &["-D FORWARD J", "-I FORWARD 1 J"]),
            ("DROP", &[JUMP, JUMP], &["-D FORWARD J", "-D FORWARD J", "-I FORWARD 1 J"]),
        ];
        for (policy, rules, expected) in cases {
            assert_eq!(commands(policy, rules), expected, "{policy} {rules:?}");
        }
    }

    #[test]
    fn every_rule_is_limited_to_the_bridge_or_to_translated_connections() {
        let script = repair_script(":INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n", &wanted()).unwrap();
        let rules: Vec<_> = script.lines().filter_map(|line| line.split_once(" -m comment")).collect();
        assert_eq!(rules.len(), 7, "{script}");
        assert!(
            rules.iter().all(|(rule, _)| rule.contains(" skiff-pods") || rule.contains("--ctstate DNAT"))
        );
        assert!(!script.contains("fd43"), "{script}");
        assert_eq!(repair_script("", &wanted()), None);
    }
}
