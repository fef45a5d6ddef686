//! A table of iptables-nft to which `nft` added a rule. iptables then lists neither the table nor that chain, and finds
//! no rule in the chain to delete, but it still adds rules there.

use std::fmt::Write;

use serde_json::Value;

/// Stands in a listing for the matches that iptables cannot print.
const UNKNOWN_MATCHES: &str = "-m nft ";

/// A table as `nft --json` lists it.
pub(super) struct MixedTable {
    entries: Vec<Value>,
}

impl MixedTable {
    pub fn parse(listing: &[u8]) -> serde_json::Result<Self> {
        let mut listing: Value = serde_json::from_slice(listing)?;
        Ok(Self { entries: serde_json::from_value(listing["nftables"].take())? })
    }

    /// The chains, and whether each is built in.
    pub fn chains(&self) -> impl Iterator<Item = (&str, bool)> {
        let chains = self.entries.iter().map(|entry| &entry["chain"]);
        chains.filter_map(|chain| Some((chain["name"].as_str()?, chain["hook"].is_string())))
    }

    /// A chain's first line in the format of `iptables-save`.
    pub fn declaration(&self, name: &str) -> String {
        let chain = self.entries.iter().map(|entry| &entry["chain"]).find(|chain| chain["name"] == name);
        let policy = chain.and_then(|chain| chain["policy"].as_str()).unwrap_or("-");
        format!(":{name} {} [0:0]\n", policy.to_uppercase())
    }

    /// A chain's rules in the format of `iptables-save`, with their targets but without their matches.
    pub fn outline(&self, chain: &str) -> String {
        let mut lines = String::new();
        for rule in self.rules(chain) {
            let has_matches = statements(rule).iter().any(is_match);
            let matches = if has_matches { UNKNOWN_MATCHES } else { "" };
            let target = target(rule).unwrap_or("RETURN");
            writeln!(lines, "-A {chain} {matches}-j {target}").expect("writing to a string");
        }
        lines
    }

    /// The handles of the rules in `chain` that jump to `to`.
    pub fn jumps(&self, chain: &str, to: &str) -> Vec<u64> {
        let jumps = self.rules(chain).filter(|rule| target(rule) == Some(to));
        jumps.filter_map(|rule| rule["handle"].as_u64()).collect()
    }

    fn rules(&self, chain: &str) -> impl Iterator<Item = &Value> {
        self.entries.iter().map(|entry| &entry["rule"]).filter(move |rule| rule["chain"] == chain)
    }
}

fn statements(rule: &Value) -> &[Value] {
    rule["expr"].as_array().map_or(&[], Vec::as_slice)
}

/// Whether a statement may keep some packets from the rule's target.
fn is_match(statement: &Value) -> bool {
    let is_comment = statement["xt"]["name"] == "comment";
    let is_target = statement["xt"]["type"] == "target";
    let applies_to_all = ["counter", "log", "accept", "drop", "reject", "return", "jump", "goto"];
    !is_comment && !is_target && applies_to_all.iter().all(|name| statement.get(name).is_none())
}

fn target(rule: &Value) -> Option<&str> {
    let last = statements(rule).last()?;
    let verdicts = [("accept", "ACCEPT"), ("drop", "DROP"), ("reject", "REJECT")];
    if let Some((_, target)) = verdicts.iter().find(|(verdict, _)| last.get(verdict).is_some()) {
        return Some(target);
    }

    let chain = last["jump"]["target"].as_str().or(last["goto"]["target"].as_str());
    chain.or(last["xt"]["name"].as_str().filter(|_| last["xt"]["type"] == "target"))
}
