//! Builds a ResourceClaim's `status.allocation` from the devices that the search chose.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
    ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pod_rules::resource_claims::covers_request;
use small_code::CollectBTree;

use super::pools::{NodeSelection, PublishedDevice};
use super::requests::{Alternative, Requests, device_claim};
use super::search::Selection;

/// The allocation on `node` of the claim with this index.
pub(super) fn build(
    requests: &Requests,
    claim: usize,
    selections: &[Selection],
    node: &str,
) -> AllocationResult {
    let object = &requests.claims[claim].object;
    let own = selections.iter().filter(|selection| requests.requests[selection.request].claim == claim);

    let mut alternatives = Vec::new();
    let mut results = Vec::new();
    for selection in own.clone() {
        let alternative = &requests.requests[selection.request].alternatives[selection.alternative];
        alternatives.push(alternative);
        results.push(device_result(object, alternative, selection));
    }
    alternatives.dedup_by(|a, b| a.name == b.name);

    let mut config = class_config(&alternatives);
    config.extend(claim_config(object, &alternatives));

    AllocationResult {
        devices: Some(DeviceAllocationResult { config: non_empty(config), results: non_empty(results) }),
        node_selector: node_selector(own.map(|selection| &selection.device), node),
        allocation_timestamp: None,
    }
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    Some(items).filter(|items| !items.is_empty())
}

fn device_result(
    claim: &ResourceClaim,
    alternative: &Alternative,
    selection: &Selection,
) -> DeviceRequestAllocationResult {
    let slice = selection.device.slice();
    let device = selection.device.device();
    let share = selection.share.as_ref().filter(|share| !share.is_empty());
    let consumed = share.map(|share| {
        share.iter().map(|(name, amount)| (name.clone(), Quantity(amount.to_string()))).collect_btree()
    });

    DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: slice.driver.clone(),
        pool: slice.pool.name.clone(),
        device: device.name.clone(),
        admin_access: alternative.admin_access.then_some(true),
        tolerations: non_empty(alternative.tolerations.clone()),
        skip_node_operations: slice.skip_node_operations.clone(),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        consumed_capacity: consumed,
        share_id: selection.share.as_ref().map(|_| share_id(claim, alternative, selection)),
    }
}

/// A UUID (version 8) from an FNV-1a hash of what identifies the share, so that deciding needs no random numbers.
fn share_id(claim: &ResourceClaim, alternative: &Alternative, selection: &Selection) -> String {
    // A claim for extended resources has no UID yet, but its name has a part of its pod's.
    let uid = claim.metadata.uid.as_ref().or(claim.metadata.name.as_ref());
    let version = &claim.metadata.resource_version;
    let identity = format!("{} {} {version:?} {uid:?}", selection.device.id, alternative.name);

    let hash = identity.bytes().fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(0x0100_0000_0000_0000_0000_013b)
    });
    let hex = format!("{hash:032x}");
    format!("{}-{}-8{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..])
}

/// The configuration of each class, once, for the requests that use the class.
fn class_config(alternatives: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let mut config = Vec::new();
    for (index, alternative) in alternatives.iter().enumerate() {
        let class = &alternative.class.object;
        let is_same = |other: &&&Alternative| other.class.object.metadata.name == class.metadata.name;
        if alternatives[..index].iter().any(|other| is_same(&other)) {
            continue;
        }

        let users: Vec<String> = alternatives.iter().filter(is_same).map(|user| user.name.clone()).collect();
        // An entry without requests applies to all of them.
        let requests = Some(users).filter(|users| users.len() < alternatives.len());
        let entries = class.spec.iter().flat_map(|spec| spec.config.iter().flatten());
        config.extend(entries.map(|entry| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            requests: requests.clone(),
            opaque: entry.opaque.clone(),
        }));
    }
    config
}

/// The claim's configuration, without the entries for subrequests that were not chosen.
fn claim_config(claim: &ResourceClaim, alternatives: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let Some(devices) = device_claim(claim) else { return Vec::new() };
    let is_chosen = |name: &String| alternatives.iter().any(|chosen| covers_request(name, &chosen.name));

    let mut config = Vec::new();
    for entry in devices.config.iter().flatten() {
        let names = entry.requests.as_deref().unwrap_or_default();
        if names.is_empty() || names.iter().any(is_chosen) {
            config.push(DeviceAllocationConfiguration {
                source: "FromClaim".to_owned(),
                requests: entry.requests.clone(),
                opaque: entry.opaque.clone(),
            });
        }
    }
    config
}

/// Selects the nodes that can reach all of the devices; `None` if every node can.
fn node_selector<'a>(devices: impl Iterator<Item = &'a PublishedDevice>, node: &str) -> Option<NodeSelector> {
    let mut all = NodeSelectorTerm::default();
    for device in devices {
        let NodeSelection { node_name, selector, .. } = device.node_selection();
        if node_name.is_some() || device.device().binds_to_node == Some(true) {
            let name = NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            };
            all = NodeSelectorTerm { match_fields: Some(vec![name]), match_expressions: None };
            break;
        }

        // The API server accepts exactly one term.
        for term in selector.iter().flat_map(|selector| &selector.node_selector_terms) {
            add_requirements(&mut all.match_fields, term.match_fields.as_deref());
            add_requirements(&mut all.match_expressions, term.match_expressions.as_deref());
        }
    }

    if all == NodeSelectorTerm::default() {
        return None;
    }
    Some(NodeSelector { node_selector_terms: vec![all] })
}

fn add_requirements(
    all: &mut Option<Vec<NodeSelectorRequirement>>,
    more: Option<&[NodeSelectorRequirement]>,
) {
    for requirement in more.unwrap_or_default() {
        let all = all.get_or_insert_default();
        if !all.contains(requirement) {
            all.push(requirement.clone());
        }
    }
}
