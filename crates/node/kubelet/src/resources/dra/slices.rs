//! Deletes this node's ResourceSlices of drivers that are gone, so that no more pods are scheduled for their devices.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use api_client::Api;
use api_client::selector;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, Preconditions};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use transport::retry::Backoff;

use super::plugins::Plugins;

/// How long a driver may be away, as during an update, and keep its slices.
const WIPING_DELAY: Duration = Duration::from_secs(30);
/// How often the plugins' sockets are checked. A plugin that was killed leaves its socket behind.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn wipe_abandoned(client: kube::Client, node: &str, plugins: &Plugins) {
    let api = Api::<ResourceSlice>::all(client);
    let mut registrations = plugins.registrations();

    // Since when each driver has been away; `None` once its slices are deleted.
    let mut absent_since: BTreeMap<String, Option<Instant>> = BTreeMap::new();
    for driver in drivers_at_start(&api, node).await {
        absent_since.insert(driver, Some(Instant::now()));
    }

    loop {
        registrations.mark_unchanged();
        let drivers = plugins.sockets();
        for (driver, sockets) in &drivers {
            if any_accepts(sockets).await {
                absent_since.remove(driver);
            } else {
                absent_since.entry(driver.clone()).or_insert_with(|| Some(Instant::now()));
            }
        }

        for (driver, since) in &mut absent_since {
            if since.is_some_and(|since| since.elapsed() >= WIPING_DELAY) {
                match timeout(REQUEST_TIMEOUT, delete_driver_slices(&api, node, driver)).await {
                    Ok(Ok(())) => *since = None,
                    Ok(Err(error)) => tracing::warn!(%error, driver, "failed to delete ResourceSlices"),
                    Err(_) => tracing::warn!(driver, "timed out deleting ResourceSlices"),
                }
            }
        }
        absent_since.retain(|driver, since| since.is_some() || drivers.contains_key(driver));

        if !absent_since.is_empty() || !drivers.is_empty() {
            sleep(CHECK_INTERVAL).await;
        } else if registrations.changed().await.is_err() {
            return;
        }
    }
}

async fn any_accepts(sockets: &[PathBuf]) -> bool {
    for socket in sockets {
        if UnixStream::connect(socket).await.is_ok() {
            return true;
        }
    }
    false
}

/// The drivers that have slices for this node. They may have been removed while the kubelet was down.
async fn drivers_at_start(api: &Api<ResourceSlice>, node: &str) -> Vec<String> {
    let parameters = selector::list_params(&selector::on_node(node));
    let mut backoff = Backoff::from_millis(1_000, 60_000);
    loop {
        match timeout(REQUEST_TIMEOUT, api.list(&parameters)).await {
            Ok(Ok(list)) => return list.items.into_iter().map(|slice| slice.spec.driver).collect(),
            // The API server does not serve resource.k8s.io/v1.
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Vec::new(),
            Ok(Err(error)) => tracing::debug!(%error, "failed to list ResourceSlices"),
            Err(_) => tracing::debug!("timed out listing ResourceSlices"),
        }
        backoff.wait().await;
    }
}

async fn delete_driver_slices(api: &Api<ResourceSlice>, node: &str, driver: &str) -> kube::Result<()> {
    let parameters = selector::list_params(&selector::all_of(&[
        selector::on_node(node),
        selector::equal("spec.driver", driver),
    ]));

    for slice in api.list(&parameters).await?.items {
        let name = slice.metadata.name.unwrap_or_default();
        let preconditions = Preconditions { uid: slice.metadata.uid, resource_version: None };
        match api.delete(&name, &DeleteParams::default().preconditions(preconditions)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
            result => result?,
        }
        tracing::info!(driver, slice = name, "deleted the ResourceSlice of a DRA driver that is gone");
    }
    Ok(())
}
