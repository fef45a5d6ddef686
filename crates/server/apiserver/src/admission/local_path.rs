//! Protects the Node annotation in which a kubelet reports its directory for local-path volumes.
//!
//! The provisioner creates hostPath PVs below that directory, so whoever chooses it can place other users' data, or lead a
//! volume to any path of the host. It is a part of the node's status, and needs the same permission.

use api_machinery::meta;
use api_machinery::status::ApiError;
use pod_rules::local_path::DIRECTORY;

use super::{forbidden, is_core_resource};
use crate::authz::Authorizer;
use crate::types::{AdmissionRequest, RequestInfo};

/// Rejects an update that sets the directory, unless the user may write the Node's status.
pub async fn validate(authorizer: &Authorizer, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if !is_core_resource(request, "nodes", "") {
        return Ok(());
    }
    let (Some(old), Some(new)) = (request.old, request.object.as_deref()) else { return Ok(()) };

    // Without the annotation nothing is provisioned, and the kubelet restores it.
    let directory = meta::annotation(new, DIRECTORY);
    if directory.is_none() || directory == meta::annotation(old, DIRECTORY) {
        return Ok(());
    }

    let status_write = RequestInfo { subresource: "status".to_owned(), ..request.info.clone() };
    if authorizer.allows(request.user, &status_write).await? {
        return Ok(());
    }
    Err(forbidden(
        request,
        format_args!("setting the annotation {DIRECTORY} requires permission to write nodes/status"),
    ))
}
