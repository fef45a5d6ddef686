//! The server's one-time conversions of what earlier releases stored. Each does nothing once it has been made.
//!
//! Old forms that are read as they are stay beside their rules, in comments that start with "Stored data:".

use std::path::Path;

use anyhow::{Context as _, Result};
use api_client::{Api, Context};
use controllers::local_path::{DEFAULT_VOLUME_TYPE, default_class};
use import::k3s_uninstall::{IMPORTED_FROM, STORAGE};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, PostParams};
use pod_rules::local_path::{self, NODE};
use pod_rules::volumes::{PROVISIONED_BY, annotation, matches_node_affinity};
use serde_json::json;
use settings::recorded::Recorded;
use transport::retry::Backoff;

use crate::flags::NodeFlags;
use crate::server::taken_host_ports;

const RETRY: Backoff = Backoff::from_millis(1000, 60_000);
/// k3s's cloud provider sets this label to `k3s`, and an import keeps it.
const INSTANCE_TYPE: &str = "node.kubernetes.io/instance-type";
const PAGE_SIZE: u32 = 500;

/// Runs beside the other components until shutdown: an admission webhook may refuse a write until this server has started its pod.
pub async fn run(context: Context, has_local_storage: bool, node: Recorded<NodeFlags>) -> Result<()> {
    let migrate = async {
        // With `--disable local-storage`, the class may be that of rancher/local-path-provisioner.
        if has_local_storage {
            retry(|| add_default_volume_type(&context.client)).await;
        }
    };
    let earlier = taken_host_ports::EarlierServices::new();
    let host_ports = retry(|| taken_host_ports::convert(&context.client, !node.disable_kube_proxy, &earlier));
    let migrate =
        async { tokio::join!(migrate, host_ports, retry(|| adopt_imported_volumes(&context.client))) };
    tokio::join!(context.shutdown.run_until_cancelled(migrate), context.shutdown.cancelled());
    Ok(())
}

async fn retry<F: Future<Output = Result<()>>>(migrate: impl Fn() -> F) {
    let mut backoff = RETRY;
    while let Err(error) = migrate().await {
        tracing::warn!("{error:#}");
        backoff.wait().await;
    }
}

/// Completes an import: agents must protect the volumes of k3s, and backups must find each volume's node.
async fn adopt_imported_volumes(client: &kube::Client) -> Result<()> {
    let volumes = list_static_directories(client).await.context("cannot list PersistentVolumes")?;
    let storage = Path::new("/").join(STORAGE);
    let is_of_k3s =
        |volume| local_path::path(volume).is_some_and(|path| Path::new(path).starts_with(&storage));
    let has_volumes_of_k3s = volumes.iter().any(is_of_k3s);

    let api: Api<Node> = Api::all(client.clone());
    let mut selection = ListParams::default();
    if volumes.is_empty() {
        selection = selection.labels(&format!("{INSTANCE_TYPE}=k3s"));
    }
    let nodes = api.list(&selection).await.context("cannot list Nodes")?.items;

    for node in nodes.iter().filter(|node| has_volumes_of_k3s || is_node_of_k3s(node)) {
        if annotation(&node.metadata, IMPORTED_FROM).is_none() {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let patch = json!({"metadata": {"annotations": {IMPORTED_FROM: "k3s"}}});
            api.merge(name, patch).await.with_context(|| format!("cannot annotate Node {name}"))?;
        }
    }

    let api: Api<PersistentVolume> = Api::all(client.clone());
    for volume in &volumes {
        if let Some(node) = unnamed_node_of(volume, &nodes) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let patch = json!({"metadata": {"annotations": {NODE: node}}});
            api.merge(name, patch)
                .await
                .with_context(|| format!("cannot annotate PersistentVolume {name}"))?;
        }
    }
    Ok(())
}

fn is_node_of_k3s(node: &Node) -> bool {
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(INSTANCE_TYPE));
    label.is_some_and(|kind| kind == "k3s")
}

/// The node of a volume from a release of rancher/local-path-provisioner that recorded it only in the node affinity.
fn unnamed_node_of<'a>(volume: &PersistentVolume, nodes: &'a [Node]) -> Option<&'a str> {
    let directory = Path::new(local_path::path(volume)?).file_name()?.to_str()?;
    let was_provisioned = local_path::is_directory_of(directory, volume.metadata.name.as_deref()?);
    let is_pinned = volume.spec.as_ref()?.node_affinity.is_some();
    if !was_provisioned || !is_pinned || annotation(&volume.metadata, NODE).is_some() {
        return None;
    }

    match Vec::from_iter(nodes.iter().filter(|node| matches_node_affinity(node, volume)))[..] {
        [only] => only.metadata.name.as_deref(),
        _ => None,
    }
}

/// The `local` and `hostPath` PersistentVolumes that have no provisioner.
async fn list_static_directories(client: &kube::Client) -> kube::Result<Vec<PersistentVolume>> {
    let api: Api<PersistentVolume> = Api::all(client.clone());
    let mut page = ListParams::default().limit(PAGE_SIZE);
    let mut found = Vec::new();
    loop {
        let volumes = api.list(&page).await?;
        found.extend(volumes.items.into_iter().filter(|volume| {
            local_path::path(volume).is_some() && annotation(&volume.metadata, PROVISIONED_BY).is_none()
        }));

        page.continue_token = volumes.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok(found);
        }
    }
}

/// Gives the default StorageClass the annotation for local volumes, unless an administrator chose a type.
async fn add_default_volume_type(client: &kube::Client) -> Result<()> {
    let api: Api<StorageClass> = Api::all(client.clone());
    let default = default_class();
    let name = default.metadata.name.as_deref().unwrap_or_default();
    let Some(mut stored) = api.get_opt(name).await.context("cannot read StorageClass local-path")? else {
        return Ok(());
    };

    let annotations = stored.metadata.annotations.get_or_insert_default();
    if stored.provisioner != default.provisioner || annotations.contains_key(DEFAULT_VOLUME_TYPE) {
        return Ok(());
    }

    annotations.insert(DEFAULT_VOLUME_TYPE.to_owned(), "local".to_owned());
    let replaced = api.replace(name, &PostParams::default(), &stored).await;
    replaced.map(drop).context("cannot update StorageClass local-path")
}
