//! The StorageClass that claims get which name none: folders of the node that their pod runs on.
//!
//! It is made once and then the administrator's: what was changed in it stays. Deleted, it comes back with the next start,
//! unless the server is told `--disable local-storage`.

use anyhow::{Context as _, Result};
use component::Api;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use retry::Backoff;
use tokio_util::sync::CancellationToken;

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

/// Makes the class, unless there is one of its name.
async fn ensure_class(client: &kube::Client) -> Result<()> {
    let api: Api<StorageClass> = Api::all(client.clone());
    let class = controllers::local_path::default_class();
    match api.create(&PostParams::default(), &class).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
        made => made.map(drop).context("cannot make the StorageClass local-path"),
    }
}
