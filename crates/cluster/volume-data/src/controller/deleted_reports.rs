//! Repeats on each Namespace which of its deleted volumes the nodes keep, since its users may not read Nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::informer::{Change, Informer, Selection};
use api_client::{Api, Context};
use k8s_openapi::api::core::v1::{Namespace, Node};
use pod_rules::deleted_volumes::{DELETED, DeletedVolume, Report};
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::node_reports;
use crate::protocol::describe_error;

/// The changes within this time are written together.
const DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(30);
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// What a node keeps.
#[derive(Default)]
struct List {
    /// The node's annotation when it was read; `None` if that has failed.
    read_for: Option<String>,
    volumes: Vec<DeletedVolume>,
}

/// Never returns. `nodes` has synced.
pub async fn run(context: &Context, nodes: &Informer<Node>) {
    let (sender, mut changed) = watch::channel(());
    let node_changed = sender.clone();
    nodes.on_change(move |change: Change<'_, Node>| {
        let [old, new] = [change.old, change.new].map(|node| annotation(&node?.metadata, DELETED));
        if old != new {
            node_changed.send_replace(());
        }
    });

    let api = Api::<Namespace>::all(context.client.clone());
    let namespaces =
        Informer::start(&context.tasks, context.shutdown.clone(), api.clone(), Selection::default());
    let namespace_changed = sender.clone();
    namespaces.on_change(move |_: Change<'_, Namespace>| namespace_changed.send_replace(()));
    namespaces.synced().await;

    let mut lists = BTreeMap::new();
    loop {
        changed.mark_unchanged();
        lists = read_lists(&context.client, nodes, lists).await;
        let mut by_namespace = volumes_by_namespace(&lists);
        let mut has_failed = lists.values().any(|list| list.read_for.is_none());
        for namespace in namespaces.list() {
            let name = namespace.metadata.name.clone().unwrap_or_default();
            let uid = namespace.metadata.uid.clone().unwrap_or_default();
            let volumes = by_namespace.remove(&(name.clone(), uid.clone()));
            let report = Report::new(volumes.unwrap_or_default()).into_annotation();
            if report.as_deref() == annotation(&namespace.metadata, DELETED)
                || namespace.metadata.deletion_timestamp.is_some()
            {
                continue;
            }

            if let Err(error) =
                api.merge(&name, json!({"metadata": {"uid": uid, "annotations": {DELETED: report}}})).await
            {
                tracing::warn!(%error, namespace = name, "failed to list the deleted volumes on a Namespace; retrying");
                has_failed = true;
            }
        }

        tokio::select! {
            Ok(()) = changed.changed() => sleep(DELAY).await,
            () = sleep(RETRY_DELAY), if has_failed => {}
        }
    }
}

/// By node. Only a node whose annotation has changed is asked again.
async fn read_lists(
    client: &kube::Client,
    nodes: &Informer<Node>,
    mut earlier: BTreeMap<String, List>,
) -> BTreeMap<String, List> {
    let mut lists = BTreeMap::new();
    for node in nodes.list() {
        let Some(annotated) = annotation(&node.metadata, DELETED) else { continue };
        let name = node.metadata.name.clone().unwrap_or_default();
        let mut list = earlier.remove(&name).unwrap_or_default();

        if list.read_for.as_deref() != Some(annotated) {
            list = match node_reports::read(client, &node, &[]).await {
                Ok(report) => List { read_for: Some(annotated.to_owned()), volumes: report.volumes },
                Err(error) => {
                    let error = describe_error(&error);
                    tracing::warn!(
                        error,
                        node = name,
                        "failed to read a node's older deleted volumes; retrying"
                    );
                    List { read_for: None, volumes: Report::of(&node.metadata).volumes }
                }
            };
        }
        lists.insert(name, list);
    }
    lists
}

/// By the name and the UID of their namespace.
fn volumes_by_namespace(lists: &BTreeMap<String, List>) -> BTreeMap<(String, String), Vec<DeletedVolume>> {
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    let lists = lists.iter().map(|(node, list)| (node.as_str(), list.volumes.clone()));
    for mut volume in node_reports::join(lists.collect()) {
        // Each write of a Namespace is in its history, so the age changes only once a day. It never promises too much.
        volume.kept_seconds = (volume.kept_seconds / DAY_SECONDS + 1).saturating_mul(DAY_SECONDS);
        by_namespace
            .entry((volume.namespace.clone(), volume.namespace_uid.clone()))
            .or_default()
            .push(volume);
    }
    by_namespace
}
