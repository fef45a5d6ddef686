//! A Node's `status.volumesAttached`, which upstream's kubelet waits for before it mounts a volume.
//!
//! A volume leaves the list before its VolumeAttachment is deleted, so no kubelet starts to mount what is being detached.

use std::collections::BTreeSet;

use api_client::controller::Next;
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Patch, PatchParams};
use pod_rules::attachments;
use pod_rules::status::node_name;
use serde_json::json;
use small_code::CollectBTree;

use super::{Controller, attached_volume_key, csi_source};
use crate::framework::api_errors::is_not_found;

pub(super) fn volumes_attached(node: &Node) -> &[AttachedVolume] {
    node.status.as_ref().and_then(|status| status.volumes_attached.as_deref()).unwrap_or_default()
}

pub(super) fn is_listed(node: &Node, volume: &str) -> bool {
    volumes_attached(node).iter().any(|entry| entry.name == volume)
}

pub(super) fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.status.as_ref().is_some_and(|status| status.attached)
}

/// Whether the attacher has attached it, and has not been asked to detach it.
pub(super) fn is_usable(attachment: &VolumeAttachment) -> bool {
    attachment.metadata.deletion_timestamp.is_none() && is_attached(attachment)
}

/// The list with exactly these CSI volumes, unless it has them already. Entries of other plugins are kept.
fn with_csi_volumes(listed: &[AttachedVolume], volumes: BTreeSet<String>) -> Option<Vec<AttachedVolume>> {
    let (csi, mut kept): (Vec<_>, Vec<_>) =
        listed.iter().cloned().partition(|entry| entry.name.starts_with("kubernetes.io/csi/"));
    if csi.into_iter().map(|entry| entry.name).collect_btree::<BTreeSet<_>>() == volumes {
        return None;
    }

    kept.extend(volumes.into_iter().map(|name| AttachedVolume { name, device_path: String::new() }));
    Some(kept)
}

impl Controller {
    pub(super) async fn reconcile_node(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(node) = self.nodes.get(key) else { return Ok(Next::Done) };
        let Some(list) = with_csi_volumes(volumes_attached(&node), self.attached_to(&node, &key.name)) else {
            return Ok(Next::Done);
        };

        // No precondition: only this controller writes the list, and each change of it is reconciled again.
        let patch = Patch::Merge(json!({"status": {"volumesAttached": (!list.is_empty()).then_some(list)}}));
        let api: Api<Node> = Api::all(self.client.clone());
        match api.patch_status(&key.name, &PatchParams::default(), &patch).await {
            Err(error) if !is_not_found(&error) => Err(error),
            Ok(_) | Err(_) => Ok(Next::Done),
        }
    }

    /// The attached volumes that a node's pods need, or that it has still mounted.
    fn attached_to(&self, node: &Node, name: &str) -> BTreeSet<String> {
        let mut attached = BTreeSet::new();
        for attachment in self.attachments_by_node.get(name).iter().filter(|attachment| is_usable(attachment))
        {
            let Some(volume) = self.volumes.get(&attached_volume_key(attachment)) else { continue };
            let Some((driver, handle)) = csi_source(&volume) else { continue };
            if driver != attachment.spec.attacher {
                continue;
            }

            let unique_name = attachments::unique_volume_name(driver, handle);
            let is_needed = self.requires_attachment(driver)
                && self.pods_using(&unique_name).iter().any(|pod| node_name(pod) == name);
            if is_needed || self.is_mounted(node, attachment, &unique_name) {
                attached.insert(unique_name);
            }
        }
        attached
    }
}
