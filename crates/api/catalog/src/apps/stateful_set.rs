//! StatefulSets.

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Column};
use jiff::Timestamp;
use serde_json::{Value, json};
use small_code::StableSort;

use super::StatusCounters;
use crate::at::At;
use crate::check;
use crate::core::{mirror_data_source, pvc_defaults};
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, at_mut, each_mut, fill, items, object_at, set, set_if_absent, text};
use crate::print::{container_names, images, integer_or_zero};

pub(super) const COUNTERS: StatusCounters = StatusCounters {
    unbounded: &["replicas"],
    subsets_of_replicas: &["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"],
    ready_field_name: Some("status.readyReplicas"),
};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.replicas",
            "spec.template.spec.containers.image",
            "spec.template.spec.containers.name",
            "status.readyReplicas",
        ],
        &[
            column("Ready", "string", computed(ready_cell)),
            column("Age", "string", Cell::Age),
            wide_column(
                "Containers",
                "string",
                computed(|set, _| container_names(&set["spec"]["template"]["spec"])),
            ),
            wide_column("Images", "string", computed(|set, _| images(&set["spec"]["template"]["spec"]))),
        ],
    )
}

fn ready_cell(set: &Value, _: Timestamp) -> Value {
    Value::from(format!(
        "{}/{}",
        integer_or_zero(&set["status"]["readyReplicas"]),
        integer_or_zero(&set["spec"]["replicas"])
    ))
}

/// Follows upstream's `SetDefaults_StatefulSet`.
pub(crate) fn default(object: &mut Value) {
    super::template_defaults(object);

    let Some(spec) = object_at(object, &["spec"]) else { return };
    fill(
        spec,
        &[
            ("podManagementPolicy", Fill::Text("OrderedReady")),
            ("replicas", Fill::Int(1)),
            ("revisionHistoryLimit", Fill::Int(10)),
        ],
    );

    if let Some(strategy) = object_at(spec, &["updateStrategy"]) {
        // An explicit type gets no `rollingUpdate`: nobody would own it, and it would block an apply of `OnDelete`.
        if text(strategy, "type").is_empty() {
            set(strategy, "type", "RollingUpdate");
            fill(strategy, &[("rollingUpdate", Fill::Object)]);
        }
        if text(strategy, "type") == "RollingUpdate"
            && let Some(rolling) = at_mut(strategy, &["rollingUpdate"])
        {
            set_if_absent(rolling, "partition", 0);
            set_if_absent(rolling, "maxUnavailable", 1);
        }
    }

    if let Some(policy) = object_at(spec, &["persistentVolumeClaimRetentionPolicy"]) {
        fill(policy, &[("whenDeleted", Fill::Text("Retain")), ("whenScaled", Fill::Text("Retain"))]);
    }

    for pvc in each_mut(spec, "volumeClaimTemplates") {
        set(pvc, "apiVersion", "v1");
        set(pvc, "kind", "PersistentVolumeClaim");
        pvc_defaults(pvc);
    }
}

/// The set with the template that its pods will have: the controller sets their hostname and subdomain, and gives them a
/// volume for each claim template.
fn with_effective_template(set: &Value) -> Value {
    let name_of = |pvc: &Value| text(&pvc["metadata"], "name").to_owned();
    let mut names: Vec<String> = items(&set["spec"], "volumeClaimTemplates").map(name_of).collect();
    names.stable_sort();
    names.dedup();

    let pvc_volumes =
        names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let other_volumes = items(&set["spec"]["template"]["spec"], "volumes")
        .filter(|volume| names.binary_search_by(|name| name.as_str().cmp(text(volume, "name"))).is_err());
    let volumes: Value = pvc_volumes.chain(other_volumes.cloned()).collect();

    let mut set = set.clone();
    if let Some(spec) = set.pointer_mut("/spec/template/spec").and_then(Value::as_object_mut) {
        spec.retain(|field, _| field != "hostname" && field != "subdomain");
        spec.insert("volumes".to_owned(), volumes);
    }
    set
}

/// These fields are immutable, so they are checked once.
pub(crate) fn validate_create(set: &Value, errors: &mut Errors) {
    let spec = At::named("spec", &set["spec"]);
    for pvc in spec.get("volumeClaimTemplates").items() {
        crate::core::validate_pvc_spec(&pvc.get("spec"), errors);
    }
    check::name(&spec.get("serviceName"), api_machinery::names::is_dns1123_label, errors);
}

/// Follows upstream's `ValidateStatefulSetSpec`.
pub(crate) fn validate(set: &Value, errors: &mut Errors) {
    let set = with_effective_template(set);
    let root = At::root(&set);
    let spec = root.get("spec");

    let management = spec.get("podManagementPolicy");
    match management.text() {
        "" => management.required(errors, ""),
        "OrderedReady" | "Parallel" => {}
        _ => management.invalid(errors, "must be 'OrderedReady' or 'Parallel'"),
    }
    validate_strategy(&spec.get("updateStrategy"), errors);

    check::not_negative(&spec.get("replicas"), errors);
    check::not_negative(&spec.get("minReadySeconds"), errors);
    let ordinals = spec.get("ordinals");
    check::not_negative(&ordinals.get("start"), errors);

    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        check::one_of(&retention.get(field), &["Retain", "Delete"], errors);
    }

    super::validate_selector_and_template(&spec, "StatefulSet", errors);
}

fn validate_strategy(strategy: &At, errors: &mut Errors) {
    let kind = strategy.get("type");
    let rolling = strategy.get("rollingUpdate");
    match kind.text() {
        "" => kind.required(errors, ""),
        "OnDelete" if rolling.is_set() => {
            rolling.invalid(errors, "only allowed for updateStrategy 'RollingUpdate'");
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            check::not_negative(&rolling.get("partition"), errors);
            let unavailable = rolling.get("maxUnavailable");
            check::int_or_percent(&unavailable, errors);
            check::at_most_100_percent(&unavailable, errors);
            if unavailable.is_set() && check::int_or_percent_value(&unavailable) == 0 {
                unavailable.invalid(errors, "cannot be 0");
            }
        }
        _ => strategy.invalid(errors, "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

const MUTABLE_SPEC_FIELDS: [&str; 7] = [
    "minReadySeconds",
    "ordinals",
    "persistentVolumeClaimRetentionPolicy",
    "replicas",
    "revisionHistoryLimit",
    "template",
    "updateStrategy",
];

fn immutable_spec(set: &Value) -> Value {
    let mut spec = set.get("spec").cloned().unwrap_or_default();
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|field, _| !MUTABLE_SPEC_FIELDS.contains(&field.as_str()));
    }

    // Stored data: a PVC template may have both forms of their data source.
    for pvc in each_mut(&mut spec, "volumeClaimTemplates") {
        mirror_data_source(pvc, &Value::Null);
    }
    spec
}

pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let spec = root.get("spec");
    if !check::equivalent(Some(&immutable_spec(new)), Some(&immutable_spec(old))) {
        spec.forbidden(errors, "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden");
    }
}
