//! The `kubernetes.io/ingress-bandwidth` and `egress-bandwidth` annotations: a token bucket on each end of the pod's veth pair.
//!
//! Skiff's own network does not use the CNI bandwidth plugin. containerd gives that a burst of 512 MiB, so a limit would take
//! minutes to apply, and every pod would pay for running it.

use anyhow::{Context as _, anyhow, bail, ensure};
use api_client::events::EventType;
use api_machinery::quantity::Quantity;
use host::process::{Command, LinuxRunner, Runner};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use super::RuntimeManager;
use crate::config::RuntimeKind;
use crate::rules::pod::is_host_network;

const INGRESS: &str = "kubernetes.io/ingress-bandwidth";
const EGRESS: &str = "kubernetes.io/egress-bandwidth";
const POD_INTERFACE: &str = "eth0";

struct VethPair {
    host_interface: String,
    /// The path of the network namespace that has the pod's end.
    namespace: String,
}

impl RuntimeManager {
    /// Limits the bandwidth of a sandbox, or tells the user why not. Idempotent: it runs before every container start.
    pub(super) async fn limit_bandwidth(&self, pod: &Pod, sandbox: &str) {
        if let Err(reason) = self.try_limit_bandwidth(pod, sandbox).await {
            let note = format!("The kubelet cannot apply the bandwidth annotations: {reason}");
            self.events.pod_event(pod, EventType::Warning, "BandwidthNotLimited", note);
        }
    }

    async fn try_limit_bandwidth(&self, pod: &Pod, sandbox: &str) -> anyhow::Result<()> {
        let ingress = annotated_rate(pod, INGRESS)?;
        let egress = annotated_rate(pod, EGRESS)?;
        if ingress.is_none() && egress.is_none() {
            return Ok(());
        }
        if is_host_network(pod) {
            bail!("the pod uses the host's network");
        }

        if self.managed_runtime.is_none() {
            // The runtime passes the annotations to the administrator's CNI plugins.
            let info = self.runtime.status(true).await?.info;
            let has_plugin = info.get("cniconfig").is_some_and(|config| config.contains("\"bandwidth\""));
            ensure!(has_plugin, "the runtime reports no CNI bandwidth plugin");
            return Ok(());
        }

        let info = self.runtime.sandbox_info(sandbox).await?;
        let info = info.get("info").context("the runtime reports no details of the sandbox")?;
        let VethPair { host_interface, namespace } = match self.managed_runtime {
            Some(RuntimeKind::Builtin) => veth_pair_of_namespace(info).await?,
            _ => veth_pair_of_cni_result(info).context("the pod has no veth pair")?,
        };

        if let Some(rate) = ingress {
            install_token_bucket(Command::new("tc"), &host_interface, rate).await?;
        }
        if let Some(rate) = egress {
            let tc_in_pod = Command::new("nsenter").args([format!("--net={namespace}").as_str(), "tc"]);
            install_token_bucket(tc_in_pod, POD_INTERFACE, rate).await?;
        }
        Ok(())
    }
}

/// Bits per second.
fn annotated_rate(pod: &Pod, key: &str) -> anyhow::Result<Option<i64>> {
    let Some(text) = pod.metadata.annotations.as_ref().and_then(|all| all.get(key)) else { return Ok(None) };
    match Quantity::parse(text).map(Quantity::units) {
        Ok(rate @ 1000..=1_000_000_000_000_000) => Ok(Some(rate)),
        _ => Err(anyhow!("{key} must be a quantity between 1k and 1P")),
    }
}

/// Reads containerd's details of a sandbox.
fn veth_pair_of_cni_result(info: &str) -> Option<VethPair> {
    let info: Value = serde_json::from_str(info).ok()?;
    let interfaces = info.pointer("/cniResult/Interfaces")?.as_object()?;
    let host_interface = interfaces.keys().find(|name| name.starts_with("veth"))?.clone();
    let namespace = interfaces.get(POD_INTERFACE)?["Sandbox"].as_str()?.to_owned();
    Some(VethPair { host_interface, namespace })
}

/// Finds the pair through the sandbox's network namespace. `ip` comes in one package with `tc`.
async fn veth_pair_of_namespace(info: &str) -> anyhow::Result<VethPair> {
    let namespace = host_setup::cni_config::namespace_of_sandbox(&serde_json::from_str(info)?)?;

    let arguments = [&format!("--net={namespace}"), "ip", "-json", "link", "show", POD_INTERFACE];
    let pod_links: Value = serde_json::from_slice(&host::process::run("nsenter", &arguments).await?.stdout)?;
    let host_links = host::process::run("ip", &["-json", "link", "show", "type", "veth"]).await?;
    let host_links: Vec<Value> = serde_json::from_slice(&host_links.stdout)?;

    let peer = host_links.iter().find(|link| link["ifindex"] == pod_links[0]["link_index"]);
    let name = peer.and_then(|link| link["ifname"].as_str()).context("the pod has no veth pair")?;
    Ok(VethPair { host_interface: name.to_owned(), namespace })
}

async fn install_token_bucket(tc: Command, interface: &str, rate: i64) -> anyhow::Result<()> {
    // 100 ms of traffic. The bucket must hold a jumbo frame, and the queue two segmentation offload batches.
    let burst = (rate / 80).clamp(16 << 10, 1 << 30);
    let bucket = format!("root tbf rate {rate}bit burst {burst} limit {}", burst.max(128 << 10));
    let command = tc.args(["qdisc", "replace", "dev", interface]).args(bucket.split(' '));
    LinuxRunner.run(&command).await?;
    Ok(())
}
