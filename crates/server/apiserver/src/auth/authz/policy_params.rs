//! An admission policy can reveal its parameters in messages, so whoever sets `paramKind` or `paramRef` must be allowed
//! to read them.

use api_machinery::field::{Errors, Path, go_value};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::{Authorizer, MASTERS};
use crate::types::{AdmissionRequest, Lookup, RequestInfo, UserInfo};

const GROUP: &str = "admissionregistration.k8s.io";

/// Checks a write of a policy or binding that changes which parameters it reads; anything else passes.
pub async fn check(
    authorizer: &Authorizer,
    lookup: &dyn Lookup,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    if request.resource.group != GROUP || request.user.in_group(MASTERS) {
        return Ok(());
    }
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    let (field, policies) = match &*request.resource.plural {
        "mutatingadmissionpolicies" | "validatingadmissionpolicies" => ("paramKind", None),
        "mutatingadmissionpolicybindings" => ("paramRef", Some("mutatingadmissionpolicies")),
        "validatingadmissionpolicybindings" => ("paramRef", Some("validatingadmissionpolicies")),
        _ => return Ok(()),
    };

    let spec = &object["spec"];
    let is_unchanged = request.old.is_some_and(|old| {
        old["spec"][field] == spec[field] && old["spec"]["policyName"] == spec["policyName"]
    });
    if spec[field].is_null() || is_unchanged {
        return Ok(());
    }

    let refusal = match policies {
        None => policy_refusal(authorizer, lookup, request.user, &spec[field]).await?,
        Some(policies) => binding_refusal(authorizer, lookup, request.user, policies, spec).await?,
    };
    let Some(why) = refusal else { return Ok(()) };

    let mut errors = Errors::new();
    errors.forbidden(&Path::new("spec").child(field), why);
    Err(ApiError::invalid(GROUP, &request.resource.kind, meta::name(object), errors))
}

/// A policy needs `get` on all objects of its parameter kind.
async fn policy_refusal(
    authorizer: &Authorizer,
    lookup: &dyn Lookup,
    user: &UserInfo,
    param_kind: &Value,
) -> Result<Option<String>, ApiError> {
    let info = RequestInfo {
        namespace: "*".to_owned(),
        name: "*".to_owned(),
        ..read_request(lookup, "get", param_kind)
    };
    if authorizer.allows(user, &info).await? {
        return Ok(None);
    }

    Ok(Some(format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
        go_user(user),
        param_kind.str_field("kind"),
        param_kind.str_field("apiVersion")
    )))
}

/// A binding needs `get` on the object that it names, or `list` if it has a selector.
async fn binding_refusal(
    authorizer: &Authorizer,
    lookup: &dyn Lookup,
    user: &UserInfo,
    policies: &str,
    spec: &Value,
) -> Result<Option<String>, ApiError> {
    let policy_name = spec.str_field("policyName");
    let reference = &spec["paramRef"];
    let policy = lookup.get(GROUP, policies, "", policy_name).await?;
    let param_kind = policy.as_ref().map(|policy| policy["spec"]["paramKind"].clone()).unwrap_or_default();

    let verb = if reference.str_field("name").is_empty() { "list" } else { "get" };
    let info = RequestInfo {
        namespace: reference.str_field("namespace").to_owned(),
        name: reference.str_field("name").to_owned(),
        ..read_request(lookup, verb, &param_kind)
    };
    if authorizer.allows(user, &info).await? {
        return Ok(None);
    }

    let lacking = format!("user {} does not have \"{verb}\" permission", go_user(user));
    let failed_step = if policy.is_none() {
        format!("get policy {policy_name}")
    } else if !param_kind.is_null() && info.resource == "*" {
        format!(
            "resolve paramKind &{{{} {}}}",
            param_kind.str_field("apiVersion"),
            param_kind.str_field("kind")
        )
    } else {
        return Ok(Some(format!("{lacking} on the object referenced by paramRef")));
    };
    Ok(Some(format!(
        "unable to {failed_step} to determine minimum required permissions and {lacking} for all groups, versions and resources"
    )))
}

/// A read of a parameter kind. What is not known about the kind is `*`, which only a wildcard rule allows.
fn read_request(lookup: &dyn Lookup, verb: &str, param_kind: &Value) -> RequestInfo {
    let api_version = param_kind.str_field("apiVersion");
    let (group, version) = match api_version {
        "" => ("*", "*"),
        _ => api_version.split_once('/').unwrap_or(("", api_version)),
    };
    RequestInfo {
        verb: verb.to_owned(),
        api_group: group.to_owned(),
        api_version: version.to_owned(),
        resource: lookup
            .resource_of(api_version, param_kind.str_field("kind"))
            .map_or_else(|| "*".to_owned(), |resource| resource.plural.to_string()),
        is_resource: true,
        ..RequestInfo::default()
    }
}

/// A user as upstream's messages print one.
fn go_user(user: &UserInfo) -> String {
    format!("&{{{} {} [{}] {}}}", user.name, user.uid, user.groups.join(" "), go_value(&json!(user.extra)))
}
