//! The volumes that deleted Nodes last reported in use. Deleting a Node does not stop its machine, which may still write to
//! them, so they are detached only as from any unhealthy node. As upstream, a restart forgets them.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeStatus};
use parking_lot::Mutex;
use pod_rules::attachments;

#[derive(Default)]
pub(super) struct DeletedNodes(Mutex<BTreeMap<String, Arc<Node>>>);

impl DeletedNodes {
    /// Keeps a node's taints and its volumes in use. Without its conditions it counts as not ready.
    pub(super) fn remember(&self, name: &str, node: &Node) {
        let volumes_in_use = Some(attachments::in_use(node).to_vec());
        let status = Some(NodeStatus { volumes_in_use, ..NodeStatus::default() });
        let remains = Node { spec: node.spec.clone(), status, ..Node::default() };
        self.0.lock().insert(name.to_owned(), Arc::new(remains));
    }

    pub(super) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<Node>> {
        self.0.lock().get(name).cloned()
    }
}
