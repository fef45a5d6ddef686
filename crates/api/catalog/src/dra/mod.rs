//! `resource.k8s.io/v1`: dynamic resource allocation (DRA).
//!
//! As upstream does, fields behind disabled feature gates are dropped. Admission sets a taint's `timeAdded`, and checks
//! whether a namespace allows admin access.

mod capacity;
mod claim;
mod selector;
mod shared;
mod slice;

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::{Cell, Resource, Rules, drop_status, keep_status};
use api_machinery::schema::Arena;
use jiff::Timestamp;
use serde_json::Value;

use crate::entry::{GroupVersion, column, columns, columns_reading, computed, selectable, with_status};
use crate::fill::{Fill, at_mut, each_mut, fill, remove};
use crate::print::since;

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: "resource.k8s.io", version: "v1", package: "io.k8s.api.resource.v1" };
    vec![
        class_resource(&group_version),
        taint_rule_resource(&group_version),
        claim_resource(&group_version),
        template_resource(&group_version),
        slice_resource(&group_version),
    ]
}

fn class_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        has_generation: true,
        rules: Rules {
            validate_create: claim::validate_new_class,
            validate_update: claim::validate_class_update,
            ..Rules::default()
        },
        ..group_version.cluster_kind("DeviceClass", "deviceclasses")
    }
}

fn taint_rule_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        has_generation: true,
        subresources: with_status(),
        columns: columns_reading(
            &["spec.taint"],
            &[
                column("Key", "string", Cell::Path(".spec.taint.key".into())),
                column("Value", "string", Cell::Path(".spec.taint.value".into())),
                column("Effect", "string", Cell::Path(".spec.taint.effect".into())),
                column(
                    "TimeAdded",
                    "string",
                    computed(|rule, now| since(&rule["spec"]["taint"]["timeAdded"], now).into()),
                ),
                column("Age", "string", Cell::Age),
            ],
        ),
        rules: Rules {
            validate: slice::validate_taint_rule,
            validate_status_update: slice::validate_taint_rule_status,
            ..Rules::default()
        },
        ..group_version.cluster_kind("DeviceTaintRule", "devicetaintrules")
    }
}

fn claim_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        columns: columns_reading(
            &["metadata.deletionTimestamp", "status.allocation.*", "status.reservedFor"],
            &[column("State", "string", computed(state_cell)), column("Age", "string", Cell::Age)],
        ),
        rules: Rules {
            default: |claim| {
                claim_defaults(claim.get_mut("spec"));
                if let Some(devices) = at_mut(claim, &["status", "allocation", "devices"]) {
                    for result in each_mut(devices, "results") {
                        toleration_defaults(result);
                    }
                }
            },
            prepare_create: |claim| {
                drop_status(claim);
                drop_disabled_claim_fields(claim.get_mut("spec"));
            },
            prepare_update: |new, old| {
                keep_status(new, old);
                drop_disabled_claim_fields(new.get_mut("spec"));
            },
            prepare_status: claim::prepare_status,
            validate_create: claim::validate_claim_spec,
            validate_update: claim::validate_immutable_spec,
            validate_status_update: claim::validate_claim_status,
            ..Rules::default()
        },
        ..group_version.kind("ResourceClaim", "resourceclaims")
    }
}

fn template_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        rules: Rules {
            default: |template| claim_defaults(template.pointer_mut("/spec/spec")),
            prepare_create: |template| drop_disabled_claim_fields(template.pointer_mut("/spec/spec")),
            prepare_update: |new, _| drop_disabled_claim_fields(new.pointer_mut("/spec/spec")),
            validate_create: claim::validate_template_spec,
            validate_update: claim::validate_immutable_spec,
            ..Rules::default()
        },
        ..group_version.kind("ResourceClaimTemplate", "resourceclaimtemplates")
    }
}

fn slice_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        has_generation: true,
        selectable: selectable(&["spec.nodeName", "spec.driver"]),
        columns: columns(&[
            column("Node", "string", Cell::Path(".spec.nodeName".into())),
            column("Driver", "string", Cell::Path(".spec.driver".into())),
            column("Pool", "string", Cell::Path(".spec.pool.name".into())),
            column("Age", "string", Cell::Age),
        ]),
        rules: Rules {
            prepare_create: drop_disabled_slice_fields,
            prepare_update: |new, _| drop_disabled_slice_fields(new),
            validate_create: |slice, errors| slice::validate_slice(slice, None, errors),
            validate_update: |new, old, errors| slice::validate_slice(new, Some(old), errors),
            ..Rules::default()
        },
        ..group_version.cluster_kind("ResourceSlice", "resourceslices")
    }
}

fn state_cell(claim: &Value, _: Timestamp) -> Value {
    let status = &claim["status"];
    let mut states = Vec::new();
    if meta::deletion_timestamp(claim).is_some() {
        states.push("deleted");
    }
    if status["allocation"].is_object() {
        states.push("allocated");
        if status["reservedFor"].as_array().is_some_and(|consumers| !consumers.is_empty()) {
            states.push("reserved");
        }
    }

    if states.is_empty() { "pending".into() } else { states.join(",").into() }
}

/// Calls `visit` with each exact request and subrequest in the spec of a ResourceClaim.
fn visit_requests(spec: Option<&mut Value>, visit: fn(&mut Value)) {
    let Some(devices) = spec.and_then(|spec| spec.get_mut("devices")) else { return };
    for request in each_mut(devices, "requests") {
        if let Some(exactly) = request.get_mut("exactly") {
            visit(exactly);
        }
        for subrequest in each_mut(request, "firstAvailable") {
            visit(subrequest);
        }
    }
}

fn claim_defaults(spec: Option<&mut Value>) {
    visit_requests(spec, |request| {
        fill(request, &[("allocationMode", Fill::Text("ExactCount"))]);
        if request["allocationMode"] == "ExactCount" {
            fill(request, &[("count", Fill::NonZero(1))]);
        }
        toleration_defaults(request);
    });
}

/// The tolerations of a request or of an allocated device.
fn toleration_defaults(holder: &mut Value) {
    for toleration in each_mut(holder, "tolerations") {
        fill(toleration, &[("operator", Fill::Text("Equal"))]);
    }
}

fn drop_disabled_claim_fields(spec: Option<&mut Value>) {
    visit_requests(spec, |request| {
        remove(request, "derivedAttributes");
    });
}

fn drop_disabled_slice_fields(slice: &mut Value) {
    let Some(spec) = slice.get_mut("spec") else { return };
    remove(spec, "partitionTypeAttribute");
    remove(spec, "skipNodeOperations");

    for device in each_mut(spec, "devices") {
        remove(device, "nodeAllocatableResources");
        for consumption in each_mut(device, "consumesCounters") {
            remove(consumption, "compatibilityGroups");
        }

        let attributes = device.get_mut("attributes").and_then(Value::as_object_mut);
        for (_, attribute) in attributes.into_iter().flatten() {
            for list in ["bools", "ints", "strings", "versions"] {
                remove(attribute, list);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn the_tolerations_of_an_allocation_are_defaulted() {
        let claims = crate::catalog().get("resource.k8s.io", "v1", "resourceclaims").expect("is built in");
        let devices = json!({"results": [{"tolerations": [{"key": "a"}]}]});
        let mut claim = json!({"status": {"allocation": {"devices": devices}}});
        (claims.rules.default)(&mut claim);
        assert_eq!(
            claim["status"]["allocation"]["devices"]["results"][0]["tolerations"][0]["operator"],
            "Equal"
        );
    }
}
