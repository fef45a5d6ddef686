//! Prevents RBAC privilege escalation: writing a role or binding it requires holding all of its rules. The verbs
//! `escalate` and `bind`, and membership of `system:masters`, lift this.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::rbac::GROUP;
use super::rules::{Rule, go_list, missing_permissions};
use super::{Authorizer, MASTERS};
use crate::types::{AdmissionRequest, Operation, RequestInfo};

/// The limit on the single permissions that one check compares.
const MAX_COMBINATIONS: usize = 100_000;

/// Checks a write of a role or binding; anything else passes.
pub async fn check(authorizer: &Authorizer, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.resource.group != GROUP || !matches!(request.operation, Operation::Create | Operation::Update)
    {
        return Ok(());
    }
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    if request.user.in_group(MASTERS) || only_collector_fields_changed(object, request.old) {
        return Ok(());
    }

    match &*request.resource.plural {
        "roles" | "clusterroles" => check_role(authorizer, request, object).await,
        "rolebindings" | "clusterrolebindings" => check_binding(authorizer, request, object).await,
        _ => Ok(()),
    }
}

/// The garbage collector may take away owners and finalizers of what it could not grant (upstream's
/// `IsOnlyMutatingGCFields`).
pub fn only_collector_fields_changed(new: &Value, old: Option<&Value>) -> bool {
    let strip = |object: &Value| {
        let mut object = object.clone();
        for field in ["ownerReferences", "finalizers", "managedFields"] {
            meta::metadata_mut(&mut object).remove(field);
        }
        object
    };
    old.is_some_and(|old| strip(new) == strip(old))
}

async fn check_role(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    role: &Value,
) -> Result<(), ApiError> {
    if has_permission(authorizer, request, "escalate", &request.resource.plural, &request.info.name).await? {
        return Ok(());
    }

    require_rules_held(authorizer, request, role, &Rule::of_role(role)).await?;

    // An aggregated role can collect any rule, and its labels can pass those on to other aggregated roles.
    if has_aggregation_rule(role) || request.old.is_some_and(has_aggregation_rule) {
        let held = require_rules_held(authorizer, request, role, &Rule::everything()).await;
        if held.is_err() {
            let why = "must have cluster-admin privileges to use the aggregationRule";
            return Err(escalation_error(request, role, why.to_owned()));
        }
    }
    Ok(())
}

fn has_aggregation_rule(role: &Value) -> bool {
    !role.array_at("/aggregationRule/clusterRoleSelectors").is_empty()
}

async fn check_binding(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    binding: &Value,
) -> Result<(), ApiError> {
    let kind = binding.str_at("/roleRef/kind");
    let name = binding.str_at("/roleRef/name");
    let plural = if kind == "Role" { "roles" } else { "clusterroles" };
    if has_permission(authorizer, request, "bind", plural, name).await? {
        return Ok(());
    }

    match authorizer.rbac().role_rules(kind, name, &request.info.namespace).await? {
        Some(rules) => require_rules_held(authorizer, request, binding, &rules).await,
        None => Err(ApiError::not_found(GROUP, plural, name)),
    }
}

async fn has_permission(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    verb: &str,
    resource: &str,
    name: &str,
) -> Result<bool, ApiError> {
    let info = RequestInfo {
        verb: verb.to_owned(),
        api_group: GROUP.to_owned(),
        api_version: "*".to_owned(),
        resource: resource.to_owned(),
        namespace: request.info.namespace.clone(),
        name: name.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    };
    authorizer.allows(request.user, &info).await
}

/// Passes if the user holds all of `wanted`, or names what is missing, like upstream's `ConfirmNoEscalation`.
async fn require_rules_held(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    object: &Value,
    wanted: &[Rule],
) -> Result<(), ApiError> {
    let (held, errors) = authorizer.rbac().rules(request.user, &request.info.namespace).await?;

    // A rule that no single held rule covers is compared permission by permission, and a few kilobytes can name billions.
    let mut wanted = wanted.to_vec();
    wanted.retain(|rule| !held.iter().any(|own| own.covers(rule)));
    if wanted.iter().map(Rule::combinations).fold(0, usize::saturating_add) > MAX_COMBINATIONS {
        let why = format!(
            "the rules have more than {MAX_COMBINATIONS} combinations of verbs, groups, resources and names; split the role"
        );
        return Err(escalation_error(request, object, why));
    }

    let missing = missing_permissions(held.iter(), &wanted);
    if missing.is_empty() {
        return Ok(());
    }

    let mut why = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        request.user.name,
        go_list(&request.user.groups),
        missing.join("\n")
    );
    if !errors.is_empty() {
        why.push_str(&format!("; resolution errors: [{}]", errors.join(" ")));
    }
    Err(escalation_error(request, object, why))
}

fn escalation_error(request: &AdmissionRequest<'_>, object: &Value, why: String) -> ApiError {
    ApiError::forbidden(GROUP, &request.resource.plural, meta::name(object), why)
}
