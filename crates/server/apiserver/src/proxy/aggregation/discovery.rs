//! Merges the groups and versions of aggregated API servers into the discovery documents.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_catalog::custom;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::StableSort;

use super::local::{CRD_GROUP_PRIORITY, CRD_VERSION_PRIORITY, group_priority};
use super::remote::RemoteApiService;
use crate::storage::catalog::Catalog;
use crate::types::discovery::{GroupDiscovery, RootDiscovery};

/// The root discovery documents, including the remote APIServices.
pub fn merge<'a>(
    catalog: &Catalog,
    remotes: impl Iterator<Item = &'a Arc<RemoteApiService>>,
) -> RootDiscovery {
    let mut by_group: BTreeMap<&str, Vec<&RemoteApiService>> = BTreeMap::new();
    for remote in remotes {
        by_group.entry(&remote.group).or_default().push(remote);
    }

    let mut all: Vec<(i64, GroupDiscovery)> = Vec::new();
    for group in catalog.groups().into_iter().filter(|group| !group.resources().is_empty()) {
        let local = group_priority(group.name());
        let aggregated = by_group.remove(group.name()).unwrap_or_default();
        let highest = aggregated.iter().map(|remote| remote.group_priority).chain([local]).max();
        let discovery = if aggregated.is_empty() {
            group.discovery().clone()
        } else {
            merge_group(group.name(), Some(group.discovery()), &aggregated)
        };
        all.push((highest.unwrap_or(local), discovery));
    }
    for (group, aggregated) in by_group {
        let highest = aggregated.iter().map(|remote| remote.group_priority).max().unwrap_or_default();
        all.push((highest, merge_group(group, None, &aggregated)));
    }

    all.stable_sort_by(compare_groups);
    let (core, named): (Vec<_>, Vec<_>) = all
        .into_iter()
        .map(|(_, discovery)| discovery)
        .partition(|discovery| group_name(discovery).is_empty());
    RootDiscovery::new(&core, &named)
}

/// Higher priorities come first. Ties go by name, except that built-in groups keep the catalog's order.
fn compare_groups(
    (a_priority, a): &(i64, GroupDiscovery),
    (b_priority, b): &(i64, GroupDiscovery),
) -> Ordering {
    if a_priority == b_priority && *a_priority <= CRD_GROUP_PRIORITY {
        group_name(a).cmp(group_name(b))
    } else {
        b_priority.cmp(a_priority)
    }
}

fn group_name(discovery: &GroupDiscovery) -> &str {
    discovery.group.str_field("name")
}

/// A group that aggregated servers serve in part or entirely. `local` is the local part.
fn merge_group(
    name: &str,
    local: Option<&GroupDiscovery>,
    aggregated: &[&RemoteApiService],
) -> GroupDiscovery {
    let known: Value =
        local.and_then(|local| serde_json::from_str(&local.aggregated).ok()).unwrap_or_default();
    let mut versions: Vec<(i64, Value)> = Vec::new();
    for version in known.array_field("versions") {
        if !aggregated.iter().any(|remote| version["version"] == *remote.version) {
            versions.push((CRD_VERSION_PRIORITY, version.clone()));
        }
    }
    for remote in aggregated {
        versions.push((remote.version_priority, remote_version_discovery(remote)));
    }

    versions.stable_sort_by(|(a_priority, a), (b_priority, b)| {
        b_priority
            .cmp(a_priority)
            .then_with(|| custom::compare(b.str_field("version"), a.str_field("version")))
    });

    let versions: Vec<Value> = versions.into_iter().map(|(_, version)| version).collect();
    let names: Vec<String> = versions.iter().map(|version| version.str_field("version").to_owned()).collect();
    GroupDiscovery::listing(name, &names.iter().map(String::as_str).collect::<Vec<_>>(), versions)
}

fn remote_version_discovery(remote: &RemoteApiService) -> Value {
    let discovery_state = remote.discovery_state();
    let freshness =
        if discovery_state.stale || discovery_state.resources.is_none() { "Stale" } else { "Current" };

    let mut version = json!({"version": &*remote.version, "freshness": freshness});
    if let Some(resources) = discovery_state.resources {
        version["resources"] = resources;
    }
    version
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_that_never_responded_has_no_list_of_resources() {
        let spec = json!({"group": "x.io", "version": "v1", "service": {"namespace": "n", "name": "s"}});
        let remote = RemoteApiService::parse(&json!({"spec": spec}), None).expect("another server");
        assert_eq!(remote_version_discovery(&remote), json!({"version": "v1", "freshness": "Stale"}));
    }
}
