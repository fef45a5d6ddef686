//! What the node's self-test needs of the controller.

use std::net::IpAddr;

use tokio::sync::watch;

use crate::gate::EnforcementStatus;
use crate::script::SELF_TEST;

/// Lets the self-test's sandboxes pass, whose addresses would be denied as those of unknown pods.
#[derive(Clone)]
pub struct SelfTestAccess {
    pub(crate) addresses: watch::Sender<Vec<IpAddr>>,
    pub(crate) status: watch::Receiver<EnforcementStatus>,
}

impl SelfTestAccess {
    /// Replaces the open addresses. A pod that gets one of them has its own rules before it starts.
    pub fn set_addresses(&self, addresses: Vec<IpAddr>) {
        self.addresses.send_replace(addresses);
    }

    /// Whether the kernel's rules let all of those addresses pass.
    pub fn is_open(&self) -> bool {
        let Some(owners) = &self.status.borrow().owners else { return true };
        self.addresses
            .borrow()
            .iter()
            .all(|address| owners.get(address).is_some_and(|owner| owner == SELF_TEST))
    }

    /// Why the rules could not be written the last time, if so.
    pub fn last_error(&self) -> Option<String> {
        self.status.borrow().error.clone()
    }
}
