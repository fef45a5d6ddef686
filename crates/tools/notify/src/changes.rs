//! Notices in which namespaces something changes. It keeps no object.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use api_machinery::value_ext::ValueExt;
use futures::{AsyncBufReadExt as _, TryStreamExt as _};
use http::header::ACCEPT;
use kube::Client;
use offload::Mutex;
use serde::Deserialize;
use transport::retry::Backoff;

/// What shows most problems as they begin. The periodic examination finds those of other kinds.
const WATCHED: [&str; 11] = [
    "/api/v1/events?fieldSelector=type%3DWarning&",
    "/api/v1/namespaces?",
    "/api/v1/nodes?",
    "/api/v1/persistentvolumeclaims?",
    "/api/v1/pods?",
    "/api/v1/services?",
    "/apis/apps/v1/daemonsets?",
    "/apis/apps/v1/deployments?",
    "/apis/apps/v1/statefulsets?",
    "/apis/batch/v1/jobs?",
    "/apis/networking.k8s.io/v1/ingresses?",
];
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

#[derive(Deserialize)]
struct Change {
    object: Changed,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Changed {
    metadata: Place,
    /// What an event is about.
    involved_object: Option<Place>,
}

#[derive(Deserialize)]
struct Place {
    #[serde(default)]
    namespace: String,
}

/// Adds to `changed` until it is dropped. The empty name stands for the objects without a namespace.
pub async fn watch(client: &Client, changed: &Mutex<BTreeSet<String>>) {
    let watch_one = |collection: &'static str| async move {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));
        let is_of_events = collection == WATCHED[0];
        let accept = if is_of_events { "application/json" } else { METADATA };
        loop {
            let mut note = |Change { object }| {
                changed.lock().insert(object.involved_object.unwrap_or(object.metadata).namespace);
            };
            match follow(client, collection, accept, &mut note).await {
                Ok(()) => backoff.reset(),
                Err(error) => tracing::debug!(%error, collection, "a watch for notifications has failed"),
            }
            backoff.wait().await;
        }
    };
    futures::future::join_all(WATCHED.map(watch_one)).await;
}

/// Passes on the changes from now on, until the server ends the watch. `collection` ends where a parameter can follow.
pub async fn follow<T: serde::de::DeserializeOwned>(
    client: &Client,
    collection: &str,
    accept: &str,
    on_change: &mut (dyn FnMut(T) + Send),
) -> Result<()> {
    let list = why::list_metadata(client, &format!("{collection}limit=1")).await?;
    let path = format!("{collection}watch=true&resourceVersion={}", list.str_at("/metadata/resourceVersion"));
    let request = http::Request::get(path).header(ACCEPT, accept).body(Vec::new())?;

    let mut lines = Box::pin(client.request_stream(request).await?).lines();
    while let Some(line) = lines.try_next().await? {
        on_change(serde_json::from_str(&line)?);
    }
    Ok(())
}
