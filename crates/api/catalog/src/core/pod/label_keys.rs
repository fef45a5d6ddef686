//! `matchLabelKeys` and `mismatchLabelKeys` of a new pod become requirements of the label selectors beside them.

use api_machinery::meta;
use serde_json::{Map, Value, json};

use crate::fill::{at_mut, each_mut, items, set_if_absent};

/// Merges the keys of all pod affinity terms and topology spread constraints, with the values of the pod's own labels.
pub(super) fn merge_into_selectors(pod: &mut Value) {
    let (Some(labels), Some(spec)) = (meta::labels(pod).cloned(), pod.get_mut("spec")) else { return };

    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(affinity) = at_mut(spec, &["affinity", kind]) else { continue };
        for term in each_mut(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            merge_into_selector(term, &labels);
        }
        for weighted in each_mut(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = weighted.get_mut("podAffinityTerm") {
                merge_into_selector(term, &labels);
            }
        }
    }

    for constraint in each_mut(spec, "topologySpreadConstraints") {
        merge_into_selector(constraint, &labels);
    }
}

fn merge_into_selector(term: &mut Value, labels: &Map<String, Value>) {
    let mut requirements = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in items(term, field).filter_map(Value::as_str) {
            if let Some(value) = labels.get(key) {
                requirements.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if requirements.is_empty() {
        return;
    }

    let Some(selector) = at_mut(term, &["labelSelector"]) else { return };
    set_if_absent(selector, "matchExpressions", json!([]));
    if let Some(expressions) = selector.get_mut("matchExpressions").and_then(Value::as_array_mut) {
        expressions.extend(requirements);
    }
}
