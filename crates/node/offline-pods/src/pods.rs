//! Rules about the JSON of pods. Pure.

use api_machinery::patch::strategic::{self, PatchError};
use api_machinery::schema::{Arena, Field, Kind, Node, PatchStrategy};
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

/// Applies the kubelet's strategic merge patch of a pod to its status.
pub(crate) fn patch_status(status: &Value, patch: &Value) -> Result<Value, PatchError> {
    // The catalog has this schema too, but loading that would cost each agent about 2 MB.
    let mut arena = Arena::new();
    let item = arena.add(Node::of(Kind::Any));
    let mut fields = Vec::new();
    for (name, key) in MERGED_LISTS {
        let mut list = Node::of(Kind::Array(item));
        list.extra_mut().patch =
            Some(PatchStrategy { merge: true, retain_keys: false, merge_key: key.to_owned() });
        fields.push(Field { name: name.to_owned(), node: arena.add(list), required: false });
    }

    let schema = arena.add(Node::of(Kind::Object(fields)));
    strategic::try_apply(status, &patch["status"], arena.view(schema))
}
