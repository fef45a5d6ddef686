//! `nodeSelector` and node affinity, required and preferred. Inter-pod affinity is in the scheduler.

use std::cmp::Ordering;

use k8s_openapi::api::core::v1::{
    Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
};

use crate::taints::compare_integers;
use crate::view::PodView;

fn node_affinity(pod: &impl PodView) -> Option<&NodeAffinity> {
    pod.affinity()?.node_affinity.as_ref()
}

fn required_affinity(pod: &impl PodView) -> Option<&NodeSelector> {
    node_affinity(pod)?.required_during_scheduling_ignored_during_execution.as_ref()
}

fn node_label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Whether the pod's `nodeSelector` and required node affinity both allow the node, as in upstream's `RequiredNodeAffinity`.
pub fn matches_required(pod: &impl PodView, node: &Node) -> bool {
    let mut selector = pod.node_selector().into_iter().flatten();
    let has_labels = selector.all(|(key, value)| node_label(node, key) == Some(value.as_str()));
    has_labels && required_affinity(pod).is_none_or(|required| matches_selector(required, node))
}

/// The weights of all preferred terms that the node matches, added up.
pub fn preferred_weight(pod: &impl PodView, node: &Node) -> i64 {
    node_affinity(pod).map_or(0, |affinity| preferred_weight_of_affinity(affinity, node))
}

/// The same for a `NodeAffinity`.
pub fn preferred_weight_of_affinity(affinity: &NodeAffinity, node: &Node) -> i64 {
    let terms = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    terms
        .filter(|preferred| matches_term(&preferred.preference, node))
        .map(|preferred| i64::from(preferred.weight))
        .sum()
}

/// Whether the pod has preferred node affinity.
pub fn has_preference(pod: &impl PodView) -> bool {
    node_affinity(pod)
        .and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_ref())
        .is_some_and(|terms| !terms.is_empty())
}

/// The only nodes that the required node affinity can match, if every term of it names its nodes (`metadata.name`).
pub fn named_nodes(pod: &impl PodView) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for term in &required_affinity(pod)?.node_selector_terms {
        let mut fields = term.match_fields.iter().flatten();
        let field = fields
            .find(|field| field.key == "metadata.name" && field.operator == "In" && field.values.is_some())?;
        names.extend(field.values.iter().flatten().map(String::as_str));
    }
    Some(names)
}

/// Whether any term of a selector matches the node. A selector without terms matches none.
pub fn matches_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, node))
}

/// Whether all requirements of a term match the node. A term without requirements matches none.
pub fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }

    if !expressions
        .iter()
        .all(|expression| matches_requirement(expression, node_label(node, &expression.key)))
    {
        return false;
    }

    // The name is the only field that upstream's `extractNodeFields` offers.
    let name = node.metadata.name.as_deref().unwrap_or("");
    fields.iter().all(|field| field.key == "metadata.name" && matches_requirement(field, Some(name)))
}

fn matches_requirement(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_listed = || value.is_some_and(|value| values.iter().any(|listed| listed == value));

    match requirement.operator.as_str() {
        "In" => is_listed(),
        "NotIn" => !is_listed(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => compare_with_bound(value, values) == Some(Ordering::Greater),
        "Lt" => compare_with_bound(value, values) == Some(Ordering::Less),
        _ => false,
    }
}

/// `None` unless the label and the requirement's only value are integers.
fn compare_with_bound(label: Option<&str>, values: &[String]) -> Option<Ordering> {
    let [bound] = values else { return None };
    compare_integers(label?, bound)
}
