//! The server's one-time conversions of what earlier releases stored. Each does nothing once it has been made.
//!
//! Old forms that are read as they are stay beside their rules, in comments that start with "Stored data:".

use anyhow::{Context as _, Result};
use api_client::{Api, Context};
use controllers::local_path::{DEFAULT_VOLUME_TYPE, default_class};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use transport::retry::Backoff;

const RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// Runs beside the other components until shutdown: an admission webhook may refuse a write until this server has started its pod.
pub async fn run(context: Context, has_local_storage: bool) -> Result<()> {
    let migrate = async {
        // With `--disable local-storage`, the class may be that of rancher/local-path-provisioner.
        if !has_local_storage {
            return;
        }

        let mut backoff = RETRY;
        while let Err(error) = add_default_volume_type(&context.client).await {
            tracing::warn!("{error:#}");
            backoff.wait().await;
        }
    };
    tokio::join!(context.shutdown.run_until_cancelled(migrate), context.shutdown.cancelled());
    Ok(())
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
