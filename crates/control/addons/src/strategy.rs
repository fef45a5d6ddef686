//! Changes a workload's update strategy away from `RollingUpdate`.
//!
//! Server-side apply keeps the defaulted `rollingUpdate`, which belongs to no manager, and validation then refuses the new type.
//! `kubectl apply` removes it, and a manifest here has no other way to be applied.

use anyhow::Result;
use serde_json::{Value, json};

use crate::api::{FIELD_MANAGER, ObjectClient};
use crate::manifest::Document;

/// Sets the strategy of the live object at `path` if `document` could not be applied otherwise.
pub(crate) async fn replace_rolling_update(
    client: &ObjectClient,
    path: &str,
    document: &Document,
) -> Result<()> {
    let field = match (document.reference.api_version.as_str(), document.reference.kind.as_str()) {
        ("apps/v1", "Deployment") => "strategy",
        ("apps/v1", "StatefulSet") => "updateStrategy",
        _ => return Ok(()),
    };
    let wanted = &document.body["spec"][field];
    let is_other_type = wanted["type"].as_str().is_some_and(|name| name != "RollingUpdate");
    if !is_other_type || !wanted["rollingUpdate"].is_null() {
        return Ok(());
    }

    let live: Value = client.get(path, "application/json").await?.unwrap_or_default();
    if live["spec"][field]["rollingUpdate"].is_null() {
        return Ok(());
    }
    let change = json!({"spec": {field: {"type": wanted["type"], "rollingUpdate": null}}});
    let mut patched = client.merge_patch(path, &change).await?;

    // The patch must not stay an owner, or the type would outlive its removal from the file.
    let metadata = &mut patched["metadata"];
    if let Some(entries) = metadata["managedFields"].as_array_mut() {
        entries.retain(|entry| entry["manager"] != FIELD_MANAGER || entry["operation"] == "Apply");
    }
    client.merge_patch(path, &json!({"metadata": {"managedFields": metadata["managedFields"]}})).await?;
    Ok(())
}
