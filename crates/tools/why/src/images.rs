//! Explains why a container's image cannot be pulled.

use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::explanation::{Cause, Reference};
use crate::log_lines::mentions;
use crate::remedy::Effect;
use crate::similar;
use crate::snapshot::MAX_PARTS;
use crate::sources::SECRET;
use crate::subject::{ContainerSubject, PodSubject};
use crate::text::Quoted;

/// The kubelet's waiting reasons for a missing image.
pub const PULL_REASONS: [&str; 7] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "ImageInspectError",
    "RegistryUnavailable",
    "SignatureValidationFailed",
];

/// A larger file in a pull Secret is not decoded.
const MAX_DOCKER_CONFIG_BYTES: usize = 64 << 10;

/// Words of a registry's error, and what helps. Not status codes: "404" also occurs in one digest of a few hundred.
const REGISTRY_FIXES: [(&[&str], &str); 6] = [
    (
        &["toomanyrequests", "too many requests"],
        "The registry limits the rate of pulls. Give the pod an imagePullSecret, or use a mirror.",
    ),
    (
        &["unauthorized", "denied", "forbidden"],
        "Give the pod an imagePullSecret. Some registries also deny access to images that do not exist.",
    ),
    (&["platform"], "Build the image for the node's CPU architecture."),
    (&["not found", "manifest unknown"], "Check the image name and tag."),
    (
        &["failed to extract layer", "unexpected commit", "failed size validation", "diff id"],
        "The image in the registry is corrupt: build it and push it again.",
    ),
    (
        &["certificate", "http response to https"],
        "Configure the registry's CA, or its plain HTTP endpoint, in the node's registries.yaml.",
    ),
];

pub fn pull_cause(container: &ContainerSubject<'_>, reason: &str, message: &str) -> Cause {
    // During the backoff, some kubelets leave the registry's error to an event.
    let event =
        container.event("Failed to pull image").and_then(|event| event.message.clone()).unwrap_or_default();
    let mut message = message;
    if reason == "ImagePullBackOff" && !message.contains(": ") && !event.is_empty() {
        message = &event;
    }

    let image = container.spec.str_field("image");
    let cause = Cause::new(text!("its image {} is not available: {}", image, Quoted::new(message)))
        .because(unusable_pull_secrets(container.pod, image));
    if reason == "InvalidImageName" {
        return cause.fix(if image.contains(['$', '{', '<']) {
            "Substitute the placeholder before the manifest is applied."
        } else {
            "Write it as REGISTRY/NAME:TAG, in lower case."
        });
    }

    let on_node = node_images(container.pod);
    let is_always_pulled = container.spec["imagePullPolicy"] == "Always";
    if is_always_pulled && on_node.contains(&without_defaults(image)) {
        let fix = "The node has this image, but imagePullPolicy is Always, the default with the tag latest or no tag. If the node's copy is recent enough, set it to IfNotPresent.";
        return container.with_patch(
            cause.fix(fix),
            Effect::MayFix,
            json!({"imagePullPolicy": "IfNotPresent"}),
        );
    }

    let error = message.replace(image, "");
    let fix = match REGISTRY_FIXES.iter().find(|(words, _)| mentions(&error, words)) {
        _ if reason == "ErrImageNeverPull" => {
            "Load the image into the node, or set imagePullPolicy to IfNotPresent."
        }
        Some((_, fix)) => fix,
        // A Node lists only its largest images, and only after a while.
        None if is_always_pulled => {
            "Check the name, and that the node can reach the registry: a local cluster needs network access, \
             from --internet or `skiff cluster network on`. To use an image that was loaded into the \
             node, set imagePullPolicy to IfNotPresent."
        }
        None => {
            "Check the name, and that the node can reach the registry: a local cluster needs network access, \
             from --internet or `skiff cluster network on`."
        }
    };

    let mut cause = cause.fix(fix);
    let wanted = without_defaults(image);
    let other_tag =
        on_node.iter().copied().find(|other| *other != wanted && repository(other) == repository(wanted));
    if let Some(similar) = similar::closest(wanted, &on_node).or(other_tag) {
        cause.because.push(
            Cause::new(text!("the name or tag is wrong: the node has {}", similar))
                .guess()
                .fix("Correct it, or load the image."),
        );
    }
    cause
}

/// The pull Secrets that are missing, or that the kubelet silently skips.
fn unusable_pull_secrets(pod: &PodSubject<'_>, image: &str) -> Vec<Cause> {
    let mut causes = Vec::new();
    for reference in pod.spec().array_field("imagePullSecrets").iter().take(MAX_PARTS) {
        let name = reference.str_field("name");
        let Some(secret) = SECRET.get(pod.snapshot, pod.namespace(), name) else {
            causes.push(Reference::existing("secrets", pod.namespace(), name));
            continue;
        };

        let kind = secret.str_field("type");
        let problem = if kind.starts_with("kubernetes.io/docker") {
            lacks_registry(&secret, image).map(|registry| text!("has no credentials for {}", registry))
        } else {
            Some(text!("has the type {}, and a pull Secret must be a kubernetes.io/dockerconfigjson", kind))
        };
        if let Some(problem) = problem {
            causes.push(Cause::new(problem).about(text!("Secret {}", name)));
        }
    }
    causes
}

/// The image's registry, if the Secret is only for others.
fn lacks_registry<'a>(secret: &Value, image: &'a str) -> Option<&'a str> {
    let (registry, _) = image.split_once('/').filter(|(host, _)| host.contains(['.', ':']))?;
    let k8s_openapi::ByteString(file) =
        serde_json::from_value(secret["data"][".dockerconfigjson"].clone()).ok()?;
    if file.len() > MAX_DOCKER_CONFIG_BYTES {
        return None;
    }

    let config: Value = untrusted_json::from_slice(&file).ok()?;
    let is_covered =
        config["auths"].as_object()?.keys().any(|host| host.contains(registry) || host.contains('*'));
    if is_covered { None } else { Some(registry) }
}

/// The tags in the status of the pod's node.
fn node_images<'a>(pod: &PodSubject<'a>) -> Vec<&'a str> {
    let node = pod
        .snapshot
        .nodes
        .iter()
        .find(|node| node.metadata.name.as_deref() == pod.spec()["nodeName"].as_str());
    let images = node.and_then(|node| node.status.as_ref()?.images.as_ref());
    let names = images.into_iter().flatten().flat_map(|listed| listed.names.iter().flatten());
    names.filter(|name| !name.contains('@')).map(|name| without_defaults(name)).collect()
}

/// An image reference without the registry, repository and tag that the runtime adds to a short name.
fn without_defaults(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}

/// The last part of an image's name, without its tag.
fn repository(image: &str) -> &str {
    image.rsplit('/').next().and_then(|name| name.split(':').next()).unwrap_or_default()
}
