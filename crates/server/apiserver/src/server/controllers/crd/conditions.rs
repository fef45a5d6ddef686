//! Computes the status of a CRD: whether its names are accepted and whether it is established. Pure.
//!
//! Reasons and messages are upstream's. Upstream delays `Established` for other servers to catch up; here no server
//! serves from a state older than the CRD, so there is no delay.

use std::collections::BTreeSet;

use api_machinery::field::{aggregate, go_quote};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::CollectBTree;

/// The finalizer that holds a CRD while its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The conditions that this controller maintains.
const OWN_CONDITIONS: [&str; 5] = [
    "NamesAccepted",
    "Established",
    "KubernetesAPIApprovalPolicyConformant",
    "NonStructuralSchema",
    "Terminating",
];
const APPROVAL: &str = "api-approved.kubernetes.io";

/// The relevant parts of a CRD, kept small because there may be many.
#[derive(Clone, Debug, PartialEq)]
pub struct CrdSummary {
    pub group: String,
    /// The requested names.
    pub requested_names: Value,
    pub accepted_names: Value,
    pub conditions: Value,
    /// The `api-approved.kubernetes.io` annotation; `None` if the group needs no approval.
    pub approval: Option<String>,
    /// Why its schema is not structural. Only a CRD that upstream created as `v1beta1` can have such a schema.
    pub violations: Option<String>,
    pub is_deleting: bool,
    /// Whether its custom resources are due for deletion. That waits for `Terminating`, which keeps new ones out.
    pub needs_cleanup: bool,
    /// Whether the conversion webhook has a usable CA bundle, or needs none.
    pub valid_ca_bundle: bool,
    pub generation: i64,
    pub observed_generation: i64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct CrdStatus {
    pub accepted_names: Value,
    pub conditions: Value,
    pub observed_generation: i64,
}

impl CrdSummary {
    pub fn of(crd: &Value) -> CrdSummary {
        let spec = &crd["spec"];
        let status = &crd["status"];
        let group = spec.str_field("group").to_owned();
        let annotation = crd["metadata"]["annotations"].str_field(APPROVAL);
        let violations = api_catalog::structural_violations(crd).into_vec();

        CrdSummary {
            approval: is_protected_group(&group).then(|| annotation.to_owned()),
            requested_names: spec["names"].clone(),
            accepted_names: status["acceptedNames"].clone(),
            conditions: status["conditions"].clone(),
            violations: (!violations.is_empty()).then(|| aggregate(&violations)),
            is_deleting: meta::is_deleting(crd),
            needs_cleanup: meta::is_deleting(crd)
                && crate::storage::crd::is_condition_true(crd, "Terminating")
                && meta::finalizers(crd).contains(&CLEANUP_FINALIZER),
            valid_ca_bundle: api_catalog::has_valid_ca_bundle(crd),
            generation: meta::generation(crd),
            observed_generation: status["observedGeneration"].as_i64().unwrap_or(0),
            group,
        }
    }

    /// Whether a requested name conflicts with another CRD.
    pub fn lacks_names(&self) -> bool {
        !self.is_condition_true("NamesAccepted")
    }

    fn is_condition_true(&self, kind: &str) -> bool {
        let conditions = self.conditions.array_or_empty();
        conditions.iter().any(|condition| condition["type"] == kind && condition["status"] == "True")
    }
}

/// Whether the group belongs to the Kubernetes project (upstream's `IsProtectedCommunityGroup`).
fn is_protected_group(group: &str) -> bool {
    matches!(group, "k8s.io" | "kubernetes.io")
        || group.ends_with(".k8s.io")
        || group.ends_with(".kubernetes.io")
}

/// The status that a CRD should have, given the others of its group; `None` if it is unchanged.
pub fn desired_status<'a>(
    summary: &CrdSummary,
    others: impl Iterator<Item = &'a CrdSummary>,
    now: &str,
) -> Option<CrdStatus> {
    let (accepted_names, conflict) = accept_names(summary, others);
    let mut conditions = Conditions { all: summary.conditions.array_or_empty().to_vec(), now };
    match &conflict {
        None => conditions.set("NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some(NameConflict { reason, message }) => conditions.set("NamesAccepted", false, reason, message),
    }

    // An established CRD stays so: after a name conflict it is served under the names accepted before.
    if !summary.is_condition_true("Established") {
        if conflict.is_some() {
            conditions.set("Established", false, "NotAccepted", "not all names are accepted");
        } else if !summary.valid_ca_bundle {
            let message = "The conversion webhook CABundle is invalid";
            conditions.set("Established", false, "InvalidCABundle", message);
        } else {
            let message = "the initial names have been accepted";
            conditions.set("Established", true, "InitialNamesAccepted", message);
        }
    }

    if let Some(approval) = &summary.approval {
        let Approval { is_approved, reason, message } = evaluate_approval(approval);
        conditions.set("KubernetesAPIApprovalPolicyConformant", is_approved, reason, &message);
    }
    match &summary.violations {
        Some(violations) => conditions.set("NonStructuralSchema", true, "Violations", violations),
        None => conditions.all.retain(|condition| condition["type"] != "NonStructuralSchema"),
    }
    if summary.is_deleting {
        let message = "CustomResource deletion is in progress";
        conditions.set("Terminating", true, "InstanceDeletionInProgress", message);
    }

    let is_current = accepted_names == summary.accepted_names
        && conditions.all == summary.conditions.array_or_empty()
        && summary.observed_generation == summary.generation;
    if is_current {
        return None;
    }

    for condition in &mut conditions.all {
        if OWN_CONDITIONS.contains(&condition.str_field("type")) {
            condition["observedGeneration"] = summary.generation.into();
        }
    }
    Some(CrdStatus {
        accepted_names,
        conditions: conditions.all.into(),
        observed_generation: summary.generation,
    })
}

struct NameConflict {
    reason: &'static str,
    message: String,
}

/// The accepted names of a CRD, and the last conflict. As in upstream's `calculateNamesAndConditions`, each field is
/// accepted or refused on its own.
fn accept_names<'a>(
    summary: &CrdSummary,
    others: impl Iterator<Item = &'a CrdSummary>,
) -> (Value, Option<NameConflict>) {
    let requested: BTreeSet<&str> =
        names_in(&summary.requested_names, &["plural", "singular", "shortNames", "kind", "listKind"])
            .collect_btree();
    let mut resources = BTreeSet::new();
    let mut kinds = BTreeSet::new();
    for taken in others.map(|other| &other.accepted_names) {
        let resource_names = names_in(taken, &["plural", "singular", "shortNames"]);
        resources.extend(resource_names.filter(|name| requested.contains(name)));
        kinds.extend(names_in(taken, &["kind", "listKind"]).filter(|name| requested.contains(name)));
    }

    let mut accepted_names =
        if summary.accepted_names.is_object() { summary.accepted_names.clone() } else { json!({}) };
    let mut conflict = None;
    for (field, taken, reason) in [
        ("plural", &resources, "PluralConflict"),
        ("singular", &resources, "SingularConflict"),
        ("shortNames", &resources, "ShortNamesConflict"),
        ("kind", &kinds, "KindConflict"),
        ("listKind", &kinds, "ListKindConflict"),
    ] {
        let requested_names = &summary.requested_names[field];
        match describe_conflicts(requested_names, &summary.accepted_names[field], taken) {
            Some(message) => conflict = Some(NameConflict { reason, message }),
            None => set_or_remove(&mut accepted_names, field, requested_names),
        }
    }

    set_or_remove(&mut accepted_names, "categories", &summary.requested_names["categories"]);
    (accepted_names, conflict)
}

/// Describes the names of one field that other CRDs have taken. Names that were accepted before stay accepted.
fn describe_conflicts(requested: &Value, accepted: &Value, taken: &BTreeSet<&str>) -> Option<String> {
    let mut conflicts = Vec::new();
    for name in string_or_list(requested) {
        if taken.contains(name) && !string_or_list(accepted).any(|known| known == name) {
            conflicts.push(format!("{} is already in use", go_quote(name)));
        }
    }

    if conflicts.len() > 1 { Some(format!("[{}]", conflicts.join(", "))) } else { conflicts.pop() }
}

fn names_in<'a>(names: &'a Value, fields: &'static [&'static str]) -> impl Iterator<Item = &'a str> {
    fields.iter().flat_map(|field| string_or_list(&names[field]))
}

fn string_or_list(field: &Value) -> impl Iterator<Item = &str> {
    field.as_str().into_iter().chain(field.array_or_empty().iter().filter_map(Value::as_str))
}

fn set_or_remove(names: &mut Value, field: &str, requested_names: &Value) {
    if requested_names.is_null() {
        if let Some(names) = names.as_object_mut() {
            names.remove(field);
        }
    } else {
        names[field] = requested_names.clone();
    }
}

/// The `KubernetesAPIApprovalPolicyConformant` condition.
struct Approval {
    is_approved: bool,
    reason: &'static str,
    message: String,
}

fn evaluate_approval(annotation: &str) -> Approval {
    let unapproved = |reason, message| Approval { is_approved: false, reason, message };
    let requirement = format!("protected groups must have approval annotation \"{APPROVAL}\"");
    let review = "see https://github.com/kubernetes/enhancements/pull/1111";

    if annotation.is_empty() {
        unapproved("MissingAnnotation", format!("{requirement}, {review}"))
    } else if annotation.starts_with("unapproved") {
        unapproved("UnapprovedAnnotation", format!("not approved: {}", go_quote(annotation)))
    } else if annotation.contains("://") {
        Approval {
            is_approved: true,
            reason: "ApprovedAnnotation",
            message: format!("approved in {annotation}"),
        }
    } else {
        let detail = "with either a URL or a reason starting with \"unapproved\"";
        unapproved("InvalidAnnotation", format!("{requirement} {detail}, {review}"))
    }
}

struct Conditions<'a> {
    all: Vec<Value>,
    now: &'a str,
}

impl Conditions<'_> {
    fn set(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let mut new = json!({"type": kind, "status": status, "reason": reason, "message": message});
        new["lastTransitionTime"] = self.now.into();
        let Some(old) = self.all.iter_mut().find(|condition| condition["type"] == kind) else {
            self.all.push(new);
            return;
        };

        if old["status"] == status {
            if old["reason"] == reason && old["message"] == message {
                return;
            }
            new["lastTransitionTime"] = old["lastTransitionTime"].clone();
        }
        *old = new;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-01-01T00:00:00Z";

    fn wants(names: Value) -> CrdSummary {
        CrdSummary::of(&json!({"spec": {"group": "example.com", "names": names}}))
    }

    fn has(names: Value) -> CrdSummary {
        CrdSummary { accepted_names: names.clone(), ..wants(names) }
    }

    fn condition_text(verdict: &CrdStatus, kind: &str) -> String {
        let all = verdict.conditions.as_array().expect("conditions");
        let one = all.iter().find(|one| one["type"] == kind).unwrap_or(&Value::Null);
        format!("{} {}: {}", one["status"], one["reason"], one["message"])
            .replace("\\\"", "'")
            .replace('"', "")
    }

    #[test]
    fn free_names_are_accepted_and_the_status_settles() {
        let names =
            json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
        let new = wants(names.clone());
        let verdict = desired_status(&new, std::iter::empty(), NOW).expect("something to say");
        assert_eq!(verdict.accepted_names, names);
        assert_eq!(condition_text(&verdict, "NamesAccepted"), "True NoConflicts: no conflicts found");
        let established = "True InitialNamesAccepted: the initial names have been accepted";
        assert_eq!(condition_text(&verdict, "Established"), established);
        let settled =
            CrdSummary { accepted_names: verdict.accepted_names, conditions: verdict.conditions, ..new };
        assert_eq!(desired_status(&settled, std::iter::empty(), "2027-01-01T00:00:00Z"), None);
    }

    #[test]
    fn an_invalid_ca_bundle_prevents_establishing() {
        let crd = json!({"spec": {"group": "example.com", "names": {"plural": "widgets"},
            "conversion": {"webhook": {"clientConfig": {"caBundle": "Cg=="}}}}});
        let status = desired_status(&CrdSummary::of(&crd), std::iter::empty(), NOW).expect("a new status");
        assert!(condition_text(&status, "Established").starts_with("False InvalidCABundle"));
    }

    #[test]
    fn names_that_are_taken() {
        let other = has(json!({"plural": "gadgets", "shortNames": ["g", "w"], "kind": "Gadget"}));
        for (names, expected) in [
            (
                json!({"plural": "gadgets", "kind": "Widget"}),
                "False PluralConflict: 'gadgets' is already in use",
            ),
            (json!({"plural": "widgets", "singular": "g"}), "False SingularConflict: 'g' is already in use"),
            (
                json!({"plural": "widgets", "kind": "Gadget"}),
                "False KindConflict: 'Gadget' is already in use",
            ),
            (
                json!({"plural": "widgets", "listKind": "Gadget"}),
                "False ListKindConflict: 'Gadget' is already in use",
            ),
            (
                json!({"plural": "widgets", "shortNames": ["w"]}),
                "False ShortNamesConflict: 'w' is already in use",
            ),
            (
                json!({"plural": "widgets", "shortNames": ["w", "g"]}),
                "False ShortNamesConflict: ['w' is already in use, 'g' is already in use]",
            ),
        ] {
            let verdict =
                desired_status(&wants(names), std::iter::once(&other), NOW).expect("something to say");
            assert_eq!(condition_text(&verdict, "NamesAccepted"), expected);
            assert_eq!(
                condition_text(&verdict, "Established"),
                "False NotAccepted: not all names are accepted"
            );
        }
    }

    #[test]
    fn an_established_crd_keeps_its_accepted_names() {
        let other = has(json!({"plural": "gadgets", "kind": "Gadget"}));
        let first = wants(json!({"plural": "widgets", "kind": "Widget"}));
        let CrdStatus { accepted_names, conditions, .. } =
            desired_status(&first, std::iter::empty(), NOW).expect("something");
        let renamed = CrdSummary {
            requested_names: json!({"plural": "widgets", "kind": "Gadget"}),
            accepted_names,
            conditions,
            ..first
        };
        let verdict = desired_status(&renamed, std::iter::once(&other), NOW).expect("something");
        assert_eq!(verdict.accepted_names["kind"], "Widget");
        assert!(condition_text(&verdict, "NamesAccepted").starts_with("False KindConflict"));
        assert!(condition_text(&verdict, "Established").starts_with("True"));
    }

    #[test]
    fn protected_groups_report_their_approval() {
        let of = |annotations: Value| {
            let definition = json!({"metadata": {"annotations": annotations},
                "spec": {"group": "x.k8s.io", "names": {"plural": "a"}}});
            let verdict =
                desired_status(&CrdSummary::of(&definition), std::iter::empty(), NOW).expect("something");
            condition_text(&verdict, "KubernetesAPIApprovalPolicyConformant")
        };
        assert!(of(json!({})).starts_with("False MissingAnnotation"));
        assert_eq!(
            of(json!({APPROVAL: "https://a.b/1"})),
            "True ApprovedAnnotation: approved in https://a.b/1"
        );
        let unapproved = "False UnapprovedAnnotation: not approved: 'unapproved, for tests'";
        assert_eq!(of(json!({APPROVAL: "unapproved, for tests"})), unapproved);
        assert!(of(json!({APPROVAL: "yes"})).starts_with("False InvalidAnnotation"));
    }

    #[test]
    fn cleanup_waits_for_the_terminating_condition() {
        for finalizer in [CLEANUP_FINALIZER, "example.com/wait"] {
            let mut crd = json!({"metadata": {"deletionTimestamp": NOW, "finalizers": [finalizer]}});
            assert!(!CrdSummary::of(&crd).needs_cleanup);

            let status =
                desired_status(&CrdSummary::of(&crd), std::iter::empty(), NOW).expect("a new status");
            assert!(condition_text(&status, "Terminating").starts_with("True"));

            crd["status"]["conditions"] = status.conditions;
            assert_eq!(CrdSummary::of(&crd).needs_cleanup, finalizer == CLEANUP_FINALIZER);
        }
    }

    #[test]
    fn a_schema_is_reported_until_it_is_structural() {
        let mut crd = json!({"spec": {"preserveUnknownFields": true}});
        let status = desired_status(&CrdSummary::of(&crd), std::iter::empty(), NOW).expect("a new status");
        assert_eq!(
            condition_text(&status, "NonStructuralSchema"),
            "True Violations: spec.preserveUnknownFields: Invalid value: true: must be false"
        );

        crd["spec"]["preserveUnknownFields"] = false.into();
        crd["status"]["conditions"] = status.conditions;
        let status = desired_status(&CrdSummary::of(&crd), std::iter::empty(), NOW).expect("a new status");
        assert!(!status.conditions.to_string().contains("NonStructuralSchema"));
    }
}
