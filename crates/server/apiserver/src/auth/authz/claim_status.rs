//! The parts of a ResourceClaim's status have different writers, and each needs a permission beyond
//! `resourceclaims/status`: `resourceclaims/binding` for the scheduler's, and `resourceclaims/driver` for a driver's.

use std::collections::BTreeSet;

use api_machinery::field::{ErrorKind, FieldError, Path};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::{Authorizer, associated_node};
use crate::types::{AdmissionRequest, RequestInfo};

const GROUP: &str = "resource.k8s.io";

/// As upstream, a missing permission makes the object invalid.
pub async fn check(authorizer: &Authorizer, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let info = request.info;
    if info.api_group != GROUP || info.resource != "resourceclaims" || info.subresource != "status" {
        return Ok(());
    }
    let (Some(new), Some(old)) = (request.object.as_deref(), request.old) else { return Ok(()) };
    let new = &new["status"];
    let old = &old["status"];

    let mut errors = Vec::new();
    if new["allocation"] != old["allocation"]
        || new.array_field("reservedFor") != old.array_field("reservedFor")
    {
        errors.extend(Box::pin(check_binding(authorizer, request)).await?);
    }
    // Deallocation removes the status of every driver's devices.
    if !new["allocation"].is_null() {
        for driver in changed_drivers(new.array_field("devices"), old.array_field("devices")) {
            errors.extend(Box::pin(check_driver(authorizer, request, driver, &new["allocation"])).await?);
        }
    }

    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(GROUP, "ResourceClaim", &info.name, errors))
    }
}

async fn check_binding(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<Option<FieldError>, ApiError> {
    // Devices belong to no namespace, so a Role cannot grant them.
    let permission = RequestInfo {
        subresource: "binding".to_owned(),
        namespace: String::new(),
        name: String::new(),
        ..request.info.clone()
    };
    let Some(denial) = authorizer.denial(request.user, &permission).await? else { return Ok(None) };

    let detail = format!(
        "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
         verb=\"{}\" permission: {}",
        permission.verb,
        denial.message()
    );
    Ok(Some(FieldError::new(ErrorKind::Forbidden, &Path::new("status.allocation"), None, detail)))
}

async fn check_driver(
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    driver: &str,
    allocation: &Value,
) -> Result<Option<FieldError>, ApiError> {
    let mut verbs = Vec::new();
    if associated_node(request.user).is_some_and(|node| is_only_for_node(allocation, node)) {
        verbs.push(format!("associated-node:{}", request.info.verb));
    }
    verbs.push(format!("arbitrary-node:{}", request.info.verb));

    let mut denials = Vec::new();
    for verb in &verbs {
        let permission = RequestInfo {
            verb: verb.clone(),
            subresource: "driver".to_owned(),
            name: driver.to_owned(),
            ..request.info.clone()
        };
        let Some(denial) = authorizer.denial(request.user, &permission).await? else { return Ok(None) };
        denials.push(denial);
    }

    let detail = format!(
        "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {}",
        verbs.join(" "),
        denials[0].message()
    );
    Ok(Some(FieldError::new(ErrorKind::Forbidden, &Path::new("status.devices"), None, detail)))
}

/// Validation has limited both lists to the allocated devices.
fn changed_drivers<'a>(new: &'a [Value], old: &'a [Value]) -> BTreeSet<&'a str> {
    let added = new.iter().filter(|device| !old.contains(device));
    let removed = old.iter().filter(|device| !new.contains(device));
    added.chain(removed).map(|device| device.str_field("driver")).collect_btree()
}

/// Whether the node selector is the one that schedulers write for the local devices of this node.
fn is_only_for_node(allocation: &Value, node: &str) -> bool {
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    allocation.array_at("/nodeSelector/nodeSelectorTerms") == [term]
}
