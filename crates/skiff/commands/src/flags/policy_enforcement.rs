//! Wires NetworkPolicy enforcement into the agent, `skiff pod-network` and the kubelet.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use clap::Args;
use futures::future::BoxFuture;
use host::network::FilteredBridges;
use k8s_openapi::api::core::v1::Pod;
use kubelet::config::network_gate::NetworkGate;
use network_policy::{BRIDGE_SYSCTLS, Config, Controller, SelfTestAccess, StartGate};
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;

/// How long a container waits for its pod's rules before its status reports the wait.
const GATE_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a node enforces NetworkPolicy.
#[derive(Args, Clone, Debug)]
pub struct NetworkPolicyFlags {
    /// Do not enforce NetworkPolicy on this node, and remove its existing rules
    #[arg(long)]
    pub disable_network_policy: bool,
}

impl NetworkPolicyFlags {
    /// Starts the controller and returns its ends for the kubelet and the self-test, or removes the rules if enforcement is disabled.
    pub async fn start(
        &self,
        components: &mut JoinSet<Result<()>>,
        context: Context,
        node_name: String,
        marker: Option<PathBuf>,
        filtered_bridges: FilteredBridges,
    ) -> Result<Option<(Arc<dyn NetworkGate>, SelfTestAccess)>> {
        let config = Config {
            node_name,
            bridge: host_setup::cni_config::BRIDGE,
            bridge_sysctls: BRIDGE_SYSCTLS.into(),
            filtered_bridges,
            marker,
        };
        let mut controller =
            Controller::new(context, config).await.context("failed to read NetworkPolicy rules")?;

        if self.disable_network_policy {
            tracing::warn!("--disable-network-policy: NetworkPolicy is not enforced on this node");
            controller.remove_rules().await.context("failed to remove NetworkPolicy rules")?;
            return Ok(None);
        }

        let gate = PolicyGate(controller.gate());
        let access = controller.self_test_access();
        components.spawn_boxed(async move {
            controller.run().await;
            Ok(())
        });
        Ok(Some((Arc::new(gate), access)))
    }
}

/// The gate of `skiff kubelet`, which waits for `skiff pod-network`.
pub fn standalone_gate() -> Arc<dyn NetworkGate> {
    Arc::new(PolicyGate(StartGate::standalone()))
}

#[derive(Debug)]
struct PolicyGate(StartGate);

impl NetworkGate for PolicyGate {
    fn wait<'a>(&'a self, pod: &'a Pod, pod_ips: &'a [String]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(
            async move { self.0.wait(pod, pod_ips, GATE_TIMEOUT).await.map_err(|error| error.to_string()) },
        )
    }
}
