//! `admissionregistration.k8s.io/v1`: admission webhook configurations and admission policies.
//!
//! The API server matches and calls them.

mod policy;
mod rule;
pub(crate) mod webhook;

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Column, Resource, Rules};
use api_machinery::schema::Arena;
use jiff::Timestamp;
use serde_json::Value;

use crate::entry::{
    GroupVersion, column, columns_reading, computed, keep_spec_and_metadata, texts, with_status,
};

const GROUP: &str = "admissionregistration.k8s.io";

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.admissionregistration.v1";
    let group_version = GroupVersion { arena, group: GROUP, version: "v1", package };
    let webhook_columns = columns_reading(
        &["webhooks.name"],
        &[
            column("Webhooks", "integer", computed(|object, _: Timestamp| length_cell(&object["webhooks"]))),
            column("Age", "string", Cell::Age),
        ],
    );

    let mutating = Rules {
        default: webhook::default_mutating,
        validate: webhook::validate_mutating,
        ..Rules::default()
    };
    let validating = Rules {
        default: webhook::default_validating,
        validate: webhook::validate_validating,
        ..Rules::default()
    };

    let mut resources = policy_resources(&group_version);
    resources.extend([
        Resource {
            columns: webhook_columns.clone(),
            ..admission_resource(
                &group_version,
                "MutatingWebhookConfiguration",
                "mutatingwebhookconfigurations",
                mutating,
            )
        },
        Resource {
            columns: webhook_columns,
            ..admission_resource(
                &group_version,
                "ValidatingWebhookConfiguration",
                "validatingwebhookconfigurations",
                validating,
            )
        },
    ]);
    resources
}

fn admission_resource(
    group_version: &GroupVersion,
    kind: &'static str,
    plural: &'static str,
    rules: Rules,
) -> Resource {
    Resource {
        categories: texts(&["api-extensions"]),
        has_generation: true,
        rules: Rules { allow_unconditional_update: false, ..rules },
        ..group_version.cluster_kind(kind, plural)
    }
}

/// Policies and their bindings. Validating policies have a status with the result of type checking.
fn policy_resources(group_version: &GroupVersion) -> Vec<Resource> {
    let mutating = policy_resource(
        group_version,
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
        policy::validate_mutating_policy,
    );
    let validating = policy_resource(
        group_version,
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
        policy::validate_policy,
    );

    vec![
        Resource {
            columns: policy_columns(
                "Mutations",
                computed(|policy, _| length_cell(&policy["spec"]["mutations"])),
            ),
            ..mutating
        },
        binding_resource(
            group_version,
            "MutatingAdmissionPolicyBinding",
            "mutatingadmissionpolicybindings",
            policy::validate_mutating_binding,
        ),
        Resource {
            subresources: with_status(),
            rules: Rules {
                validate_status_update: policy::validate_status,
                prepare_status: keep_spec_and_metadata,
                ..validating.rules
            },
            columns: policy_columns(
                "Validations",
                computed(|policy, _| length_cell(&policy["spec"]["validations"])),
            ),
            ..validating
        },
        binding_resource(
            group_version,
            "ValidatingAdmissionPolicyBinding",
            "validatingadmissionpolicybindings",
            policy::validate_binding,
        ),
    ]
}

fn policy_resource(
    group_version: &GroupVersion,
    kind: &'static str,
    plural: &'static str,
    validate: fn(&Value, &mut Errors),
) -> Resource {
    let rules = Rules { default: policy::default_policy, validate, ..Rules::default() };
    admission_resource(group_version, kind, plural, rules)
}

fn policy_columns(count_heading: &'static str, count: Cell) -> Vec<Column> {
    columns_reading(
        &["spec"],
        &[
            column(count_heading, "integer", count),
            column("ParamKind", "string", computed(|policy, _| policy::param_kind_cell(policy))),
            column("Age", "string", Cell::Age),
        ],
    )
}

fn binding_resource(
    group_version: &GroupVersion,
    kind: &'static str,
    plural: &'static str,
    validate: fn(&Value, &mut Errors),
) -> Resource {
    let rules = Rules { default: policy::default_binding, validate, ..Rules::default() };
    let columns = columns_reading(
        &["spec.paramRef"],
        &[
            column("PolicyName", "string", Cell::Path(".spec.policyName".into())),
            column("ParamRef", "string", computed(|binding, _| policy::param_ref_cell(binding))),
            column("Age", "string", Cell::Age),
        ],
    );
    Resource { columns, ..admission_resource(group_version, kind, plural, rules) }
}

fn length_cell(list: &Value) -> Value {
    list.as_array().map_or(0, Vec::len).into()
}
