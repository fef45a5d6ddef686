//! Sends packets from a sandbox to a second one, directly and through a Service, to DNS and to the API server's Service.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::Api;
use api_machinery::value_ext::ValueExt;
use cri::messages::{NamespaceMode, PodSandboxStatusRequest, StatusRequest};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_proxy::test_service::{TestRoute, TestService};
use kubelet::config::self_test_link::PodSettings;
use offload::fs::File;
use pod_rules::node_problems::{POD_NETWORK_PROBLEM, PODS_CANNOT_START};
use serde_json::Value;

use crate::node::TestedNode;
use crate::probes::{Network, Probe};
use crate::report::{Check, Obstacle, Outcome};
use crate::{peers, sandboxes, shortages, uplink};

/// How long the node's components may take to get ready for the test.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Why the API server's Service cannot be tried, which is no fault of the node's.
#[derive(Debug, thiserror::Error)]
enum ApiServiceError {
    #[error("the Service kubernetes is missing")]
    Missing,
    #[error("the API server has published no address")]
    NoEndpoint,
}

/// The network of a sandbox.
pub struct TestPod {
    pub network: Network,
    addresses: Vec<IpAddr>,
}

struct Target {
    name: String,
    probe: Probe,
}

fn skipped(reason: &str) -> Check {
    Check::new(POD_NETWORK_PROBLEM, Outcome::Skipped, reason)
}

/// `limit` is how long a target may be silent.
pub async fn check(node: &TestedNode, pods: &PodSettings, limit: Duration) -> Vec<Check> {
    // Other plugins look each sandbox up as a Pod, and have policies of their own.
    if !pods.has_only_own_network() {
        return vec![skipped("the pod network, which has CNI plugins other than Skiff's")];
    }

    match try_network(node, pods, limit).await {
        Ok(checks) => checks,
        Err(error) => {
            let obstacle = find_obstacle(node, &error).await;
            vec![Check::postponed(POD_NETWORK_PROBLEM, obstacle, &format!("the pod network: {error:#}"))]
        }
    }
}

/// Without the API server, the components that the test waits for cannot get ready either.
async fn find_obstacle(node: &TestedNode, error: &anyhow::Error) -> Obstacle {
    let api = Api::<Node>::all(node.context.client.clone());
    let request = node.context.shutdown.run_until_cancelled(api.get(&node.settings.name));
    if error.is::<kube::Error>() || error.is::<ApiServiceError>() || !matches!(request.await, Some(Ok(_))) {
        Obstacle::ApiServer
    } else {
        Obstacle::Node
    }
}

async fn try_network(node: &TestedNode, pods: &PodSettings, limit: Duration) -> Result<Vec<Check>> {
    let mut attempts = node.attempts(START_TIMEOUT);
    let mut targets = loop {
        match cluster_targets(node).await {
            Err(_) if attempts.next().await => {}
            targets => break targets?,
        }
    };

    let mut started = Vec::new();
    for _ in 0..2 {
        match sandboxes::start(node, pods, NamespaceMode::Pod).await {
            Ok(sandbox) => started.extend(open_network(node, sandbox.id).await?),
            Err(_) if shortages::is_cidr_full(node, pods).await? => {
                return Ok(vec![skipped("the pod network, since pods have all addresses of the pod CIDR")]);
            }
            Err(error) => {
                let subject = "a pod with an address";
                return Ok(vec![
                    sandboxes::not_started(node, pods, PODS_CANNOT_START, subject, &error).await,
                ]);
            }
        }
    }
    let [sender, receiver] = &started[..] else {
        return Ok(vec![skipped("the pod network, since the OCI runtime has a network stack of its own")]);
    };
    open_policy_rules(node, [&sender.addresses[..], &receiver.addresses].concat()).await?;

    for &address in &receiver.addresses {
        let name = if address.is_ipv4() { "a second pod" } else { "a second pod over IPv6" };
        targets.push(Target {
            name: name.to_owned(),
            probe: Probe::Deliver { network: receiver.network.clone(), address },
        });
    }
    let _listeners = add_service(node, receiver, &mut targets).await?;

    let (local, remote, outside) = tokio::join!(
        probe_targets(node, sender, &targets, limit),
        peers::check(node, &sender.network, limit),
        uplink::check(node, &sender.network, limit)
    );

    let mut checks = remote?;
    checks.insert(0, local);
    checks.extend(outside?);

    // A component that became unready during the test explains a failure, which is then postponed.
    if checks.iter().any(|check| check.outcome == Outcome::Failed) {
        cluster_targets(node).await?;
        ensure!(!node.proxy.is_syncing(), "the rules for Services are not up to date");
        ensure!(
            node.policy.as_ref().is_none_or(|policy| policy.is_open()),
            "the NetworkPolicy rules have changed"
        );
    }
    Ok(checks)
}

/// Puts a Service in front of the receiver, and adds it to the targets. It accepts connections until the listeners are dropped.
///
/// Unlike the API server's Service, this one needs the bridge to translate the responses.
async fn add_service(
    node: &TestedNode,
    receiver: &TestPod,
    targets: &mut Vec<Target>,
) -> Result<Vec<TcpListener>> {
    if !node.settings.kube_proxy {
        return Ok(Vec::new());
    }

    let mut routes = Vec::new();
    let mut listeners = Vec::new();
    for &endpoint in &receiver.addresses {
        // The first address of a Service CIDR is never allocated.
        let cidr = node.settings.service_cidrs.iter().find(|cidr| cidr.is_v4() == endpoint.is_ipv4());
        let Some(cluster_ip) = cidr.and_then(|cidr| cidr.nth(0)) else { continue };

        #[expect(
            clippy::disallowed_methods,
            reason = "it listens in the test's sandbox, where no Service takes a port"
        )]
        let listen = || TcpListener::bind((endpoint, TestService::PORT));
        listeners.push(offload::in_place(|| host::network::links::in_namespace(&receiver.network, listen))??);
        routes.push(TestRoute { cluster_ip, endpoint });

        let name =
            if endpoint.is_ipv4() { "a pod through a Service" } else { "a pod through an IPv6 Service" };
        targets.push(Target {
            name: name.to_owned(),
            probe: Probe::Connect((cluster_ip, TestService::PORT).into()),
        });
    }
    node.service.create(&routes);

    let mut attempts = node.attempts(START_TIMEOUT);
    while !node.service.is_planned() {
        ensure!(attempts.next().await, "kube-proxy has not read the Services yet");
    }
    Ok(listeners)
}

/// Fails while a component is not ready. Another DNS server or Service proxy is no target, since policies apply to it.
async fn cluster_targets(node: &TestedNode) -> Result<Vec<Target>> {
    let status = node.runtime.status(StatusRequest { verbose: false }).await?.status.unwrap_or_default();
    let has_network = status.conditions.iter().any(|one| one.r#type == "NetworkReady" && one.status);
    ensure!(has_network, "the node has no pod CIDR yet");

    let mut targets = Vec::new();
    let dns_addresses = node.dns_addresses.borrow().clone().context("DNS has not read the Services yet")?;
    for server in dns_addresses {
        targets.push(Target { name: format!("DNS at {server}"), probe: dns_query(node, server) });
    }

    if node.settings.kube_proxy {
        targets.push(api_server_target(node).await?);
    }
    Ok(targets)
}

/// A query for a name that every cluster has.
pub fn dns_query(node: &TestedNode, server: IpAddr) -> Probe {
    Probe::Resolve { server, name: format!("kubernetes.default.svc.{}", node.settings.cluster_domain) }
}

/// Pods use the Service. A firewall such as ufw may well keep them from the server's own address.
async fn api_server_target(node: &TestedNode) -> Result<Target> {
    let client = &node.context.client;
    let selector = api_client::selector::named("kubernetes");
    let named = kube::api::ListParams { field_selector: Some(selector.to_string()), ..Default::default() };

    let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default").list(&named).await?.items;
    let has_endpoint = slices.iter().any(|slice| slice.endpoints.iter().flatten().next().is_some());
    ensure!(has_endpoint, ApiServiceError::NoEndpoint);

    let services = Api::<Service>::namespaced(client.clone(), "default").list(&named).await?.items;
    let address = services.first().and_then(cluster_address_of).ok_or(ApiServiceError::Missing)?;
    Ok(Target {
        name: format!("the API server through its Service at {address}"),
        probe: Probe::Connect(address),
    })
}

fn cluster_address_of(service: &Service) -> Option<SocketAddr> {
    let spec = service.spec.as_ref()?;
    let address = spec.cluster_ip.as_ref()?.parse().ok()?;
    let port = spec.ports.as_ref()?.first()?.port;
    Some(SocketAddr::new(address, port.try_into().ok()?))
}

/// `None` if the sandbox's packets do not end in a namespace of its own, as with gVisor, Kata and `hostNetwork`.
pub async fn open_network(node: &TestedNode, pod_sandbox_id: String) -> Result<Option<TestPod>> {
    let response =
        node.runtime.pod_sandbox_status(PodSandboxStatusRequest { pod_sandbox_id, verbose: true }).await?;
    let details: Value =
        serde_json::from_str(response.info.get("info").context("the runtime describes no sandbox")?)?;
    if !["", "io.containerd.runc.v2"].contains(&details.str_field("runtimeType")) {
        return Ok(None);
    }

    let status = response.status.unwrap_or_default();
    let namespaces = status.linux.and_then(|linux| linux.namespaces?.options);
    let status = status.network.unwrap_or_default();
    if status.ip.is_empty() || namespaces.is_some_and(|options| options.network() == NamespaceMode::Node) {
        return Ok(None);
    }

    let mut addresses = vec![status.ip.parse::<IpAddr>()?];
    addresses.extend(status.additional_ips.iter().filter_map(|other| other.ip.parse::<IpAddr>().ok()));

    let network = File::open(host_setup::cni_config::namespace_of_sandbox(&details)?)?;
    let has_address = offload::in_place(|| {
        host::network::links::in_namespace(&network, || host::network::links::can_bind(addresses[0]))
    })?;
    if !has_address {
        return Ok(None);
    }
    Ok(Some(TestPod { network: Arc::new(network), addresses }))
}

async fn open_policy_rules(node: &TestedNode, addresses: Vec<IpAddr>) -> Result<()> {
    let Some(policy) = &node.policy else { return Ok(()) };
    policy.set_addresses(addresses);

    let mut attempts = node.attempts(START_TIMEOUT);
    while !policy.is_open() {
        ensure!(attempts.next().await, "the NetworkPolicy rules are not up to date");
    }
    Ok(())
}

async fn probe_targets(node: &TestedNode, sender: &TestPod, targets: &[Target], limit: Duration) -> Check {
    let outcomes =
        join_all(targets.iter().map(|target| target.probe.send(node, &sender.network, limit))).await;
    let mut unreached = Vec::new();
    for (target, outcome) in targets.iter().zip(outcomes) {
        if let Err(error) = outcome {
            unreached.push(format!("{} ({error})", target.name));
        }
    }

    if unreached.is_empty() {
        let names: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
        let message = format!("a pod reaches {}", names.join(", "));
        return Check::new(POD_NETWORK_PROBLEM, Outcome::Passed, &message);
    }

    let causes = preflight::firewall_problems(&node.setup, false).await;
    let fallback = "Look for a rule that drops packets from skiff-pods (nft list ruleset), for a route over the pods' \
                    addresses or a routing rule of a VPN (ip route; ip rule), and for a changed arp_ignore or rp_filter (sysctl \
                    net.ipv4.conf). If only the API server is out of reach, check its --advertise-address and --bind-address.";
    let message = format!("a pod does not reach {}", unreached.join(", "));
    Check::failed(POD_NETWORK_PROBLEM, &message, &causes, fallback)
}
