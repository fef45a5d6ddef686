//! iptables mode, with upstream's KUBE-* chains. A sync rewrites only the changed chains, in one transaction per table,
//! through `iptables-restore --noflush`.

mod layout;
pub mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

use async_trait::async_trait;
use host::network::nft::{Nft, NftProgram};
use host::system::tunables::sysctl;
use small_code::CollectBTree;
use tokio::sync::mpsc;

pub use layout::{Jump, PortChains, SharedChain, Table, base_chains, build_port_chains, jumps};

use crate::plan::{Changes, Plan, PortName, Ranges};
use crate::proxier::{ApplyError, Proxier};

/// Chains by table and name, with their rules.
pub type Chains = BTreeMap<(Table, String), Vec<String>>;

const CHAIN_PREFIXES: [&str; 2] = ["KUBE-", "SKIFF-"];

/// The iptables proxy mode.
pub struct Iptables {
    /// Monitors the tables, which iptables-nft keeps in nftables.
    nft: Arc<NftProgram>,
    ranges: Ranges,
    parts: BTreeMap<PortName, PortChains>,
    health_check_ports: Vec<u16>,
    /// Whether the kernel is known to match the cached chains.
    in_sync: bool,
    /// Whether the cached chains are the ones that were last written. If not, equal rule counts prove nothing.
    is_written: bool,
}

impl Iptables {
    /// Nothing is read or written yet.
    pub fn new(nft: Arc<NftProgram>, ranges: Ranges) -> Self {
        Self {
            nft,
            ranges,
            parts: BTreeMap::new(),
            health_check_ports: Vec::new(),
            in_sync: false,
            is_written: false,
        }
    }

    /// Records changes and returns the resulting edit.
    fn record_changes(&mut self, changes: &Changes) -> Edit {
        let mut edit = Edit::default();
        for (name, change) in changes {
            let new = match &change.new {
                Some(plan) => build_port_chains(name, plan, &self.ranges),
                None => PortChains::default(),
            };
            let old = match change.new {
                Some(_) => self.parts.insert(name.clone(), new.clone()),
                None => self.parts.remove(name),
            };
            edit.add_port_change(&old.unwrap_or_default(), &new);
        }

        for shared in std::mem::take(&mut edit.shared) {
            let (chain, rules) = self.shared_chain(shared);
            edit.written.insert(chain, rules);
        }
        edit
    }

    fn shared_chain(&self, shared: SharedChain) -> ((Table, String), Vec<String>) {
        let (table, name) = shared.chain();
        let rules = self.parts.values().filter_map(|part| part.shared.get(&shared)).flatten();
        let rules = rules.cloned().chain(shared.trailing_rules(&self.ranges)).collect();
        ((table, name.to_owned()), rules)
    }

    fn desired_chains(&self) -> Chains {
        let is_tcp_liberal =
            sysctl("net/netfilter/nf_conntrack_tcp_be_liberal").is_ok_and(|value| value != 0);
        let mut chains = base_chains(&self.ranges, is_tcp_liberal);
        chains.extend(layout::health_checks(&self.health_check_ports));
        chains.extend(SharedChain::ALL.map(|shared| self.shared_chain(shared)));
        for part in self.parts.values() {
            chains.extend(part.own.iter().map(|(name, rules)| ((Table::Nat, name.clone()), rules.clone())));
        }
        chains
    }

    async fn restore(&self, script: &str) -> Result<(), ApplyError> {
        if script.is_empty() {
            return Ok(());
        }
        Ok(host::network::iptables::restore(script, |process| self.nft.ignore_changes_by(process)).await?)
    }

    async fn full_sync(&mut self) -> Result<(), ApplyError> {
        let listing = host::network::iptables::save().await?;
        let mut saved = parse_saved_rules(&listing);
        saved.may_be_outdated = !self.is_written;
        self.restore(&repair_script(&saved, &self.desired_chains())).await?;

        self.in_sync = true;
        self.is_written = true;
        Ok(())
    }
}

#[async_trait]
impl Proxier for Iptables {
    fn monitor(&self) -> Result<mpsc::Receiver<()>, ApplyError> {
        Ok(self.nft.monitor(&["nat", "filter"])?)
    }

    fn invalidate(&mut self) {
        self.in_sync = false;
    }

    fn set_ranges(&mut self, ranges: &Ranges) {
        self.ranges = ranges.clone();
        self.in_sync = false;
        self.is_written = false;
    }

    async fn install_base_rules(&mut self) -> Result<(), ApplyError> {
        let saved = parse_saved_rules(&host::network::iptables::save().await?);
        if saved.chains.keys().any(|(_, name)| is_own_chain(name)) {
            return Ok(());
        }

        let without_services = Self::new(self.nft.clone(), self.ranges.clone());
        self.restore(&repair_script(&saved, &without_services.desired_chains())).await
    }

    async fn reconcile(&mut self, plan: &Plan, changes: &Changes) -> Result<(), ApplyError> {
        let mut edit = self.record_changes(changes);
        let health_check_ports: Vec<u16> = plan.health.values().map(|check| check.port).collect();
        if health_check_ports != self.health_check_ports {
            edit.written.extend(layout::health_checks(&health_check_ports));
            self.health_check_ports = health_check_ports;
        }

        let script = edit.script();
        if std::mem::take(&mut self.in_sync) {
            match self.restore(&script).await {
                Ok(()) => {
                    self.in_sync = true;
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%error, "incremental iptables sync failed; falling back to a full sync")
                }
            }
        }

        self.is_written &= script.is_empty();
        self.full_sync().await
    }
}

#[derive(Debug, Default)]
struct Edit {
    written: Chains,
    deleted: BTreeSet<(Table, String)>,
    shared: BTreeSet<SharedChain>,
    jumps: Vec<(Table, String)>,
}

impl Edit {
    fn add_port_change(&mut self, old: &PortChains, new: &PortChains) {
        for (name, rules) in new.own.iter().filter(|(name, rules)| old.own.get(*name) != Some(rules)) {
            self.written.insert((Table::Nat, name.clone()), rules.clone());
        }

        let stale = old.own.keys().filter(|name| !new.own.contains_key(*name));
        self.deleted.extend(stale.map(|name| (Table::Nat, name.clone())));

        for shared in SharedChain::ALL {
            if old.shared.get(&shared) != new.shared.get(&shared) {
                self.shared.insert(shared);
            }
        }
    }

    /// The input for `iptables-restore`.
    fn script(&self) -> String {
        let mut script = String::new();
        for table in [Table::Filter, Table::Nat] {
            self.write_table(table, &mut script).expect("a String takes every write");
        }
        script
    }

    fn write_table(&self, table: Table, script: &mut String) -> std::fmt::Result {
        let written = || self.written.iter().filter(|((of, _), _)| *of == table);
        let deleted = || self.deleted.iter().filter(|(of, _)| *of == table);
        let jumps = || self.jumps.iter().filter(|(of, _)| *of == table);
        if written().next().is_none() && deleted().next().is_none() && jumps().next().is_none() {
            return Ok(());
        }

        // Declaring a chain creates or flushes it. Declarations come first, since rules refer to chains.
        writeln!(script, "*{}", table.name())?;
        for (_, name) in written().map(|(chain, _)| chain).chain(deleted()) {
            writeln!(script, ":{name} - [0:0]")?;
        }

        for ((_, name), rules) in written() {
            for rule in rules {
                writeln!(script, "-A {name} {rule}")?;
            }
        }
        for (_, jump) in jumps() {
            writeln!(script, "-I {jump}")?;
        }

        for (_, name) in deleted() {
            writeln!(script, "-X {name}")?;
        }
        writeln!(script, "COMMIT")
    }
}

/// A summary of `iptables-save`: the rule count of each chain, and the jumps between chains.
#[derive(Debug, Default, PartialEq, Eq)]
struct SavedRules {
    chains: BTreeMap<(Table, String), usize>,
    jumps: BTreeSet<SavedJump>,
    /// The rules are those of an earlier run, version or plan.
    may_be_outdated: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SavedJump {
    table: Table,
    chain: String,
    target: String,
}

fn parse_saved_rules(listing: &str) -> SavedRules {
    let mut saved = SavedRules::default();
    let mut table = None;
    for line in listing.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = [Table::Filter, Table::Nat].into_iter().find(|table| table.name() == name);
        }
        let Some(table) = table else { continue };

        if let Some(chain) = line.strip_prefix(':') {
            let name = chain.split_whitespace().next().unwrap_or_default();
            saved.chains.entry((table, name.to_owned())).or_default();
        } else if let Some(rule) = line.strip_prefix("-A ") {
            let name = rule.split_whitespace().next().unwrap_or_default();
            *saved.chains.entry((table, name.to_owned())).or_default() += 1;
            if let Some((_, target)) = rule.rsplit_once(" -j ") {
                saved.jumps.insert(SavedJump {
                    table,
                    chain: name.to_owned(),
                    target: target.trim().to_owned(),
                });
            }
        }
    }
    saved
}

/// The script that repairs chains with a wrong rule count, missing jumps, and stale chains of an earlier run. Empty if
/// all is in order.
fn repair_script(saved: &SavedRules, wanted: &Chains) -> String {
    let mut edit = Edit::default();
    for Jump { table, chain, target, matches } in jumps() {
        if !saved.jumps.contains(&SavedJump { table, chain: chain.to_owned(), target: target.to_owned() }) {
            edit.jumps.push((table, format!("{chain} {matches} -j {target}")));
        }
    }

    let stale = saved
        .chains
        .keys()
        .filter(|(_, name)| is_own_chain(name))
        .filter(|chain| !wanted.contains_key(*chain));
    edit.deleted = stale.cloned().collect_btree();

    let counts_match = wanted.iter().all(|(chain, rules)| saved.chains.get(chain) == Some(&rules.len()));
    if saved.may_be_outdated || !counts_match || !edit.deleted.is_empty() {
        edit.written = wanted.clone();
    }
    edit.script()
}

/// Whether a chain is this mode's.
pub fn is_own_chain(name: &str) -> bool {
    CHAIN_PREFIXES.iter().any(|ours| name.starts_with(ours))
        && !layout::is_kubelet_chain(name)
        && !name.starts_with(host::network::iptables::ALLOW_CHAIN_PREFIX)
}

#[cfg(test)]
mod tests;
