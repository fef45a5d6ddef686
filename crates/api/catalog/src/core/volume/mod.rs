//! PersistentVolumes and PersistentVolumeClaims: tables and defaults.

mod validate;

use api_machinery::resource::{Cell, Column, DerivedFields, keep_status};
use serde_json::{Value, json};

use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, fill, get, object_at, round_resources, set, set_if_absent, text};
use crate::print::access_modes;

pub(crate) use validate::{
    validate_driver_name, validate_inline_volume, validate_pvc, validate_pvc_spec, validate_pvc_status,
    validate_pvc_update, validate_volume, validate_volume_update,
};

pub(crate) fn pvc_table() -> Vec<Column> {
    columns_reading(
        &[
            "metadata.annotations",
            "metadata.deletionTimestamp",
            "spec.storageClassName",
            "spec.volumeAttributesClassName",
            "spec.volumeMode",
            "spec.volumeName",
            "status",
        ],
        &[
            column("Status", "string", computed(|pvc, _| phase_cell(pvc))),
            column("Volume", "string", computed(|pvc, _| Value::from(text(&pvc["spec"], "volumeName")))),
            column(
                "Capacity",
                "string",
                computed(|pvc, _| cell_if_bound(pvc, text(&pvc["status"]["capacity"], "storage"))),
            ),
            column(
                "Access Modes",
                "string",
                computed(|pvc, _| cell_if_bound(pvc, &access_modes(&pvc["status"]["accessModes"]))),
            ),
            column("StorageClass", "string", computed(class_cell)),
            column("VolumeAttributesClass", "string", computed(attributes_class_cell)),
            column("Age", "string", Cell::Age),
            wide_column("VolumeMode", "string", computed(|pvc, _| volume_mode_cell(&pvc["spec"]))),
        ],
    )
}

fn cell_if_bound(pvc: &Value, value: &str) -> Value {
    Value::from(if text(&pvc["spec"], "volumeName").is_empty() { "" } else { value })
}

/// The deprecated annotation takes precedence, as it does for binding.
fn class_cell(object: &Value, _: jiff::Timestamp) -> Value {
    let annotated = api_machinery::meta::annotation(object, validate::CLASS_ANNOTATION);
    Value::from(annotated.unwrap_or_else(|| text(&object["spec"], "storageClassName")))
}

fn attributes_class_cell(object: &Value, _: jiff::Timestamp) -> Value {
    match text(&object["spec"], "volumeAttributesClassName") {
        "" => Value::from("<unset>"),
        name => Value::from(name),
    }
}

fn volume_mode_cell(spec: &Value) -> Value {
    match text(spec, "volumeMode") {
        "" => Value::from("<unset>"),
        mode => Value::from(mode),
    }
}

fn phase_cell(object: &Value) -> Value {
    let deleting = get(&object["metadata"], "deletionTimestamp").is_some();
    Value::from(if deleting { "Terminating" } else { text(&object["status"], "phase") })
}

pub(crate) fn volume_table() -> Vec<Column> {
    columns_reading(
        &[
            "metadata.annotations",
            "metadata.deletionTimestamp",
            "spec.accessModes",
            "spec.capacity",
            "spec.claimRef",
            "spec.storageClassName",
            "spec.volumeAttributesClassName",
            "spec.volumeMode",
            "status",
        ],
        &[
            column(
                "Capacity",
                "string",
                computed(|volume, _| Value::from(text(&volume["spec"]["capacity"], "storage"))),
            ),
            column(
                "Access Modes",
                "string",
                computed(|volume, _| Value::from(access_modes(&volume["spec"]["accessModes"]))),
            ),
            column("Reclaim Policy", "string", Cell::Path(".spec.persistentVolumeReclaimPolicy".into())),
            column("Status", "string", computed(|volume, _| phase_cell(volume))),
            column("Claim", "string", computed(claim_cell)),
            column("StorageClass", "string", computed(class_cell)),
            column("VolumeAttributesClass", "string", computed(attributes_class_cell)),
            column("Reason", "string", computed(|volume, _| Value::from(text(&volume["status"], "reason")))),
            column("Age", "string", Cell::Age),
            wide_column("VolumeMode", "string", computed(|volume, _| volume_mode_cell(&volume["spec"]))),
        ],
    )
}

fn claim_cell(volume: &Value, _: jiff::Timestamp) -> Value {
    match get(&volume["spec"], "claimRef") {
        Some(pvc) => Value::from(format!("{}/{}", text(pvc, "namespace"), text(pvc, "name"))),
        None => Value::from(""),
    }
}

pub(crate) fn pvc_defaults(pvc: &mut Value) {
    if let Some(spec) = object_at(pvc, &["spec"]) {
        pvc_spec_defaults(spec);
    }
    if let Some(status) = object_at(pvc, &["status"]) {
        fill(status, &[("phase", Fill::Text("Pending"))]);
        round_resources(status, &["capacity", "allocatedResources"]);
    }
}

fn pvc_spec_defaults(spec: &mut Value) {
    fill(spec, &[("volumeMode", Fill::TextIfAbsent("Filesystem"))]);
    crate::core::pod::defaults::round_requirements(spec);
}

/// Copies `dataSource` to `dataSourceRef` or back. Alone, `dataSource` was always ignored unless it names a PVC or a
/// VolumeSnapshot, so anything else is dropped from a claim that had no source before.
/// Follows upstream's `EnforceDataSourceBackwardsCompatibility` and `NormalizeDataSources`.
pub(crate) fn mirror_data_source(pvc: &mut Value, old: &Value) {
    let Some(spec) = pvc.get_mut("spec") else { return };
    let had_source = ["dataSource", "dataSourceRef"].iter().any(|field| !old["spec"][field].is_null());
    let is_legacy_field = !had_source && get(spec, "dataSourceRef").is_none();
    if is_legacy_field && get(spec, "dataSource").is_some_and(|source| !is_pvc_or_snapshot(source)) {
        crate::fill::remove(spec, "dataSource");
    }

    if let Some(source) = get(spec, "dataSource").cloned() {
        set_if_absent(spec, "dataSourceRef", source);
    } else if let Some(mut source) = get(spec, "dataSourceRef").cloned()
        && text(&source, "namespace").is_empty()
    {
        crate::fill::remove(&mut source, "namespace");
        set(spec, "dataSource", source);
    }
}

fn is_pvc_or_snapshot(source: &Value) -> bool {
    let known = [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];
    known.contains(&(text(source, "apiGroup"), text(source, "kind")))
}

pub(crate) fn prepare_pvc_create(pvc: &mut Value) {
    set(pvc, "status", json!({"phase": "Pending"}));
    mirror_data_source(pvc, &Value::Null);
}

pub(crate) fn prepare_pvc_update(new: &mut Value, old: &Value) {
    keep_status(new, old);
    mirror_data_source(new, old);
}

/// Follows upstream's `SetDefaults_PersistentVolume`.
pub(crate) fn volume_defaults(volume: &mut Value) {
    if let Some(spec) = object_at(volume, &["spec"]) {
        fill(
            spec,
            &[
                ("persistentVolumeReclaimPolicy", Fill::Text("Retain")),
                ("volumeMode", Fill::TextIfAbsent("Filesystem")),
            ],
        );
        if let Some(path) = spec.get_mut("hostPath") {
            set_if_absent(path, "type", "");
        }
        round_resources(spec, &["capacity"]);
    }

    if let Some(status) = object_at(volume, &["status"]) {
        fill(status, &[("phase", Fill::Text("Pending"))]);
    }
}

pub(crate) fn prepare_volume_create(volume: &mut Value) {
    set(volume, "status", json!({"phase": "Pending"}));
}

const PHASE_TIME: &str = "lastPhaseTransitionTime";

pub(crate) const PHASE_TRANSITION_TIME: DerivedFields =
    DerivedFields { on_create: set_initial_phase_time, on_update: update_phase_time };

fn set_initial_phase_time(volume: &mut Value) -> Vec<String> {
    let created = volume["metadata"]["creationTimestamp"].clone();
    if let Some(status) = volume.get_mut("status") {
        set(status, PHASE_TIME, created);
    }
    Vec::new()
}

/// Sets `lastPhaseTransitionTime` on a phase change, unless the client sets another time.
fn update_phase_time(new: &mut Value, old: &Value, now: &str) {
    let Some(status) = new.get_mut("status") else { return };
    let old_status = &old["status"];
    let sent = get(status, PHASE_TIME);

    if text(status, "phase") == text(old_status, "phase") {
        if sent.is_none() {
            crate::fill::keep_old(status, old_status, PHASE_TIME);
        }
    } else if sent.is_none() || sent == get(old_status, PHASE_TIME) {
        set(status, PHASE_TIME, now);
    }
}
