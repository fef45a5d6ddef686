//! Deletes the VolumeAttachments of a PersistentVolume that was deleted before it was detached.

use std::collections::BTreeSet;

use api_client::ObjectKey;
use api_client::controller::Next;
use api_client::informer::UNREADABLE_RECHECK;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use pod_rules::attachments;

use super::node_status::volumes_attached;
use super::{Controller, ORPHAN_RECHECK};

/// Whether it has a name that this controller gives: a prefix and a SHA-256 digest. Others belong to their creators.
fn is_generated(attachment: &VolumeAttachment) -> bool {
    let digest = attachment.metadata.name.as_deref().and_then(|name| name.strip_prefix("csi-"));
    digest.is_some_and(|digest| digest.len() == 64)
}

/// Whether an attachment is that of a volume in a Node's status. Without the PV, only its name shows the handle.
fn is_attachment_of(attachment: &VolumeAttachment, volume: &str) -> bool {
    let driver = &attachment.spec.attacher;
    let node = &attachment.spec.node_name;
    let handle = volume.strip_prefix(attachments::unique_volume_name(driver, "").as_str());
    handle.is_some_and(|handle| attachment.metadata.name == Some(attachments::name(driver, handle, node)))
}

impl Controller {
    /// `key` is that of a PersistentVolume that is not in the cache.
    pub(super) async fn detach_orphans(&self, key: &ObjectKey) -> kube::Result<Next> {
        let mut orphans = self.attachments_by_volume.get(&key.name);
        orphans.retain(|orphan| is_generated(orphan) && orphan.metadata.deletion_timestamp.is_none());
        // The empty key has the attachments of inline volumes.
        if orphans.is_empty() || key.name.is_empty() {
            return Ok(Next::Done);
        }
        if self.volumes.is_unreadable(key) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let mut next = Next::Done;
        for attachment in &orphans {
            self.update_force_detach_timer(attachment, &BTreeSet::new());
            let name = attachment.spec.node_name.as_str();
            let node = self.read_node(name).await?;
            if node.is_some_and(|node| self.is_in_use_on(&node, attachment)) {
                self.node_queue.add(ObjectKey::new("", name));
                next = Next::After(ORPHAN_RECHECK);
            } else {
                self.delete_attachment(attachment).await?;
            }
        }
        Ok(next)
    }

    /// Whether a node has mounted an attachment's volume, or still lists it as attached.
    fn is_in_use_on(&self, node: &Node, attachment: &VolumeAttachment) -> bool {
        let in_use = attachments::in_use(node);
        in_use
            .iter()
            .any(|volume| is_attachment_of(attachment, volume) && self.is_mounted(node, attachment, volume))
            || volumes_attached(node).iter().any(|entry| is_attachment_of(attachment, &entry.name))
    }
}
