//! OwnerReferencesPermissionEnforcement: an owner reference makes the garbage collector act for its author, who must have
//! the permissions for that.

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{forbidden, is_core_resource};
use crate::auth::authz::Authorizer;
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

pub async fn validate(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let is_write = matches!(request.operation, Operation::Create | Operation::Update);
    let new = references(request.object.as_deref());
    let old = references(request.old);
    if !is_write || new == old || is_core_resource(request, "pods", "status") {
        return Ok(());
    }

    // A reference to an owner that does not exist deletes the object.
    let delete = RequestInfo { verb: "delete".to_owned(), ..request.info.clone() };
    if request.operation == Operation::Update && !authorizer.allows(request.user, &delete).await? {
        return Err(forbidden(request, "cannot set an ownerRef on a resource you can't delete: , <nil>"));
    }

    for reference in new.iter().filter(|reference| is_blocking(reference)) {
        let was_blocking =
            old.iter().any(|earlier| earlier["uid"] == reference["uid"] && is_blocking(earlier));
        if !was_blocking {
            validate_blocking(lookup, authorizer, request, reference).await?;
        }
    }
    Ok(())
}

/// A blocking reference delays the deletion of the owner, as a finalizer does.
async fn validate_blocking(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
    reference: &Value,
) -> Result<(), ApiError> {
    let api_version = reference.str_field("apiVersion");
    let kind = reference.str_field("kind");
    let name = reference.str_field("name");

    // Whoever may finalize everything can also name a kind that is not served yet.
    let mut finalize = RequestInfo {
        is_resource: true,
        verb: "update".to_owned(),
        api_group: "*".to_owned(),
        api_version: "*".to_owned(),
        resource: "*".to_owned(),
        subresource: "finalizers".to_owned(),
        name: "*".to_owned(),
        ..RequestInfo::default()
    };
    let owner = lookup.resource_of(api_version, kind);
    if let Some(owner) = &owner {
        finalize.api_group = owner.group.to_string();
        finalize.api_version = owner.version.to_string();
        finalize.resource = owner.plural.to_string();
        name.clone_into(&mut finalize.name);
        if owner.namespaced() {
            finalize.namespace.clone_from(&request.info.namespace);
        }
    }
    if authorizer.allows(request.user, &finalize).await? {
        return Ok(());
    }

    let reason = match owner {
        Some(_) => {
            "if an ownerReference refers to a resource you can't set finalizers on: , <nil>".to_owned()
        }
        None => format!(
            "in this case because cannot find RESTMapping for APIVersion {api_version} Kind {kind}: \
             no matches for kind {kind:?} in version {api_version:?}"
        ),
    };
    Err(forbidden(request, format_args!("cannot set blockOwnerDeletion {reason}")))
}

fn references(object: Option<&Value>) -> &[Value] {
    object.map_or(&[], |object| object["metadata"]["ownerReferences"].array_or_empty())
}

fn is_blocking(reference: &Value) -> bool {
    reference["blockOwnerDeletion"] == true
}
