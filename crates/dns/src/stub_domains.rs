//! Which name servers get the queries for a domain, from two ConfigMaps in `kube-system`: kube-dns's `kube-dns`, and
//! the `forward` blocks of k3s's `coredns-custom`. Pure.
//!
//! An invalid entry is skipped and reported; the others apply.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The ConfigMap with the keys `stubDomains` and `upstreamNameservers`.
pub const KUBE_DNS: &str = "kube-dns";
/// The ConfigMap with Corefile server blocks in keys that end in `.server`.
pub const COREDNS_CUSTOM: &str = "coredns-custom";

const MAX_DOMAINS: usize = 256;
const MAX_SERVERS: usize = 15;
/// Plugins that change no response.
const IGNORED_PLUGINS: [&str; 5] = ["cache", "errors", "log", "loop", "reload"];

/// Name servers by domain. The empty domain stands for all other names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StubDomains(BTreeMap<String, Vec<SocketAddr>>);

impl StubDomains {
    /// The servers of the longest domain that contains `name`, which is in lower case without the final dot.
    pub fn servers_for(&self, name: &str) -> Option<&[SocketAddr]> {
        let parents =
            std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent));
        parents.chain([""]).find_map(|domain| self.0.get(domain)).map(Vec::as_slice)
    }
}

/// Collects the stub domains of both ConfigMaps.
pub struct Parser<'a> {
    cluster_domain: &'a str,
    own_addresses: &'a [IpAddr],
    domains: StubDomains,
}

impl<'a> Parser<'a> {
    /// A parser for the server that has this domain and these addresses.
    pub fn new(cluster_domain: &'a str, own_addresses: &'a [IpAddr]) -> Self {
        Self { cluster_domain, own_addresses, domains: StubDomains::default() }
    }

    /// Adds the data of the ConfigMap `name`, and returns a message for each key that has a problem.
    pub fn add(&mut self, name: &str, data: &BTreeMap<String, String>) -> Vec<String> {
        let mut problems = Vec::new();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            let result = match (name, key.as_str()) {
                (KUBE_DNS, "stubDomains") => self.add_stub_domains(text),
                (KUBE_DNS, "upstreamNameservers") => serde_json::from_str::<Vec<String>>(text)
                    .map_err(|error| format!("must be a JSON list of addresses: {error}"))
                    .and_then(|servers| if servers.is_empty() { Ok(()) } else { self.insert(".", &servers) }),
                (KUBE_DNS, _) => Err("only stubDomains and upstreamNameservers are supported".to_owned()),
                _ if key.ends_with(".server") => self.add_server_blocks(text),
                _ => Err("only keys that end in .server are supported".to_owned()),
            };
            problems.extend(result.err().map(|problem| format!("{key}: {problem}")));
        }
        problems
    }

    /// The valid entries.
    pub fn finish(self) -> StubDomains {
        self.domains
    }

    fn add_stub_domains(&mut self, text: &str) -> Result<(), String> {
        let domains: BTreeMap<String, Vec<String>> = serde_json::from_str(text)
            .map_err(|error| format!("must be a JSON object of domains and lists of addresses: {error}"))?;
        let mut outcome = Ok(());
        for (domain, servers) in &domains {
            outcome = outcome.and(self.insert(domain, servers));
        }
        outcome
    }

    fn add_server_blocks(&mut self, text: &str) -> Result<(), String> {
        let mut outcome = Ok(());
        for block in server_blocks(text)? {
            let at_line = |problem: String| format!("block at line {}: {problem}", block.line);
            match block.forwarded_to() {
                Ok(servers) => {
                    for zone in &block.zones {
                        let domain = zone.trim_start_matches("dns://").trim_end_matches(":53");
                        outcome = outcome.and(self.insert(domain, servers).map_err(at_line));
                    }
                }
                Err(problem) => outcome = outcome.and(Err(at_line(problem))),
            }
        }
        outcome
    }

    fn insert(&mut self, given: &str, servers: &[impl AsRef<str>]) -> Result<(), String> {
        let domain = given.strip_suffix('.').unwrap_or(given).to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        if given != "." && (domain.len() > 253 || !domain.split('.').all(is_label)) {
            return Err(format!("{given:?} is not a domain name"));
        }
        if format!(".{domain}").ends_with(&format!(".{}", self.cluster_domain)) {
            return Err(format!("{given:?} is in the cluster's own domain"));
        }
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(format!("{given:?} must have between 1 and {MAX_SERVERS} name servers"));
        }
        if self.domains.0.contains_key(&domain) {
            return Err(format!("{given:?} is configured more than once"));
        }
        if self.domains.0.len() == MAX_DOMAINS {
            return Err(format!("there are more than {MAX_DOMAINS} domains"));
        }
        let servers = servers.iter().map(|server| self.server(server.as_ref())).collect::<Result<_, _>>()?;
        self.domains.0.insert(domain, servers);
        Ok(())
    }

    fn server(&self, text: &str) -> Result<SocketAddr, String> {
        let plain = text.trim_start_matches("dns://");
        let server = plain.parse().or_else(|_| plain.parse().map(|address| SocketAddr::new(address, 53)));
        match server {
            Ok(server) if self.own_addresses.contains(&server.ip()) => {
                Err(format!("{text:?} is the cluster DNS itself"))
            }
            Ok(server) if server.port() != 0 => Ok(server),
            _ => Err(format!("{text:?} is not an IP address with an optional port")),
        }
    }
}

/// `ZONE... { DIRECTIVE... }` in a Corefile. A directive's own block is part of its words.
#[derive(Default)]
struct ServerBlock<'a> {
    line: usize,
    zones: Vec<&'a str>,
    directives: Vec<Vec<&'a str>>,
}

impl<'a> ServerBlock<'a> {
    fn forwarded_to(&self) -> Result<&[&'a str], String> {
        let mut servers = None;
        for directive in &self.directives {
            match directive.as_slice() {
                ["forward", from, to @ ..]
                    if servers.is_none() && !to.contains(&"{") && self.is_whole_block(from) =>
                {
                    servers = Some(to);
                }
                ["forward", ..] => {
                    return Err("only one `forward . ADDRESS...` without options is supported".to_owned());
                }
                [plugin, ..] if !IGNORED_PLUGINS.contains(plugin) => {
                    return Err(format!("the plugin {plugin:?} is not supported; it needs CoreDNS"));
                }
                _ => {}
            }
        }
        servers.ok_or_else(|| "there is no `forward`".to_owned())
    }

    fn is_whole_block(&self, from: &str) -> bool {
        from == "." || self.zones.iter().all(|zone| zone.trim_end_matches(":53") == from)
    }
}

fn server_blocks(text: &str) -> Result<Vec<ServerBlock<'_>>, String> {
    let (mut blocks, mut block, mut depth) = (Vec::new(), ServerBlock::default(), 0_usize);
    for (number, line) in (1..).zip(text.lines()) {
        let mut starts_directive = depth == 1;
        for word in line.split('#').next().unwrap_or_default().split_whitespace() {
            match (word, depth) {
                ("{", 0) if !block.zones.is_empty() => (block.line, starts_directive) = (number, true),
                ("{" | "}", 0) => return Err(format!("line {number}: unexpected `{word}`")),
                (zone, 0) => block.zones.push(zone.trim_end_matches(',')),
                ("}", 1) => blocks.push(std::mem::take(&mut block)),
                _ => match block.directives.last_mut().filter(|_| !std::mem::take(&mut starts_directive)) {
                    Some(directive) => directive.push(word),
                    None => {
                        block.directives.push(vec![word]);
                        starts_directive = false;
                    }
                },
            }
            depth = depth + usize::from(word == "{") - usize::from(word == "}");
        }
    }
    match block.zones.first() {
        Some(zone) => Err(format!("{zone:?} has no complete block in braces")),
        None => Ok(blocks),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, key: &str, text: &str) -> (StubDomains, Vec<String>) {
        let own = [IpAddr::from([10, 43, 0, 10])];
        let mut parser = Parser::new("cluster.local", &own);
        let problems = parser.add(name, &[(key.to_owned(), text.to_owned())].into());
        (parser.finish(), problems)
    }

    fn servers(domains: &StubDomains, name: &str) -> String {
        let servers = domains.servers_for(name).unwrap_or_default();
        servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_longest_domain_wins() {
        let text =
            r#"{"Corp.example.": ["192.0.2.1", "[2001:db8::1]:5353"], "lab.corp.example": ["192.0.2.2:54"]}"#;
        let (domains, problems) = parse(KUBE_DNS, "stubDomains", text);
        assert_eq!(problems, [""; 0]);
        assert_eq!(servers(&domains, "corp.example"), "192.0.2.1:53 [2001:db8::1]:5353");
        assert_eq!(servers(&domains, "a.lab.corp.example"), "192.0.2.2:54");
        assert_eq!(servers(&domains, "notcorp.example"), "");
        let (domains, _) = parse(KUBE_DNS, "upstreamNameservers", r#"["192.0.2.3"]"#);
        assert_eq!(servers(&domains, "example.org"), "192.0.2.3:53");
    }

    #[test]
    fn forward_blocks_of_a_corefile_apply_and_others_are_reported() {
        let text = "a.example:53 b.example { # office\n errors\n cache 30 {\n prefetch 2\n }\n forward . 192.0.2.1\n}\n\
                    c.example {\n hosts {\n 192.0.2.7 c.example\n }\n}\nd.example { forward . 192.0.2.2 }\n";
        let (domains, problems) = parse(COREDNS_CUSTOM, "x.server", text);
        let found = ["a.example", "b.example", "c.example", "d.example"].map(|name| servers(&domains, name));
        assert_eq!(found, ["192.0.2.1:53", "192.0.2.1:53", "", "192.0.2.2:53"]);
        assert_eq!(
            problems,
            ["x.server: block at line 8: the plugin \"hosts\" is not supported; it needs CoreDNS"]
        );
    }

    #[test]
    fn invalid_entries_are_reported() {
        for (name, key, text, expected) in [
            (KUBE_DNS, "stubDomains", "corp: 1", "must be a JSON object"),
            (KUBE_DNS, "stubDomains", r#"{"a b": ["192.0.2.1"]}"#, "is not a domain name"),
            (KUBE_DNS, "stubDomains", r#"{"": ["192.0.2.1"]}"#, "is not a domain name"),
            (KUBE_DNS, "stubDomains", r#"{"svc.cluster.local": ["192.0.2.1"]}"#, "the cluster's own domain"),
            (KUBE_DNS, "stubDomains", r#"{"a": []}"#, "between 1 and 15"),
            (KUBE_DNS, "stubDomains", r#"{"a": ["ns.example"]}"#, "is not an IP address"),
            (KUBE_DNS, "upstreamNameservers", r#"["10.43.0.10"]"#, "the cluster DNS itself"),
            (KUBE_DNS, "federations", "{}", "only stubDomains and upstreamNameservers"),
            (COREDNS_CUSTOM, "x.override", "log", "only keys that end in .server"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1", "no complete block"),
            (COREDNS_CUSTOM, "x.server", "}", "line 1: unexpected `}`"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . tls://192.0.2.1\n}", "is not an IP address"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1 {\n force_tcp\n }\n}", "without options"),
        ] {
            let (domains, problems) = parse(name, key, text);
            assert!(
                domains == StubDomains::default() && problems[0].contains(expected),
                "{text}: {problems:?}"
            );
        }
    }
}
