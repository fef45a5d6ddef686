//! Creates the RuntimeClass `nvidia` once a node has found NVIDIA's runtime.
//!
//! k3s creates it in every cluster. Here it waits for such a node, so that other clusters can go on creating a class of that name
//! themselves. One that exists is never changed. If it is deleted, the next start creates it again.

use anyhow::{Context as _, Result};
use api_client::informer::{Change, Informer, Selection};
use api_client::{Api, Context};
use host::containers::installed::NVIDIA;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::api::ObjectMeta;
use kubelet::config::NVIDIA_RUNTIME_LABEL;
use tokio::sync::watch;
use transport::retry::Backoff;

/// Its name for `--disable`, which is that of k3s's manifest.
pub const NAME: &str = "runtimes";
const RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// Retries until shutdown: an admission webhook may refuse the class until this server has started its pod.
pub async fn run(context: Context) -> Result<()> {
    let create = async {
        wait_for_node(&context).await;

        let mut backoff = RETRY;
        while let Err(error) = ensure_class(&context.client).await {
            tracing::warn!("{error:#}");
            backoff.wait().await;
        }
    };
    tokio::join!(context.shutdown.run_until_cancelled(create), context.shutdown.cancelled());
    Ok(())
}

async fn wait_for_node(context: &Context) {
    let stop = context.shutdown.child_token();
    let selection = Selection { labels: Some(NVIDIA_RUNTIME_LABEL.to_owned()), ..Selection::default() };
    let nodes = Informer::start(&context.tasks, stop.clone(), Api::all(context.client.clone()), selection);

    let (sender, mut changed) = watch::channel(());
    nodes.on_change(move |_: Change<'_, Node>| sender.send_replace(()));
    while nodes.is_empty() && changed.changed().await.is_ok() {}
    stop.cancel();
}

async fn ensure_class(client: &kube::Client) -> Result<()> {
    let class = RuntimeClass {
        metadata: ObjectMeta { name: Some(NVIDIA.to_owned()), ..ObjectMeta::default() },
        handler: NVIDIA.to_owned(),
        ..RuntimeClass::default()
    };
    match Api::<RuntimeClass>::all(client.clone()).post(&class).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
        created => created.context("cannot create RuntimeClass nvidia"),
    }
}
