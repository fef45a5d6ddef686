//! `apiregistration.k8s.io/v1`: APIServices, which assign a group version to this server or to an aggregated one.
//!
//! The API server probes availability and writes the status.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, DerivedFields, Resource, Rules, drop_status};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::entry::{
    GroupVersion, column, columns_reading, computed, keep_spec_and_metadata, texts, with_status,
};
use crate::fill::{Fill, fill, set_condition_times_to_creation, text};

/// The status of an APIService that this server serves itself.
fn local_status() -> Value {
    let message = "Local APIServices are always available";
    json!({"conditions": [{"type": "Available", "status": "True", "reason": "Local", "message": message}]})
}

const DERIVED: DerivedFields = DerivedFields {
    on_create: |api_service| {
        set_condition_times_to_creation(api_service);
        Vec::new()
    },
    ..DerivedFields::NONE
};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1";
    let group_version = GroupVersion { arena, group: "apiregistration.k8s.io", version: "v1", package };

    vec![Resource {
        categories: texts(&["api-extensions"]),
        subresources: with_status(),
        columns: columns_reading(
            &["spec.service", "status.conditions"],
            &[
                column("Service", "string", computed(service_cell)),
                column("Available", "string", computed(available_cell)),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            default: |api_service| {
                if let Some(service) = api_service.pointer_mut("/spec/service") {
                    fill(service, &[("port", Fill::Int(443))]);
                }
            },
            validate,
            validate_status_update,
            prepare_status: keep_spec_and_metadata,
            prepare_create,
            derive: &DERIVED,
            // A `generateName` must be a valid name by itself.
            name: |name, _| names::is_path_segment(name),
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("APIService", "apiservices")
    }]
}

fn prepare_create(api_service: &mut Value) {
    drop_status(api_service);

    let is_local = !api_service["spec"]["service"].is_object();
    if is_local && let Some(fields) = api_service.as_object_mut() {
        fields.insert("status".to_owned(), local_status());
    }
}

/// Follows upstream's `ValidateAPIService`.
fn validate(api_service: &Value, errors: &mut Errors) {
    let root = At::root(api_service);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let group = spec.get("group");
    let version = spec.get("version");

    let expected_name = format!("{}.{}", version.text(), group.text());
    for name in [metadata.get("generateName"), metadata.get("name")] {
        if !name.is_empty() && names::is_path_segment(name.text()).is_empty() && name.text() != expected_name
        {
            name.invalid(errors, format!("must be `spec.version+\".\"+spec.group`: {expected_name:?}"));
        }
    }

    if group.is_empty() && version.text() != "v1" {
        group.required(errors, "only v1 may have an empty group and it better be legacy kube");
    }
    check::name(&group, names::is_dns1123_subdomain, errors);
    version.all_invalid(errors, names::is_dns1035_label(version.text()));

    validate_priority(&spec.get("groupPriorityMinimum"), 20_000, errors);
    validate_priority(&spec.get("versionPriority"), 1000, errors);
    validate_service_and_tls(&spec, errors);
}

fn validate_priority(at: &At, max: i64, errors: &mut Errors) {
    let number = at.int().unwrap_or(0);
    if !(1..=max).contains(&number) {
        at.invalid_as(errors, number, format!("must be positive and less than {max}"));
    }
}

/// The Service reference and the TLS settings.
fn validate_service_and_tls(spec: &At, errors: &mut Errors) {
    let service = spec.get("service");
    let bundle = spec.get("caBundle");
    let insecure = spec.get("insecureSkipTLSVerify");

    if !service.is_set() {
        if !bundle.is_empty() {
            let length = base64_length(bundle.text());
            bundle.invalid_as(errors, format!("{length} bytes"), "local APIServices may not have a caBundle");
        }
        if insecure.flag() {
            insecure.invalid(errors, "local APIServices may not have insecureSkipTLSVerify");
        }
        return;
    }

    for field in ["namespace", "name"] {
        service.get(field).must_be_set(errors);
    }
    let port = service.get("port");
    for message in names::is_valid_port_num(port.int().unwrap_or(0)) {
        port.invalid_as(errors, port.int().unwrap_or(0), format!("port is not valid: {message}"));
    }

    if insecure.flag() && !bundle.is_empty() {
        insecure.invalid(errors, "may not be true if caBundle is present");
    }
}

fn base64_length(text: &str) -> usize {
    text.trim_end_matches('=').len() * 3 / 4
}

fn validate_status_update(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    for condition in status.get("conditions").items() {
        check::supported(&condition.get("status"), &["True", "False", "Unknown"], errors);
    }
}

fn service_cell(api_service: &Value, _: Timestamp) -> Value {
    let service = &api_service["spec"]["service"];
    if !service.is_object() {
        return "Local".into();
    }
    format!("{}/{}", text(service, "namespace"), text(service, "name")).into()
}

fn available_cell(api_service: &Value, _: Timestamp) -> Value {
    let mut conditions = api_service["status"]["conditions"].array_or_empty().iter();
    let Some(condition) = conditions.find(|condition| condition["type"] == "Available") else {
        return "Unknown".into();
    };
    match (text(condition, "status"), text(condition, "reason")) {
        (status @ "True", _) | (status, "") => status.into(),
        (status, reason) => format!("{status} ({reason})").into(),
    }
}
