//! Removes a server's etcd member when its Node is deleted.
//!
//! Each server puts a finalizer and its member's ID on its own Node, and finalizes the Nodes of the others. So a deletion is
//! not missed while servers are down, and one that would cost the quorum waits.

use std::sync::Arc;

use anyhow::Result;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Informer, Selection};
use api_client::selector;
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::Notify;
use transport::retry::Backoff;

use crate::membership::{ChangeError, Membership};
use crate::plan::RemovalBlocker;
use crate::protocol::LocalServer;

const FINALIZER: &str = "skiff.dev/etcd-member";
/// Holds the member's ID, in hexadecimal.
const ID_ANNOTATION: &str = "skiff.dev/etcd-member-id";
const ROLE_LABEL: &str = "node-role.kubernetes.io/etcd";
const RETRY: Backoff = Backoff::from_millis(250, 10_000);

struct Controller<'a> {
    nodes: Api<Node>,
    recorder: Recorder,
    membership: &'a Membership,
    /// The ID of this server's member.
    id: String,
}

/// Runs forever.
pub async fn run(context: &Context, membership: &Membership, local: &LocalServer, id: u64) {
    let controller = Controller {
        nodes: Api::all(context.client.clone()),
        recorder: Recorder::new(context, "etcd-members", Some(local.name.clone())),
        membership,
        id: format!("{id:x}"),
    };

    let changed = Arc::new(Notify::new());
    let servers =
        watch_nodes(context, Selection { labels: Some(ROLE_LABEL.to_owned()), fields: None }, &changed);
    let own_node = if local.has_node {
        Some(watch_nodes(context, Selection::from(selector::named(&local.name)), &changed))
    } else {
        None
    };

    let mut backoff = RETRY;
    loop {
        let mut outcomes = Vec::new();
        if let Some(informer) = &own_node {
            for node in informer.list() {
                outcomes.push(controller.mark_own_node(&node).await);
            }
        }
        for node in servers.list() {
            outcomes.push(controller.finalize(&node).await);
        }

        let Some(error) = outcomes.into_iter().find_map(Result::err) else {
            changed.notified().await;
            continue;
        };
        tracing::warn!(error = format!("{error:#}"), "failed to reconcile the Node of a server; retrying");
        backoff.wait().await;
    }
}

fn watch_nodes(context: &Context, selection: Selection, changed: &Arc<Notify>) -> Informer<Node> {
    let api = Api::all(context.client.clone());
    let informer: Informer<Node> = Informer::start(&context.tasks, context.shutdown.clone(), api, selection);

    let changed = changed.clone();
    informer.on_change(move |_| changed.notify_one());
    informer
}

fn has_finalizer(node: &Node) -> bool {
    node.finalizers().iter().any(|finalizer| finalizer == FINALIZER)
}

/// Removes the marks of members from all Nodes. A cluster that was restored into another store still has them, and nothing
/// would ever remove its finalizers.
pub async fn release_all(client: kube::Client) {
    let nodes = Api::all(client);
    let mut backoff = RETRY;
    while let Err(error) = try_release_all(&nodes).await {
        tracing::warn!(%error, "failed to remove the finalizer {FINALIZER} from Nodes; retrying");
        backoff.wait().await;
    }
}

async fn try_release_all(nodes: &Api<Node>) -> kube::Result<()> {
    for node in nodes.list(&ListParams::default().labels(ROLE_LABEL)).await?.items {
        if !has_finalizer(&node) {
            continue;
        }

        // The label stays, since workloads may select it.
        let metadata =
            json!({"$deleteFromPrimitiveList/finalizers": [FINALIZER], "annotations": {ID_ANNOTATION: null}});
        let patch = Patch::Strategic(json!({"metadata": metadata}));
        nodes.patch(&node.name_any(), &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

impl Controller<'_> {
    async fn mark_own_node(&self, node: &Node) -> Result<()> {
        let has_id = node.annotations().get(ID_ANNOTATION) == Some(&self.id);
        let is_marked = has_finalizer(node) && has_id && node.labels().contains_key(ROLE_LABEL);
        if is_marked || node.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }

        let mut finalizers = node.finalizers().to_vec();
        if !has_finalizer(node) {
            finalizers.push(FINALIZER.to_owned());
        }
        let metadata = json!({
            "finalizers": finalizers,
            "labels": {ROLE_LABEL: "true"},
            "annotations": {ID_ANNOTATION: self.id},
        });
        self.patch(node, metadata).await
    }

    /// Removes the member of a deleted Node, and then the finalizer.
    async fn finalize(&self, node: &Node) -> Result<()> {
        if node.metadata.deletion_timestamp.is_none() || !has_finalizer(node) {
            return Ok(());
        }

        let name = node.name_any();
        // A kubelet can annotate its Node, so the ID alone must not select the member.
        let id = node.annotations().get(ID_ANNOTATION).cloned().unwrap_or_default();
        let removal = if id == self.id {
            // This server would stop before it could remove the finalizer, so it leaves that to the others.
            let members = self.membership.admin.members().await?;
            let is_other =
                |member: &store::EtcdMember| !member.is_learner && format!("{:x}", member.id) != id;
            anyhow::ensure!(!members.iter().any(is_other), "waiting for another server to remove this one");
            Err(ChangeError::Unsafe(RemovalBlocker::LastMember))
        } else {
            self.membership.remove(|member| member.name == name && format!("{:x}", member.id) == id).await
        };

        match removal {
            Ok(_) => {}
            Err(ChangeError::Retry(why)) => anyhow::bail!("cannot remove the etcd member {name} yet: {why}"),
            Err(refused) => {
                let message = format!("The etcd member {name} is not removed: {refused}");
                self.recorder.event(
                    &reference(node),
                    EventType::Warning,
                    "EtcdMemberNotRemoved",
                    message.clone(),
                );
                anyhow::ensure!(matches!(refused, ChangeError::Unsafe(RemovalBlocker::LastMember)), message);
            }
        }

        let mut finalizers = node.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        self.patch(node, json!({"finalizers": finalizers})).await
    }

    /// A Node that has changed since is reconciled again when the informer sees that.
    async fn patch(&self, node: &Node, mut metadata: Value) -> Result<()> {
        metadata["resourceVersion"] = json!(node.metadata.resource_version);
        let patch = Patch::Merge(json!({"metadata": metadata}));
        match self.nodes.patch(&node.name_any(), &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            patched => Ok(patched.map(drop)?),
        }
    }
}
