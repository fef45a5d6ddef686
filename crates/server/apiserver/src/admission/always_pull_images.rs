//! AlwaysPullImages: every image of a pod is pulled, so a pod cannot use a private image that is cached on its node.

use std::collections::BTreeSet;

use api_machinery::status::ApiError;
use serde_json::Value;

use super::{forbidden, is};
use crate::references::{items, spec, text};
use crate::types::{AdmissionRequest, Operation};

/// The lists of a pod's spec, and the pointers from an item to the object with the image, and to its two fields.
const PLACES: [(&str, &str, &str, &str); 4] = [
    ("initContainers", "", "/image", "imagePullPolicy"),
    ("containers", "", "/image", "imagePullPolicy"),
    ("ephemeralContainers", "", "/image", "imagePullPolicy"),
    ("volumes", "/image", "/reference", "pullPolicy"),
];

pub fn admit(request: &mut AdmissionRequest<'_>) {
    let known = known_images(request);
    let (Some(known), Some(pod)) = (known, request.object.as_deref_mut()) else { return };
    for (list, holder, image, policy) in PLACES {
        let list = pod.pointer_mut(&format!("/spec/{list}")).and_then(Value::as_array_mut);
        for holder in list.into_iter().flatten().filter_map(|item| item.pointer_mut(holder)) {
            if holder.is_object() && !known.contains(&identity(holder, image)) {
                holder[policy] = "Always".into();
            }
        }
    }
}

pub fn check(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let (Some(known), Some(pod)) = (known_images(request), request.object.as_deref()) else { return Ok(()) };
    for (list, holder, image, policy) in PLACES {
        for (index, item) in items(spec(pod), list).enumerate() {
            let Some(found) = item.pointer(holder).filter(|found| found.is_object()) else { continue };
            if found[policy] != "Always" && !known.contains(&identity(found, image)) {
                let path = format!("spec.{list}[{index}]{}.{policy}", holder.replace('/', "."));
                let why =
                    format!("{path}: Unsupported value: {}: supported values: \"Always\"", found[policy]);
                return Err(forbidden(request, why));
            }
        }
    }
    Ok(())
}

fn identity(holder: &Value, image: &str) -> (String, String) {
    (text(holder, "/name").to_owned(), text(holder, image).to_owned())
}

/// The containers and images that the pod already had, which keep their policy; `None` for other requests.
fn known_images(request: &AdmissionRequest<'_>) -> Option<BTreeSet<(String, String)>> {
    let concerns = is(request, "pods", "") || is(request, "pods", "ephemeralcontainers");
    if !concerns || !matches!(request.operation, Operation::Create | Operation::Update) {
        return None;
    }
    let mut known = BTreeSet::new();
    for (old, (list, holder, image, _)) in request.old.iter().flat_map(|old| PLACES.map(|place| (old, place)))
    {
        known.extend(items(spec(old), list).filter_map(|item| Some(identity(item.pointer(holder)?, image))));
    }
    Some(known)
}
