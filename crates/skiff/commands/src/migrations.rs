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
use serde_json::json;
use transport::retry::Backoff;

const RETRY: Backoff = Backoff::from_millis(1000, 60_000);
/// k3s's cloud provider sets this label, and an import keeps it.
const K3S_NODES: &str = "node.kubernetes.io/instance-type=k3s";
const PAGE_SIZE: u32 = 500;

/// Runs beside the other components until shutdown: an admission webhook may refuse a write until this server has started its pod.
pub async fn run(context: Context, has_local_storage: bool) -> Result<()> {
    let migrate = async {
        // With `--disable local-storage`, the class may be that of rancher/local-path-provisioner.
        if has_local_storage {
            retry(|| add_default_volume_type(&context.client)).await;
        }
    };
    let migrate = async { tokio::join!(migrate, retry(|| mark_nodes_of_k3s(&context.client))) };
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

/// Marks the Nodes of a cluster that an earlier release has imported from k3s, so that their agents protect its volumes.
async fn mark_nodes_of_k3s(client: &kube::Client) -> Result<()> {
    let has_volumes = has_volumes_of_k3s(client).await.context("cannot list PersistentVolumes")?;

    let api: Api<Node> = Api::all(client.clone());
    let selection = if has_volumes { ListParams::default() } else { ListParams::default().labels(K3S_NODES) };
    for node in api.list(&selection).await.context("cannot list Nodes")?.items {
        if node.metadata.annotations.is_some_and(|all| all.contains_key(IMPORTED_FROM)) {
            continue;
        }
        let name = node.metadata.name.unwrap_or_default();
        let patch = json!({"metadata": {"annotations": {IMPORTED_FROM: "k3s"}}});
        api.merge(&name, patch).await.with_context(|| format!("cannot annotate Node {name}"))?;
    }
    Ok(())
}

async fn has_volumes_of_k3s(client: &kube::Client) -> kube::Result<bool> {
    let api: Api<PersistentVolume> = Api::all(client.clone());
    let storage = Path::new("/").join(STORAGE);
    let mut page = ListParams::default().limit(PAGE_SIZE);
    loop {
        let volumes = api.list(&page).await?;
        for spec in volumes.items.into_iter().filter_map(|volume| volume.spec) {
            let path = spec.local.map(|source| source.path).or(spec.host_path.map(|source| source.path));
            if path.is_some_and(|path| Path::new(&path).starts_with(&storage)) {
                return Ok(true);
            }
        }

        page.continue_token = volumes.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok(false);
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
