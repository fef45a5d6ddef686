//! The desired ruleset with the owners of each part, so that the cost of a change is proportional to it. Ports claim
//! elements; if two claim the same (an external IP used twice), the first by name wins. Shared maps and chains are
//! reference-counted.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Chain, Fragment, Key, Map, MapName, Ruleset, SharedObject, Transaction, Translator, Value};
use crate::plan::{Changes, PortName, PortPlan, Ranges};

type Element = (MapName, Key);

/// The desired ruleset, by owner.
pub struct Ledger {
    translator: Translator,
    base: Ruleset,
    /// Claims in the order of their owners; never empty.
    elements: BTreeMap<Element, Vec<(Arc<PortName>, Value)>>,
    /// How many ports need it; never zero.
    shared: BTreeMap<SharedObject, usize>,
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, String>,
}

/// The previous state of everything that a change touches.
#[derive(Default)]
struct PreviousState {
    elements: BTreeMap<Element, Option<Value>>,
    shared: BTreeMap<SharedObject, bool>,
    chains: BTreeMap<String, Option<Chain>>,
    sets: BTreeMap<String, Option<String>>,
}

/// A chain to create or update.
struct ChainWrite {
    name: String,
    before: Option<Chain>,
    after: Chain,
}

impl Ledger {
    /// Without any Service.
    pub fn new(translator: Translator, ranges: &Ranges) -> Self {
        Self {
            base: translator.base(ranges),
            translator,
            elements: BTreeMap::new(),
            shared: BTreeMap::new(),
            chains: BTreeMap::new(),
            sets: BTreeMap::new(),
        }
    }

    /// Replaces the base chains. No transaction reports that, so a full sync must follow.
    pub fn set_ranges(&mut self, ranges: &Ranges) {
        self.base = self.translator.base(ranges);
    }

    /// Records changes and returns the resulting transaction.
    pub fn apply(&mut self, changes: &Changes) -> Transaction {
        let mut touched = PreviousState::default();
        for (name, change) in changes {
            let fragment_of = |plan: &Option<PortPlan>| {
                plan.as_ref().map(|plan| self.translator.fragment(name, plan)).unwrap_or_default()
            };
            let old = fragment_of(&change.old);
            let new = fragment_of(&change.new);
            self.save_previous_state(&mut touched, &old);
            self.save_previous_state(&mut touched, &new);

            let owner = Arc::new(name.clone());
            self.release(&owner, old);
            self.claim(&owner, new);
        }
        self.transaction(&touched)
    }

    fn save_previous_state(&self, touched: &mut PreviousState, fragment: &Fragment) {
        for element in fragment.elements.keys() {
            touched.elements.entry(*element).or_insert_with(|| self.value(element));
        }
        for shared in &fragment.shared {
            touched.shared.entry(*shared).or_insert_with(|| self.shared.contains_key(shared));
        }
        for name in fragment.chains.keys() {
            touched.chains.entry(name.clone()).or_insert_with(|| self.chains.get(name).cloned());
        }
        for name in fragment.sets.keys() {
            touched.sets.entry(name.clone()).or_insert_with(|| self.sets.get(name).cloned());
        }
    }

    fn value(&self, element: &Element) -> Option<Value> {
        let (_, value) = self.elements.get(element)?.first()?;
        Some(value.clone())
    }

    fn release(&mut self, owner: &Arc<PortName>, fragment: Fragment) {
        for element in fragment.elements.keys() {
            if let Some(claims) = self.elements.get_mut(element) {
                claims.retain(|(other, _)| other != owner);
                if claims.is_empty() {
                    self.elements.remove(element);
                }
            }
        }

        for shared in fragment.shared {
            let count = self.shared.get_mut(&shared).expect("what is released was claimed");
            *count -= 1;
            if *count == 0 {
                self.shared.remove(&shared);
            }
        }

        for name in fragment.chains.keys() {
            self.chains.remove(name);
        }
        for name in fragment.sets.keys() {
            self.sets.remove(name);
        }
    }

    fn claim(&mut self, owner: &Arc<PortName>, fragment: Fragment) {
        for (element, value) in fragment.elements {
            let claims = self.elements.entry(element).or_default();
            let position = claims.partition_point(|(other, _)| other < owner);
            claims.insert(position, (owner.clone(), value));
        }
        for shared in fragment.shared {
            *self.shared.entry(shared).or_default() += 1;
        }
        self.chains.extend(fragment.chains);
        self.sets.extend(fragment.sets);
    }

    /// The complete ruleset.
    pub fn ruleset(&self) -> Ruleset {
        let mut ruleset = self.base.clone();
        for shared in self.shared.keys() {
            if let SharedObject::Map(map) = shared {
                let empty = Map { kind: map.kind(self.base.family), elements: BTreeMap::new() };
                ruleset.maps.insert(map.to_string(), empty);
            } else if let Some((name, chain)) = shared.chain(self.base.family) {
                ruleset.chains.insert(name, chain);
            }
        }

        ruleset.chains.extend(self.chains.iter().map(|(name, chain)| (name.clone(), chain.clone())));
        for (name, kind) in &self.sets {
            ruleset.maps.insert(name.clone(), Map { kind: kind.clone(), elements: BTreeMap::new() });
        }

        // The elements are sorted by map, so each map's name is formatted only once.
        let mut current: Option<(MapName, BTreeMap<Key, Value>)> = None;
        for ((map, key), claims) in &self.elements {
            let (_, value) = claims.first().expect("an element has a claim");
            if current.as_ref().is_none_or(|(name, _)| name != map) {
                set_map_elements(&mut ruleset, current.take());
            }
            let (_, elements) = current.get_or_insert_with(|| (*map, BTreeMap::new()));
            elements.insert(*key, value.clone());
        }
        set_map_elements(&mut ruleset, current);
        ruleset
    }

    fn transaction(&self, touched: &PreviousState) -> Transaction {
        let mut transaction = Transaction::new(self.base.family);
        let mut written = Vec::new();
        let mut unused_chains = Vec::new();
        let mut unused_maps = Vec::new();

        for (shared, before) in &touched.shared {
            let is_needed = self.shared.contains_key(shared);
            if is_needed == *before {
                continue;
            }
            match (shared.chain(self.base.family), shared) {
                (Some((name, after)), _) if is_needed => {
                    written.push(ChainWrite { name, before: None, after })
                }
                (Some((name, _)), _) => unused_chains.push(name),
                (None, SharedObject::Map(map)) if is_needed => {
                    transaction.add_map(&map.to_string(), &map.kind(self.base.family))
                }
                (None, SharedObject::Map(map)) => unused_maps.push(map.to_string()),
                (None, _) => {}
            }
        }

        for (name, before) in &touched.sets {
            match (before, self.sets.get(name)) {
                (None, Some(kind)) => transaction.add_map(name, kind),
                (Some(_), None) => unused_maps.push(name.clone()),
                _ => {}
            }
        }
        for (name, before) in &touched.chains {
            match (before, self.chains.get(name)) {
                (before, Some(chain)) => written.push(ChainWrite {
                    name: name.clone(),
                    before: before.clone(),
                    after: chain.clone(),
                }),
                (Some(_), None) => unused_chains.push(name.clone()),
                (None, None) => {}
            }
        }

        // All chains are created before any rule, since rules refer to other chains.
        for chain in written.iter().filter(|chain| chain.before.is_none()) {
            transaction.add_chain(&chain.name, &chain.after.hook);
        }
        for chain in &written {
            transaction.rewrite_chain(&chain.name, chain.before.as_ref(), &chain.after);
        }

        for (element @ (map, key), before) in &touched.elements {
            transaction.change_element(&map.to_string(), *key, before.clone(), self.value(element));
        }
        let unused_chains: Vec<&str> = unused_chains.iter().map(String::as_str).collect();
        transaction.delete(&unused_chains, unused_maps.iter().map(String::as_str));
        transaction
    }
}

fn set_map_elements(ruleset: &mut Ruleset, elements: Option<(MapName, BTreeMap<Key, Value>)>) {
    if let Some((name, elements)) = elements {
        let family = ruleset.family;
        let map = || Map { kind: name.kind(family), elements: BTreeMap::new() };
        ruleset.maps.entry(name.to_string()).or_insert_with(map).elements = elements;
    }
}
