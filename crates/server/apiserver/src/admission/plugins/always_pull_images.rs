//! AlwaysPullImages: every image of a pod is pulled, so a pod cannot use a private image that is cached on its node.

use std::collections::BTreeSet;

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{forbidden, is_core_resource};
use crate::types::references::spec;
use crate::types::{AdmissionRequest, Operation};

/// A list in a pod's spec whose items name images.
struct ImageFields {
    list: &'static str,
    /// The pointer from an item to the object with the image.
    holder: &'static str,
    /// The pointer from that object to the image.
    image: &'static str,
    /// The field of that object with the pull policy.
    policy: &'static str,
}

const IMAGE_FIELDS: [ImageFields; 4] = [
    ImageFields { list: "initContainers", holder: "", image: "/image", policy: "imagePullPolicy" },
    ImageFields { list: "containers", holder: "", image: "/image", policy: "imagePullPolicy" },
    ImageFields { list: "ephemeralContainers", holder: "", image: "/image", policy: "imagePullPolicy" },
    ImageFields { list: "volumes", holder: "/image", image: "/reference", policy: "pullPolicy" },
];

pub fn admit(request: &mut AdmissionRequest<'_>) {
    let Some(known) = known_images(request) else { return };
    let Some(pod) = request.object.as_deref_mut() else { return };

    for ImageFields { list, holder, image, policy } in IMAGE_FIELDS {
        let Some(Value::Array(items)) = pod.pointer_mut(&format!("/spec/{list}")) else { continue };
        for holder in items.iter_mut().filter_map(|item| item.pointer_mut(holder)) {
            if holder.is_object() && !known.contains(&name_and_image(holder, image)) {
                holder[policy] = "Always".into();
            }
        }
    }
}

pub fn validate(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(known) = known_images(request) else { return Ok(()) };
    let Some(pod) = request.object.as_deref() else { return Ok(()) };

    for ImageFields { list, holder, image, policy } in IMAGE_FIELDS {
        for (index, item) in spec(pod).array_field(list).iter().enumerate() {
            let Some(found) = item.pointer(holder).filter(|found| found.is_object()) else { continue };
            if found[policy] != "Always" && !known.contains(&name_and_image(found, image)) {
                let path = format!("spec.{list}[{index}]{}.{policy}", holder.replace('/', "."));
                let why =
                    format!("{path}: Unsupported value: {}: supported values: \"Always\"", found[policy]);
                return Err(forbidden(request, why));
            }
        }
    }
    Ok(())
}

fn name_and_image(holder: &Value, image: &str) -> (String, String) {
    (holder.str_field("name").to_owned(), holder.str_at(image).to_owned())
}

/// The containers and images that the pod already had, which keep their policy; `None` for other requests.
fn known_images(request: &AdmissionRequest<'_>) -> Option<BTreeSet<(String, String)>> {
    let is_pod_spec =
        is_core_resource(request, "pods", "") || is_core_resource(request, "pods", "ephemeralcontainers");
    if !is_pod_spec || !matches!(request.operation, Operation::Create | Operation::Update) {
        return None;
    }

    let mut known = BTreeSet::new();
    let Some(old) = request.old else { return Some(known) };
    for ImageFields { list, holder, image, .. } in IMAGE_FIELDS {
        for holder in spec(old).array_field(list).iter().filter_map(|item| item.pointer(holder)) {
            known.insert(name_and_image(holder, image));
        }
    }
    Some(known)
}
