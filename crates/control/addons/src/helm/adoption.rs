//! Decides which HelmCharts are Skiff's, by k3s's annotations, and takes over those that k3s has left behind.

use anyhow::{Result, ensure};
use api_client::path;
use api_machinery::meta;
use pod_rules::helm::UNMANAGED;
use serde_json::{Value, json};

use super::chart::{self, API_VERSION, CHARTS, CONFIGS, InvalidChart};
use super::inputs::Inputs;
use super::kinds::LEASES;
use super::release::{Location, Release};
use crate::api::ObjectClient;

const FINALIZER: &str = "skiff.dev/helm-uninstall";
const K3S_FINALIZERS: [&str; 2] =
    ["wrangler.cattle.io/on-helm-chart-remove", "wrangler.cattle.io/helm-controller"];
/// The first controller to write its name here owns the chart.
const MANAGED_BY: &str = "helmcharts.cattle.io/managed-by";
const SKIFF: &str = "skiff";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Skiff,
    /// Skiff will own it, once it has its finalizer.
    Nobody,
    FormerK3s,
    Other,
}

pub(super) async fn find_owner(client: &ObjectClient, chart: &Value) -> Result<Owner> {
    let finalizers = meta::finalizers(chart);
    Ok(match meta::annotation(chart, MANAGED_BY) {
        _ if meta::annotation(chart, UNMANAGED).is_some() => Owner::Other,
        // A helm-controller that runs as a Deployment holds this Lease. The one inside k3s does not.
        Some("helm-controller")
            if client.get_metadata(&format!("{LEASES}/helm-controller-lock")).await?.is_some() =>
        {
            Owner::Other
        }
        Some("helm-controller" | "k3s") => Owner::FormerK3s,
        None if finalizers.iter().any(|name| K3S_FINALIZERS.contains(name)) => Owner::FormerK3s,
        Some(SKIFF) if finalizers.iter().any(|name| is_uninstall_finalizer(name)) => Owner::Skiff,
        Some(SKIFF) | None => Owner::Nobody,
        Some(_) => Owner::Other,
    })
}

fn is_uninstall_finalizer(name: &str) -> bool {
    name == FINALIZER || K3S_FINALIZERS.contains(&name)
}

/// Fails until the API server serves Skiff's CRDs.
pub(super) async fn adopt_all(client: &ObjectClient) -> Result<()> {
    client.pages(&path::collection(API_VERSION, None, CONFIGS)?, "").only_metadata().next().await?;

    // Only administrators' charts may hold up the server's start.
    let mut keys = Vec::new();
    let mut pages = client.pages(&path::collection(API_VERSION, None, CHARTS)?, "").only_metadata();
    while let Some(page) = pages.next().await? {
        for listed in page.iter().filter(|listed| chart::service_account(listed).is_none()) {
            if find_owner(client, listed).await? == Owner::FormerK3s {
                keys.push(chart::key_of(listed));
            }
        }
    }

    for key in keys {
        if let Some(mut chart) = chart::read(client, CHARTS, &key).await? {
            adopt(client, &mut chart).await?;
        }
    }
    Ok(())
}

/// Takes a chart over from k3s. Helm does not run for a deployed release, since it would upgrade a chart without a version.
pub(super) async fn adopt(client: &ObjectClient, chart: &mut Value) -> Result<()> {
    let config = chart::read(client, CONFIGS, &chart::key_of(chart)).await?.unwrap_or_default();
    if chart["status"]["releaseNamespace"].is_null() {
        let location = Location::wanted(chart)?;
        let release = Release::read(client, &location, chart).await?;
        let is_deployed = release.latest().is_some_and(|latest| latest.status == "deployed");

        let mut status = location.to_status();
        status["jobName"] = Value::Null;
        // Only Skiff's own conditions have a generation.
        let has_failed_in_k3s = chart::true_condition(chart, "Failed")
            .is_some_and(|failed| failed["observedGeneration"].is_null());
        if is_deployed && !has_failed_in_k3s {
            match Inputs::read(client, chart, &config).await {
                // The next reconcile reports it.
                Err(error) if error.is::<InvalidChart>() => {}
                inputs => status["appliedHash"] = inputs?.release_hash.into(),
            }
        }
        chart::update_status(client, chart, status).await?;
        ensure!(chart["status"]["releaseNamespace"].is_string(), "k3s's CRD is still being served");
    }

    // k3s's CRDs write this default into every object, so it does not show that anyone has asked for it.
    for object in [&config, &*chart] {
        if object["spec"]["failurePolicy"] == "reinstall" {
            let patched = client
                .merge_patch(&chart::path_of(object)?, &json!({"spec": {"failurePolicy": null}}))
                .await?;
            ensure!(patched["spec"]["failurePolicy"].is_null(), "k3s's CRD is still being served");
        }
    }

    match chart::read(client, CHARTS, &chart::key_of(chart)).await? {
        Some(current) => claim(client, &current).await,
        None => Ok(()),
    }
}

pub(super) async fn claim(client: &ObjectClient, chart: &Value) -> Result<()> {
    let mut finalizers = meta::finalizers(chart);
    // No finalizer can be added during a deletion, so that of k3s then serves as ours.
    if !meta::is_deleting(chart) {
        finalizers.retain(|name| !is_uninstall_finalizer(name));
        finalizers.push(FINALIZER);
    }
    patch_metadata(client, chart, json!({"finalizers": finalizers, "annotations": {MANAGED_BY: SKIFF}})).await
}

/// Lets the chart be deleted. Another controller keeps its own finalizer.
pub(super) async fn remove_finalizer(client: &ObjectClient, chart: &Value) -> Result<()> {
    let is_ours = meta::annotation(chart, MANAGED_BY) == Some(SKIFF);
    let mut finalizers = meta::finalizers(chart);
    finalizers.retain(|name| if is_ours { !is_uninstall_finalizer(name) } else { *name != FINALIZER });
    if finalizers == meta::finalizers(chart) {
        return Ok(());
    }
    patch_metadata(client, chart, json!({"finalizers": finalizers})).await
}

async fn patch_metadata(client: &ObjectClient, chart: &Value, mut metadata: Value) -> Result<()> {
    metadata["resourceVersion"] = meta::resource_version(chart).into();
    client.merge_patch(&chart::path_of(chart)?, &json!({"metadata": metadata})).await?;
    Ok(())
}
