//! Which name servers get the queries for a domain, from two ConfigMaps in `kube-system`: kube-dns's `kube-dns`, and
//! k3s's `coredns-custom`, which may also have plugins. Pure.
//!
//! An invalid entry is skipped and reported; the others apply.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};

use crate::answer::refusal_code;
use crate::corefile::{self, Directive};
use crate::message::{Query, Transport};
pub use crate::plugins::Route;
use crate::plugins::{BlockContext, Exchange, Forward, Outcome, Plugins, is_in_zone};

/// The ConfigMap with the keys `stubDomains` and `upstreamNameservers`.
pub const KUBE_DNS: &str = "kube-dns";
/// The ConfigMap with Corefile server blocks in keys that end in `.server`, and plugins in those that end in `.override`.
pub const COREDNS_CUSTOM: &str = "coredns-custom";

const MAX_DOMAINS: usize = 256;

/// Name servers and plugins by domain.
#[derive(Clone, Debug, Default)]
pub struct StubDomains {
    /// The domains with a server block of their own. The empty one has the servers for all other names.
    domains: BTreeMap<String, Arc<Plugins>>,
    /// The plugins for the cluster's names, and those outside all of the domains.
    main: Plugins,
    /// Whether any block has `log`.
    has_log: bool,
    cluster_domain: String,
}

impl StubDomains {
    /// Where a name goes, which is in lower case without the final dot.
    pub fn route_for(&self, name: &str) -> Route {
        let nowhere = Route { servers: Some(Vec::new()), ..Route::default() };
        match self.longest_domain(name) {
            Some(block) => block.route_for(name).cloned().unwrap_or(nowhere),
            None => {
                let route = self.main.route_for(name).or_else(|| self.domains.get("")?.route_for(name));
                route.cloned().unwrap_or_default()
            }
        }
    }

    fn longest_domain(&self, name: &str) -> Option<&Plugins> {
        let mut parents =
            std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent));
        parents.find_map(|domain| self.domains.get(domain)).map(Arc::as_ref)
    }

    /// The plugins of the one block that gets a query.
    fn block_of(&self, query: &Query) -> &Plugins {
        let name = query.name.to_lowercase();
        match self.longest_domain(&name) {
            Some(block) if !is_in_zone(&name, &self.cluster_domain) => block,
            _ => &self.main,
        }
    }

    pub(crate) fn apply_plugins(&self, query: &[u8], transport: Transport) -> Outcome {
        if !self.main.responds() && self.domains.is_empty() {
            return Outcome::Unchanged;
        }
        match Query::parse(query) {
            Ok(query) if refusal_code(&query).is_none() => self.block_of(&query).apply(&query, transport),
            _ => Outcome::Unchanged,
        }
    }

    /// What the `log` of its block says about an exchange, or else that of the block for all names.
    pub(crate) fn log_line(&self, exchange: &Exchange<'_>) -> Option<String> {
        if !self.has_log {
            return None;
        }

        let query = Query::parse(exchange.query).ok()?;
        let line = self.block_of(&query).log_line(&query, exchange);
        line.or_else(|| self.domains.get("")?.log_line(&query, exchange))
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
        let has_log = self.domains.main.logs() || self.domains.domains.values().any(|block| block.logs());
        StubDomains { has_log, ..self.domains }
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

        let main = BlockContext { zones: &["."], is_main: true, files, own_addresses: self.own_addresses };
        let mut problems = Vec::new();
        for entry in &entries {
            if is_override {
                if let Err(error) = self.domains.main.add(entry, &main) {
                    problems.push(format!("line {}: {error}", entry.line));
                }
            } else if let Err(error) = self.add_server_block(entry, files) {
                problems.push(format!("block at line {}: {error}", entry.line));
            }
        }
        problems
    }

    fn add_server_block(&mut self, block: &Directive<'_>, files: &BTreeMap<String, String>) -> Result<()> {
        let zones = Vec::from_iter(zones(block));
        let context =
            BlockContext { zones: &zones, is_main: false, files, own_addresses: self.own_addresses };
        let mut plugins = Plugins::default();
        for directive in &block.body {
            plugins.add(directive, &context)?;
        }

        if !plugins.responds() && !plugins.forwards() {
            bail!("there is no `forward`, `hosts`, `rewrite` or `template`");
        }
        if plugins.responds() && zones.contains(&".") {
            bail!("`hosts`, `rewrite` and `template` for all names belong in a key that ends in .override");
        }

        let plugins = Arc::new(plugins);
        let mut outcome = Ok(());
        for zone in zones {
            outcome = outcome.and(self.insert_block(zone, plugins.clone()));
        }
        outcome
    }

    fn insert(&mut self, given: &str, servers: &[String]) -> Result<()> {
        let servers: Vec<&str> = servers.iter().map(String::as_str).collect();
        let forward =
            Forward::to(&servers, self.own_addresses).map_err(|error| anyhow!("{given:?}: {error}"))?;
        self.insert_block(given, Arc::new(Plugins::forwarding(forward)))
    }

    fn insert_block(&mut self, given: &str, plugins: Arc<Plugins>) -> Result<()> {
        let domain = given.strip_suffix('.').unwrap_or(given).to_ascii_lowercase();
        if given != "." && (domain.len() > 253 || !domain.split('.').all(is_valid_label)) {
            bail!("{given:?} is not a domain name");
        }
        if format!(".{domain}").ends_with(&format!(".{}", self.cluster_domain)) {
            bail!("{given:?} is in the cluster's own domain");
        }
        if self.domains.domains.contains_key(&domain) {
            bail!("{given:?} is configured more than once");
        }
        if self.domains.domains.len() == MAX_DOMAINS {
            bail!("there are more than {MAX_DOMAINS} domains");
        }

        self.domains.domains.insert(domain, plugins);
        Ok(())
    }
}

fn is_valid_label(label: &str) -> bool {
    (1..64).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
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
        let servers = domains.route_for(name).servers.unwrap_or_default();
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
                    c.example {\n acl IN A {\n rcode NXDOMAIN\n }\n}\nd.example { forward . 192.0.2.2 }\n";
        let (domains, problems) = parse(COREDNS_CUSTOM, "x.server", text);
        let found = ["a.example", "b.example", "c.example", "d.example"].map(|name| servers(&domains, name));
        assert_eq!(found, ["192.0.2.1:53", "192.0.2.1:53", "", "192.0.2.2:53"]);
        assert_eq!(
            problems,
            ["x.server: block at line 8: the plugin \"acl\" is not supported; it needs CoreDNS"]
        );
    }

    #[test]
    fn a_quoted_text_may_span_lines_and_a_comment_has_none() {
        let text = "# 19\" rack\na.example {\n template IN ANY {\n authority \". SOA ns. me. (\r\n 1 60 60 60 60 )\"\n }\n}\n\
                    b.example {\n forward . 192.0.2.1 # \"office\n}\nc.example {\n}";
        let (domains, problems) = parse(COREDNS_CUSTOM, "x.server", text);

        assert_eq!(servers(&domains, "b.example"), "192.0.2.1:53");
        assert!(problems.len() == 1 && problems[0].contains("block at line 11:"), "{problems:?}");
    }

    #[test]
    fn an_override_forwards_zones_in_order_and_leaves_the_rest_to_the_node() {
        let text = "forward corp.example 192.0.2.1 {\n except www.corp.example\n force_tcp\n policy sequential\n}\n\
                    forward example /etc/resolv.conf\nforward . 192.0.2.2";
        let (domains, problems) = parse(COREDNS_CUSTOM, "x.override", text);
        assert_eq!(problems, [""; 0]);

        assert_eq!(servers(&domains, "a.corp.example"), "192.0.2.1:53");
        assert!(domains.route_for("a.corp.example").is_tcp_only);
        assert_eq!(domains.route_for("www.corp.example"), Route::default());
        assert_eq!(servers(&domains, "a.test"), "192.0.2.2:53");
    }

    #[test]
    fn a_log_has_the_lines_of_coredns_for_its_zones_and_classes() {
        let query = [&[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x01A\x04test\0\0\x01\0\x01"].concat();
        let response = [&[0, 7, 0x81, 0x83][..], &query[4..]].concat();
        let exchange = Exchange {
            client: ([10, 42, 0, 5], 4000).into(),
            transport: Transport::Udp,
            query: &query,
            response: &response,
            elapsed: std::time::Duration::from_millis(2),
        };
        let line = |text| parse(COREDNS_CUSTOM, "x.override", text).0.log_line(&exchange);

        let common = r#"10.42.0.5:4000 - 7 "A IN a.test. udp 24 false 512" NXDOMAIN qr,rd,ra 24 0.002s"#;
        assert_eq!(line("log").as_deref(), Some(common));
        assert_eq!(line("log test \"{name} {x}\" {\n class denial\n}").as_deref(), Some("a.test. {x}"));
        assert_eq!(
            [line(""), line("log example"), line("log . {\n class success error\n}")],
            [None, None, None]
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
            (COREDNS_CUSTOM, "x.override", "\nfile a", "line 2: the plugin \"file\" is not supported"),
            (COREDNS_CUSTOM, "x.override", "template IN A {\n match a\n}", "needs `fallthrough`"),
            (COREDNS_CUSTOM, "x.override", "template IN A {\n answer \"a A b\"\n}", "line 2: expected `NAME"),
            (COREDNS_CUSTOM, "x.override", "template IN A {\n answer \"{{ if 1 }}\"\n}", "only .Name"),
            (
                COREDNS_CUSTOM,
                "x.override",
                "template IN A {\n answer \"a\n}",
                "line 2: a quoted text does not end",
            ),
            (COREDNS_CUSTOM, "x.override", "forward . 127.0.0.1:5301", "another port of CoreDNS"),
            (COREDNS_CUSTOM, "x.override", "rewrite type ANY HINFO", "only `rewrite"),
            (COREDNS_CUSTOM, "x.override", "rewrite name regex ( a", "not a valid regular expression"),
            (COREDNS_CUSTOM, "x.override", "rewrite name regex a{999}{999} a", "too large"),
            (COREDNS_CUSTOM, "x.override", "hosts {\n 192.0.2.1 a\n}", "needs `fallthrough`"),
            (COREDNS_CUSTOM, "x.server", "a {\n hosts {\n a 192.0.2.1\n }\n}", "hosts: line 3: expected"),
            (COREDNS_CUSTOM, "x.server", "a {\n hosts /mnt/hosts\n}", "cannot read"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1", "no complete block"),
            (COREDNS_CUSTOM, "x.server", "}", "line 1: unexpected `}`"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . tls://192.0.2.1\n}", "is not an IP address"),
            (COREDNS_CUSTOM, "x.server", "a {\n forward . 192.0.2.1 {\n tls\n }\n}", "option \"tls\""),
        ] {
            let (domains, problems) = parse(name, key, text);
            assert!(
                domains.domains.is_empty() && !domains.main.responds() && problems[0].contains(expected),
                "{text}: {problems:?}"
            );
        }
    }
}
