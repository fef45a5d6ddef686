//! The nftables rules that bring queries for port 53 of the cluster DNS addresses to the server's own port, so that
//! port 53 stays free for a name server of the host. Pure.
//!
//! The port is rewritten without conntrack: after every input filter, and in responses before conntrack sees them.
//! Firewalls and NetworkPolicies therefore see port 53 only.

use std::net::IpAddr;

/// The table, in the `inet` family.
pub const TABLE: &str = "skiff-dns";
/// The server listens on the first free port from the first to the last.
pub const FIRST_PORT: u16 = 10053;
pub const LAST_PORT: u16 = 10062;

/// A query that Cilium hands to its DNS proxy has this mark after its TPROXY rule. The proxy forwards it to
/// the port that it finds in the packet, and replies from that port.
const FOR_CILIUMS_PROXY: &str = "meta mark & 0xf00 == 0x200";

/// What happens to queries for one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This server gets them, whatever other NAT rules for port 53 there are, such as Docker's or a hostPort's.
    Serving,
    /// This server gets them unless another rule translates them.
    Passive,
    /// Those that kube-proxy does not translate are rejected.
    Standby,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Serving => "serving",
            Role::Passive => "passive",
            Role::Standby => "standby",
        }
    }
}

/// A script that sets the rules. Without `roles`, it keeps those of an earlier process.
pub fn script(addresses: &[IpAddr], port: u16, roles: Option<&[Role]>) -> String {
    let mut queries = vec![format!("{FOR_CILIUMS_PROXY} return")];
    let mut responses = Vec::new();
    for address in addresses {
        let family = family(address);
        if address.is_ipv4() {
            // A zero checksum means that there is none, and must not be adjusted.
            queries.push(format!(
                "ip daddr {address} udp dport 53 udp checksum 0 udp dport set {port} udp checksum set 0"
            ));
        }
        for protocol in ["udp", "tcp"] {
            queries.push(format!("{family} daddr {address} {protocol} dport 53 {protocol} dport set {port}"));
            // From all of the ports, for the last responses of a server that is being replaced.
            responses.push(format!(
                "{family} saddr {address} {protocol} sport {FIRST_PORT}-{LAST_PORT} {protocol} sport set 53"
            ));
        }
    }

    let mut script = format!("add table inet {TABLE}\n");
    script += &chain("queries", "filter hook input priority 400", &queries);
    script += &chain("responses", "filter hook output priority -450", &responses);
    if let Some(roles) = roles {
        script += &role_chains(addresses, port, roles);
    }
    script
}

fn role_chains(addresses: &[IpAddr], port: u16, roles: &[Role]) -> String {
    let mut claims = Vec::new();
    let mut rejects = Vec::new();
    for (address, role) in addresses.iter().zip(roles) {
        let family = family(address);
        let to_address = format!("{family} daddr {address} meta l4proto {{ tcp, udp }} th dport");
        match role {
            // Only the first translation of a connection applies, even if it changes nothing.
            Role::Serving => claims.push(format!("{to_address} 53 dnat {family} to {address}")),
            Role::Passive => {}
            Role::Standby => rejects.push(format!("{to_address} {{ 53, {port} }} reject")),
        }
    }

    let mut script = chain("claim-in", "nat hook prerouting priority -110", &claims);
    script += &chain("claim-out", "nat hook output priority -110", &claims);
    script + &chain("standby", "filter hook input priority 390", &rejects)
}

/// A script that changes nothing, and fails unless the kernel supports the rules.
pub fn trial_script(addresses: &[IpAddr]) -> String {
    (script(addresses, FIRST_PORT, None) + &removal_script()).replace(TABLE, "skiff-dns-trial")
}

/// A script that deletes the table, if it exists.
pub fn removal_script() -> String {
    format!("add table inet {TABLE}\ndelete table inet {TABLE}\n")
}

fn family(address: &IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

fn chain(name: &str, hook: &str, rules: &[String]) -> String {
    let chain = format!("inet {TABLE} {name}");
    let mut script = format!("add chain {chain} {{ type {hook}; policy accept; }}\nflush chain {chain}\n");
    for rule in rules {
        script += &format!("add rule {chain} {rule}\n");
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_the_rules_of_its_role() {
        let addresses = ["10.43.0.10", "fd00::a"].map(|address| address.parse().unwrap());
        let decided = script(&addresses, 10053, Some(&[Role::Serving, Role::Standby]));
        assert!(decided.contains("th dport 53 dnat ip to 10.43.0.10") && !decided.contains("dnat ip6"));
        assert_eq!(decided.matches(" reject").count(), 1);
        let undecided = script(&addresses, 10053, None);
        assert!(undecided.contains("ip6 daddr fd00::a tcp dport 53 tcp dport set 10053"));
        assert!(!undecided.contains("claim") && !undecided.contains("standby"));
    }
}
