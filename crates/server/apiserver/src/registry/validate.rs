//! The validation stage: metadata for every kind, then the kind's own rules.
//!
//! Types were checked when the object was decoded.

use std::collections::{BTreeMap, BTreeSet};

use api_catalog::empty_fields;
use api_machinery::empty_fields::EmptyFields;
use api_machinery::field::{Errors, FieldError, Path};
use api_machinery::names::NameRule;
use api_machinery::resource::{MetadataValidation, Rules, Storage};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, names};
use serde_json::Value;
use small_code::CollectBTree;

use super::context::Registry;
use crate::admission::plugins::devices;
use crate::call::{AdmissionAttributes, Lens, ResourceCall};
use crate::registry::allocation;
use crate::storage::keys;

const CRDS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");
/// Fits the limit for request paths even if every byte is percent-encoded.
const MAX_NAME_BYTES: usize = 2048;

pub async fn validate_create(
    registry: &Registry,
    admission: &AdmissionAttributes<'_>,
    object: &Value,
    empty: &EmptyFields,
) -> Result<(), ApiError> {
    let resource = &*admission.call.stored;
    let mut sent = empty_fields::for_validation(resource, empty, object);
    if let Some(sent) = &mut sent {
        (resource.rules.prepare_create)(sent);
    }
    let object = sent.as_ref().unwrap_or(object);

    let validate = |object: &Value| errors_of_create(admission.call, object);
    finish_validation(registry, admission, object, validate(object), &validate).await
}

/// Validates an update, and returns warnings for the ratcheted validation rules of a CRD.
pub async fn validate_update(
    registry: &Registry,
    admission: &AdmissionAttributes<'_>,
    lens: &Lens,
    new: &Value,
    empty: &EmptyFields,
    old: &Value,
) -> Result<Vec<String>, ApiError> {
    let resource = &*admission.call.stored;
    let mut sent = empty_fields::for_validation(resource, empty, new);
    if let Some(sent) = &mut sent {
        lens.prepare(resource, sent, old);
    }
    let new = sent.as_ref().unwrap_or(new);

    let (errors, warnings) = findings_of_update(admission.call, lens, new, old);
    let validate = |new: &Value| findings_of_update(admission.call, lens, new, old).0;
    finish_validation(registry, admission, new, errors, &validate).await?;
    Ok(warnings)
}

/// Adds the errors that depend on other objects to those that `validate` has found in `object`.
async fn finish_validation(
    registry: &Registry,
    admission: &AdmissionAttributes<'_>,
    object: &Value,
    mut errors: Errors,
    validate: &(dyn Fn(&Value) -> Errors + Sync),
) -> Result<(), ApiError> {
    // What a dry run allocates is a placeholder, which may be invalid.
    if (admission.dry_run || !errors.is_empty())
        && let Some(service) = allocation::preview(&registry.allocator, admission, object).await?
    {
        let errors_after_allocation = validate(&service);
        if !errors_after_allocation.is_empty() {
            errors = errors_after_allocation;
        }
    }

    let forbidden =
        devices::validate_admin_access(&*registry.cache, &admission.request(None), object).await?;
    let all: Vec<FieldError> = forbidden.into_iter().chain(errors.into_vec()).collect();
    if all.is_empty() {
        return Ok(());
    }

    let resource = &admission.call.resource;
    Err(ApiError::invalid(&resource.group, &resource.kind, meta::name(object), all))
}

fn errors_of_create(call: &ResourceCall, object: &Value) -> Errors {
    let resource = &*call.stored;
    let mut errors = Errors::new();
    let rules = version_rules(call);
    let validate_metadata = |errors: &mut Errors| {
        meta::validate_meta(object, resource.namespaced(), rules.name, errors);
        if rules.qualified_finalizers {
            meta::validate_finalizer_domains(object, errors);
        }
    };

    if rules.metadata_validation != MetadataValidation::Never {
        validate_metadata(&mut errors);
    }
    (resource.rules.validate)(object, &mut errors);
    (rules.validate_create)(object, &mut errors);
    // The schema of the requested version applies.
    if let Some(defined) = &call.resource.defined {
        defined.validate(object, None, &mut errors);
    }

    // What every kind must satisfy is reported only once the kind's own rules pass, as in upstream's
    // `BeforeCreate`.
    if errors.is_empty() && rules.metadata_validation == MetadataValidation::Never {
        validate_metadata(&mut errors);
    }
    if errors.is_empty() {
        validate_addressable_name(object, &mut errors);
        validate_crd_keys(call, object, &mut errors);
        validate_crd_versions(call, object, &mut errors);
    }
    errors
}

/// Refuses a name that the kind allows but no request path can hold: the object could not be read or deleted.
fn validate_addressable_name(object: &Value, errors: &mut Errors) {
    let metadata = Path::new("metadata");
    let name = meta::name(object);
    let prefix = meta::generate_name(object);
    for message in names::path_segment_name(prefix, true) {
        errors.invalid(&metadata.child("generateName"), prefix, message);
    }

    let path = metadata.child("name");
    for message in names::is_path_segment(name) {
        errors.invalid(&path, name, message);
    }
    if name.contains(char::is_control) {
        errors.invalid(&path, name, "may not contain control characters");
    }
    if name.len() > MAX_NAME_BYTES {
        errors.too_long(&path, MAX_NAME_BYTES);
    }
}

/// A CRD must not serve, or delete with itself, what is stored for another resource.
fn validate_crd_keys(call: &ResourceCall, object: &Value, errors: &mut Errors) {
    let name = meta::name(object);
    if call.group_and_plural() == CRDS
        && let Some((plural, group)) = name.split_once('.')
        && keys::is_reserved(group, plural)
    {
        errors.invalid(
            &Path::new("metadata").child("name"),
            name,
            "this plural is reserved in built-in API groups",
        );
    }
}

/// Upstream accepts a CRD in one of its own group versions, and never serves it there.
///
/// Stored data: such a CRD is served, so that its objects stay within reach. A new one is therefore refused.
fn validate_crd_versions(call: &ResourceCall, crd: &Value, errors: &mut Errors) {
    if call.group_and_plural() != CRDS {
        return;
    }

    let group = crd["spec"].str_field("group");
    for version in crd["spec"].array_field("versions").iter().filter(|version| version["served"] == true) {
        let name = version.str_field("name");
        let is_built_in = api_catalog::catalog().iter().any(|resource| {
            resource.group == group && resource.version == name && resource.storage != Storage::Computed
        });
        if is_built_in {
            let detail =
                format!("{group}/{name} is a built-in API, in which Kubernetes serves no custom resources");
            errors.invalid(&Path::new("spec.versions"), name, detail);
        }
    }
}

/// The errors and warnings of an update.
fn findings_of_update(call: &ResourceCall, lens: &Lens, new: &Value, old: &Value) -> (Errors, Vec<String>) {
    let rules = &call.stored.rules;
    let mut errors = Errors::new();
    meta::validate_meta_update(new, old, &mut errors);

    let stored_finalizers: BTreeSet<_> = meta::finalizers(old).into_iter().collect_btree();
    let adds_finalizer = meta::finalizers(new).iter().any(|name| !stored_finalizers.contains(name));
    if adds_finalizer || meta::generate_name(new) != meta::generate_name(old) {
        errors.extend(new_violations(
            |object, errors| validate_mutable_names(version_rules(call), lens, object, errors),
            new,
            old,
        ));
    }

    match lens {
        // Stored data: an object that the kind's rules refuse can still be deleted.
        Lens::Main if only_finalizes(new, old) => {}
        Lens::Main | Lens::Scale(_) => {
            errors.extend(new_violations(rules.validate, new, old));
            (version_rules(call).validate_update)(new, old, &mut errors);
            errors.extend(new_violations(|crd, errors| validate_crd_versions(call, crd, errors), new, old));
        }
        Lens::Status => {
            let validate =
                |object: &Value, errors: &mut Errors| (rules.validate_status_update)(object, old, errors);
            errors.extend(new_violations(validate, new, old));
        }
        Lens::Part(name) => {
            if let Some(part) = call.stored.part(name) {
                let found = violations(|object, errors| (part.validate)(object, old, errors), new);
                errors.extend(without_known(found, || violations(rules.validate, old)));
            }
        }
    }

    let warnings = match &call.resource.defined {
        Some(defined) if *lens == Lens::Status => defined.validate_status(new, old, &mut errors),
        Some(defined) => defined.validate(new, Some(old), &mut errors),
        None => Vec::new(),
    };
    (errors, warnings)
}

/// A view has its own rules for creates and updates. They get objects in the stored form.
fn version_rules(call: &ResourceCall) -> &Rules {
    if call.resource.view_of.is_some() { &call.resource.rules } else { &call.stored.rules }
}

/// `generateName` and the finalizers, which an update may change.
fn validate_mutable_names(rules: &Rules, lens: &Lens, object: &Value, errors: &mut Errors) {
    let check = |rule: NameRule| {
        violations(|object, errors| meta::validate_meta(object, false, rule, errors), object)
    };
    let mut all = check(names::path_segment_name);
    if rules.metadata_validation == MetadataValidation::Always && *lens != Lens::Status {
        all.extend(check(rules.name).into_iter().filter(|error| error.field == "metadata.generateName"));
    }
    errors.extend(
        all.into_iter()
            .filter(|error| matches!(&*error.field, "metadata.generateName" | "metadata.finalizers")),
    );

    if rules.qualified_finalizers {
        meta::validate_finalizer_domains(object, errors);
    }
}

fn violations(validate: impl Fn(&Value, &mut Errors), object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    validate(object, &mut errors);
    errors.into_vec()
}

/// The errors of `new` that `old` does not have too.
///
/// Stored data: an object that a rule refuses stays updatable, as long as it gets no worse.
fn new_violations(validate: impl Fn(&Value, &mut Errors), new: &Value, old: &Value) -> Vec<FieldError> {
    without_known(violations(&validate, new), || {
        if meta::controller(old).is_none() || meta::controller(new).is_some() {
            return violations(&validate, old);
        }

        // Some rules spare an object with a controller, which must still be able to release it.
        let mut released = old.clone();
        meta::metadata_mut(&mut released).remove("ownerReferences");
        violations(&validate, &released)
    })
}

/// Each known error excuses one: the same, or else one at another position of its list.
fn without_known(mut errors: Vec<FieldError>, known: impl FnOnce() -> Vec<FieldError>) -> Vec<FieldError> {
    if errors.is_empty() {
        return errors;
    }

    let mut known = known();
    for describe in [FieldError::to_string, describe_without_indices] {
        let mut unused: BTreeMap<String, Vec<FieldError>> = BTreeMap::new();
        for error in known {
            unused.entry(describe(&error)).or_default().push(error);
        }

        // Errors that were too many to collect may be new ones.
        errors.retain(|error| {
            error.is_omission() || unused.get_mut(&describe(error)).and_then(Vec::pop).is_none()
        });
        known = unused.into_values().flatten().collect();
    }
    errors
}

fn describe_without_indices(error: &FieldError) -> String {
    let is_index = |part: &&str| part.parse::<usize>().is_ok();
    let parts: Vec<&str> = error.field.split(['[', ']']).filter(|part| !is_index(part)).collect();
    format!("{}: {}", parts.join("/"), error.body())
}

/// Whether an update of an object that is being deleted changes nothing but its finalizers.
fn only_finalizes(new: &Value, old: &Value) -> bool {
    meta::is_deleting(old)
        && meta::finalizers(new).len() < meta::finalizers(old).len()
        && without_finalizers_and_status(new) == without_finalizers_and_status(old)
}

fn without_finalizers_and_status(object: &Value) -> Value {
    let mut object = object.clone();
    meta::metadata_mut(&mut object).retain(|field, _| field != "finalizers" && field != "managedFields");
    // Clients cannot change the status through the main resource, but defaulting can.
    object["status"] = Value::Null;
    object
}
