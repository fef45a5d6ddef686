//! Explains a pod that mounts the socket of a container runtime which its node does not have there.

use k8s_openapi::api::core::v1::{Event, Pod};
use pod_rules::status;

use crate::explanation::Cause;
use crate::snapshot::{ClusterSnapshot, event_text};

const FIX: &str = "Set the hostPath, or the chart's value for it, to the socket of the node's runtime. A program that needs \
    containerd itself, such as Spegel, also needs a node with --container-runtime containerd. Do not create the path.";

/// Adds the kubelet's warning to the causes of a pod's containers.
pub fn explain(snapshot: &ClusterSnapshot, pod: &Pod, causes: &mut Vec<Cause>) {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let Some(event) = snapshot.latest_warning(uid, |reason| reason == "RuntimeSocketMissing") else { return };
    let cause = Cause::new(text!("it mounts a runtime's socket: {}", event_text(event))).fix(FIX);

    if status::phase(pod) == "Pending" && is_held_up_by(snapshot, pod, event) {
        // The general advice for a missing hostPath would mislead.
        *causes = vec![cause];
    } else if causes.iter().any(Cause::is_problem) {
        causes.push(cause.guess());
    } else if status::is_ready(pod) {
        // Some agents mount the sockets of all runtimes, and use the one that is there.
        causes.push(cause.note());
    }
}

/// Whether the hostPath that cannot be mounted is the one that the warning is about.
fn is_held_up_by(snapshot: &ClusterSnapshot, pod: &Pod, warning: &Event) -> bool {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let Some(failure) = snapshot.latest_warning(uid, |reason| reason == "FailedMount") else { return false };
    let [warning, failure] = [warning, failure].map(|event| event.message.as_deref().unwrap_or_default());

    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| volume.host_path.as_ref()).any(|source| {
        let path = source.path.trim_end_matches('/');
        warning.contains(path) && failure.split(' ').any(|word| word.trim_end_matches('/') == path)
    })
}
