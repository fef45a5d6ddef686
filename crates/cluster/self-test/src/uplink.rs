//! Whether a pod's packets leave the machine. It pings what the machine itself reaches on its own networks, and nothing beyond.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use offload::fs::File;
use pod_rules::node_problems::POD_NETWORK_PROBLEM;

use crate::node::TestedNode;
use crate::peers;
use crate::probes::{Network, Probe};
use crate::report::{Check, Outcome};

const PACKET_BYTES: usize = 100;
/// Many routers do not answer pings, and every test would wait for them.
const HOST_LIMIT: Duration = Duration::from_millis(500);
const MAX_TARGETS: usize = 3;

/// `None` if nothing answers the machine either.
pub async fn check(node: &TestedNode, sender: &Network, limit: Duration) -> Result<Option<Check>> {
    // Only IPv4 is always masqueraded, and that by kube-proxy. Without it, no response may find its way back.
    if !node.settings.kube_proxy || !node.settings.pod_cidrs.iter().any(|cidr| cidr.is_v4()) {
        return Ok(None);
    }

    let mut targets: Vec<IpAddr> = preflight::default_gateways()?.into_iter().map(IpAddr::V4).collect();
    targets.extend(peers::node_addresses(node).await?);
    targets.retain(|target| target.is_ipv4() && !node.settings.addresses.contains(target));
    targets.truncate(MAX_TARGETS);

    let host = Arc::new(File::open("/proc/self/ns/net")?);
    let targets = responding(node, &host, &targets, HOST_LIMIT).await;
    if targets.is_empty() {
        return Ok(None);
    }
    if let Some(reached) = responding(node, sender, &targets, limit).await.first() {
        let message = format!("a pod reaches {reached}, outside of the machine");
        return Ok(Some(Check::new(POD_NETWORK_PROBLEM, Outcome::Passed, &message)));
    }

    // The link may have gone down in the meantime.
    let Some(&target) = responding(node, &host, &targets, HOST_LIMIT).await.first() else { return Ok(None) };
    let message = format!("a pod does not reach {target}, outside of the machine, although the machine does");
    let remedy = format!(
        "Look for a rule that drops packets which are forwarded from skiff-pods (nft list ruleset), and for a routing rule \
         of a VPN (ip rule). If pods are meant to be kept in, let only their pings to {target} pass."
    );
    let causes = preflight::firewall_problems(&node.setup, false).await;
    Ok(Some(Check::failed(POD_NETWORK_PROBLEM, &message, &causes, &remedy)))
}

async fn responding(node: &TestedNode, from: &Network, targets: &[IpAddr], limit: Duration) -> Vec<IpAddr> {
    let pings: Vec<_> =
        targets.iter().map(|&target| Probe::Ping { target, packet_bytes: PACKET_BYTES }).collect();
    let outcomes = join_all(pings.iter().map(|ping| ping.send(node, from, limit))).await;
    targets.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok()).map(|(target, _)| *target).collect()
}
