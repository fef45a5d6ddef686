//! Lets a node's request for its own Lease pass the queues of its priority level.
//!
//! Upstream's suggested FlowSchema gives that level the requests for Nodes too. When thousands of nodes reconnect, these fill its
//! queues, and the renewals that keep the nodes Ready would be rejected with them. Only one request of each node passes at a time.

use std::collections::HashSet;
use std::sync::Arc;

use offload::Mutex;

use crate::auth::authz::node::{NODE_LEASE_NAMESPACE, node_name_of};
use crate::types::{RequestInfo, UserInfo};

/// The nodes of which a request has passed the queues and is still executing.
#[derive(Clone, Default)]
pub struct Renewals(Arc<Mutex<HashSet<String>>>);

/// One such request. Dropping it lets the node's next one pass.
pub struct Renewal {
    all: Renewals,
    node: String,
}

/// Whether the request reads or renews one Lease.
pub fn is_for_lease(info: &RequestInfo) -> bool {
    info.api_group == "coordination.k8s.io"
        && info.resource == "leases"
        && matches!(&*info.verb, "get" | "update" | "patch")
}

/// The name of the node, if the request is one of a node for its own Lease.
pub fn renewing_node<'a>(user: &'a UserInfo, info: &RequestInfo) -> Option<&'a str> {
    if !is_for_lease(info) || info.namespace != NODE_LEASE_NAMESPACE {
        return None;
    }
    node_name_of(user).filter(|node| info.name == *node)
}

impl Renewals {
    /// `None` if the node has such a request already.
    pub fn begin(&self, node: &str) -> Option<Renewal> {
        let is_first = self.0.lock().insert(node.to_owned());
        is_first.then(|| Renewal { all: self.clone(), node: node.to_owned() })
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_passes_with_one_request_at_a_time() {
        let renewals = Renewals::default();
        let first = renewals.begin("a").unwrap();
        assert!(renewals.begin("a").is_none());
        assert!(renewals.begin("b").is_some());

        drop(first);
        assert!(renewals.begin("a").is_some());
    }
}
