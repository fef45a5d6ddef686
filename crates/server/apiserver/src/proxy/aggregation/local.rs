//! Local APIServices: the built-in group versions and those of CRDs. Pure.
//!
//! They add nothing to discovery, but tools list them, and a user can replace one to route its version to another
//! server.

use std::collections::BTreeMap;

use api_machinery::resource::Storage;
use serde_json::{Value, json};

use crate::storage::catalog::{Catalog, Group};

pub const GROUP: &str = "apiregistration.k8s.io";
pub const PLURAL: &str = "apiservices";

/// The label that marks APIServices which the server manages.
pub const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// The label value for APIServices that are reconciled continuously.
pub const ALWAYS: &str = "true";
/// Upstream's priorities, by group.
const PRIORITIES: [(&str, i64); 24] = [
    ("", 18_000),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("apiextensions.k8s.io", 16_700),
    ("admissionregistration.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
    ("flowcontrol.apiserver.k8s.io", 16_100),
    ("internal.apiserver.k8s.io", 16_000),
    ("resource.k8s.io", 15_900),
    ("storagemigration.k8s.io", 15_800),
    ("metrics.k8s.io", 100),
    ("why.skiff.dev", 50),
];
/// The group priority of CRDs.
pub const CRD_GROUP_PRIORITY: i64 = 1000;
/// The version priority of CRDs, and of local versions in a group that is shared with aggregated servers.
pub const CRD_VERSION_PRIORITY: i64 = 100;

pub fn group_priority(group: &str) -> i64 {
    let known = PRIORITIES.iter().find(|(known, _)| *known == group);
    match known {
        Some((_, priority)) => *priority,
        // It is listed first, and has no APIService of its own.
        None if group == GROUP => 20_000,
        None => CRD_GROUP_PRIORITY,
    }
}

/// The APIServices of built-in versions, created at start. Purely computed versions have none, so that a user can
/// install an aggregated server for them.
pub fn built_in(catalog: &Catalog) -> Vec<Value> {
    let mut all = Vec::new();
    for group in catalog.groups().into_iter().filter(|group| group.name() != GROUP) {
        let versions = group
            .versions()
            .into_iter()
            .filter(|version| group.is_built_in(version) && is_stored(group, version));
        for (rank, version) in versions.enumerate() {
            let priority = match group.name() {
                "" => 1,
                // The preferred version comes first.
                _ => 15 * i64::try_from(group.versions().len() - rank).unwrap_or(1),
            };
            all.push(new_api_service(group.name(), version, priority, "onstart"));
        }
    }
    all
}

/// The group versions of established CRDs, by APIService name.
pub fn crd_group_versions(catalog: &Catalog) -> BTreeMap<String, (String, String)> {
    let mut all = BTreeMap::new();
    for group in catalog.groups() {
        for version in group.versions().into_iter().filter(|version| !group.is_built_in(version)) {
            let named = (group.name().to_owned(), version.to_owned());
            all.insert(format!("{version}.{}", group.name()), named);
        }
    }
    all
}

pub fn crd_api_service(group: &str, version: &str) -> Value {
    new_api_service(group, version, CRD_VERSION_PRIORITY, ALWAYS)
}

fn is_stored(group: &Group, version: &str) -> bool {
    group
        .resources()
        .iter()
        .any(|resource| resource.version == version && resource.storage != Storage::Computed)
}

fn new_api_service(group: &str, version: &str, order: i64, managed: &str) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}"), "labels": {AUTOMANAGED_LABEL: managed}},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": group_priority(group), "versionPriority": order},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_group_has_a_priority() {
        let catalog = Catalog::built_in();
        let unknown = |group: &&str| group_priority(group) == CRD_GROUP_PRIORITY;
        let groups: Vec<&str> = catalog.groups().iter().map(|group| group.name()).filter(unknown).collect();
        assert!(groups.is_empty(), "{groups:?}");
        let all = built_in(&catalog);
        let named =
            |name: &str| all.iter().find(|one| one["metadata"]["name"] == name).expect(name)["spec"].clone();
        assert_eq!(named("v1.")["versionPriority"], 1);
        assert_eq!(named("v1.apps")["groupPriorityMinimum"], 17_800);
        let [two, one] =
            [named("v2.autoscaling"), named("v1.autoscaling")].map(|spec| spec["versionPriority"].clone());
        assert_eq!((two, one), (json!(30), json!(15)));
        assert!(
            !all.iter().any(|one| one["spec"]["group"] == GROUP || one["spec"]["group"] == "metrics.k8s.io")
        );
        assert!(crd_group_versions(&catalog).is_empty());
    }
}
