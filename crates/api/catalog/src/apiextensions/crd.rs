//! Validation of a CRD's names, its set of versions, and updates.
//!
//! As upstream does, errors about a field that is equal in all versions are reported once, at the top of `spec`.

use std::collections::BTreeSet;

use api_machinery::field::{Errors, FieldError};
use api_machinery::names;
use serde_json::Value;
use small_code::CollectBTree;

use super::{conversion, schema, version};
use crate::at::At;
use crate::check;
use crate::fill::has_condition;

const APPROVAL: &str = "api-approved.kubernetes.io";
const APPROVAL_HELP: &str = "see https://github.com/kubernetes/enhancements/pull/1111";

pub fn validate_create(crd: &Value, errors: &mut Errors) {
    let root = At::root(crd);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let expected_name = format!("{}.{}", spec.get("names").get("plural").text(), spec.get("group").text());
    for name in [metadata.get("generateName"), metadata.get("name")] {
        if !name.is_empty() && name.text() != expected_name {
            name.invalid(errors, "must be spec.names.plural+\".\"+spec.group");
        }
    }

    validate(crd, None, errors);
    validate_approval(&root, None, errors);
}

pub fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    errors.extend(new_spec_errors(new, old));

    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let old_spec = old_root.get("spec");
    let names = spec.get("names");
    let old_names = old_spec.get("names");

    if has_condition(old, "Established") {
        check::immutable(&spec.get("scope"), &old_spec.get("scope"), errors);
        check::immutable(&names.get("kind"), &old_names.get("kind"), errors);
    }
    check::immutable(&spec.get("group"), &old_spec.get("group"), errors);
    check::immutable(&names.get("plural"), &old_names.get("plural"), errors);

    validate_accepted_names(&root, errors);
    validate_approval(&root, Some(&old_root), errors);
}

/// The errors of an update's spec, without those that the stored schemas have too and may keep.
fn new_spec_errors(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    validate(new, Some(old), &mut errors);
    if !errors.iter().any(schema::may_keep) {
        return errors.into_vec();
    }

    // Paths are not compared: they change when a version or a rule is added.
    let mut stored = Errors::new();
    validate(old, None, &mut stored);
    let kept: BTreeSet<String> =
        stored.iter().filter(|error| schema::may_keep(error)).map(FieldError::body).collect_btree();
    errors.retain(|error| !schema::may_keep(error) || !kept.contains(&error.body()));
    errors.into_vec()
}

pub fn validate_status_update(new: &Value, _: &Value, errors: &mut Errors) {
    validate_accepted_names(&At::root(new), errors);
}

fn validate_accepted_names(crd: &At, errors: &mut Errors) {
    let status = crd.get("status");
    validate_kind_names(&status.get("acceptedNames"), errors);
}

/// Follows upstream's `validateCustomResourceDefinitionSpec`.
fn validate(crd: &Value, old: Option<&Value>, errors: &mut Errors) {
    let root = At::root(crd);
    let spec = root.get("spec");
    validate_group(&spec.get("group"), errors);
    let scope = spec.get("scope");
    if scope.must_be_set(errors) {
        check::one_of(&scope, &["Cluster", "Namespaced"], errors);
    }

    let versions = spec.get("versions");
    version::validate(&versions, old.map(|old| &old["spec"]["versions"]), errors);

    let names = spec.get("names");
    for field in ["plural", "singular", "kind", "listKind"] {
        names.get(field).must_be_set(errors);
    }
    validate_kind_names(&names, errors);

    let old_spec = old.map(|old| &old["spec"]);
    conversion::validate(
        &crd["spec"]["conversion"],
        old_spec.map(|old_spec| &old_spec["conversion"]),
        errors,
    );
    validate_stored_versions(&root, errors);
    validate_preserve_unknown_fields(&spec, old_spec, errors);
}

/// Only a CRD that already has `spec.preserveUnknownFields` may keep it, without defaults or a conversion webhook.
fn validate_preserve_unknown_fields(spec: &At, old_spec: Option<&Value>, errors: &mut Errors) {
    let preserve_unknown = spec.get("preserveUnknownFields");
    if !preserve_unknown.flag() {
        return;
    }

    let has_default = |version: &Value| schema::has_default(&At::root(&version["schema"]["openAPIV3Schema"]));
    if spec.get("versions").array().iter().any(has_default) {
        preserve_unknown.invalid(errors, "must be false in order to use defaults in the schema");
    }

    let conversion = spec.get("conversion");
    if conversion.get("strategy").text() != "None" {
        conversion.get("strategy").invalid_text(errors, "must be None if spec.preserveUnknownFields is true");
    }

    if old_spec.is_none_or(|old_spec| old_spec["preserveUnknownFields"] != true) {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema \
                       instead";
        preserve_unknown.invalid(errors, detail);
    }
}

fn validate_group(group: &At, errors: &mut Errors) {
    if !group.must_be_set(errors) {
        return;
    }

    let messages = names::is_dns1123_subdomain(group.text());
    if !messages.is_empty() {
        group.invalid(errors, messages.join(","));
    } else if !group.text().contains('.') {
        group.invalid(errors, "should be a domain with at least one dot");
    }
}

/// Follows upstream's `ValidateCustomResourceDefinitionNames`.
fn validate_kind_names(names: &At, errors: &mut Errors) {
    for name in [names.get("plural"), names.get("singular")] {
        if !name.is_empty() {
            validate_dns1035_label(&name, errors);
        }
    }

    let kind = names.get("kind");
    let list_kind = names.get("listKind");
    for name in [&kind, &list_kind] {
        let messages = names::is_dns1035_label(&name.text().to_lowercase());
        if !name.is_empty() && !messages.is_empty() {
            let detail = format!("may have mixed case, but should otherwise match: {}", messages.join(","));
            name.invalid(errors, detail);
        }
    }

    for short_name in names.get("shortNames").items() {
        validate_dns1035_label(&short_name, errors);
    }
    if !list_kind.is_empty() && list_kind.text() == kind.text() {
        list_kind.invalid(errors, "kind and listKind may not be the same");
    }
    for category in names.get("categories").items() {
        validate_dns1035_label(&category, errors);
    }
}

fn validate_dns1035_label(name: &At, errors: &mut Errors) {
    let messages = names::is_dns1035_label(name.text());
    if !messages.is_empty() {
        name.invalid(errors, messages.join(","));
    }
}

/// Follows upstream's `ValidateCustomResourceDefinitionStoredVersions`.
fn validate_stored_versions(crd: &At, errors: &mut Errors) {
    let spec = crd.get("spec");
    let status = crd.get("status");
    let versions = spec.get("versions");
    let stored = status.get("storedVersions");
    if stored.is_empty() {
        return stored.invalid(errors, "must have at least one stored version");
    }

    let mut known = BTreeSet::<&str>::new();
    let stored_names = BTreeSet::from_iter(stored.texts());
    for version in versions.items() {
        let name = version.get("name").text();
        // A stored version accounts for only the first version of its name.
        let is_stored = known.insert(name) && stored_names.contains(name);
        if version.get("storage").flag() && !is_stored {
            stored.invalid(errors, format!("must have the storage version {name}"));
        }
    }

    for version in stored.items().filter(|version| !known.contains(version.text())) {
        let name = version.text();
        version.invalid(
            errors,
            format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions \
                 until a storage migration ensures no data remains persisted in {name} and removes {name} from \
                 status.storedVersions"
            ),
        );
    }
}

/// The state of the approval annotation, which CRDs in `k8s.io` and `kubernetes.io` need.
#[derive(PartialEq)]
enum Approval {
    Missing,
    Bypassed,
    Approved,
    Invalid,
}

impl Approval {
    fn of(text: &str) -> Approval {
        match text {
            "" => Approval::Missing,
            text if text.starts_with("unapproved") => Approval::Bypassed,
            text if is_absolute_url(text) => Approval::Approved,
            _ => Approval::Invalid,
        }
    }
}

fn is_absolute_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/')
}

/// As in upstream's `validateAPIApproval`, an update that leaves the approval state as it was always passes.
fn validate_approval(crd: &At, old: Option<&At>, errors: &mut Errors) {
    let spec = crd.get("spec");
    let metadata = crd.get("metadata");
    let group = spec.get("group").text();
    let is_protected = ["k8s.io", "kubernetes.io"]
        .iter()
        .any(|owner| group.strip_suffix(owner).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')));

    let annotations = metadata.get("annotations");
    let annotation = annotations.key(APPROVAL);
    let state = Approval::of(annotation.text());
    let old_state = old.map(|old| {
        let metadata = old.get("metadata");
        Approval::of(metadata.get("annotations").key(APPROVAL).text())
    });
    if !is_protected || old_state.as_ref() == Some(&state) {
        return;
    }

    let requirement = format!("protected groups must have approval annotation \"{APPROVAL}\"");
    match state {
        Approval::Missing => annotation.required(errors, &format!("{requirement}, {APPROVAL_HELP}")),
        Approval::Invalid => {
            let detail = format!(
                "{requirement} with either a URL or a reason starting with \"unapproved\", {APPROVAL_HELP}"
            );
            annotation.invalid(errors, detail);
        }
        Approval::Bypassed | Approval::Approved => {}
    }
}
