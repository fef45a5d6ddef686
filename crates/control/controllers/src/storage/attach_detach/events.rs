//! Events on the pods that wait for a volume to be attached, with upstream's messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_client::events::{EventType, reference};
use api_client::informer::Change;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use pod_rules::partial::PartialPod;
use pod_rules::status::node_name;

use super::node_status::is_attached;
use super::{Controller, attached_volume_key};

/// What the attacher has just reported.
enum AttachOutcome<'a> {
    Succeeded,
    Failed(&'a str),
}

/// `None` if the status has nothing new.
fn new_outcome<'a>(old: &VolumeAttachment, new: &'a VolumeAttachment) -> Option<AttachOutcome<'a>> {
    if is_attached(new) {
        return if is_attached(old) { None } else { Some(AttachOutcome::Succeeded) };
    }

    let error = attach_error(new)?;
    if attach_error(old) == Some(error) { None } else { Some(AttachOutcome::Failed(error)) }
}

fn attach_error(attachment: &VolumeAttachment) -> Option<&str> {
    attachment.status.as_ref()?.attach_error.as_ref()?.message.as_deref()
}

/// Who has the volume that a pod waits for. The names of pods in other namespaces are not revealed.
fn describe_users(waiting: &PartialPod, users: &[&PartialPod]) -> String {
    let (neighbours, others): (Vec<&PartialPod>, Vec<&PartialPod>) =
        users.iter().copied().partition(|user| user.metadata.namespace == waiting.metadata.namespace);
    let names: Vec<&str> =
        neighbours.iter().filter_map(|pod| pod.metadata.name.as_deref()).take(10).collect();
    let names = names.join(", ");

    match (names.as_str(), others.len()) {
        ("", 0) => {
            "Volume is already exclusively attached to one node and can't be attached to another".to_owned()
        }
        ("", count) => format!("Volume is already used by {count} pod(s) in different namespaces"),
        (_, 0) => format!("Volume is already used by pod(s) {names}"),
        (_, count) => {
            format!("Volume is already used by pod(s) {names} and {count} pod(s) in different namespaces")
        }
    }
}

impl Controller {
    pub(super) fn report_outcome(&self, change: &Change<'_, VolumeAttachment>) {
        let Some((old, new)) = change.old.zip(change.new) else { return };
        let Some(outcome) = new_outcome(old, new) else { return };
        let key = attached_volume_key(new);
        let Some(volume) = self.volumes.get(&key) else { return };

        let (kind, reason, note) = match outcome {
            AttachOutcome::Succeeded => {
                let note = format!("AttachVolume.Attach succeeded for volume {:?} ", key.name);
                (EventType::Normal, "SuccessfulAttachVolume", note)
            }
            AttachOutcome::Failed(error) => {
                let note = format!("AttachVolume.Attach failed for volume {:?} : {error}", key.name);
                (EventType::Warning, "FailedAttachVolume", note)
            }
        };

        let users = self.users_of_volume(&volume);
        for pod in users.iter().filter(|pod| node_name(pod) == new.spec.node_name) {
            self.events.event(&reference(&**pod), kind, reason, note.clone());
        }
    }

    /// Tells the pods on other nodes that a single-node volume is already attached to one of `holders`.
    pub(super) fn report_multi_attach(
        &self,
        volume: &ObjectKey,
        pods: &[Arc<PartialPod>],
        holders: &BTreeSet<&str>,
    ) {
        let (using, waiting): (Vec<&PartialPod>, Vec<&PartialPod>) =
            pods.iter().map(|pod| &**pod).partition(|pod| holders.contains(node_name(*pod)));

        for pod in waiting {
            let detail = describe_users(pod, &using);
            let note = format!("Multi-Attach error for volume {:?} {detail}", volume.name);
            self.events.event(&reference(pod), EventType::Warning, "FailedAttachVolume", note);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pods_of_other_namespaces_are_only_counted() {
        let pod = |namespace: &str, name: &str| -> PartialPod {
            from_value(json!({"metadata": {"namespace": namespace, "name": name}})).expect("a pod")
        };
        let waiting = pod("a", "waiting");
        let near = pod("a", "near");
        let far = pod("b", "far");
        for (users, expected) in [
            (vec![&near], "pod(s) near"),
            (vec![&far], "1 pod(s) in different namespaces"),
            (vec![&near, &far], "pod(s) near and 1 pod(s) in different namespaces"),
        ] {
            assert_eq!(describe_users(&waiting, &users), format!("Volume is already used by {expected}"));
        }
    }
}
