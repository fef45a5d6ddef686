//! Which name servers get the queries for a domain, from two ConfigMaps in `kube-system`: kube-dns's `kube-dns`, and
//! k3s's `coredns-custom`, which may also have plugins. Pure.
//!
//! An invalid entry is skipped and reported; the others apply.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};

use crate::answer::refusal_code;
use crate::corefile::{self, Directive};
use crate::message::{Query, Transport};
use crate::plugins::{Outcome, PluginError, Plugins, is_in_zone};

/// The ConfigMap with the keys `stubDomains` and `upstreamNameservers`.
pub const KUBE_DNS: &str = "kube-dns";
/// The ConfigMap with Corefile server blocks in keys that end in `.server`, and plugins in those that end in `.override`.
pub const COREDNS_CUSTOM: &str = "coredns-custom";

const MAX_DOMAINS: usize = 256;
const MAX_SERVERS: usize = 15;
/// Plugins that change no response.
const IGNORED_PLUGINS: [&str; 5] = ["cache", "errors", "log", "loop", "reload"];

/// A domain with a server block of its own.
#[derive(Clone, Debug, Default)]
struct Domain {
    /// Empty if nothing is forwarded.
    servers: Vec<SocketAddr>,
    plugins: Arc<Plugins>,
}

/// Name servers and plugins by domain.
#[derive(Clone, Debug, Default)]
pub struct StubDomains {
    /// The empty domain has the servers for all other names.
    domains: BTreeMap<String, Domain>,
    /// The plugins for the cluster's names, and those outside all of the domains.
    main: Plugins,
    cluster_domain: String,
}

impl StubDomains {
    /// The servers of the longest domain that contains `name`, which is in lower case without the final dot.
    pub fn servers_for(&self, name: &str) -> Option<&[SocketAddr]> {
        self.longest_domain(name).or(self.domains.get("")).map(|domain| domain.servers.as_slice())
    }

    fn longest_domain(&self, name: &str) -> Option<&Domain> {
        let mut parents =
            std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent));
        parents.find_map(|domain| self.domains.get(domain))
    }

    /// Applies the plugins of the one block that gets a query.
    pub(crate) fn apply_plugins(&self, query: &[u8], transport: Transport) -> Outcome {
        if self.main.is_empty() && self.domains.is_empty() {
            return Outcome::Unchanged;
        }
        let Some(query) = Query::parse(query).ok().filter(|query| refusal_code(query).is_none()) else {
            return Outcome::Unchanged;
        };

        let name = query.name.to_lowercase();
        let plugins = match self.longest_domain(&name) {
            Some(domain) if !is_in_zone(&name, &self.cluster_domain) => &*domain.plugins,
            _ => &self.main,
        };
        plugins.apply(&query, transport)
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
        let domains = StubDomains { cluster_domain: cluster_domain.to_owned(), ..StubDomains::default() };
        Self { cluster_domain, own_addresses, domains }
    }

    /// Adds the data of the ConfigMap `name`, and returns a message for each problem.
    pub fn add(&mut self, name: &str, data: &BTreeMap<String, String>) -> Vec<String> {
        let mut problems = Vec::new();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            let result = match (name, key.as_str()) {
                (KUBE_DNS, "stubDomains") => self.add_stub_domains(text),
                (KUBE_DNS, "upstreamNameservers") => self.add_upstream_name_servers(text),
                (KUBE_DNS, _) => Err(anyhow!("only stubDomains and upstreamNameservers are supported")),
                _ if key.ends_with(".server") || key.ends_with(".override") => {
                    let skipped = self.add_corefile(text, key.ends_with(".override"), data);
                    problems.extend(skipped.into_iter().map(|problem| format!("{key}: {problem}")));
                    continue;
                }
                // A file that a plugin names.
                _ if data.values().any(|other| other.contains(&format!("/custom/{key}"))) => continue,
                _ => Err(anyhow!("only keys that end in .server or .override are supported")),
            };
            if let Err(problem) = result {
                problems.push(format!("{key}: {problem}"));
            }
        }
        problems
    }

    /// The valid entries.
    pub fn finish(self) -> StubDomains {
        self.domains
    }

    fn add_upstream_name_servers(&mut self, text: &str) -> Result<()> {
        let servers: Vec<String> = serde_json::from_str(text)
            .map_err(|error| anyhow!("must be a JSON list of addresses: {error}"))?;
        if servers.is_empty() {
            return Ok(());
        }
        self.insert(".", &servers)
    }

    fn add_stub_domains(&mut self, text: &str) -> Result<()> {
        let domains: BTreeMap<String, Vec<String>> = serde_json::from_str(text)
            .map_err(|error| anyhow!("must be a JSON object of domains and lists of addresses: {error}"))?;

        let mut outcome = Ok(());
        // The domains after an invalid one still apply. Only the first error is reported.
        for (domain, servers) in &domains {
            outcome = outcome.and(self.insert(domain, servers));
        }
        outcome
    }

    /// Adds each server block or plugin of a key, and returns a message for those that are skipped.
    fn add_corefile(
        &mut self,
        text: &str,
        is_override: bool,
        files: &BTreeMap<String, String>,
    ) -> Vec<String> {
        let entries = match corefile::parse(text) {
            Ok(entries) => entries,
            Err(error) => return vec![error.to_string()],
        };

        let mut problems = Vec::new();
        for entry in &entries {
            if is_override {
                if let Err(error) = self.domains.main.add(entry, true, files) {
                    problems.push(format!("line {}: {error}", entry.line));
                }
            } else if let Err(error) = self.add_server_block(entry, files) {
                problems.push(format!("block at line {}: {error}", entry.line));
            }
        }
        problems
    }

    fn add_server_block(&mut self, block: &Directive<'_>, files: &BTreeMap<String, String>) -> Result<()> {
        let mut plugins = Plugins::default();
        for directive in &block.body {
            if directive.words[0] != "forward" && !IGNORED_PLUGINS.contains(&directive.words[0]) {
                plugins.add(directive, false, files)?;
            }
        }

        let servers = forwarded_to(block)?;
        if plugins.is_empty() && servers.is_none() {
            bail!("there is no `forward`, `hosts` or `rewrite`");
        }
        if !plugins.is_empty() && zones(block).any(|zone| zone == ".") {
            bail!("`hosts` and `rewrite` for all names belong in a key that ends in .override");
        }

        let plugins = Arc::new(plugins);
        let mut outcome = Ok(());
        for zone in zones(block) {
            outcome = outcome.and(self.insert_block(zone, servers, plugins.clone()));
        }
        outcome
    }

    fn insert(&mut self, given: &str, servers: &[String]) -> Result<()> {
        let servers: Vec<&str> = servers.iter().map(String::as_str).collect();
        self.insert_block(given, Some(&servers), Arc::default())
    }

    fn insert_block(&mut self, given: &str, servers: Option<&[&str]>, plugins: Arc<Plugins>) -> Result<()> {
        let domain = given.strip_suffix('.').unwrap_or(given).to_ascii_lowercase();
        if given != "." && (domain.len() > 253 || !domain.split('.').all(is_valid_label)) {
            bail!("{given:?} is not a domain name");
        }
        if format!(".{domain}").ends_with(&format!(".{}", self.cluster_domain)) {
            bail!("{given:?} is in the cluster's own domain");
        }
        if servers.is_some_and(|servers| !(1..=MAX_SERVERS).contains(&servers.len())) {
            bail!("{given:?} must have between 1 and {MAX_SERVERS} name servers");
        }
        if self.domains.domains.contains_key(&domain) {
            bail!("{given:?} is configured more than once");
        }
        if self.domains.domains.len() == MAX_DOMAINS {
            bail!("there are more than {MAX_DOMAINS} domains");
        }

        let servers = servers
            .unwrap_or_default()
            .iter()
            .map(|server| self.parse_name_server(server))
            .collect::<Result<_, _>>()?;
        self.domains.domains.insert(domain, Domain { servers, plugins });
        Ok(())
    }

    fn parse_name_server(&self, text: &str) -> Result<SocketAddr> {
        let plain = text.trim_start_matches("dns://");
        let server = plain.parse().or_else(|_| plain.parse().map(|address| SocketAddr::new(address, 53)));
        match server {
            Ok(server) if self.own_addresses.contains(&server.ip()) => {
                bail!("{text:?} is the cluster DNS itself")
            }
            Ok(server) if server.port() != 0 => Ok(server),
            _ => bail!("{text:?} is not an IP address with an optional port"),
        }
    }
}

fn is_valid_label(label: &str) -> bool {
    (1..64).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// The servers of a block's `forward`, which must be for all names of the block.
fn forwarded_to<'a>(block: &'a Directive<'a>) -> Result<Option<&'a [&'a str]>, PluginError> {
    let is_whole_block = |from: &str| from == "." || zones(block).all(|zone| zone == from);
    let forwards: Vec<_> = block.body.iter().filter(|directive| directive.words[0] == "forward").collect();
    match forwards[..] {
        [] => Ok(None),
        [only] if only.body.is_empty() && only.words.get(1).is_some_and(|from| is_whole_block(from)) => {
            Ok(Some(&only.words[2..]))
        }
        _ => Err(PluginError::Invalid("only one `forward . ADDRESS...` without options is supported")),
    }
}

fn zones<'a>(block: &'a Directive<'a>) -> impl Iterator<Item = &'a str> {
    block
        .words
        .iter()
        .map(|zone| zone.trim_end_matches(',').trim_start_matches("dns://").trim_end_matches(":53"))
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
                    c.example {\n template IN A {\n rcode NXDOMAIN\n }\n}\nd.example { forward . 192.0.2.2 }\n";
        let (domains, problems) = parse(COREDNS_CUSTOM, "x.server", text);
        let found = ["a.example", "b.example", "c.example", "d.example"].map(|name| servers(&domains, name));
        assert_eq!(found, ["192.0.2.1:53", "192.0.2.1:53", "", "192.0.2.2:53"]);
        assert_eq!(
            problems,
            ["x.server: block at line 8: the plugin \"template\" is not supported; it needs CoreDNS"]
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
            (COREDNS_CUSTOM, "x.conf", "log", "only keys that end in .server or .override"),
            (COREDNS_CUSTOM, "x.override", "\nlog", "line 2: the plugin \"log\" is not supported"),
            (COREDNS_CUSTOM, "x.override", "rewrite type ANY HINFO", "only `rewrite"),
            (COREDNS_CUSTOM, "x.override", "rewrite name regex ( a", "not a valid regular expression"),
            (COREDNS_CUSTOM, "x.override", "rewrite name regex a{999}{999} a", "too large"),
            (COREDNS_CUSTOM, "x.override", "hosts {\n 192.0.2.1 a\n}", "needs `fallthrough`"),
            (COREDNS_CUSTOM, "x.server", "a {\n hosts {\n a 192.0.2.1\n }\n}", "hosts: line 3: expected"),
            (COREDNS_CUSTOM, "x.server", "a {\n hosts /mnt/hosts\n}", "cannot read"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1", "no complete block"),
            (COREDNS_CUSTOM, "x.server", "}", "line 1: unexpected `}`"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . tls://192.0.2.1\n}", "is not an IP address"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1 {\n force_tcp\n }\n}", "without options"),
        ] {
            let (domains, problems) = parse(name, key, text);
            assert!(
                domains.domains.is_empty() && domains.main.is_empty() && problems[0].contains(expected),
                "{text}: {problems:?}"
            );
        }
    }
}
