//! A workload's revisions, and the patch that restores one as `kubectl rollout undo` does.

use std::cmp::Reverse;

use anyhow::{Result, ensure};
use api_client::path::escape;
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use small_code::StableSort;

use crate::api;
use crate::cluster::Cluster;
use crate::cluster::discovery::ObjectRef;
use crate::cluster::entry::seconds;

const REVISION: &str = "deployment.kubernetes.io/revision";
/// The earlier numbers of a ReplicaSet that was rolled back to.
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// A Deployment keeps these, and gets all other annotations from the ReplicaSet. See kubectl's `annotationsToSkip`.
const KEPT_ANNOTATIONS: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

pub struct Revision {
    pub number: i64,
    template: Value,
    /// The ReplicaSet or the ControllerRevision.
    holder: Value,
}

/// An earlier revision, as the user sees it.
#[derive(Deserialize, Serialize)]
pub struct Choice {
    pub number: i64,
    pub images: String,
    pub change_cause: String,
    pub has_ready_pods: bool,
    /// Whether a rollback has left it.
    pub is_abandoned: bool,
}

impl Revision {
    pub fn patch(&self, workload: &Value) -> Value {
        let template = json!({"op": "replace", "path": "/spec/template", "value": self.template});
        if meta::kind(workload) != "Deployment" {
            return json!([template]);
        }

        // Otherwise the controller would copy the current change cause over that of the restored revision.
        let is_kept = |key: &String| KEPT_ANNOTATIONS.contains(&key.as_str());
        let kept = meta::annotations(workload).into_iter().flatten().filter(|(key, _)| is_kept(key));
        let restored = meta::annotations(&self.holder).into_iter().flatten().filter(|(key, _)| !is_kept(key));
        let annotations =
            Map::from_iter(kept.chain(restored).map(|(key, value)| (key.clone(), value.clone())));
        json!([template, {"op": "add", "path": "/metadata/annotations", "value": annotations}])
    }

    /// A rollback gives an old holder the next number.
    fn is_rollback_from(&self, previous: &Revision) -> bool {
        let created = |revision: &Revision| seconds(&revision.holder["metadata"]["creationTimestamp"]);
        let is_reused =
            meta::annotation(&self.holder, REVISION_HISTORY).is_some() || created(self) < created(previous);
        is_reused && self.number == previous.number.saturating_add(1)
    }
}

/// All but the current one of `revisions`, which begin with the newest.
pub fn choices(revisions: &[Revision]) -> Result<Vec<Choice>> {
    ensure!(revisions.len() > 1, "there is no earlier revision");
    let choice = |(next, revision): (&Revision, &Revision)| {
        let containers = revision.template.array_at("/spec/containers").iter();
        Choice {
            number: revision.number,
            images: Vec::from_iter(containers.map(|container| container.str_field("image"))).join(", "),
            change_cause: meta::annotation(&revision.holder, "kubernetes.io/change-cause")
                .unwrap_or_default()
                .to_owned(),
            has_ready_pods: revision.holder["status"]["readyReplicas"].as_i64() > Some(0),
            is_abandoned: next.is_rollback_from(revision),
        }
    };
    Ok(revisions.iter().zip(&revisions[1..]).map(choice).collect())
}

/// The revision that still serves while a rollout hangs, or else the newest. Never one that a rollback has left.
pub fn propose(choices: &[Choice]) -> Option<&Choice> {
    let mut candidates = choices.iter().filter(|choice| !choice.is_abandoned);
    candidates.clone().find(|choice| choice.has_ready_pods).or_else(|| candidates.next())
}

/// The resource that holds a workload's revisions.
pub fn revision_resource(target: &ObjectRef) -> &'static str {
    if target.resource.id == "deployments.apps" { "replicasets.apps" } else { "controllerrevisions.apps" }
}

/// The newest first.
pub async fn list_revisions(
    cluster: &Cluster,
    target: &ObjectRef,
    workload: &Value,
) -> Result<Vec<Revision>> {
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
    revisions.stable_sort_by_key(|revision| Reverse(revision.number));
    Ok(revisions)
}

fn parse_revision(holder: &Value) -> Option<Revision> {
    if let Some(number) = holder["revision"].as_i64() {
        // A ControllerRevision holds a strategic merge patch that replaces the template.
        let mut template = holder["data"]["spec"]["template"].clone();
        template.as_object_mut()?.remove("$patch");
        return Some(Revision { number, template, holder: holder.clone() });
    }

    let number = meta::annotation(holder, REVISION)?.parse().ok()?;
    let mut template = holder["spec"]["template"].clone();
    template.pointer_mut("/metadata/labels")?.as_object_mut()?.remove("pod-template-hash");
    Some(Revision { number, template, holder: holder.clone() })
}
