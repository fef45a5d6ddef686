//! `apps/v1`: the workload kinds.

mod controller_revision;
mod daemon_set;
mod deployment;
mod replica_set;
mod stateful_set;

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{Propagation, Resource, Rules};
use api_machinery::schema::Arena;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::core::pod;
use crate::entry::{GroupVersion, selectable, texts, with_scale, with_status};
use crate::fill::{object_at, set};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let apps = GroupVersion { arena, group: "apps", version: "v1", package: "io.k8s.api.apps.v1" };
    vec![
        controller_revision_resource(&apps),
        daemon_set_resource(&apps),
        deployment_resource(&apps),
        replica_set_resource(&apps),
        stateful_set_resource(&apps),
    ]
}

fn controller_revision_resource(apps: &GroupVersion) -> Resource {
    Resource {
        columns: controller_revision::table(),
        rules: Rules {
            validate: controller_revision::validate,
            validate_create: controller_revision::validate_create,
            validate_update: controller_revision::validate_update,
            ..Rules::default()
        },
        ..apps.kind("ControllerRevision", "controllerrevisions")
    }
}

fn daemon_set_resource(apps: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["ds"]),
        categories: texts(&["all"]),
        subresources: with_status(),
        has_generation: true,
        columns: daemon_set::table(),
        rules: Rules {
            default: daemon_set::default,
            conversion_error: daemon_set::conversion_error,
            section: Some(&pod::section::TEMPLATE),
            validate: daemon_set::validate,
            validate_update: validate_selector_update,
            validate_status_update: |new, old, errors| {
                daemon_set::validate_template_generation(new, errors);
                validate_status_counters(new, old, &daemon_set::COUNTERS, errors);
            },
            prepare_create: daemon_set::prepare_create,
            derive: &daemon_set::DERIVED,
            ..Rules::default()
        },
        ..apps.kind("DaemonSet", "daemonsets")
    }
}

fn deployment_resource(apps: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["deploy"]),
        categories: texts(&["all"]),
        subresources: with_scale(),
        has_generation: true,
        columns: deployment::table(),
        rules: Rules {
            default: deployment::default,
            section: Some(&pod::section::REPLICA_TEMPLATE),
            validate: deployment::validate,
            validate_update: validate_selector_update,
            validate_status_update: |new, old, errors| {
                validate_status_counters(new, old, &deployment::COUNTERS, errors);
            },
            prepare_create: |object| set(object, "status", json!({})),
            prepare_update: deployment::prepare_update,
            prepare_status: deployment::prepare_status,
            ..Rules::default()
        },
        ..apps.kind("Deployment", "deployments")
    }
}

fn replica_set_resource(apps: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["rs"]),
        categories: texts(&["all"]),
        subresources: with_scale(),
        has_generation: true,
        columns: replica_set::table(),
        selectable: selectable(&["status.replicas"]),
        rules: Rules {
            default: replica_set::default,
            section: Some(&pod::section::REPLICA_TEMPLATE),
            validate: replica_set::validate,
            validate_update: validate_selector_update,
            validate_status_update: replica_set::validate_status,
            prepare_create: empty_replica_status,
            ..Rules::default()
        },
        ..apps.kind("ReplicaSet", "replicasets")
    }
}

/// The core group's predecessor of ReplicaSet, whose rules it shares.
pub(crate) fn replication_controller(arena: &Arc<Arena>) -> Resource {
    let v1 = GroupVersion { arena, group: "", version: "v1", package: "io.k8s.api.core.v1" };
    Resource {
        short_names: texts(&["rc"]),
        categories: texts(&["all"]),
        subresources: with_scale(),
        has_generation: true,
        columns: replica_set::table(),
        selectable: selectable(&["status.replicas"]),
        rules: Rules {
            default: replica_set::controller_defaults,
            validate: replica_set::validate_controller,
            validate_status_update: replica_set::validate_status,
            prepare_create: empty_replica_status,
            propagation: Propagation::Orphan,
            ..Rules::default()
        },
        ..v1.kind("ReplicationController", "replicationcontrollers")
    }
}

fn stateful_set_resource(apps: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["sts"]),
        categories: texts(&["all"]),
        subresources: with_scale(),
        has_generation: true,
        columns: stateful_set::table(),
        rules: Rules {
            default: stateful_set::default,
            section: Some(&pod::section::TEMPLATE),
            validate: stateful_set::validate,
            validate_create: stateful_set::validate_create,
            validate_update: stateful_set::validate_update,
            validate_status_update: |new, old, errors| {
                validate_status_counters(new, old, &stateful_set::COUNTERS, errors);
            },
            prepare_create: |object| set(object, "status", json!({"replicas": 0, "availableReplicas": 0})),
            name: api_machinery::names::dns_label_name,
            ..Rules::default()
        },
        ..apps.kind("StatefulSet", "statefulsets")
    }
}

pub(crate) fn empty_replica_status(object: &mut Value) {
    set(object, "status", json!({"replicas": 0}));
}

pub(crate) fn validate_selector_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    check::immutable(&spec.get("selector"), &old_spec.get("selector"), errors);
}

pub(crate) fn template_defaults(object: &mut Value) {
    if let Some(template) = object_at(object, &["spec", "template"]) {
        pod::defaults::template(template);
    }
}

/// Validates a non-empty selector that matches the template's labels, and the template. Most kinds skip the template if
/// the selector is invalid.
pub(crate) fn validate_selector_and_template(spec: &At, kind: &str, errors: &mut Errors) {
    let selector = spec.get("selector");
    let template = spec.get("template");

    let error_count = errors.len();
    check::label_selector(&selector, errors);
    if errors.len() > error_count {
        match kind {
            "DaemonSet" => validate_controller_template(&template, kind, errors),
            "StatefulSet" => {
                selector.invalid(errors, "");
                require_long_running_pods(&template, kind, errors);
            }
            _ => selector.invalid(errors, "invalid label selector"),
        }
        return;
    }

    if !selector.is_set() {
        if kind != "DaemonSet" {
            selector.required(errors, "");
        }
        report_selector_mismatch(&template, errors);
    } else if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
        // Upstream's message says "deployment" for ReplicaSets too.
        let kind_name = if kind == "ReplicaSet" { "deployment".to_owned() } else { kind.to_lowercase() };
        selector.invalid_as(errors, json!({}), format!("empty selector is invalid for {kind_name}"));
    } else {
        let metadata = template.get("metadata");
        let parsed = api_machinery::selector::LabelSelector::from_object(selector.value());
        if parsed.is_ok_and(|parsed| !parsed.matches(metadata.get("labels").object())) {
            report_selector_mismatch(&template, errors);
        }
    }

    validate_controller_template(&template, kind, errors);
}

fn report_selector_mismatch(template: &At, errors: &mut Errors) {
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    labels.invalid(errors, "`selector` does not match template `labels`");
}

/// The pod template of a replicating controller: `restartPolicy` is Always, and there is no deadline.
pub(crate) fn validate_controller_template(template: &At, kind: &str, errors: &mut Errors) {
    pod::validate::template(template, errors);
    require_long_running_pods(template, kind, errors);
}

fn require_long_running_pods(template: &At, kind: &str, errors: &mut Errors) {
    let spec = template.get("spec");
    let policy = spec.get("restartPolicy");
    check::one_of(&policy, &["Always"], errors);

    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.is_set() {
        deadline.forbidden(errors, &format!("activeDeadlineSeconds in {kind} is not Supported"));
    }
}

/// The pod counters in the status of a kind.
struct StatusCounters {
    unbounded: &'static [&'static str],
    /// These may not exceed `replicas`.
    subsets_of_replicas: &'static [&'static str],
    /// How upstream's error names `readyReplicas`, if the kind has that field.
    ready_field_name: Option<&'static str>,
}

/// No counter may be negative or exceed `replicas`, and available pods may not outnumber ready ones.
fn validate_status_counters(new: &Value, old: &Value, counters: &StatusCounters, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let status = root.get("status");
    let old_status = old_root.get("status");
    let count = |field| status.get(field).int().unwrap_or(0);

    let common = ["observedGeneration", "collisionCount", "terminatingReplicas"];
    for field in counters.unbounded.iter().chain(counters.subsets_of_replicas).chain(&common) {
        check::not_negative(&status.get(field), errors);
    }

    for field in counters.subsets_of_replicas {
        if count(field) > count("replicas") {
            status.get(field).invalid_as(errors, count(field), "cannot be greater than status.replicas");
        }
    }
    if let Some(ready_field_name) = counters.ready_field_name
        && count("availableReplicas") > count("readyReplicas")
    {
        let detail = format!("cannot be greater than {ready_field_name}");
        status.get("availableReplicas").invalid_as(errors, count("availableReplicas"), detail);
    }

    let collisions = status.get("collisionCount");
    if collisions.int() < old_status.get("collisionCount").int() {
        collisions.invalid_as(errors, count("collisionCount"), "cannot be decremented");
    }
}
