//! HelmCharts and HelmChartConfigs as API objects: their paths, their status, and what can be wrong with them.

use std::path::PathBuf;

use anyhow::Result;
use api_client::{ObjectKey, path};
use api_machinery::meta;
use api_machinery::patch::merge;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::ObjectReference;
use pod_rules::helm::SERVICE_ACCOUNT;
use serde_json::{Value, json};

use crate::api::ObjectClient;
use crate::record::checksum;

pub(crate) const API_VERSION: &str = "helm.cattle.io/v1";
pub(crate) const CHARTS: &str = "helmcharts";
pub(crate) const CONFIGS: &str = "helmchartconfigs";
const MAX_MESSAGE_CHARS: usize = 3000;

/// A mistake that the user must correct.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidChart {
    #[error("{field}: {problem}")]
    Field { field: &'static str, problem: &'static str },
    #[error("{kind} {name:?} does not exist")]
    MissingObject { kind: &'static str, name: String },
    #[error("Secret {name:?} has no key {key:?}")]
    MissingKey { name: String, key: String },
    #[error("{0} is not allowed with the annotation {SERVICE_ACCOUNT}")]
    NeedsAdministrator(&'static str),
    #[error(
        "the HelmChartConfig has the annotation {SERVICE_ACCOUNT}, so it cannot configure what an administrator installs; delete it"
    )]
    UntrustedConfig,
    #[error("cannot read {path:?} on the leading server")]
    StaticFile { path: PathBuf, source: std::io::Error },
    #[error("the chart's archive, values and credentials exceed 1 MiB; put the chart into a repository")]
    TooLarge,
    #[error(
        "a release cannot move from namespace {namespace:?} and driver {driver:?}; undo the change, or run helm uninstall there"
    )]
    Moved { namespace: String, driver: String },
}

pub(crate) fn key_of(object: &Value) -> ObjectKey {
    ObjectKey::new(meta::namespace(object), meta::name(object))
}

/// Names a chart in a label, which is too short for a namespace and a name.
pub(super) fn id_of(chart: &ObjectKey) -> String {
    format!("{:.32}", checksum(chart.to_string().as_bytes()))
}

/// The ServiceAccount as which Helm runs; `None` if it has cluster-admin. Users who are not administrators can only write
/// objects that name one.
pub(crate) fn service_account(object: &Value) -> Option<&str> {
    meta::annotation(object, SERVICE_ACCOUNT)
}

/// A text field of the spec. As in Go, an empty one is not set.
pub(super) fn setting<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    Some(object["spec"].str_field(field).trim()).filter(|text| !text.is_empty())
}

pub(crate) async fn read(client: &ObjectClient, plural: &str, key: &ObjectKey) -> Result<Option<Value>> {
    client.get_object(&path::object(API_VERSION, Some(&key.namespace), plural, &key.name)?).await
}

pub(super) fn path_of(object: &Value) -> Result<String> {
    let plural = if meta::kind(object) == "HelmChart" { CHARTS } else { CONFIGS };
    Ok(path::object(API_VERSION, Some(meta::namespace(object)), plural, meta::name(object))?)
}

pub(crate) fn event_subject(object: &Value) -> ObjectReference {
    ObjectReference {
        api_version: Some(API_VERSION.to_owned()),
        kind: Some(meta::kind(object).to_owned()),
        namespace: Some(meta::namespace(object).to_owned()),
        name: Some(meta::name(object).to_owned()),
        uid: Some(meta::uid(object).to_owned()),
        ..ObjectReference::default()
    }
}

pub(super) fn true_condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object
        .array_at("/status/conditions")
        .iter()
        .find(|condition| condition["type"] == kind && condition["status"] == "True")
}

pub(crate) fn condition(object: &Value, kind: &str, is_true: bool, reason: &str, message: &str) -> Value {
    json!({
        "type": kind,
        "status": if is_true { "True" } else { "False" },
        "reason": reason,
        "message": message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
        "observedGeneration": meta::generation(object),
    })
}

/// Merges `change` into the status, and returns whether that changed it. The rest of `object` stays as it was read, so that
/// one reconcile never mixes two specs.
pub(crate) async fn update_status(client: &ObjectClient, object: &mut Value, change: Value) -> Result<bool> {
    if merge::apply(&object["status"], &change) == object["status"] {
        return Ok(false);
    }

    let patch = json!({"metadata": {"uid": meta::uid(object)}, "status": change});
    let mut patched = client.merge_patch(&format!("{}/status", path_of(object)?), &patch).await?;
    object["status"] = patched["status"].take();
    Ok(true)
}
