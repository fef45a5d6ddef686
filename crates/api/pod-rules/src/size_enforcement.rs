//! How the local-path provisioner learns whether a node can enforce the sizes of volumes in a directory.
//!
//! A node cannot read StorageClasses, so the provisioner names the directory in a Node annotation, and the kubelet adds its result.
//! The annotation is removed when no PVC waits for it. It only serves to refuse a PVC early: the kubelet verifies each volume again.

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::volumes::annotation;

/// The prefix of the Node annotations with a [`DirectoryCheck`].
const PREFIX: &str = "size-check.local-path.skiff.dev/";
const VERSION: u32 = 1;
/// The most checks per node: annotations have a size limit.
pub const MAX_CHECKS: usize = 16;
/// The longest reason.
const MAX_REASON_CHARS: usize = 1500;

/// A request to check a directory, and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryCheck {
    version: u32,
    /// Where the directories of volumes would be created.
    pub directory: String,
    /// `None` until the kubelet has checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Enforcement>,
}

/// Whether sizes can be enforced in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Enforcement {
    /// They can.
    Possible,
    /// They cannot, with the reason and the remedy.
    Impossible(String),
}

impl Enforcement {
    /// Cuts a reason that is too long.
    pub fn impossible(reason: &str) -> Self {
        Self::Impossible(reason.chars().take(MAX_REASON_CHARS).collect())
    }
}

impl DirectoryCheck {
    /// A check without a result.
    pub fn request(directory: &str) -> Self {
        Self { version: VERSION, directory: directory.to_owned(), result: None }
    }

    /// The node's check of a directory, unless it is missing or invalid.
    pub fn of(node: &Node, directory: &str) -> Option<Self> {
        Self::under_key(node, &key(directory))
    }

    /// The node's valid checks.
    pub fn all(node: &Node) -> impl Iterator<Item = Self> {
        keys(node).filter_map(|key| Self::under_key(node, key)).take(MAX_CHECKS)
    }

    fn under_key(node: &Node, found_key: &str) -> Option<Self> {
        let check: Self = serde_json::from_str(annotation(&node.metadata, found_key)?).ok()?;
        (check.version == VERSION && key(&check.directory) == found_key).then_some(check)
    }

    /// The annotation's value.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("it has only strings as keys")
    }
}

/// The key of a directory's annotation.
pub fn key(directory: &str) -> String {
    let digest = Sha256::digest(directory);
    format!("{PREFIX}{}", hex::encode(&digest[..8]))
}

/// The keys of a node's checks, valid or not.
pub fn keys(node: &Node) -> impl Iterator<Item = &str> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.map(|(key, _)| key.as_str()).filter(|key| key.starts_with(PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_a_check_under_another_key_is_not() {
        let mut node: Node =
            serde_json::from_str(include_str!("../../../testing/e2e/fixtures/node-state/size-checks.json"))
                .expect("a Node");
        let result = |directory| DirectoryCheck::of(&node, directory).map(|check| check.result);
        assert_eq!(result("/a"), Some(None));
        assert_eq!(result("/b"), Some(Some(Enforcement::Possible)));
        assert_eq!(result("/c"), Some(Some(Enforcement::impossible("why"))));

        node.metadata
            .annotations
            .get_or_insert_default()
            .insert(key("/d"), DirectoryCheck::request("/e").encode());
        assert_eq!((keys(&node).count(), DirectoryCheck::all(&node).count()), (4, 3));
    }
}
