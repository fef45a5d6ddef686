//! Protects the annotations by which local-path volumes are backed up, restored and moved.

use api_machinery::meta;
use api_machinery::status::ApiError;
use pod_rules::volume_record::RECORD;
use pod_rules::volume_status::{REQUEST, Request};

use super::write::{Authority, Write, permission};
use crate::types::{Operation, RequestInfo};

/// Checks a write of a PVC.
pub async fn validate_claim(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions().map(|claim| meta::annotation(claim, REQUEST));
    let Some(text) = new else { return Ok(()) };
    if old == new {
        return Ok(());
    }

    let request = Request::decode(text).map_err(|error| write.refuse(error))?;
    if request.namespace_uid.is_some() {
        return write
            .require(Authority::Administrator, "an earlier namespace may have been another team's")
            .await;
    }

    // Whoever may run a pod with a PVC has its files anyway.
    let reason =
        format!("the annotation {REQUEST} has a volume's files read or replaced, and its pods stopped");
    write.require(Authority::PodCreator, &reason).await?;
    let namespace = write.request.info.namespace.clone();
    if write.allows(&RequestInfo { namespace, ..permission("delete", "", "pods") }).await? {
        return Ok(());
    }
    Err(write.refuse(format_args!("{reason}, so this requires permission to delete pods in the namespace")))
}

/// Checks a write of a PersistentVolume. CSI sidecars and backup tools may update all of those.
pub async fn validate_volume(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let [old, new] = write.versions().map(|volume| meta::annotation(volume, RECORD));
    if write.request.operation == Operation::Delete || old == new {
        return Ok(());
    }

    let reason = format!("the annotation {RECORD} tells nodes which directories to write and remove");
    write.require(Authority::Administrator, &reason).await
}
