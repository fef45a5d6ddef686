//! Creates the default StorageClass, `local-path`, whose volumes are directories on the pod's node.
//!
//! An administrator's changes to it are kept. If it is deleted, the next start creates it again, unless the server has
//! `--disable local-storage`.

use anyhow::{Context as _, Result};
use api_client::Api;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

const RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// Creates the class, retrying until shutdown: an admission webhook may refuse it until this server has started its pod.
pub async fn run(client: kube::Client, shutdown: CancellationToken) -> Result<()> {
    let create = async {
        let mut backoff = RETRY;
        while let Err(error) = ensure_class(&client).await {
            tracing::warn!("{error:#}");
            backoff.wait().await;
        }
    };
    tokio::join!(shutdown.run_until_cancelled(create), shutdown.cancelled());
    Ok(())
}

/// Creates the class unless it exists.
pub async fn ensure_class(client: &kube::Client) -> Result<()> {
    let api: Api<StorageClass> = Api::all(client.clone());
    let class = controllers::local_path::default_class();
    match api.create(&PostParams::default(), &class).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
        created => created.map(drop).context("cannot create StorageClass local-path"),
    }
}
