//! Finds the pod template that a workload had before its last rollout, as `kubectl rollout undo` does.

use anyhow::{Context as _, Result};
use api_client::path::escape;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::StableSort;

use crate::api;
use crate::cluster::Cluster;
use crate::cluster::discovery::ObjectRef;

pub struct Revision {
    pub number: i64,
    pub template: Value,
}

/// The resource that holds a workload's revisions.
pub fn revision_resource(target: &ObjectRef) -> &'static str {
    if target.resource.id == "deployments.apps" { "replicasets.apps" } else { "controllerrevisions.apps" }
}

/// The revision with the number `wanted`, or the previous one if that is empty.
pub async fn find_revision(
    cluster: &Cluster,
    target: &ObjectRef,
    workload: &Value,
    wanted: &str,
) -> Result<Revision> {
    let collection = cluster.resource(revision_resource(target))?.collection_path(&target.namespace);
    let selector = LabelSelector::from_object(workload.pointer("/spec/selector"))?;
    let path = format!("{collection}?labelSelector={}", escape(&selector.to_string()));
    let list = api::get(&cluster.session.client, &path).await?;

    let is_workload = |owner: &Value| owner["uid"] == workload["metadata"]["uid"];
    let owned = list
        .array_field("items")
        .iter()
        .filter(|item| item.array_at("/metadata/ownerReferences").iter().any(is_workload));
    let mut revisions: Vec<Revision> = owned.filter_map(parse_revision).collect();
    revisions.stable_sort_by_key(|revision| revision.number);

    if wanted.is_empty() {
        return revisions.into_iter().nth_back(1).context("there is no earlier revision");
    }
    revisions
        .into_iter()
        .find(|revision| wanted.parse() == Ok(revision.number))
        .context("that revision is no longer kept")
}

fn parse_revision(holder: &Value) -> Option<Revision> {
    if let Some(number) = holder["revision"].as_i64() {
        // A ControllerRevision holds a strategic merge patch that replaces the template.
        let mut template = holder["data"]["spec"]["template"].clone();
        template.as_object_mut()?.remove("$patch");
        return Some(Revision { number, template });
    }

    let number =
        holder["metadata"]["annotations"].str_field("deployment.kubernetes.io/revision").parse().ok()?;
    let mut template = holder["spec"]["template"].clone();
    template.pointer_mut("/metadata/labels")?.as_object_mut()?.remove("pod-template-hash");
    Some(Revision { number, template })
}
