//! Computes the rules of an aggregated ClusterRole. Pure.

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use pod_rules::labels;
use small_code::StableSort;

/// The desired rules, deduplicated and ordered by selector and role name; `None` if the role is not aggregated or is up to date.
pub(crate) fn aggregated_rules(
    aggregated: &ClusterRole,
    roles: impl IntoIterator<Item = impl AsRef<ClusterRole>>,
) -> Option<Vec<PolicyRule>> {
    let selectors =
        aggregated.aggregation_rule.as_ref()?.cluster_role_selectors.as_deref().unwrap_or_default();
    let mut roles: Vec<_> = roles.into_iter().collect();
    roles.retain(|role| role.as_ref().metadata.name != aggregated.metadata.name);
    roles.stable_sort_by(|a, b| a.as_ref().metadata.name.cmp(&b.as_ref().metadata.name));

    let mut wanted: Vec<PolicyRule> = Vec::new();
    for selector in selectors {
        let selected = roles
            .iter()
            .map(AsRef::as_ref)
            .filter(|role| labels::selects(Some(selector), role.metadata.labels.as_ref()));
        for rule in selected.flat_map(|role| role.rules.iter().flatten()).map(without_empty_lists) {
            if !wanted.contains(&rule) {
                wanted.push(rule);
            }
        }
    }

    let current = aggregated.rules.as_deref().unwrap_or_default();
    let is_up_to_date = current.len() == wanted.len() && wanted.iter().all(|rule| current.contains(rule));
    if is_up_to_date { None } else { Some(wanted) }
}

/// A rule as the API server stores it.
///
/// Stored data: an earlier release kept empty lists.
fn without_empty_lists(rule: &PolicyRule) -> PolicyRule {
    let mut rule = rule.clone();
    for list in
        [&mut rule.api_groups, &mut rule.resources, &mut rule.resource_names, &mut rule.non_resource_urls]
    {
        list.take_if(|list| list.is_empty());
    }
    rule
}
