//! The plan as nftables rules, and the difference between two rulesets as a transaction. Pure.
//!
//! The cost per packet is independent of the number of Services. One map leads from a Service address to the chain
//! `pick-N` for its N backends; that chain picks a random slot, and the map of slot K holds the K-th backend of every
//! Service that has more than K. Chains are shared, so a Service is only map elements. There are two exceptions.
//! A Service with very many backends has its own chain, which lists them. One with session affinity records its clients in
//! one set per backend, and has its own chains that look there first.
//!
//! Untranslated packets to a Service CIDR are rejected: the Service, port or backend does not exist.

mod build;
mod element;
mod ledger;
mod virtual_server;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use host::network::ip_family::IpFamily;

pub use build::{Fragment, SharedObject, base, fragment};
pub use element::{Key, MapName, Value, octets};
pub use ledger::Ledger;

use crate::plan::{Plan, PortChange, PortName, PortPlan, Ranges};

/// Name of our tables in the `ip` and `ip6` families.
pub const TABLE: &str = "skiff-proxy";

/// Name prefix of the affinity sets. The kernel fills them, so their elements are not compared.
pub const AFFINITY_SET_PREFIX: &str = "client-";

/// The mechanism that performs DNAT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Translator {
    /// nftables maps.
    Maps,
    /// IPVS; nftables does the rest. Holds the node's own addresses, which serve more than Services.
    VirtualServer(BTreeSet<Ipv4Addr>),
    /// Another program; only pod egress is masqueraded.
    None,
}

impl Translator {
    /// The ruleset without any Service.
    pub fn base(&self, ranges: &Ranges) -> Ruleset {
        match self {
            Self::Maps => base(ranges),
            Self::VirtualServer(_) => virtual_server::base(ranges),
            Self::None => build::egress_only(ranges),
        }
    }

    /// The rules of one port.
    pub fn fragment(&self, name: &PortName, plan: &PortPlan) -> Fragment {
        match self {
            Self::Maps => fragment(name, plan),
            Self::VirtualServer(own) => virtual_server::fragment(name, plan, own),
            Self::None => Fragment::default(),
        }
    }
}

/// The shared objects that are sets rather than maps, and that a change of the proxy mode deletes.
const SETS: [MapName; 5] =
    [MapName::Refused, MapName::RefusedNodePorts, MapName::OffLocalhost, MapName::Held, MapName::Served];

/// An actual or desired ruleset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The table's family; not set when read back.
    pub family: IpFamily,
    /// Maps by name.
    pub maps: BTreeMap<String, Map>,
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
}

/// A map or a set: its type and elements. The elements of a set have no values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Map {
    /// As nft writes it after `type`; empty when read back from the kernel, which is not compared.
    pub kind: String,
    /// Key -> value.
    pub elements: BTreeMap<Key, Value>,
}

/// A chain: its hook, if any, and its rules in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// `type nat hook prerouting priority -100;` or empty; empty when read back, which is not compared.
    pub hook: String,
    /// The rules. Read back from the kernel, only their `fingerprint`s.
    pub rules: Vec<Rule>,
}

impl Chain {
    fn plain(rules: impl IntoIterator<Item = String>) -> Self {
        Self { hook: String::new(), rules: rules.into_iter().map(Rule::new).collect() }
    }
}

/// A rule, identified by a fingerprint of its text in its comment, because nft does not list rules as they were
/// written.
#[derive(Clone, Debug, Eq)]
pub struct Rule {
    /// The rule's text; empty when read back.
    pub text: String,
    /// Fingerprint of the text.
    pub fingerprint: String,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Rule {
    fn new(text: String) -> Self {
        Self { fingerprint: fingerprint(&text), text }
    }
}

/// FNV-1a: stable across builds, which the standard hasher does not promise.
fn fingerprint(text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}

/// Builds the complete rule set of a plan.
pub fn build(plan: &Plan, ranges: &Ranges) -> Ruleset {
    let mut ledger = Ledger::new(Translator::Maps, ranges);
    for (name, port) in &plan.ports {
        let change = PortChange { old: None, new: Some(port.clone()) };
        ledger.apply(&[(name.clone(), change)].into());
    }
    ledger.ruleset()
}

/// An update in three steps: additions, element changes, then deletion of what is no longer referenced. Each step is
/// atomic and leaves a working ruleset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// The table's family.
    pub family: IpFamily,
    /// Script that adds maps and chains and rewrites rules; may be empty.
    pub before: String,
    /// Elements to delete, by map.
    pub deleted: BTreeMap<String, Vec<Key>>,
    /// Elements to add, by map. A changed value is deleted and added, since the kernel does not overwrite.
    pub added: BTreeMap<String, Vec<(Key, Value)>>,
    /// Script that deletes chains and maps; may be empty.
    pub after: String,
}

impl Transaction {
    fn new(family: IpFamily) -> Self {
        Self { family, ..Self::default() }
    }

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        *self == Self::new(self.family)
    }

    fn add_map(&mut self, name: &str, kind: &str) {
        let ip = self.family.nft();
        let object_type = if kind.contains(" : ") { "map" } else { "set" };
        push_line(&mut self.before, format_args!("add {object_type} {ip} {TABLE} {name} {{ type {kind}; }}"));
    }

    fn add_chain(&mut self, name: &str, hook: &str) {
        let ip = self.family.nft();
        let body = if hook.is_empty() { String::new() } else { format!(" {{ {hook} policy accept; }}") };
        push_line(&mut self.before, format_args!("add chain {ip} {TABLE} {name}{body}"));
    }

    fn rewrite_chain(&mut self, name: &str, old: Option<&Chain>, chain: &Chain) {
        let ip = self.family.nft();
        if old.is_some_and(|old| old.rules == chain.rules) {
            return;
        }

        if old.is_some_and(|old| !old.rules.is_empty()) {
            push_line(&mut self.before, format_args!("flush chain {ip} {TABLE} {name}"));
        }
        for Rule { text, fingerprint } in &chain.rules {
            push_line(
                &mut self.before,
                format_args!("add rule {ip} {TABLE} {name} {text} comment \"{fingerprint}\""),
            );
        }
    }

    /// Chains may refer to each other: all are emptied before the first is deleted.
    fn delete<'a>(&mut self, chains: &[&'a str], maps: impl Iterator<Item = &'a str>) {
        let ip = self.family.nft();
        for verb in ["flush", "delete"] {
            for chain in chains {
                push_line(&mut self.after, format_args!("{verb} chain {ip} {TABLE} {chain}"));
            }
        }

        for map in maps {
            let is_set =
                map.starts_with(AFFINITY_SET_PREFIX) || SETS.iter().any(|set| set.to_string() == map);
            let object_type = if is_set { "set" } else { "map" };
            push_line(&mut self.after, format_args!("delete {object_type} {ip} {TABLE} {map}"));
        }
    }

    fn change_element(&mut self, map: &str, key: Key, old: Option<Value>, new: Option<Value>) {
        if old == new {
            return;
        }
        if old.is_some() {
            self.deleted.entry(map.to_owned()).or_default().push(key);
        }
        if let Some(new) = new {
            self.added.entry(map.to_owned()).or_default().push((key, new));
        }
    }
}

/// The transaction that turns `actual` into `desired`; `None` means that there is no table. Objects are added before
/// references to them (maps, chains, rules, elements) and deleted in reverse order.
pub fn difference(actual: Option<&Ruleset>, desired: &Ruleset) -> Transaction {
    let empty = Ruleset::default();
    let empty_map = Map::default();
    let mut transaction = Transaction::new(desired.family);
    let ip = desired.family.nft();
    if actual.is_none() {
        push_line(&mut transaction.before, format_args!("add table {ip} {TABLE}"));
    }

    let actual = actual.unwrap_or(&empty);
    for (name, map) in desired.maps.iter().filter(|(name, _)| !actual.maps.contains_key(*name)) {
        transaction.add_map(name, &map.kind);
    }
    for (name, chain) in desired.chains.iter().filter(|(name, _)| !actual.chains.contains_key(*name)) {
        transaction.add_chain(name, &chain.hook);
    }
    for (name, chain) in &desired.chains {
        transaction.rewrite_chain(name, actual.chains.get(name), chain);
    }

    for (name, map) in &desired.maps {
        let old = &actual.maps.get(name).unwrap_or(&empty_map).elements;
        for (key, value) in old {
            transaction.change_element(name, *key, Some(value.clone()), map.elements.get(key).cloned());
        }
        for (key, value) in map.elements.iter().filter(|(key, _)| !old.contains_key(*key)) {
            transaction.change_element(name, *key, None, Some(value.clone()));
        }
    }

    // Deleting a map deletes its elements, but a chain can be deleted only once no element refers to it.
    for (name, map) in actual.maps.iter().filter(|(name, _)| !desired.maps.contains_key(*name)) {
        for (key, value) in &map.elements {
            transaction.change_element(name, *key, Some(value.clone()), None);
        }
    }
    let chains: Vec<&str> =
        actual.chains.keys().filter(|name| !desired.chains.contains_key(*name)).map(String::as_str).collect();
    let maps = actual.maps.keys().filter(|name| !desired.maps.contains_key(*name));
    transaction.delete(&chains, maps.map(String::as_str));
    transaction
}

fn push_line(script: &mut String, arguments: std::fmt::Arguments<'_>) {
    writeln!(script, "{arguments}").expect("a String takes every write");
}

#[cfg(test)]
mod tests;
