//! Computes a ResourceQuota's status. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pod_rules::amounts::Amounts;
use pod_rules::partial::{PartialContainerStatus, PartialPod};
use pod_rules::quota::Quota;
use pod_rules::status::{is_deleting, is_terminal};
use small_code::CollectBTree;

/// Whether the quota's current spec has never been counted, and so is not enforced yet.
pub fn is_new(quota: &ResourceQuota) -> bool {
    let wanted = quota.spec.as_ref().and_then(|spec| non_empty(&spec.hard));
    let status = quota.status.as_ref();
    status.and_then(|status| non_empty(&status.hard)) != wanted
        || (wanted.is_some() && status.is_none_or(|status| status.used.is_none()))
}

/// The names in `spec.hard`.
pub fn limited_resources(quota: &ResourceQuota) -> impl Iterator<Item = &String> {
    quota.spec.iter().flat_map(|spec| &spec.hard).flat_map(BTreeMap::keys)
}

/// An empty map is stored as none.
fn non_empty(map: &Option<BTreeMap<String, Quantity>>) -> Option<&BTreeMap<String, Quantity>> {
    map.as_ref().filter(|map| !map.is_empty())
}

/// Whether a pod's change may change its usage, now or soon.
pub fn may_change_usage(old: Option<&PartialPod>, new: Option<&PartialPod>) -> bool {
    match (old, new) {
        (None, _) | (_, None) => true,
        (Some(old), Some(new)) => {
            is_terminal(old) != is_terminal(new)
                || is_deleting(old) != is_deleting(new)
                || old.metadata.generation != new.metadata.generation
                || has_been_resized(old, new)
        }
    }
}

/// Whether the kubelet has applied other resources to a container. Until then a shrinking pod counts with its former size.
fn has_been_resized(old: &PartialPod, new: &PartialPod) -> bool {
    container_statuses(old).any(|before| {
        let after = container_statuses(new).find(|after| after.name == before.name);
        before.resources.is_some() && after.is_some_and(|after| after.resources != before.resources)
    })
}

fn container_statuses(pod: &PartialPod) -> impl Iterator<Item = &PartialContainerStatus> {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

/// The new status; `None` if it is up to date. A resource that could not be counted keeps its last usage.
pub fn updated_status(parsed: &Quota, counted: Amounts) -> Option<ResourceQuotaStatus> {
    let mut used = parsed.used.clone();
    used.extend(counted);
    used.retain(|name, _| parsed.wanted.contains_key(name));
    if parsed.hard == parsed.wanted && parsed.used == used {
        return None;
    }

    Some(ResourceQuotaStatus {
        hard: Some(to_resource_list(&parsed.wanted)),
        used: Some(to_resource_list(&used)),
    })
}

fn to_resource_list(amounts: &Amounts) -> BTreeMap<String, Quantity> {
    amounts.iter().map(|(name, amount)| (name.clone(), Quantity(amount.to_string()))).collect_btree()
}
