//! Rules about the JSON of pods. Pure.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The lists of a status that a strategic merge patch changes item by item, with their keys.
const MERGED_LISTS: [(&str, &str); 3] = [("conditions", "type"), ("podIPs", "ip"), ("hostIPs", "ip")];

pub(crate) fn uid(pod: &Value) -> &str {
    pod.str_at("/metadata/uid")
}

/// Of a pod, or of a patch of its status.
pub(crate) fn is_terminal(pod: &Value) -> bool {
    matches!(pod.str_at("/status/phase"), "Succeeded" | "Failed")
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod.array_at("/status/conditions").iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Whether the pod runs again after a start without a server.
pub(crate) fn is_resumed(pod: &Value) -> bool {
    let lists = [pod.array_at("/status/initContainerStatuses"), pod.array_at("/status/containerStatuses")];
    let has_run = lists.into_iter().flatten().any(|container| !container.str_field("containerID").is_empty());
    // Its replacement on another node may be writing to the same share.
    let has_share = pod.array_at("/spec/volumes").iter().any(|volume| volume["nfs"].is_object());

    has_run && !has_share && !is_terminal(pod) && pod["metadata"]["deletionTimestamp"].is_null()
}

/// Whether a change must be saved at once. Any other only updates a status, which the kubelet computes again.
pub(crate) fn is_vital_change(old: &Value, new: &Value) -> bool {
    let fields = ["/metadata/uid", "/metadata/labels", "/spec", "/status/podIP"];
    is_resumed(old) != is_resumed(new) || fields.iter().any(|field| old.pointer(field) != new.pointer(field))
}

/// Applies the kubelet's strategic merge patch of a status.
pub(crate) fn patch_status(pod: &mut Value, patch: &Value) {
    let (old, changes) = (&pod["status"], &patch["status"]);
    let mut status = api_machinery::patch::merge::apply(old, changes);

    for (list, key) in MERGED_LISTS {
        let Some(changed_items) = changes[list].as_array() else { continue };
        let mut items = old.array_field(list).to_vec();
        for change in changed_items {
            match items.iter().position(|item| item[key] == change[key]) {
                Some(index) if change["$patch"] == "delete" => drop(items.remove(index)),
                None if change["$patch"] == "delete" => {}
                Some(index) => items[index] = api_machinery::patch::merge::apply(&items[index], change),
                None => items.push(api_machinery::patch::merge::apply(&Value::Null, change)),
            }
        }
        status[list] = items.into();
    }
    pod["status"] = status;
}
