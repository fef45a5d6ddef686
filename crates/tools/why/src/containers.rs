//! Explains why a container is not running or not ready.

use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod};

use crate::explanation::{Cause, Reference};
use crate::snapshot::{ClusterSnapshot, event_text};

/// The kubelet's waiting reasons for a missing image.
const IMAGE_PULL_REASONS: [&str; 7] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "ImageInspectError",
    "RegistryUnavailable",
    "SignatureValidationFailed",
];

/// The problem of one container of a scheduled pod; `None` if it is healthy.
pub fn cause(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    container: &Container,
    status: &ContainerStatus,
    is_init_container: bool,
) -> Option<Cause> {
    let state = status.state.as_ref()?;
    if let Some(waiting) = &state.waiting {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        let message = waiting.message.as_deref().unwrap_or_default();
        return Some(match reason {
            reason if IMAGE_PULL_REASONS.contains(&reason) => {
                image_pull_cause(snapshot, pod, container, reason, message)
            }
            "CrashLoopBackOff" => crash_loop_cause(snapshot, pod, container, status),
            "CreateContainerConfigError" => {
                Cause::new(format!("its configuration cannot be resolved: {message}"))
                    .fix("If a Secret or ConfigMap is missing, create it or mark the reference as optional.")
            }
            "PodInitializing" | "ContainerCreating" => return setup_cause(snapshot, pod, container),
            _ => Cause::new(format!("it cannot be started: {reason}: {message}")),
        });
    }
    if let Some(terminated) = &state.terminated {
        return (terminated.exit_code != 0).then(|| termination_cause(pod, container, terminated));
    }
    if is_init_container || status.ready {
        return None;
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let failing = snapshot.latest_warning(uid, |reason| reason == "Unhealthy").map(event_text);
    let probe = if status.started == Some(false) { "startup" } else { "readiness" };
    Some(match failing {
        Some(message) => Cause::new(format!("it is running, but its {probe} probe fails: {message}"))
            .fix("Check the probe's port and path, and the container's output: kubectl logs"),
        None => Cause::new(format!("it is running, but its {probe} probe has not succeeded yet")),
    })
}

fn image_pull_cause(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    container: &Container,
    reason: &str,
    message: &str,
) -> Cause {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    // During the backoff, some kubelets leave the registry's error to an event.
    let failure = snapshot.latest_event(uid, |event| {
        let about = event.involved_object.field_path.as_deref().unwrap_or_default();
        about.ends_with(&format!("{{{}}}", container.name))
            && event.message.as_ref().is_some_and(|text| text.starts_with("Failed to pull image"))
    });
    let failure = failure.and_then(|event| event.message.as_deref());
    let message =
        failure.filter(|_| reason == "ImagePullBackOff" && !message.contains(": ")).unwrap_or(message);
    let secrets = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let secrets = secrets.map(|secret| Reference::existing("secrets", namespace, &secret.name));
    let image = container.image.as_deref().unwrap_or_default();
    // Match words, not status codes: "404" also occurs in one digest of a few hundred.
    let mentions = |words: &[&str]| words.iter().any(|word| message.to_lowercase().contains(word));
    let fix = if reason == "ErrImageNeverPull" {
        "Import the image on the node, or set imagePullPolicy to IfNotPresent."
    } else if reason == "InvalidImageName" {
        "Write it as REGISTRY/NAME:TAG, in lower case."
    } else if container.image_pull_policy.as_deref() == Some("Always") && node_has_image(snapshot, pod, image)
    {
        "The node has this image, but imagePullPolicy is Always, the default with the tag latest or no tag. Set it to \
         IfNotPresent, or make the registry serve the image."
    } else if mentions(&["unauthorized", "denied", "forbidden"]) {
        "Give the pod an imagePullSecret. Some registries also deny access to images that do not exist."
    } else if mentions(&["not found", "manifest unknown"]) {
        "Check the image name and tag."
    } else if mentions(&["failed to extract layer", "unexpected commit", "failed size validation", "diff id"])
    {
        "The image in the registry is corrupt: build it and push it again."
    } else if container.image_pull_policy.as_deref() == Some("Always") {
        // A Node lists only its largest images, and only after a while.
        "Check that the node can reach the registry: a local cluster needs `skiff cluster create --internet`. To use an \
         image that was loaded into the node, set imagePullPolicy to IfNotPresent."
    } else {
        "Check that the node can reach the registry: a local cluster needs `skiff cluster create --internet`."
    };
    Cause::new(format!("its image {image} is not available: {message}")).fix(fix).because(secrets.collect())
}

/// Whether the status of the pod's node lists the image.
fn node_has_image(snapshot: &ClusterSnapshot, pod: &Pod, image: &str) -> bool {
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
    let node = snapshot.nodes.iter().find(|node| node.metadata.name.as_ref() == node_name);
    let images = node.and_then(|node| node.status.as_ref()?.images.as_ref());
    let mut names = images.into_iter().flatten().flat_map(|listed| listed.names.iter().flatten());
    names.any(|name| without_defaults(name) == without_defaults(image))
}

/// An image reference without the registry, repository and tag that the runtime adds to a short name.
fn without_defaults(image: &str) -> &str {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    image.strip_suffix(":latest").unwrap_or(image)
}

/// A part of the message about a volume, and what helps. The first match applies.
const VOLUME_FIXES: [(&str, &str); 5] = [
    (
        "registered CSI drivers",
        "Check that the driver's node plugin runs on this node (kubectl get csinode -o yaml).",
    ),
    (
        "waiting for external-attacher",
        "Check the driver's attacher, or set attachRequired: false in its CSIDriver.",
    ),
    ("Multi-Attach", "Stop the pod that uses the volume on the other node, or run both on one node."),
    ("rpc error", "Read the log of the CSI driver."),
    (" not found", "Create the volume's source, or mark it as optional."),
];

/// Why a container is not created yet: its image, volumes, network or runtime.
fn setup_cause(snapshot: &ClusterSnapshot, pod: &Pod, container: &Container) -> Option<Cause> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    // The image pull is the last step.
    let path_suffix = format!("{{{}}}", container.name);
    let last = snapshot.latest_event(uid, |event| {
        let about = event.involved_object.field_path.as_deref().unwrap_or_default();
        about.ends_with(&path_suffix)
    });
    if let Some(pull) = last.filter(|event| event.reason.as_deref() == Some("Pulling")) {
        let message = pull.message.as_deref().unwrap_or_default();
        return Some(Cause::new(format!("its image is being pulled: {message}")));
    }
    let event =
        snapshot.latest_warning(uid, |reason| reason.starts_with("Failed") || reason == "NetworkNotReady")?;
    let cause = Cause::new(format!("its setup fails: {}", event_text(event)));
    Some(match event.reason.as_deref() {
        Some("FailedMount" | "FailedAttachVolume") => {
            let message = event.message.as_deref().unwrap_or_default();
            match VOLUME_FIXES.iter().find(|(text, _)| message.contains(text)) {
                Some((_, fix)) => cause.fix(*fix),
                None => cause,
            }
        }
        _ => cause,
    })
}

fn crash_loop_cause(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    container: &Container,
    status: &ContainerStatus,
) -> Cause {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let mut because: Vec<Cause> =
        last.map(|terminated| termination_cause(pod, container, terminated)).into_iter().collect();
    let killed = snapshot.latest_warning(uid, |reason| reason == "Unhealthy").map(event_text);
    because.extend(killed.filter(|message| message.contains("Liveness")).map(Cause::new));
    let restarts = status.restart_count;
    Cause::new(format!("it is in CrashLoopBackOff (restarts: {restarts})")).because(because)
}

/// The command that prints a container's output.
pub(crate) fn logs_command(pod: &Pod, container: &str) -> ShellCommand {
    ShellCommand::new("kubectl logs")
        .operand(pod.metadata.name.as_deref().unwrap_or_default())
        .option("-c", container)
        .in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default())
}

fn termination_cause(pod: &Pod, container: &Container, terminated: &ContainerStateTerminated) -> Cause {
    let limit = container.resources.as_ref().and_then(|resources| resources.limits.as_ref()?.get("memory"));
    let logs = format!("Check its last output: {}", logs_command(pod, &container.name).flag("--previous"));
    let message =
        terminated.message.as_deref().map(|message| format!(" ({})", message.trim())).unwrap_or_default();
    match (terminated.reason.as_deref(), terminated.exit_code) {
        (Some("OOMKilled"), _) => {
            let limit = limit.map_or("the node has".to_owned(), |limit| format!("its limit of {}", limit.0));
            Cause::new(format!("it was OOMKilled: it used more memory than {limit}"))
                .fix("Raise resources.limits.memory, or reduce its memory use.")
        }
        (_, 0) => Cause::new("it exited successfully, but the pod's restartPolicy restarts it")
            .fix("Use a long-running command, or a Job."),
        (_, 126 | 127) => {
            Cause::new(format!("its command is missing from the image or not executable{message}"))
                .fix("Check its command and args.")
        }
        (_, code) => Cause::new(format!("it exited with code {code}{message}")).fix(logs),
    }
}
