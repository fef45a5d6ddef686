//! The `hosts` plugin: fixed addresses for names. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{PluginError, is_in_zone, normalize};
use crate::corefile::Directive;
use crate::message::{Name, Query, Record, RecordData, Response, ResponseCode, record_type};
use crate::zone::Zone;

/// CoreDNS's default.
const DEFAULT_TTL_SECONDS: u32 = 3600;
/// Where k3s mounts the keys of `coredns-custom`.
const CONFIG_MAP_DIRECTORY: &str = "/etc/coredns/custom/";
/// Files that add nothing: a pod's own hosts file, and k3s's list of nodes, which the zone has. A relative name is
/// the usual placeholder before a list of zones.
const EMPTY_FILES: [&str; 3] = ["/dev/null", "/etc/hosts", "/etc/coredns/NodeHosts"];

#[derive(Clone, Debug, Default)]
pub(super) struct Hosts {
    /// The zones that it answers for; empty for all of its block.
    zones: Vec<String>,
    /// The zones whose unknown names go on to the next plugin.
    fallthrough: Vec<String>,
    ttl_seconds: u32,
    addresses: BTreeMap<String, Vec<IpAddr>>,
    names: BTreeMap<IpAddr, Vec<Name>>,
}

impl Hosts {
    pub fn parse(directive: &Directive<'_>, files: &BTreeMap<String, String>) -> Result<Self, PluginError> {
        let zones = directive.words.iter().skip(2).map(|zone| normalize(zone)).collect();
        let mut hosts = Self { zones, ttl_seconds: DEFAULT_TTL_SECONDS, ..Self::default() };

        if let Some(path) = directive.words.get(1)
            && path.starts_with('/')
            && !EMPTY_FILES.contains(path)
        {
            let text = path.strip_prefix(CONFIG_MAP_DIRECTORY).and_then(|key| files.get(key));
            let text = text.ok_or_else(|| PluginError::HostsFile((*path).to_owned()))?;
            hosts.add_file(text)?;
        }

        let mut has_reverse = true;
        for option in &directive.body {
            let invalid = PluginError::HostsLine(option.line);
            match option.words.as_slice() {
                ["fallthrough"] => hosts.fallthrough = vec![String::new()],
                ["fallthrough", zones @ ..] => {
                    hosts.fallthrough = zones.iter().map(|zone| normalize(zone)).collect()
                }
                ["no_reverse"] => has_reverse = false,
                ["ttl", seconds] => hosts.ttl_seconds = seconds.parse::<u16>().ok().ok_or(invalid)?.into(),
                // Changes of the ConfigMap apply at once.
                ["reload", _] => {}
                entry => hosts.add_entry(entry).ok_or(invalid)?,
            }
        }
        if !has_reverse {
            hosts.names.clear();
        }
        Ok(hosts)
    }

    fn add_file(&mut self, text: &str) -> Result<(), PluginError> {
        for (number, line) in (1..).zip(text.lines()) {
            let without_comment = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = without_comment.split_whitespace().collect();
            if !words.is_empty() {
                self.add_entry(&words).ok_or(PluginError::HostsLine(number))?;
            }
        }
        Ok(())
    }

    /// Adds `ADDRESS NAME...`. `None` if the entry is invalid.
    fn add_entry(&mut self, words: &[&str]) -> Option<()> {
        let (address, names) = words.split_first()?;
        if names.is_empty() {
            return None;
        }

        let address: IpAddr = address.parse().ok()?;
        for name in names.iter().map(|name| normalize(name)) {
            self.names.entry(address).or_default().push(Name::parse(&name)?);
            self.addresses.entry(name).or_default().push(address);
        }
        Some(())
    }

    /// Whether it responds for every name, so that no later plugin gets a query.
    pub fn takes_all_names(&self) -> bool {
        let covers_root = self.zones.is_empty() || self.zones.iter().any(String::is_empty);
        let root_falls_through = self.fallthrough.iter().any(String::is_empty);
        covers_root && !root_falls_through
    }

    /// The response to `query`, which asks for `name` after rewriting. `None` passes it on.
    pub fn respond(&self, query: &Query, name: &str) -> Option<Response> {
        let record = |data| Record { owner: query.name.clone(), ttl_seconds: self.ttl_seconds, data };
        if query.record_type == record_type::PTR {
            let names = self.names.get(&Zone::reversed_address(name)?)?;
            let answers = names.iter().map(|name| record(RecordData::Ptr(name.clone()))).collect();
            return Some(Response { answers, ..Response::default() });
        }

        if !self.zones.is_empty() && !self.zones.iter().any(|zone| is_in_zone(name, zone)) {
            return None;
        }
        let Some(addresses) = self.addresses.get(name) else {
            if self.fallthrough.iter().any(|zone| is_in_zone(name, zone)) {
                return None;
            }
            // CoreDNS has no SOA record for such a zone, and so gives SERVFAIL rather than NXDOMAIN.
            return Some(Response::error(ResponseCode::ServerFailure));
        };

        let type_of = |address: &IpAddr| if address.is_ipv4() { record_type::A } else { record_type::AAAA };
        let wanted = addresses.iter().filter(|address| type_of(address) == query.record_type);
        let answers = wanted.map(|address| record(RecordData::Address(*address))).collect();
        Some(Response { answers, ..Response::default() })
    }
}
