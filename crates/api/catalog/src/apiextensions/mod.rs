//! Defaulting and validation of CustomResourceDefinitions. [`crate::custom`] turns them into resources.
//!
//! The API server writes conditions and accepted names, which depend on other CRDs.

mod conversion;
mod crd;
mod schema;
mod structural;
mod version;

pub use conversion::has_valid_ca_bundle;
pub use structural::structural_violations;

use std::sync::Arc;

use api_machinery::resource::{Resource, Rules, drop_status, keep_status};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::entry::{GroupVersion, created_at_columns, texts, with_status};
use crate::fill::{Fill, fill, has_condition, object_at, remove, set_if_absent, text};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";
    let group_version = GroupVersion { arena, group: "apiextensions.k8s.io", version: "v1", package };

    vec![Resource {
        short_names: texts(&["crd", "crds"]),
        categories: texts(&["api-extensions"]),
        subresources: with_status(),
        has_generation: true,
        columns: created_at_columns(),
        rules: Rules {
            default,
            conversion_error: schema::decoding_error,
            validate_create: crd::validate_create,
            validate_update: crd::validate_update,
            validate_status_update: crd::validate_status_update,
            prepare_create: |crd| {
                drop_status(crd);
                record_storage_version(crd);
            },
            prepare_update: |new, old| {
                keep_status(new, old);
                default(new);
                record_storage_version(new);
                advance_observed_generation(new, old);
            },
            cleanup: Some("customresourcecleanup.apiextensions.k8s.io"),
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("CustomResourceDefinition", "customresourcedefinitions")
    }]
}

/// An established CRD is served in its new form from the moment that it is stored, and its conditions still hold unless
/// its names change. If the controller had to confirm that, its write would conflict with the client's next update.
fn advance_observed_generation(new: &mut Value, old: &Value) {
    let generation = api_machinery::meta::generation(old);
    let is_up_to_date =
        old["status"]["observedGeneration"] == generation && has_condition(old, "Established");
    if !is_up_to_date || new["spec"] == old["spec"] || new["spec"]["names"] != old["spec"]["names"] {
        return;
    }

    let next = Value::from(generation.saturating_add(1));
    for condition in new["status"]["conditions"].as_array_mut().into_iter().flatten() {
        if condition["observedGeneration"] == generation {
            condition["observedGeneration"] = next.clone();
        }
    }
    new["status"]["observedGeneration"] = next;
}

/// Follows upstream's `SetDefaults_CustomResourceDefinitionSpec`.
fn default(crd: &mut Value) {
    let Some(spec) = crd.get_mut("spec").filter(|spec| spec.is_object()) else { return };

    let kind = text(&spec["names"], "kind").to_owned();
    if !kind.is_empty()
        && let Some(names) = spec.get_mut("names")
    {
        for (field, value) in [("singular", kind.to_lowercase()), ("listKind", format!("{kind}List"))] {
            if text(names, field).is_empty() {
                names[field] = value.into();
            }
        }
    }

    if spec["preserveUnknownFields"] == false {
        remove(spec, "preserveUnknownFields");
    }

    let Some(conversion) = object_at(spec, &["conversion"]) else { return };
    set_if_absent(conversion, "strategy", "None");
    let webhook = &conversion["webhook"];
    if webhook["clientConfig"].is_null()
        && webhook["conversionReviewVersions"].as_array().is_none_or(Vec::is_empty)
    {
        remove(conversion, "webhook");
    }

    if let Some(service) = conversion.pointer_mut("/webhook/clientConfig/service") {
        fill(service, &[("port", Fill::Int(443))]);
    }
}

/// Adds the storage version to `status.storedVersions`.
fn record_storage_version(crd: &mut Value) {
    let versions = crd["spec"]["versions"].array_or_empty();
    let Some(storage_version) = versions.iter().find(|version| version["storage"] == true) else { return };
    let Some(name) = storage_version["name"].as_str().map(str::to_owned) else { return };

    if !crd["status"].is_object() {
        crd["status"] = json!({});
    }
    let status = &mut crd["status"];
    if !status["storedVersions"].is_array() {
        status["storedVersions"] = json!([]);
    }

    if let Some(stored) = status["storedVersions"].as_array_mut()
        && !stored.iter().any(|stored| stored == name.as_str())
    {
        stored.push(name.into());
    }
}
