//! Validation of a CRD's names, its set of versions, and updates.
//!
//! As upstream does, errors about a field that is equal in all versions are reported once, at the top of `spec`.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{conversion, schema, version};
use crate::at::At;
use crate::check;

const APPROVAL: &str = "api-approved.kubernetes.io";
const APPROVAL_HELP: &str = "see https://github.com/kubernetes/enhancements/pull/1111";

pub fn validate_create(crd: &Value, errors: &mut Errors) {
    let root = At::root(crd);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let wanted = format!("{}.{}", spec.get("names").get("plural").text(), spec.get("group").text());
    for name in [metadata.get("generateName"), metadata.get("name")] {
        if !name.is_empty() && name.text() != wanted {
            name.invalid(errors, "must be spec.names.plural+\".\"+spec.group");
        }
    }
    validate(crd, None, errors);
    validate_approval(&root, None, errors);
}

pub fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate(new, Some(old), errors);
    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let old_spec = old_root.get("spec");
    let names = spec.get("names");
    let old_names = old_spec.get("names");
    if is_established(old) {
        check::immutable(&spec.get("scope"), &old_spec.get("scope"), errors);
        check::immutable(&names.get("kind"), &old_names.get("kind"), errors);
    }
    check::immutable(&spec.get("group"), &old_spec.get("group"), errors);
    check::immutable(&names.get("plural"), &old_names.get("plural"), errors);
    validate_accepted_names(&root, errors);
    validate_approval(&root, Some(&old_root), errors);
}

pub fn validate_status_update(new: &Value, _: &Value, errors: &mut Errors) {
    validate_accepted_names(&At::root(new), errors);
}

fn validate_accepted_names(crd: &At, errors: &mut Errors) {
    let status = crd.get("status");
    validate_kind_names(&status.get("acceptedNames"), errors);
}

fn is_established(crd: &Value) -> bool {
    let conditions = crd["status"]["conditions"].array_or_empty().iter();
    conditions.filter(|one| one["type"] == "Established").any(|one| one["status"] == "True")
}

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
    let preserve_unknown = spec.get("preserveUnknownFields");
    let has_default = |version: &Value| schema::has_default(&At::root(&version["schema"]["openAPIV3Schema"]));
    if preserve_unknown.flag() && versions.array().iter().any(has_default) {
        preserve_unknown.invalid(errors, "must be false in order to use defaults in the schema");
    }
    let conversion = spec.get("conversion");
    if preserve_unknown.flag() && conversion.get("strategy").text() != "None" {
        conversion.get("strategy").invalid_text(errors, "must be None if spec.preserveUnknownFields is true");
    }
    if preserve_unknown.flag() && old_spec.is_none_or(|old_spec| old_spec["preserveUnknownFields"] != true) {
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

fn validate_kind_names(names: &At, errors: &mut Errors) {
    let label = |at: &At, shown: &str, intro: &str, errors: &mut Errors| {
        let messages = names::is_dns1035_label(shown);
        if !at.is_empty() && !messages.is_empty() {
            at.invalid(errors, format!("{intro}{}", messages.join(",")));
        }
    };
    for field in ["plural", "singular"] {
        label(&names.get(field), names.get(field).text(), "", errors);
    }
    for field in ["kind", "listKind"] {
        let intro = "may have mixed case, but should otherwise match: ";
        label(&names.get(field), &names.get(field).text().to_lowercase(), intro, errors);
    }
    let list = names.get("listKind");
    for (index, field) in ["shortNames", "categories"].into_iter().enumerate() {
        let list_of_names = names.get(field);
        for name in list_of_names.items() {
            let messages = names::is_dns1035_label(name.text());
            if !messages.is_empty() {
                name.invalid(errors, messages.join(","));
            }
        }
        // Upstream reports it between these two.
        if index == 0 && !list.is_empty() && list.text() == names.get("kind").text() {
            list.invalid(errors, "kind and listKind may not be the same");
        }
    }
}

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
        let is_url = || {
            let host = text.split_once("://").filter(|(scheme, _)| !scheme.is_empty()).map(|(_, rest)| rest);
            host.is_some_and(|host| !host.is_empty() && !host.starts_with('/'))
        };
        match text {
            "" => Approval::Missing,
            text if text.starts_with("unapproved") => Approval::Bypassed,
            _ if is_url() => Approval::Approved,
            _ => Approval::Invalid,
        }
    }
}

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
    let before = old.map(|old| {
        let metadata = old.get("metadata");
        Approval::of(metadata.get("annotations").key(APPROVAL).text())
    });
    if !is_protected || before.as_ref() == Some(&state) {
        return;
    }
    let wanted = format!("protected groups must have approval annotation \"{APPROVAL}\"");
    match state {
        Approval::Missing => annotation.required(errors, &format!("{wanted}, {APPROVAL_HELP}")),
        Approval::Invalid => {
            let detail = format!(
                "{wanted} with either a URL or a reason starting with \"unapproved\", {APPROVAL_HELP}"
            );
            annotation.invalid(errors, detail);
        }
        Approval::Bypassed | Approval::Approved => {}
    }
}
