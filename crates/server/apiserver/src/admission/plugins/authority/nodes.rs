//! Protects the labels and annotations of a Node that decide more than where ordinary pods run.
//!
//! Everyone who may cordon a Node may also write its metadata.

use api_machinery::meta;
use api_machinery::status::ApiError;
use pod_rules::deleted_volumes::{DELETED, PURGE};
use pod_rules::helm::{CONTROL_PLANE_LABEL, NODE_LABEL};
use pod_rules::host_ports::REPORT;
use pod_rules::local_path::DIRECTORY;
use pod_rules::volume_usage::USAGE;

use super::write::{Authority, Write};
use crate::auth::authz::Authorizer;
use crate::auth::authz::node::node_name_of;
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo};

/// The annotation in which the pod network publishes a node's public key.
const WIREGUARD_KEY: &str = "skiff.local/wireguard-public-key";

/// Keeps Helm Jobs off a node that a weaker user labels as a server. The label itself is allowed, as upstream.
pub async fn mark_false_server(
    lookup: &dyn Lookup,
    authorizer: &Authorizer,
    request: &mut AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let write = Write { lookup, authorizer, request };
    let [old, new] = write.versions();
    let becomes_server =
        meta::label(old, CONTROL_PLANE_LABEL).is_none() && meta::label(new, CONTROL_PLANE_LABEL).is_some();
    if !becomes_server
        || meta::label(new, NODE_LABEL).is_some()
        || write.user_has(Authority::Administrator).await?
    {
        return Ok(());
    }

    if let Some(node) = request.object.as_deref_mut() {
        meta::set_label(node, NODE_LABEL, "false");
    }
    Ok(())
}

pub async fn validate(write: &Write<'_, '_>) -> Result<(), ApiError> {
    if !matches!(write.request.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }

    if write.changes_label(NODE_LABEL) && meta::label(write.new_object(), NODE_LABEL) != Some("false") {
        let reason =
            format!("the label {NODE_LABEL} decides whether the node gets tokens with cluster-admin");
        write.require(Authority::Administrator, &reason).await?;
    }

    // Other nodes encrypt the traffic of this node's pods for whoever has the private key.
    let is_own_node = node_name_of(write.request.user) == Some(meta::name(write.new_object()));
    if sets_annotation(write, WIREGUARD_KEY) && !is_own_node {
        let reason = format!("only the node itself publishes the annotation {WIREGUARD_KEY}");
        write.require(Authority::Administrator, &reason).await?;
    }

    let mut keys =
        meta::annotations(write.new_object()).into_iter().flat_map(|annotations| annotations.keys());
    if let Some(key) = keys.find(|key| key.starts_with(PURGE) && sets_annotation(write, key)) {
        let reason = format!("the annotation {key} erases the files of a deleted volume");
        write.require(Authority::Administrator, &reason).await?;
    }

    // The provisioner creates PVs below this directory, so whoever chooses it can lead other users' volumes to any path of
    // the host. False usage would have `skiff why` advise deleting another's data, and a false list of deleted volumes would
    // have an administrator purge the wrong one. False conflicts would mark any team's Services. All are a part of the node's
    // status, and need the same permission.
    if write.request.operation == Operation::Update
        && let Some(key) =
            [DIRECTORY, USAGE, DELETED, REPORT].into_iter().find(|key| sets_annotation(write, key))
    {
        let status_write = RequestInfo { subresource: "status".to_owned(), ..write.request.info.clone() };
        if !write.allows(&status_write).await? {
            return Err(write.refuse(format_args!(
                "setting the annotation {key} requires permission to write nodes/status"
            )));
        }
    }
    Ok(())
}

/// Removing one of these annotations gives nothing away, and the node restores it.
fn sets_annotation(write: &Write<'_, '_>, key: &str) -> bool {
    let value = meta::annotation(write.new_object(), key);
    value.is_some() && value != meta::annotation(write.old_object(), key)
}
