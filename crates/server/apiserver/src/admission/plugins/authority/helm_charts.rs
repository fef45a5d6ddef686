//! Keeps HelmCharts from giving their authors more rights than they have.
//!
//! The Helm controller runs a chart with cluster-admin, or as a ServiceAccount of the chart's namespace. Whoever writes the chart,
//! its HelmChartConfig or anything that they refer to decides what that run does, and so must be able to start it without the controller.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::helm::{CRD_LABEL, GROUP, SERVICE_ACCOUNT};
use serde_json::Value;

use super::write::{Authority, Write};
use crate::admission::plugins::object_name;
use crate::types::{Lookup, Operation};

pub const CHARTS: &str = "helmcharts";
const PLURALS: [&str; 2] = [CHARTS, "helmchartconfigs"];

/// Checks a write of a HelmChart or HelmChartConfig.
pub async fn validate_chart(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let request = write.request;
    let Some(chart) = request.object.as_deref().or(request.old) else { return Ok(()) };
    if !is_guarded(write.lookup, &request.resource.plural).await? {
        return Ok(());
    }

    // Otherwise, fields that a user has written could come to be run with cluster-admin.
    let authority = authority_to_run(chart);
    if request.old.is_some_and(|old| authority_to_run(old) != authority) {
        return Err(write.refuse(format_args!("the annotation {SERVICE_ACCOUNT} cannot be added or removed")));
    }
    if write.user_has(authority).await? || write.is_garbage_collection().await? {
        return Ok(());
    }

    Err(match authority {
        Authority::PodCreator => {
            write.refuse("Helm runs in a pod, so this requires permission to create pods in the namespace")
        }
        Authority::Administrator => write.refuse(format_args!(
            "Helm would run with cluster-admin, which you may not grant; to run it as a ServiceAccount of the namespace, \
             create the object with the annotation {SERVICE_ACCOUNT}: NAME"
        )),
    })
}

/// Checks a write of a Secret or ConfigMap that a chart may name.
pub async fn validate_input(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let request = write.request;
    let name = meta::name(request.object.as_deref().unwrap_or(write.old_object()));

    for plural in PLURALS {
        let charts: Vec<_> =
            write.lookup.scan(GROUP, plural, Some(&request.info.namespace), name).await?.collect();
        for chart in charts {
            let chart = chart?;
            if !refers_to(&chart, &request.resource.plural, name)
                || !is_guarded(write.lookup, plural).await?
                || manages_all_secrets(write).await?
            {
                continue;
            }

            let reason = format!("it is an input of {plural}/{}", meta::name(&chart));
            write.require(authority_to_run(&chart), &reason).await?;
        }
    }
    Ok(())
}

/// Checks a write of a CRD. The label turns all of these checks on and off, and a default or a conversion webhook in the
/// spec would rewrite the charts of administrators.
pub async fn validate_crd(write: &Write<'_, '_>) -> Result<(), ApiError> {
    let is_helms = object_name(write.request).split_once('.').is_some_and(|(_, group)| group == GROUP);
    if !is_helms || !write.versions().into_iter().any(has_crd_label) {
        return Ok(());
    }

    // An owner that does not exist would make the garbage collector delete the CRD.
    let [old, new] = write.versions();
    let is_harmless = write.request.operation == Operation::Update
        && !write.changes_label(CRD_LABEL)
        && !write.changes_field("spec")
        && meta::owner_references(old) == meta::owner_references(new);
    if is_harmless {
        return Ok(());
    }
    write.require(Authority::Administrator, "the objects of this CRD run with cluster-admin").await
}

/// Whether Skiff's controller acts on this resource. The objects of another controller are not restricted.
pub async fn is_guarded(lookup: &dyn Lookup, plural: &str) -> Result<bool, ApiError> {
    let name = format!("{plural}.{GROUP}");
    let crd = lookup.get("apiextensions.k8s.io", "customresourcedefinitions", "", &name).await?;
    Ok(crd.is_some_and(|crd| has_crd_label(&crd)))
}

fn has_crd_label(crd: &Value) -> bool {
    meta::label(crd, CRD_LABEL) == Some("true")
}

/// What it takes to get the rights with which Helm runs for this object.
pub fn authority_to_run(chart: &Value) -> Authority {
    match meta::annotation(chart, SERVICE_ACCOUNT) {
        Some(_) => Authority::PodCreator,
        None => Authority::Administrator,
    }
}

/// Operators such as Sealed Secrets do. They can already issue a token for any ServiceAccount.
async fn manages_all_secrets(write: &Write<'_, '_>) -> Result<bool, ApiError> {
    Ok(write.user_may("create", "", "secrets").await? && write.user_may("get", "", "secrets").await?)
}

fn refers_to(chart: &Value, plural: &str, name: &str) -> bool {
    let spec = &chart["spec"];
    if plural == "configmaps" {
        return spec["repoCAConfigMap"]["name"] == name;
    }

    let credentials = [&spec["authSecret"], &spec["dockerRegistrySecret"]];
    spec.array_field("valuesSecrets").iter().chain(credentials).any(|reference| reference["name"] == name)
}
