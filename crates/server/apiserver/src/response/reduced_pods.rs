//! What the network of a node sees of pods. It watches those of all nodes in order to enforce NetworkPolicy, but their
//! environment, arguments and annotations often hold passwords.

use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use api_machinery::{encode, partial};
use serde_json::{Map, Value, json};

use crate::auth::authz::MASTERS;
use crate::call::ResourceCall;
use crate::registry::Content;
use crate::storage::watch::CachedObject;

/// The fields that `network_policy::pod` reads, in this release and in the previous one. Lists are reduced further.
const FIELDS: [&str; 17] = [
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/uid",
    "/metadata/labels",
    "/metadata/creationTimestamp",
    "/metadata/deletionTimestamp",
    "/metadata/annotations/kubernetes.io~1config.mirror",
    "/spec/nodeName",
    "/spec/hostNetwork",
    "/spec/containers",
    "/spec/initContainers",
    "/status/phase",
    "/status/podIP",
    "/status/podIPs",
    "/status/conditions",
    "/status/containerStatuses",
    "/status/initContainerStatuses",
];

/// The lists among them, and the fields that their items keep.
const LISTS: [(&str, &[&str]); 5] = [
    ("/spec/containers", &["name", "ports"]),
    ("/spec/initContainers", &["name", "ports", "restartPolicy"]),
    ("/status/conditions", &["type", "status", "lastTransitionTime"]),
    ("/status/containerStatuses", &["name", "containerID"]),
    ("/status/initContainerStatuses", &["name", "containerID"]),
];

/// Other tasks run after so many pods of a list.
const PODS_PER_TURN: usize = 64;

/// Whether a call gets reduced pods.
pub fn applies_to(call: &ResourceCall) -> bool {
    let user = &call.user;
    call.stored.group.is_empty()
        && call.stored.plural == "pods"
        && (user.name == "system:kube-proxy" || user.in_group("skiff:node-network"))
        && !user.in_group(MASTERS)
}

/// Reduces the pods of a result. Those of a watch are reduced as their events are encoded.
pub async fn reduce_content(content: &mut Content) {
    match content {
        Content::Object(pod) => *pod = Arc::new(reduce(pod)),
        Content::List(page) => {
            for batch in page.objects.chunks_mut(PODS_PER_TURN) {
                for pod in batch {
                    *pod = Arc::new(reduce(pod));
                }
                tokio::task::yield_now().await;
            }
        }
        // A subresource may show a pod.
        Content::Value(value) if value["kind"] == "Pod" => {
            let version = value["metadata"]["resourceVersion"].take();
            *value = select_fields(value);
            value["metadata"]["resourceVersion"] = version;
        }
        // The history is refused to these users, and the rest are not pods.
        Content::Value(_) | Content::Json(_) | Content::Whole(_) | Content::Watch(_) => {}
    }
}

/// A pod in its stored form, with only the listed fields.
pub fn reduce(pod: &CachedObject) -> CachedObject {
    // Its bytes say only why it cannot be read.
    if pod.is_unreadable() {
        return pod.at_revision(pod.revision);
    }

    let read = partial::read(&pod.bytes(), &FIELDS);
    let bytes = read.and_then(|partial| encode::stored(&select_fields(&partial))).unwrap_or_else(|error| {
        tracing::error!(key = %pod.key, %error, "failed to decode a stored pod");
        store::unreadable::marker("it does not decode")
    });
    CachedObject::new(&pod.key, bytes, pod.revision)
}

fn select_fields(pod: &Value) -> Value {
    let mut reduced = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}});
    for pointer in FIELDS {
        let Some(value) = pod.pointer(pointer) else { continue };
        let mut target = &mut reduced;
        for step in pointer.split('/').skip(1) {
            target = &mut target[step.replace("~1", "/")];
        }

        *target = match LISTS.iter().find(|(list, _)| *list == pointer) {
            Some((_, kept)) => pod.array_at(pointer).iter().map(|item| select_members(item, kept)).collect(),
            None => value.clone(),
        };
    }
    reduced
}

fn select_members(item: &Value, kept: &[&str]) -> Value {
    let mut members = Map::new();
    for name in kept {
        if let Some(value) = item.get(name) {
            members.insert((*name).to_owned(), value.clone());
        }
    }
    Value::Object(members)
}
