//! The node under test.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_client::Context;
use cri::messages::{ContainerState, ListContainersRequest, StringMap};
use kube_proxy::status::ProxyHealth;
use kube_proxy::test_service::TestService;
use kubelet::config::self_test_link::SelfTestLink;
use network_policy::SelfTestAccess;
use tokio::sync::watch;
use tokio::time::Instant;
use transport::retry::Backoff;

const LABEL: &str = "skiff.dev/self-test";

/// The labels of the test's sandboxes and containers. A pod could have this one too, but never alone.
pub(crate) fn test_labels() -> StringMap {
    [(LABEL.to_owned(), "true".to_owned())].into()
}

/// The settings of a node, and what its components tell the self-test.
pub struct TestedNode {
    /// With the client of the node's network, which reads Services and all Nodes.
    pub context: Context,
    /// Writes this Node's status.
    pub kubelet_client: kube::Client,
    /// The machine's settings.
    pub setup: preflight::Setup,
    /// The node's part of them.
    pub settings: preflight::Node,
    /// `None` with another pod network.
    pub pod_mtu: Option<u32>,
    /// Without this, only what shows without a test is reported.
    pub is_enabled: bool,
    /// The container runtime.
    pub runtime: cri::Client,
    /// The kubelet.
    pub kubelet: SelfTestLink,
    /// kube-proxy.
    pub proxy: ProxyHealth,
    /// The Service that kube-proxy serves for the test.
    pub service: TestService,
    /// The NetworkPolicy controller, if it runs.
    pub policy: Option<SelfTestAccess>,
    /// The addresses that the built-in DNS serves, once that is known.
    pub dns_addresses: watch::Receiver<Option<Vec<IpAddr>>>,
    /// The node's processes and components that keep failing, each with its cause.
    pub failing_processes: watch::Receiver<BTreeMap<&'static str, String>>,
}

impl TestedNode {
    /// Whether any pod has a running container. If the runtime does not tell, there may be one.
    pub(crate) async fn has_running_pods(&self) -> bool {
        let Ok(listed) = self.runtime.list_containers(ListContainersRequest::default()).await else {
            return true;
        };
        listed.containers.iter().any(|container| {
            container.state() == ContainerState::ContainerRunning && !container.labels.contains_key(LABEL)
        })
    }

    /// Paces attempts at something, for at most `limit`.
    pub(crate) fn attempts(&self, limit: Duration) -> Attempts<'_> {
        Attempts {
            context: &self.context,
            deadline: Instant::now() + limit,
            backoff: Backoff::from_millis(20, 500),
        }
    }
}

pub(crate) struct Attempts<'a> {
    context: &'a Context,
    deadline: Instant,
    backoff: Backoff,
}

impl Attempts<'_> {
    /// Waits for the time of the next attempt. Returns false after the limit, and at shutdown.
    pub async fn next(&mut self) -> bool {
        Instant::now() < self.deadline
            && self.context.shutdown.run_until_cancelled(self.backoff.wait()).await.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, the sandbox of a test that an upgrade has interrupted would stay forever.
    #[test]
    fn a_sandbox_of_format_1_is_recognised() {
        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/self-test-sandbox.json");
        let sandbox: serde_json::Value = serde_json::from_str(fixture).expect("JSON");

        assert_eq!(sandbox["labels"], serde_json::json!(test_labels()));
    }
}
