//! Starts the agent's tunnels. The servers come from the EndpointSlices of the Service `kubernetes`; the allowed
//! targets come from the Node's pod CIDRs and its host-network pods, and are enforced by `api_client::tunnel::targets`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::informer::{Informer, Selection};
use api_client::selector;
use api_client::tunnel::targets::Targets;
use api_client::tunnel::{self, Config, RequestHandler};
use api_client::{Api, Context};
use api_machinery::range::Range;
use k8s_openapi::api::core::v1::{Node, Pod};
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::watch;

use crate::agent::{EgressSelectorMode, JoinedNode};
use crate::failover::on_each_change;

/// Keeps tunnels open to all servers, in tasks of the context. Fails if the Service CIDR is invalid.
pub fn start(
    context: &Context,
    joined: &JoinedNode,
    mode: EgressSelectorMode,
    node: &str,
    kubelet: SocketAddr,
    service_cidr: &str,
    handler: Option<RequestHandler>,
) -> Result<()> {
    if mode == EgressSelectorMode::Disabled {
        return Ok(());
    }

    let services = match mode {
        EgressSelectorMode::Cluster => Some(service_cidr.parse::<Range>().context("--service-cidr")?),
        _ => None,
    };
    let targets = Arc::new(Targets::new(vec![kubelet], services));

    let servers = watch::Sender::new(BTreeSet::from([joined.server.clone()]));
    let config = Config {
        node: node.to_owned(),
        authority: joined.authority.as_bytes().into(),
        identity: joined.identity.clone(),
        targets: targets.clone(),
        handler,
    };
    context.tasks.spawn_boxed(tunnel::maintain_tunnels(context.clone(), config, servers.subscribe()));

    let following = follow_servers(joined.server.clone(), joined.servers.clone(), servers);
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(following));

    if mode >= EgressSelectorMode::Pod {
        context.tasks.spawn_boxed(follow_pod_cidrs(context.clone(), node.to_owned(), targets.clone()));
        let following = follow_host_network(context.clone(), node.to_owned(), kubelet.ip(), targets);
        context.tasks.spawn_boxed(following);
    }
    Ok(())
}

/// Publishes the server that the node joined, and the running ones.
async fn follow_servers(
    first: String,
    mut running: watch::Receiver<Vec<SocketAddr>>,
    servers: watch::Sender<BTreeSet<String>>,
) {
    loop {
        let mut found: BTreeSet<String> = running.borrow_and_update().iter().map(url).collect_btree();
        found.insert(first.clone());
        servers.send_replace(found);

        if running.changed().await.is_err() {
            return;
        }
    }
}

fn url(server: &SocketAddr) -> String {
    format!("https://{server}")
}

/// Allows the Node's pod CIDRs as targets.
async fn follow_pod_cidrs(context: Context, node: String, targets: Arc<Targets>) {
    let nodes: Informer<Node> = Informer::start(
        &context.tasks,
        context.shutdown.clone(),
        Api::all(context.client.clone()),
        Selection::from(selector::named(&node)),
    );
    on_each_change(&context, &nodes, || {
        targets.set_pods(nodes.list().iter().flat_map(|node| pod_ranges(node)).collect());
    })
    .await;
}

/// Allows the node's address as a target while it has a host-network pod.
async fn follow_host_network(context: Context, node: String, address: IpAddr, targets: Arc<Targets>) {
    let pods: Informer<Pod> = Informer::start(
        &context.tasks,
        context.shutdown.clone(),
        Api::all(context.client.clone()),
        Selection::from(selector::on_node(&node)),
    );
    on_each_change(&context, &pods, || {
        let is_needed = pods.list().iter().any(|pod| uses_host_network(pod));
        targets.set_host_network(is_needed.then_some(address));
    })
    .await;
}

fn pod_ranges(node: &Node) -> Vec<Range> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let texts = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr);
    texts.filter_map(|range| range.parse().ok()).collect()
}

fn uses_host_network(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
        && !matches!(phase, Some("Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::discovery::v1::EndpointSlice;

    use super::*;

    fn addresses(slice: &EndpointSlice) -> Vec<String> {
        crate::failover::endpoints(slice).iter().map(url).collect()
    }

    #[test]
    fn servers_are_literal_addresses_with_the_slices_port() {
        let slice =
            |value: serde_json::Value| -> EndpointSlice { serde_json::from_value(value).expect("a slice") };
        let endpoints =
            serde_json::json!([{"addresses": ["192.0.2.1"]}, {"addresses": ["2001:db8::1", "name"]}]);
        let full = slice(serde_json::json!({
            "addressType": "IPv4", "endpoints": endpoints, "ports": [{"name": "https", "port": 6443}],
        }));
        assert_eq!(addresses(&full), ["https://192.0.2.1:6443", "https://[2001:db8::1]:6443"]);
        let none = slice(serde_json::json!({"addressType": "IPv4", "endpoints": endpoints}));
        assert!(addresses(&none).is_empty(), "it is not guessed");
    }

    #[test]
    fn a_nodes_ranges_are_those_that_it_was_given() {
        let node = |value: serde_json::Value| -> Node { serde_json::from_value(value).expect("a node") };
        let ranges = pod_ranges(&node(serde_json::json!({"spec": {"podCIDRs": ["10.42.1.0/24", "x"]}})));
        assert_eq!(ranges, ["10.42.1.0/24".parse().expect("a range")]);
        assert!(pod_ranges(&node(serde_json::json!({}))).is_empty());
    }

    #[test]
    fn host_network_pods_count_without_declared_ports_until_they_terminate() {
        let pod = |host: bool, phase: &str| -> Pod {
            let spec = serde_json::json!({"hostNetwork": host, "containers": [{"name": "a"}]});
            serde_json::from_value(serde_json::json!({"spec": spec, "status": {"phase": phase}}))
                .expect("a pod")
        };
        assert!(uses_host_network(&pod(true, "Running")));
        assert!(!uses_host_network(&pod(false, "Running")));
        assert!(!uses_host_network(&pod(true, "Failed")));
    }
}
