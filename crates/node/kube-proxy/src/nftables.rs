//! nftables mode, the default, with one table per IP family. `nft` creates chains and maps; elements, which are all that most changes
//! touch, are updated over netlink.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use host::network::nft::netlink::{Change, ElementChange, Verdict};
use host::network::nft::{Nft, NftError};
use k8s_openapi::serde_json::Value as Json;
use tokio::sync::mpsc;

use crate::plan::{Changes, Plan, Ranges};
use crate::proxier::{ApplyError, Proxier};
use crate::rules::{
    self, AFFINITY_SET_PREFIX, Chain, Key, Ledger, Map, Rule, Ruleset, TABLE, Transaction, Translator, Value,
};

/// The nftables proxy mode.
pub struct Nftables {
    nft: Arc<dyn Nft>,
    base: Ruleset,
    ledger: Ledger,
    /// Whether the kernel is known to match the ledger.
    in_sync: bool,
}

impl Nftables {
    /// Nothing is read or written yet.
    pub fn new(nft: Arc<dyn Nft>, ranges: &Ranges) -> Self {
        Self::with_translator(nft, Translator::Maps, ranges)
    }

    /// Like [`Self::new`], with a given translator.
    pub fn with_translator(nft: Arc<dyn Nft>, translator: Translator, ranges: &Ranges) -> Self {
        let base = translator.base(ranges);
        Self { nft, base, ledger: Ledger::new(translator, ranges), in_sync: false }
    }

    /// The desired ruleset.
    pub fn wanted(&self) -> Ruleset {
        self.ledger.ruleset()
    }

    async fn apply(&self, transaction: &Transaction) -> Result<(), NftError> {
        if !transaction.before.is_empty() {
            self.nft.apply(&transaction.before).await?;
        }
        let elements = element_changes(transaction);
        if !elements.is_empty() {
            self.nft.change(self.base.family, TABLE, elements).await?;
        }
        if !transaction.after.is_empty() {
            self.nft.apply(&transaction.after).await?;
        }
        Ok(())
    }

    async fn full_sync(&mut self) -> Result<(), NftError> {
        let wanted = self.ledger.ruleset();
        let transaction = match self.nft.list(self.base.family, TABLE).await? {
            None => rules::difference(None, &wanted),
            Some(listing) => match parse_listing(&listing) {
                Some(actual) => rules::difference(Some(&actual), &wanted),
                // The table has foreign contents: replace it, with all chains in one transaction.
                None => {
                    let recreation = rules::difference(None, &wanted);
                    let ip = wanted.family.nft();
                    Transaction {
                        before: format!("delete table {ip} {TABLE}\n{}", recreation.before),
                        ..recreation
                    }
                }
            },
        };

        self.apply(&transaction).await?;
        self.in_sync = true;
        Ok(())
    }
}

#[async_trait]
impl Proxier for Nftables {
    fn monitor(&self) -> Result<mpsc::Receiver<()>, ApplyError> {
        Ok(self.nft.monitor(&[TABLE])?)
    }

    fn invalidate(&mut self) {
        self.in_sync = false;
    }

    fn set_ranges(&mut self, ranges: &Ranges) {
        self.ledger.set_ranges(ranges);
        self.in_sync = false;
    }

    async fn install_base_rules(&mut self) -> Result<(), ApplyError> {
        if self.nft.list(self.base.family, TABLE).await?.is_none() {
            self.apply(&rules::difference(None, &self.base)).await?;
        }
        Ok(())
    }

    async fn reconcile(&mut self, _plan: &Plan, changes: &Changes) -> Result<(), ApplyError> {
        let transaction = self.ledger.apply(changes);
        if std::mem::take(&mut self.in_sync) {
            match self.apply(&transaction).await {
                Ok(()) => {
                    self.in_sync = true;
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%error, "incremental nftables sync failed; falling back to a full sync")
                }
            }
        }

        Ok(self.full_sync().await?)
    }
}

fn element_changes(transaction: &Transaction) -> Vec<ElementChange> {
    let deleted = transaction.deleted.iter().flat_map(|(map, keys)| {
        keys.iter().map(|key| ElementChange { map: map.clone(), key: key.bytes(), change: Change::Delete })
    });
    let added = transaction.added.iter().flat_map(|(map, elements)| {
        elements.iter().map(|(key, value)| ElementChange {
            map: map.clone(),
            key: key.bytes(),
            change: encode_value(value),
        })
    });
    deleted.chain(added).collect()
}

fn encode_value(value: &Value) -> Change {
    match value {
        Value::Nothing => Change::Member,
        Value::Drop => Change::Verdict(Verdict::Drop),
        Value::Goto(chain) => Change::Verdict(Verdict::Goto(chain.to_string())),
        Value::Jump(chain) => Change::Verdict(Verdict::Jump(chain.to_string())),
        Value::Backend(address, port) => {
            let port = port.to_be_bytes();
            Change::Data([&rules::octets(*address)[..], &port, &[0, 0]].concat())
        }
    }
}

/// Parses `nft --json list table`; `None` if it contains something that kube-proxy never writes.
pub fn parse_listing(listing: &Json) -> Option<Ruleset> {
    let mut ruleset = Ruleset::default();
    for item in listing["nftables"].as_array().map(Vec::as_slice).unwrap_or_default() {
        let Some((kind, body)) = item.as_object().and_then(|item| item.iter().next()) else { continue };
        let text = |field: &str| body[field].as_str().unwrap_or_default().to_owned();
        match kind.as_str() {
            "map" | "set" => {
                let name = text("name");
                let elements = if name.starts_with(AFFINITY_SET_PREFIX) {
                    BTreeMap::new()
                } else {
                    parse_elements(body)?
                };
                ruleset.maps.insert(name, Map { kind: String::new(), elements });
            }
            "chain" => {
                ruleset.chains.entry(text("name")).or_insert_with(Chain::default);
            }
            "rule" => {
                let rule = Rule { text: String::new(), fingerprint: text("comment") };
                ruleset.chains.entry(text("chain")).or_default().rules.push(rule);
            }
            _ => {}
        }
    }
    Some(ruleset)
}

fn parse_elements(map: &Json) -> Option<BTreeMap<Key, Value>> {
    let listed = map["elem"].as_array().or(map["elements"].as_array());
    listed.map(Vec::as_slice).unwrap_or_default().iter().map(parse_element).collect()
}

/// A map element is `[key, value]`, a set element is the key.
fn parse_element(element: &Json) -> Option<(Key, Value)> {
    match element.as_array().map(Vec::as_slice) {
        Some([key, value]) => {
            Some((Key::parse(&format_expression(key))?, Value::parse(&format_expression(value))?))
        }
        _ => Some((Key::parse(&format_expression(element))?, Value::Nothing)),
    }
}

/// An expression as nft writes it in a script.
fn format_expression(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Object(object) => match object.iter().next().map(|(name, value)| (name.as_str(), value)) {
            Some(("concat", Json::Array(parts))) => {
                parts.iter().map(format_expression).collect::<Vec<_>>().join(" . ")
            }
            Some(("elem", inner)) => format_expression(&inner["val"]),
            Some(("drop", _)) => "drop".to_owned(),
            Some((verdict @ ("goto" | "jump"), target)) => {
                format!("{verdict} {}", target["target"].as_str().unwrap_or_default())
            }
            _ => value.to_string(),
        },
        other => other.to_string(),
    }
}
