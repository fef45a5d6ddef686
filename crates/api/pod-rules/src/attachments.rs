//! The names of VolumeAttachments and attached volumes, and which attachments should exist. The attach-detach
//! controller, the attacher and the kubelet must agree on these.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sha2::{Digest, Sha256};

/// The name of a CSI volume in a node's status.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The name of a volume's attachment to a node. It must equal upstream's `getAttachmentName`, by which kubelets look it up.
pub fn name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", digest(&[handle, driver, node]))
}

/// The SHA-256 of the concatenated strings, in hexadecimal.
pub fn digest(words: &[&str]) -> String {
    hex::encode(Sha256::digest(words.concat()))
}

/// The node's `status.volumesInUse`.
pub fn in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default()
}

/// The VolumeAttachments to create and delete for one volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AttachmentChanges {
    /// Node names.
    pub create: Vec<String>,
    /// VolumeAttachment names.
    pub delete: Vec<String>,
}

/// An attachment is deleted when no pod needs it and the node has unmounted the volume. Unless the volume allows
/// multi-attach, the next node gets it only after the last attachment is deleted.
pub fn plan_changes(
    nodes: &BTreeSet<String>,
    existing: &[Arc<VolumeAttachment>],
    mounted: &BTreeSet<String>,
    multi_attach: bool,
) -> AttachmentChanges {
    let mut delete = Vec::new();
    for attachment in existing {
        let node = &attachment.spec.node_name;
        let is_needed = nodes.contains(node) || mounted.contains(node);
        if !is_needed
            && attachment.metadata.deletion_timestamp.is_none()
            && let Some(name) = &attachment.metadata.name
        {
            delete.push(name.clone());
        }
    }

    let missing =
        nodes.iter().filter(|node| !existing.iter().any(|attachment| attachment.spec.node_name == **node));
    let max_new = if multi_attach { nodes.len() } else { usize::from(existing.is_empty()) };
    AttachmentChanges { create: missing.take(max_new).cloned().collect(), delete }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn one_node_at_a_time_unless_multi_attach_is_allowed() {
        let there = |node: &str| -> Arc<VolumeAttachment> {
            let value = json!({"metadata": {"name": node}, "spec": {"attacher": "d", "nodeName": node, "source": {}}});
            Arc::new(serde_json::from_value(value).expect("an attachment"))
        };
        let set =
            |names: &[&str]| -> BTreeSet<String> { names.iter().map(|name| (*name).to_owned()).collect() };
        let plan = |nodes: &[&str], attached: &[&str], mounted: &[&str], by_many: bool| {
            let attached: Vec<_> = attached.iter().map(|node| there(node)).collect();
            let AttachmentChanges { create, delete } =
                plan_changes(&set(nodes), &attached, &set(mounted), by_many);
            (create.join(" "), delete.join(" "))
        };
        let is = |create: &str, delete: &str| (create.to_owned(), delete.to_owned());
        assert_eq!(plan(&["a"], &[], &[], false), is("a", ""));
        assert_eq!(plan(&["a"], &["a"], &[], false), is("", ""));
        assert_eq!(plan(&["b"], &["a"], &[], false), is("", "a"), "not before it is detached there");
        assert_eq!(plan(&["b"], &["a"], &["a"], false), is("", ""), "it is still mounted");
        assert_eq!(plan(&[], &["a", "b"], &[], false), is("", "a b"));
        assert_eq!(plan(&["a", "b", "c"], &["a", "d"], &[], true), is("b c", "d"));
    }
}
