//! `storage.k8s.io/v1`: StorageClasses, CSI objects and VolumeAttachments.

mod validate;

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::{Cell, DerivedFields, Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use crate::entry::{
    GroupVersion, column, columns, columns_reading, computed, keep_spec_and_metadata, texts, with_status,
};
use crate::fill::{Fill, fill, get, object_at, text};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: "storage.k8s.io", version: "v1", package: "io.k8s.api.storage.v1" };
    vec![
        driver_resource(&group_version),
        node_resource(&group_version),
        capacity_resource(&group_version),
        class_resource(&group_version),
        attachment_resource(&group_version),
        attributes_class_resource(&group_version),
    ]
}

fn driver_resource(group_version: &GroupVersion) -> Resource {
    let flag = |field: &'static str| Cell::Path(format!(".spec.{field}").into());
    Resource {
        columns: columns_reading(
            &["spec"],
            &[
                column("AttachRequired", "boolean", flag("attachRequired")),
                column("PodInfoOnMount", "boolean", flag("podInfoOnMount")),
                column("StorageCapacity", "boolean", flag("storageCapacity")),
                column("TokenRequests", "string", computed(token_requests_cell)),
                column("RequiresRepublish", "boolean", flag("requiresRepublish")),
                column(
                    "Modes",
                    "string",
                    computed(|object, _| crate::print::joined(modes(object).into_iter())),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            default: driver_defaults,
            validate: validate::driver,
            validate_update: validate::driver_update,
            derive: &DRIVER_GENERATION,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("CSIDriver", "csidrivers")
    }
}

/// A CSIDriver has no generation until its spec changes.
const DRIVER_GENERATION: DerivedFields = DerivedFields {
    on_update: |new, old, _| {
        if new["spec"] != old["spec"] {
            meta::set_generation(new, meta::generation(old).saturating_add(1));
        }
    },
    ..DerivedFields::NONE
};

fn modes(driver: &Value) -> Vec<&str> {
    driver["spec"]["volumeLifecycleModes"].array_or_empty().iter().filter_map(Value::as_str).collect()
}

fn token_requests_cell(driver: &Value, _: Timestamp) -> Value {
    let requests = driver["spec"]["tokenRequests"].array_or_empty();
    match requests {
        [] => Value::from("<unset>"),
        all => crate::print::joined(all.iter().map(|request| text(request, "audience"))),
    }
}

/// Follows upstream's `SetDefaults_CSIDriver`.
fn driver_defaults(driver: &mut Value) {
    let Some(spec) = object_at(driver, &["spec"]) else { return };
    fill(
        spec,
        &[
            ("attachRequired", Fill::Flag(true)),
            ("podInfoOnMount", Fill::Flag(false)),
            ("storageCapacity", Fill::Flag(false)),
            ("fsGroupPolicy", Fill::TextIfAbsent("ReadWriteOnceWithFSType")),
            ("requiresRepublish", Fill::Flag(false)),
            ("seLinuxMount", Fill::Flag(false)),
            ("preventPodSchedulingIfMissing", Fill::Flag(false)),
        ],
    );

    if spec["volumeLifecycleModes"].as_array().is_none_or(Vec::is_empty) {
        crate::fill::set(spec, "volumeLifecycleModes", serde_json::json!(["Persistent"]));
    }
}

fn node_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        columns: columns_reading(
            &["spec.drivers.name"],
            &[
                column(
                    "Drivers",
                    "integer",
                    computed(|object, _| {
                        Value::from(object["spec"]["drivers"].as_array().map_or(0, Vec::len))
                    }),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: validate::node,
            validate_update: validate::node_update,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("CSINode", "csinodes")
    }
}

fn capacity_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        columns: columns_reading(
            &["capacity"],
            &[
                column("StorageClassName", "string", Cell::Path(".storageClassName".into())),
                column(
                    "Capacity",
                    "string",
                    computed(|object, _| get(object, "capacity").cloned().unwrap_or(Value::from("<unset>"))),
                ),
            ],
        ),
        rules: Rules {
            validate: validate::capacity,
            validate_update: validate::capacity_update,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.kind("CSIStorageCapacity", "csistoragecapacities")
    }
}

const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

fn class_resource(group_version: &GroupVersion) -> Resource {
    let mut table = columns_reading(
        &["allowVolumeExpansion", "reclaimPolicy", "volumeBindingMode"],
        &[
            column("Provisioner", "string", Cell::Path(".provisioner".into())),
            column(
                "ReclaimPolicy",
                "string",
                computed(|object, _| cell_or_default(object, "reclaimPolicy", "Delete")),
            ),
            column(
                "VolumeBindingMode",
                "string",
                computed(|object, _| cell_or_default(object, "volumeBindingMode", "Immediate")),
            ),
            column(
                "AllowVolumeExpansion",
                "string",
                computed(|object, _| Value::from(object["allowVolumeExpansion"] == true)),
            ),
            column("Age", "string", Cell::Age),
        ],
    );
    table[0].cell = Cell::Reading(&["metadata.annotations", "metadata.name"], class_name_cell);

    Resource {
        short_names: texts(&["sc"]),
        columns: table,
        rules: Rules {
            default: |class| {
                fill(
                    class,
                    &[
                        ("reclaimPolicy", Fill::TextIfAbsent("Delete")),
                        ("volumeBindingMode", Fill::TextIfAbsent("Immediate")),
                    ],
                );
            },
            validate: validate::class,
            validate_update: validate::class_update,
            ..Rules::default()
        },
        ..group_version.cluster_kind("StorageClass", "storageclasses")
    }
}

fn class_name_cell(class: &Value, _: Timestamp) -> Value {
    let name = meta::name(class);
    match meta::annotation(class, DEFAULT_CLASS) {
        Some("true") => Value::from(format!("{name} (default)")),
        _ => Value::from(name),
    }
}

fn cell_or_default(object: &Value, field: &str, default: &'static str) -> Value {
    Value::from(if text(object, field).is_empty() { default } else { text(object, field) })
}

fn attachment_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        columns: columns_reading(
            &["status.attached"],
            &[
                column("Attacher", "string", Cell::Path(".spec.attacher".into())),
                column("PV", "string", Cell::Path(".spec.source.persistentVolumeName".into())),
                column("Node", "string", Cell::Path(".spec.nodeName".into())),
                column(
                    "Attached",
                    "boolean",
                    computed(|object, _| Value::from(object["status"]["attached"] == true)),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: validate::attachment,
            validate_update: validate::attachment_update,
            validate_status_update: validate::attachment_status,
            prepare_status: keep_spec_and_metadata,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("VolumeAttachment", "volumeattachments")
    }
}

fn attributes_class_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["vac"]),
        columns: columns(&[
            column("DriverName", "string", Cell::Path(".driverName".into())),
            column("Age", "string", Cell::Age),
        ]),
        rules: Rules {
            validate: validate::attributes_class,
            validate_update: |new, old, errors| {
                validate::immutable_fields(new, old, &["driverName", "parameters"], errors)
            },
            ..Rules::default()
        },
        ..group_version.cluster_kind("VolumeAttributesClass", "volumeattributesclasses")
    }
}
