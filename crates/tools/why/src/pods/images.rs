//! Explains why a container's image cannot be pulled.

use api_machinery::image_name::ImageName;
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::explanation::advice::Advice;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::Effect;
use crate::explanation::similar;
use crate::explanation::{Cause, Reference};
use crate::general::log_lines::mentions;
use crate::general::sources::SECRET;
use crate::general::subject::{ContainerSubject, PodSubject};
use crate::snapshot::MAX_PARTS;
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

/// Why a pull has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PullFailure {
    /// The pull policy is Never, so the node is the only source.
    NotOnNode,
    RateLimited,
    Untrusted,
    /// The registry has not responded, so nothing is known about the image.
    Unreachable,
    Denied,
    WrongPlatform,
    NotFound,
    Corrupt,
    Unknown,
}

/// The words of runtimes' errors, which the API has only as text. The first match applies, so a proxy's "Forbidden" is not taken
/// for the registry's. Not status codes: "404" also occurs in one digest of a few hundred.
const PULL_FAILURES: [(&[&str], PullFailure); 7] = [
    (&["toomanyrequests", "too many requests"], PullFailure::RateLimited),
    (&["x509", "certificate", "http response to https"], PullFailure::Untrusted),
    (
        &[
            "failed to do request",
            "proxyconnect",
            "proxy auth",
            "dial tcp",
            "connection refused",
            "connection reset",
            "no such host",
            "no route to host",
            "network is unreachable",
            "timed out",
            "i/o timeout",
            "bad gateway",
            "service unavailable",
        ],
        PullFailure::Unreachable,
    ),
    (&["unauthorized", "denied", "forbidden"], PullFailure::Denied),
    (&["platform"], PullFailure::WrongPlatform),
    (&["not found", "manifest unknown"], PullFailure::NotFound),
    (
        &["failed to extract layer", "unexpected commit", "failed size validation", "diff id"],
        PullFailure::Corrupt,
    ),
];

impl PullFailure {
    fn of(reason: &str, error: &str) -> PullFailure {
        if reason == "ErrImageNeverPull" {
            return PullFailure::NotOnNode;
        }
        let known = PULL_FAILURES.iter().find(|(words, _)| mentions(error, words));
        known.map_or(PullFailure::Unknown, |(_, failure)| *failure)
    }

    fn fix(self, is_local_cluster: bool) -> &'static str {
        match self {
            Self::NotOnNode if is_local_cluster => {
                "Load the image with `skiff cluster load-image`, or set imagePullPolicy to IfNotPresent."
            }
            Self::NotOnNode => "Load the image into the node, or set imagePullPolicy to IfNotPresent.",
            Self::RateLimited => {
                "The registry limits the rate of pulls. Give the pod an imagePullSecret, or use a mirror."
            }
            Self::Untrusted => {
                "Configure the registry's CA, or its plain HTTP endpoint, in the node's registries.yaml."
            }
            Self::Unreachable | Self::Unknown if is_local_cluster => {
                "Check the registry's name, and that the cluster has network access, from `skiff cluster network on`. Or load \
                 the image with `skiff cluster load-image`."
            }
            Self::Unreachable | Self::Unknown => {
                "Check the registry's name, that it is up, and that the node can reach it, also through its proxy or mirror."
            }
            Self::Denied => {
                "Give the pod an imagePullSecret. Some registries also deny access to images that do not exist."
            }
            Self::WrongPlatform => "Build the image for the node's CPU architecture.",
            Self::NotFound => "Check the image name and tag.",
            Self::Corrupt => "The image in the registry is corrupt: build it and push it again.",
        }
    }
}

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
        .of_kind(CauseKind::UnavailableImage)
        .blame(ObjectName::new("Image", container.pod.namespace(), image))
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

    let failure = PullFailure::of(reason, &message.replace(image, ""));
    let mut fix = Advice::from(failure.fix(container.pod.snapshot.is_local_cluster()));
    // A Node lists only its largest images, and only after a while.
    if is_always_pulled && matches!(failure, PullFailure::Unreachable | PullFailure::Unknown) {
        fix = fix.then(
            &"To use an image that was loaded into the node, set imagePullPolicy to IfNotPresent.".into(),
        );
    }

    let mut cause = cause.fix(fix);
    cause.because.extend(intended_image(failure, without_defaults(image), &on_node));
    cause
}

/// Any update has another tag than the node's image, so that is a hint only if the source has said that it lacks the image.
fn intended_image(failure: PullFailure, wanted: &str, on_node: &[&str]) -> Option<Cause> {
    let other_tag =
        on_node.iter().copied().find(|other| *other != wanted && repository(other) == repository(wanted));
    let similar = match failure {
        PullFailure::NotFound | PullFailure::NotOnNode => similar::closest(wanted, on_node).or(other_tag)?,
        // Access is denied by repository, whatever the tag.
        PullFailure::Denied if other_tag.is_none() => similar::closest(wanted, on_node)?,
        _ => return None,
    };
    let cause = Cause::new(text!("the name or tag is wrong: the node has {}", similar));
    Some(cause.guess().fix("Correct it, or load the image."))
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
    let registry = ImageName::split(image).registry?;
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
    ImageName::split(image).base_name()
}
