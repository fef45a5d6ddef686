//! Skiff's own checks of writes to objects that privileged code takes orders from. They are no plugins, and cannot be disabled.
//!
//! RBAC grants whole resources, such as all ConfigMaps of a namespace. Where Skiff acts on one of those objects with more
//! rights than its writer has, a check here requires those rights of the writer. Code that starts to trust an object adds
//! it to one of these modules.

mod helm_charts;
mod helm_jobs;
mod helm_releases;
mod nodes;
mod server_records;
mod services;
mod volumes;
mod write;

use api_machinery::status::ApiError;
use pod_rules::helm;

pub use self::helm_jobs::permission_for_log;
use self::write::Write;
use crate::auth::authz::{Authorizer, MASTERS};
use crate::types::{AdmissionRequest, Lookup};

/// Marks what a weaker user may write, but privileged code must not trust afterwards.
pub async fn admit(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    if request.user.in_group(MASTERS) || !request.resource.group.is_empty() {
        return Ok(());
    }

    // Boxed here and below, so that other writes do not pay for the size of these futures.
    match &*request.resource.plural {
        "secrets" | "configmaps" => Box::pin(helm_releases::mark_author(lookup, authorizer, request)).await,
        "persistentvolumeclaims" => Box::pin(volumes::mark_undeletion(lookup, authorizer, request)).await,
        "nodes" => Box::pin(nodes::mark_false_server(lookup, authorizer, request)).await,
        _ => Ok(()),
    }
}

/// Refuses a write by which a user would give orders to code that has more rights.
pub async fn validate(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let write = Write { lookup, authorizer, request };
    let group = &*request.resource.group;
    let plural = &*request.resource.plural;
    let is_in_system_namespace = request.info.namespace == helm::SYSTEM_NAMESPACE;

    // These have rules that bind administrators too.
    if group == helm::GROUP {
        return Box::pin(helm_charts::validate_chart(&write)).await;
    }
    if is_in_system_namespace {
        Box::pin(server_records::validate(&write)).await?;
    }
    if (group, plural) == ("", "services") {
        services::validate_syntax(&write)?;
    }
    if request.user.in_group(MASTERS) {
        return Ok(());
    }

    match (group, plural) {
        ("", "secrets" | "configmaps") => Box::pin(validate_secret_or_config_map(&write)).await,
        ("", "nodes") => Box::pin(nodes::validate(&write)).await,
        ("", "services") => Box::pin(services::validate(&write)).await,
        ("", "persistentvolumeclaims") => Box::pin(volumes::validate_claim(&write)).await,
        ("", "persistentvolumes") => Box::pin(volumes::validate_volume(&write)).await,
        ("apiextensions.k8s.io", "customresourcedefinitions") => {
            Box::pin(helm_charts::validate_crd(&write)).await
        }
        ("", "pods" | "bindings" | "serviceaccounts") | ("batch", "jobs") if is_in_system_namespace => {
            Box::pin(helm_jobs::validate(&write)).await
        }
        _ => Ok(()),
    }
}

async fn validate_secret_or_config_map(write: &Write<'_, '_>) -> Result<(), ApiError> {
    helm_charts::validate_input(write).await?;
    helm_releases::validate(write).await?;
    helm_jobs::validate(write).await
}
