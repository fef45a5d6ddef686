//! Admission for Dynamic Resource Allocation: sets `timeAdded` of device taints, and restricts admin access to labeled
//! namespaces.

use api_machinery::clock::{Clock, rfc3339};
use api_machinery::field::{ErrorKind, FieldError, Path};
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::types::{AdmissionRequest, Lookup, Operation};

const GROUP: &str = "resource.k8s.io";
const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Sets `timeAdded` on a new taint, and on a rule whose taint changed.
pub fn admit(clock: &Clock, request: &mut AdmissionRequest<'_>) {
    if request.resource.group != GROUP || !request.info.subresource.is_empty() {
        return;
    }
    let Some(spec) = request.object.as_deref_mut().and_then(|object| object.get_mut("spec")) else { return };

    let now = Value::from(rfc3339(clock.now()));
    match &*request.resource.plural {
        "devicetaintrules" => timestamp_rule_taint(spec, request.old, now),
        "resourceslices" => timestamp_device_taints(spec, &now),
        _ => {}
    }
}

fn timestamp_rule_taint(spec: &mut Value, old_rule: Option<&Value>, now: Value) {
    let Some(Value::Object(taint)) = spec.get_mut("taint") else { return };

    let old_taint = old_rule.and_then(|old| old.pointer("/spec/taint"));
    let is_stale = old_taint.is_some_and(|old| {
        taint.get("effect") != old.get("effect") && taint.get("timeAdded") == old.get("timeAdded")
    });
    if is_stale || taint.get("timeAdded").is_none_or(Value::is_null) {
        taint.insert("timeAdded".to_owned(), now);
    }
}

fn timestamp_device_taints(spec: &mut Value, now: &Value) {
    let Some(Value::Array(devices)) = spec.get_mut("devices") else { return };

    for device in devices {
        let Some(Value::Array(taints)) = device.get_mut("taints") else { continue };
        for taint in taints.iter_mut().filter_map(Value::as_object_mut) {
            if taint.get("timeAdded").is_none_or(Value::is_null) {
                taint.insert("timeAdded".to_owned(), now.clone());
            }
        }
    }
}

/// The error for an object that asks for admin access in a namespace without the label. As upstream, it is reported
/// together with the errors of validation.
pub async fn validate_admin_access(
    lookup: &dyn Lookup,
    request: &AdmissionRequest<'_>,
    object: &Value,
) -> Result<Option<FieldError>, ApiError> {
    if request.resource.group != GROUP {
        return Ok(None);
    }
    let Some(path) = admin_access_path(request, object) else { return Ok(None) };

    let namespace = lookup.get("", "namespaces", "", &request.info.namespace).await?;
    if namespace.is_some_and(|namespace| meta::label(&namespace, LABEL) == Some("true")) {
        return Ok(None);
    }

    let why =
        format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
    Ok(Some(FieldError::new(ErrorKind::Forbidden, &Path::new(&path), None, why)))
}

/// The fields that request admin access, or allocate it for the first time.
fn admin_access_path(request: &AdmissionRequest<'_>, object: &Value) -> Option<String> {
    match (&*request.resource.plural, request.operation, request.info.subresource.as_str()) {
        ("resourceclaims", Operation::Create, "") => admin_request_path(&object["spec"]),
        ("resourceclaimtemplates", Operation::Create, "") => admin_request_path(&object["spec"]["spec"]),
        ("resourceclaims", Operation::Update, "status")
            if request.old.and_then(admin_result_index).is_none() =>
        {
            let index = admin_result_index(object)?;
            Some(format!("status.allocation.devices.results[{index}].adminAccess"))
        }
        _ => None,
    }
}

fn admin_request_path(claim_spec: &Value) -> Option<String> {
    let requests = claim_spec.array_at("/devices/requests");
    let index = requests.iter().position(|request| request["exactly"]["adminAccess"] == true)?;
    Some(format!("spec.devices.requests[{index}].adminAccess"))
}

fn admin_result_index(resource_claim: &Value) -> Option<usize> {
    let results = resource_claim.array_at("/status/allocation/devices/results");
    results.iter().position(|result| result["adminAccess"] == true)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use serde_json::json;

    #[tokio::test]
    async fn admin_access_requires_a_namespace_label() {
        let lookup = Objects::of(&[
            ("", "namespaces", json!({"metadata": {"name": "a"}})),
            ("", "namespaces", json!({"metadata": {"name": "b", "labels": {LABEL: "true"}}})),
        ]);
        let request = |access| json!({"devices": {"requests": [{}, {"exactly": {"adminAccess": access}}]}});
        let claim = |access| json!({"metadata": {"name": "c"}, "spec": request(access)});
        let template = json!({"metadata": {"name": "c"}, "spec": {"spec": request(true)}});
        let status = |access| json!({"metadata": {"name": "c"}, "status": {"allocation": {"devices": {"results": [{"adminAccess": access}]}}}});
        let none = json!({"metadata": {"name": "c"}});
        let create = Operation::Create;
        let update = Operation::Update;
        let requested = Some("spec.devices.requests[1].adminAccess");
        let table = [
            ("resourceclaims", create, "", "a", claim(true), None, requested),
            ("resourceclaims", create, "", "a", claim(false), None, None),
            ("resourceclaims", create, "", "b", claim(true), None, None),
            ("resourceclaimtemplates", create, "", "a", template, None, requested),
            ("resourceclaims", update, "", "a", claim(true), Some(claim(true)), None),
            (
                "resourceclaims",
                update,
                "status",
                "a",
                status(true),
                Some(none),
                Some("status.allocation.devices.results[0].adminAccess"),
            ),
            ("resourceclaims", update, "status", "a", status(true), Some(status(true)), None),
        ];
        for (plural, operation, subresource, namespace, object, old, want) in table {
            let kind = resource(GROUP, "ResourceClaim", plural, Scope::Namespaced);
            let mut write = Write::new(operation, kind, namespace, None, old).to(subresource, "c");
            let error = validate_admin_access(&*lookup, &write.request(), &object).await.expect("a lookup");
            let field = error.map(|error| error.field);
            assert_eq!(field.as_deref(), want, "{operation:?} {plural}/{subresource} in {namespace}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn taints_get_a_time_added() {
        let clock = Clock::simulated("2026-01-01T00:00:00Z".parse().expect("a time"));
        let admitted = |plural, object: Value, old: Option<Value>| {
            let kind = resource(GROUP, "Kind", plural, Scope::Cluster);
            let operation = if old.is_some() { Operation::Update } else { Operation::Create };
            let mut write = Write::new(operation, kind, "", Some(object), old);
            admit(&clock, &mut write.request());
            write.object.expect("an object")
        };
        let rule =
            |effect: &str, time: Value| json!({"spec": {"taint": {"effect": effect, "timeAdded": time}}});
        let then = json!("2025-01-01T00:00:00Z");
        let now = json!("2026-01-01T00:00:00Z");
        let time = |rule: Value| rule["spec"]["taint"]["timeAdded"].clone();
        assert_eq!(time(admitted("devicetaintrules", rule("None", Value::Null), None)), now);
        assert_eq!(time(admitted("devicetaintrules", rule("None", then.clone()), None)), then);
        let old = || Some(rule("None", then.clone()));
        assert_eq!(time(admitted("devicetaintrules", rule("NoExecute", then.clone()), old())), now);
        assert_eq!(time(admitted("devicetaintrules", rule("None", then.clone()), old())), then);
        let slice = json!({"spec": {"devices": [{"taints": [{"key": "a"}]}, {}]}});
        let made = admitted("resourceslices", slice, None);
        assert_eq!(made["spec"]["devices"][0]["taints"][0]["timeAdded"], now);
    }
}
