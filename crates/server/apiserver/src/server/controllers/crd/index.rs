//! Tracks all CRDs and which of them need their status recomputed, so that a change to one does not revisit a thousand.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use small_code::CollectBTree;

use super::conditions::{self, CrdStatus, CrdSummary};
use crate::storage::watch::CachedObject;

/// A CRD as last seen.
struct ObservedCrd {
    revision: u64,
    summary: CrdSummary,
    /// Whether its status is up to date. That holds until it changes, or until another CRD does while it has a name
    /// conflict.
    is_reconciled: bool,
}

/// The CRDs by name.
#[derive(Default)]
pub struct CrdIndex(BTreeMap<String, ObservedCrd>);

impl CrdIndex {
    pub fn observe(&mut self, all: &[Arc<CachedObject>]) {
        let names: BTreeSet<&str> = all.iter().map(|cached| cached.name()).collect_btree();
        let mut changed_groups = BTreeSet::new();
        self.0.retain(|name, known| {
            let stays = names.contains(name.as_str());
            if !stays {
                changed_groups.insert(known.summary.group.clone());
            }
            stays
        });

        for cached in all {
            let is_known = self.0.get(cached.name()).is_some_and(|known| known.revision == cached.revision);
            if !is_known && let Some(crd) = cached.shared_value() {
                let summary = CrdSummary::of(&crd);
                changed_groups.insert(summary.group.clone());
                let known = ObservedCrd { revision: cached.revision, summary, is_reconciled: false };
                self.0.insert(cached.name().to_owned(), known);
            }
        }
        if changed_groups.is_empty() {
            return;
        }

        // A change in its group may have freed the name that a CRD is waiting for.
        for known in self.0.values_mut() {
            if changed_groups.contains(&known.summary.group) && known.summary.lacks_names() {
                known.is_reconciled = false;
            }
        }
    }

    /// Whether a CRD's custom resources are due for deletion.
    pub fn needs_cleanup(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|known| known.summary.needs_cleanup)
    }

    /// The CRDs whose status needs recomputing.
    pub fn unreconciled(&self) -> Vec<String> {
        self.0.iter().filter(|(_, known)| !known.is_reconciled).map(|(name, _)| name.clone()).collect()
    }

    /// The status that a CRD should have; `None` if it is unchanged.
    pub fn desired_status(&self, name: &str, now: &str) -> Option<CrdStatus> {
        let summary = &self.0.get(name)?.summary;
        let others = self.0.iter().filter(|(other, _)| *other != name).map(|(_, other)| &other.summary);
        conditions::desired_status(summary, others.filter(|other| other.group == summary.group), now)
    }

    /// Records a written status, which affects the CRDs evaluated next. After a conflict a newer revision will arrive.
    pub fn mark_reconciled(&mut self, name: &str, status: Option<CrdStatus>) {
        let Some(known) = self.0.get_mut(name) else { return };
        known.is_reconciled = true;
        if let Some(status) = status {
            known.summary.accepted_names = status.accepted_names;
            known.summary.conditions = status.conditions;
            known.summary.observed_generation = status.observed_generation;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn definition(at: usize, short: &str, revision: u64) -> Arc<CachedObject> {
        let name = format!("kinds{at}.example.com");
        let names =
            json!({"plural": format!("kinds{at}"), "kind": format!("Kind{at}"), "shortNames": [short]});
        let object = json!({"metadata": {"name": name}, "spec": {"group": "example.com", "names": names}});
        Arc::new(CachedObject::new(&name, object.to_string().into(), revision))
    }

    /// Recomputes all unsettled CRDs and returns their names.
    fn evaluated(crds: &mut CrdIndex, all: &[Arc<CachedObject>]) -> Vec<String> {
        crds.observe(all);
        let open = crds.unreconciled();
        for name in &open {
            let verdict = crds.desired_status(name, "2026-01-01T00:00:00Z");
            crds.mark_reconciled(name, verdict);
        }
        open
    }

    #[test]
    fn settled_crds_are_not_recomputed_on_every_change() {
        let mut crds = CrdIndex::default();
        let mut all: Vec<_> = (0..400).map(|at| definition(at, &format!("k{at}"), 1)).collect();
        assert_eq!(evaluated(&mut crds, &all).len(), 400);
        assert!(evaluated(&mut crds, &all).is_empty());
        all.push(definition(400, "new", 2));
        assert_eq!(evaluated(&mut crds, &all), ["kinds400.example.com"]);
        all[7] = definition(7, "other", 3);
        assert_eq!(evaluated(&mut crds, &all), ["kinds7.example.com"]);
        all.remove(3);
        assert!(evaluated(&mut crds, &all).is_empty());
    }

    #[test]
    fn a_name_conflict_is_rechecked_when_the_group_changes() {
        let mut crds = CrdIndex::default();
        let mut all: Vec<_> = (0..4).map(|at| definition(at, &format!("k{at}"), 1)).collect();
        all.push(definition(4, "k0", 1));
        assert_eq!(evaluated(&mut crds, &all).len(), 5);
        all[2] = definition(2, "k2", 2);
        assert_eq!(evaluated(&mut crds, &all), ["kinds2.example.com", "kinds4.example.com"]);
        all.remove(0);
        assert_eq!(evaluated(&mut crds, &all), ["kinds4.example.com"], "the name is free");
        all.remove(0);
        assert!(evaluated(&mut crds, &all).is_empty(), "it lacks nothing any more");
    }
}
