//! Takes over the fields that k3s has applied to an imported object.
//!
//! Server-side apply removes a field only when its last manager drops it, and k3s's manager never writes again.

use anyhow::Result;
use api_machinery::meta;
use api_machinery::patch::merge;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::api::{FIELD_MANAGER, ONLY_METADATA, ObjectClient};

/// k3s applies its manifests directory as this manager, followed by the server's name.
pub const K3S_MANAGER_PREFIX: &str = "deploy@";

/// Makes the next apply to the object at `path` remove what k3s has set and the manifest lacks.
pub(crate) async fn take_over_fields(client: &ObjectClient, path: &str) -> Result<()> {
    let live: Value = client.get(path, ONLY_METADATA).await?.unwrap_or_default();
    let Some(entries) = merge_managers(&live) else { return Ok(()) };

    let metadata = json!({"resourceVersion": meta::resource_version(&live), "managedFields": entries});
    client.merge_patch(path, &json!({"metadata": metadata})).await?;
    Ok(())
}

/// The object's `managedFields` with those of k3s merged into Skiff's; `None` if k3s has none.
fn merge_managers(object: &Value) -> Option<Vec<Value>> {
    let entries = object.array_at("/metadata/managedFields");
    let mut own = entries.iter().find(|entry| is_of_k3s(entry))?.clone();
    own["manager"] = FIELD_MANAGER.into();
    own["operation"] = "Apply".into();

    let mut merged = Vec::new();
    for entry in entries {
        if is_of_k3s(entry) || (entry["manager"] == FIELD_MANAGER && entry["operation"] == "Apply") {
            own["fieldsV1"] = merge::apply(&own["fieldsV1"], &entry["fieldsV1"]);
        } else {
            merged.push(entry.clone());
        }
    }
    merged.push(own);
    Some(merged)
}

fn is_of_k3s(entry: &Value) -> bool {
    entry.str_field("manager").starts_with(K3S_MANAGER_PREFIX) && entry.str_field("subresource").is_empty()
}
