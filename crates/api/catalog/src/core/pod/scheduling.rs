//! Validation of scheduling constraints: tolerations, affinity, topology spread and scheduling gates.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::check;
use crate::check::table::{LABEL, QUALIFIED, Rule, Table, validate_fields};
use crate::fill::text;

const EFFECTS: &[&str] = &["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Follows upstream's `ValidateTolerations`.
pub(crate) fn validate_tolerations(list: &At, errors: &mut Errors) {
    for toleration in list.items() {
        let key = toleration.get("key");
        let value = toleration.get("value");
        let operator = toleration.get("operator");
        let effect = toleration.get("effect");

        check::name(&key, QUALIFIED, errors);
        if key.is_empty() && operator.text() != "Exists" {
            operator.invalid_text(
                errors,
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            );
        }
        if toleration.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
            effect.invalid_text(errors, "effect must be 'NoExecute' when `tolerationSeconds` is set");
        }

        match operator.text() {
            "" | "Equal" => {
                let messages = names::is_valid_label_value(value.text());
                if !messages.is_empty() {
                    operator.invalid_as(errors, value.text(), messages.join(";"));
                }
            }
            "Exists" if !value.is_empty() => {
                operator.invalid_as(errors, value.text(), "value must be empty when `operator` is 'Exists'");
            }
            "Exists" => {}
            "Gt" | "Lt" if is_canonical_integer(value.text()) => {}
            "Gt" | "Lt" => value.invalid_text(errors, "must be a valid decimal integer in canonical form"),
            _ => operator.not_supported(errors, &["Equal", "Exists"]),
        }

        check::one_of(&effect, EFFECTS, errors);
    }
}

fn is_canonical_integer(text: &str) -> bool {
    text.parse::<i64>().is_ok_and(|number| number.to_string() == text)
}

/// Follows upstream's `validateAffinity`.
pub(crate) fn validate_affinity(affinity: &At, errors: &mut Errors) {
    let node = affinity.get("nodeAffinity");
    let required = node.get("requiredDuringSchedulingIgnoredDuringExecution");
    if required.is_set() {
        validate_node_selector(&required, errors);
    }
    for preferred in node.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
        validate_weight(&preferred.get("weight"), errors);
        validate_node_term(&preferred.get("preference"), |_| Vec::new(), errors);
    }

    for side in ["podAffinity", "podAntiAffinity"] {
        let side = affinity.get(side);
        for term in side.get("requiredDuringSchedulingIgnoredDuringExecution").items() {
            validate_pod_term(&term, errors);
        }
        for preferred in side.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
            validate_weight(&preferred.get("weight"), errors);
            validate_pod_term(&preferred.get("podAffinityTerm"), errors);
        }
    }
}

/// A node must match one of the terms.
pub(crate) fn validate_node_selector(selector: &At, errors: &mut Errors) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        terms.required(errors, "must have at least one node selector term");
    }
    for term in terms.items() {
        validate_node_term(&term, names::is_valid_label_value, errors);
    }
}

fn validate_weight(weight: &At, errors: &mut Errors) {
    let value = weight.int().unwrap_or(0);
    if !(1..=100).contains(&value) {
        weight.invalid_as(errors, value, "must be in the range 1-100");
    }
}

/// Upstream checks the values of required terms only.
fn validate_node_term(term: &At, check_value: check::NameCheck, errors: &mut Errors) {
    for requirement in term.get("matchExpressions").items() {
        validate_label_requirement(&requirement, check_value, errors);
    }
    for requirement in term.get("matchFields").items() {
        validate_field_requirement(&requirement, errors);
    }
}

/// Follows upstream's `ValidateNodeSelectorRequirement`.
fn validate_label_requirement(requirement: &At, check_value: check::NameCheck, errors: &mut Errors) {
    let key = requirement.get("key");
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.text() {
        "In" | "NotIn" => {
            if values.is_empty() {
                values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'");
            }
        }
        "Exists" | "DoesNotExist" => {
            if !values.is_empty() {
                values
                    .forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
            }
        }
        "Gt" | "Lt" => {
            if values.len() != 1 {
                values.required(errors, "must be specified single value when `operator` is 'Lt' or 'Gt'");
            }
        }
        _ => operator.invalid_text(errors, "not a valid selector operator"),
    }

    key.all_invalid(errors, QUALIFIED(key.text()));
    for value in values.items() {
        value.all_invalid(errors, check_value(value.text()));
    }
}

/// Follows upstream's `ValidateNodeFieldSelectorRequirement`.
fn validate_field_requirement(requirement: &At, errors: &mut Errors) {
    let key = requirement.get("key");
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.text() {
        "In" | "NotIn" if values.len() != 1 => {
            values.required(
                errors,
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            );
        }
        "In" | "NotIn" => {}
        _ => operator.invalid_text(errors, "not a valid selector operator"),
    }

    if key.text() != "metadata.name" {
        return key.invalid_text(errors, "not a valid field selector key");
    }
    for value in values.items() {
        value.all_invalid(errors, names::is_dns1123_subdomain(value.text()));
    }
}

const POD_TERM: &Table = &[("labelSelector", Rule::Selector), ("namespaceSelector", Rule::Selector)];

/// Follows upstream's `validatePodAffinityTerm`.
fn validate_pod_term(term: &At, errors: &mut Errors) {
    validate_fields(term, POD_TERM, errors);
    for namespace in term.get("namespaces").texts() {
        for message in LABEL(namespace) {
            term.get("namespace").invalid_as(errors, namespace, message);
        }
    }
    validate_label_keys(term, errors);

    let topology = term.get("topologyKey");
    if topology.is_empty() {
        topology.required(errors, "can not be empty");
    }
    validate_qualified_name(&topology, errors);
}

/// `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a spread constraint.
fn validate_label_keys(term: &At, errors: &mut Errors) {
    let selector = term.get("labelSelector");
    let matching = term.get("matchLabelKeys");
    let mismatching = term.get("mismatchLabelKeys");

    for keys in [&matching, &mismatching] {
        if selector.is_set() {
            for key in keys.items() {
                validate_qualified_name(&key, errors);
            }
        } else if !keys.is_empty() {
            keys.forbidden(errors, "must not be specified when labelSelector is not set");
        }
    }

    // A pod's keys have been merged into its selector by now, so only a second use is the client's.
    let mut selected: BTreeSet<&str> =
        selector.get("matchLabels").entries().map(|(key, _)| key).collect_btree();
    let listed = matching.array().iter().enumerate();
    let last_index: BTreeMap<&str, usize> =
        listed.filter_map(|(index, key)| Some((key.as_str()?, index))).collect_btree();
    for requirement in selector.get("matchExpressions").items() {
        let key = requirement.get("key").text();
        let is_repeated = !selected.insert(key);
        if is_repeated && let Some(&index) = last_index.get(key) {
            term.index(index).invalid_as(errors, key, "exists in both matchLabelKeys and labelSelector");
        }
    }

    let mismatching: BTreeSet<&str> = mismatching.texts().collect_btree();
    for key in matching.items().filter(|key| mismatching.contains(key.text())) {
        key.invalid_text(errors, "exists in both matchLabelKeys and mismatchLabelKeys");
    }
}

/// A qualified name, which may not be empty.
pub(crate) fn validate_qualified_name(name: &At, errors: &mut Errors) {
    name.all_invalid(errors, QUALIFIED(name.text()));
}

const SPREAD: &Table = &[
    ("nodeAffinityPolicy", Rule::OneOf(&["Honor", "Ignore"])),
    ("nodeTaintsPolicy", Rule::OneOf(&["Honor", "Ignore"])),
    ("labelSelector", Rule::Selector),
];

/// Follows upstream's `validateTopologySpreadConstraints`.
pub(crate) fn validate_topology_spread(constraints: &At, errors: &mut Errors) {
    let pairs =
        constraints.array().iter().map(|item| [text(item, "topologyKey"), text(item, "whenUnsatisfiable")]);
    let last_index: BTreeMap<[&str; 2], usize> = pairs.zip(0..).collect_btree();

    for (index, constraint) in constraints.items().enumerate() {
        let skew = constraint.get("maxSkew");
        let min_domains = constraint.get("minDomains");
        let key = constraint.get("topologyKey");
        let when = constraint.get("whenUnsatisfiable");

        if skew.int().unwrap_or(0) <= 0 {
            skew.invalid_as(errors, skew.int().unwrap_or(0), "must be greater than zero");
        }
        if key.is_empty() {
            key.required(errors, "can not be empty");
        }
        check::supported(&when, &["DoNotSchedule", "ScheduleAnyway"], errors);

        // Upstream's `ValidateSpreadConstraintNotRepeat` reports the earlier of two duplicates.
        if last_index.get(&[key.text(), when.text()]).is_some_and(|last_index| *last_index > index) {
            let pair = format!("{{{}, {}}}", key.text(), when.text());
            constraint.get("{topologyKey, whenUnsatisfiable}").duplicate_as(errors, Value::from(pair));
        }

        if min_domains.int().is_some_and(|domains| domains <= 0) {
            min_domains.invalid(errors, "must be greater than zero");
        }
        if min_domains.is_set() && when.text() != "DoNotSchedule" {
            min_domains.invalid(
                errors,
                format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}", when.text()),
            );
        }

        validate_fields(&constraint, SPREAD, errors);
        validate_label_keys(&constraint, errors);
    }
}

pub(crate) fn validate_gates(gates: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for gate in gates.items() {
        let name = gate.get("name");
        // Upstream's `validateSchedulingGates` reports errors at the gate, not at its `name`.
        for message in QUALIFIED(name.text()) {
            gate.invalid_as(errors, name.text(), message);
        }
        if !seen.insert(name.text()) {
            gate.duplicate_as(errors, name.text());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn comparing_tolerations_need_an_integer() {
        for (value, is_valid) in [("950", true), ("-1", true), ("0950", false), ("1.5", false), ("", false)] {
            let list = json!([{"key": "sla", "operator": "Gt", "value": value}]);
            let mut errors = Errors::new();
            validate_tolerations(&At::named("tolerations", &list), &mut errors);
            assert_eq!(errors.is_empty(), is_valid, "{value}");
        }
    }
}
