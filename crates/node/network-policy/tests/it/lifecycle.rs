//! One node through pod starts, restarts, API outages, firewall flushes and missing kernel features.

use std::net::SocketAddr;
use std::time::Duration;

use api_client::api::Decode;
use k8s_openapi::api::core::v1::Pod;
use network_policy::{Config, Controller, StartGate, TABLE};
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::FakeApi;
use crate::model::pod;
use crate::network::{DNS, Host, config};
use crate::{TIMEOUT, isolate_network, wait_until};

/// How long something that must not happen is waited for.
const SILENCE: Duration = Duration::from_millis(300);

/// A node with two pods.
struct Site {
    api: FakeApi,
    config: Config,
    node: Host,
    client: Host,
    server: Host,
    gate: StartGate,
    running: Option<(CancellationToken, JoinHandle<()>)>,
    directory: tempfile::TempDir,
}

impl Site {
    async fn new() -> Self {
        isolate_network();
        let api = FakeApi::default();
        let node = Host::node(1).await;
        let directory = tempfile::tempdir().unwrap();
        let client = node.add_pod(2).await;
        let server = node.add_pod(3).await;
        api.put("nodes", &json!({"metadata": {"name": "node-1"}, "spec": {"podCIDR": "10.42.1.0/24"}}));
        api.put("pods", &pod("a", "client", client.address));
        api.put("pods", &pod("a", "server", server.address));
        let config = Config { marker: Some(directory.path().join("marker")), ..config(1) };
        Self { api, config, node, client, server, gate: StartGate::standalone(), running: None, directory }
    }

    async fn stop(&mut self) {
        if let Some((shutdown, task)) = self.running.take() {
            shutdown.cancel();
            task.await.unwrap();
        }
    }

    async fn restart(&mut self) {
        self.stop().await;
        let context = self.api.context();
        let controller = self.node.run(Controller::new(context.clone(), self.config.clone())).await.unwrap();
        self.gate = controller.gate();
        self.running = Some((context.shutdown, self.node.runtime.spawn(controller.run())));
    }

    /// Whether a pod of this name may start at the server's address.
    async fn start(&self, gate: &StartGate, name: &str, limit: Duration) -> Result<(), String> {
        self.start_pod(gate, &pod("a", name, self.server.address), limit).await
    }

    /// The same for the server before its first container.
    async fn start_new(&self, gate: &StartGate, limit: Duration) -> Result<(), String> {
        let mut new = pod("a", "server", self.server.address);
        new["status"]["phase"] = json!("Pending");
        self.start_pod(gate, &new, limit).await
    }

    async fn start_pod(&self, gate: &StartGate, pod: &Value, limit: Duration) -> Result<(), String> {
        let gate = gate.clone();
        let address = self.server.address;
        let pod = Pod::decode(&pod.to_string()).unwrap();
        let result = self.node.run(async move { gate.wait(&pod, &[address.to_string()], limit).await }).await;
        result.map_err(|error| error.to_string())
    }

    async fn enforce(&self, policy: &Value) {
        self.api.put("networkpolicies", policy);
        self.start(&self.gate, "server", TIMEOUT).await.unwrap();
    }

    async fn expect_event(&self, text: &str) {
        wait_until(text, async || self.api.0.borrow().events.contains(text)).await;
    }

    fn web(&self) -> SocketAddr {
        (self.server.address, 80).into()
    }
}

fn deny_all(app: &str) -> Value {
    json!({
        "metadata": {"namespace": "a", "name": app},
        "spec": {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Ingress", "Egress"]},
    })
}

async fn arrives(from: &Host, protocol: &'static str, to: SocketAddr, limit: Duration) -> bool {
    from.run(timeout(limit, from.probe(protocol, to))).await == Ok(true)
}

async fn open(from: &Host, to: impl Into<SocketAddr>) -> bool {
    arrives(from, "TCP", to.into(), TIMEOUT).await
}

async fn blocked(from: &Host, to: impl Into<SocketAddr>) -> bool {
    !arrives(from, "TCP", to.into(), SILENCE).await
}

#[tokio::test]
async fn without_policies_there_is_no_table_and_no_pod_watch() {
    let mut site = Site::new().await;
    site.restart().await;
    site.start(&site.gate, "unknown", TIMEOUT).await.unwrap();
    site.start(&StartGate::standalone(), "unknown", TIMEOUT).await.unwrap();
    assert_eq!(site.node.nft("list tables").await, "");
    assert!(site.api.0.borrow().resources_read.iter().all(|resource| resource == "networkpolicies"));

    site.enforce(&deny_all("server")).await;
    assert!(blocked(&site.client, site.web()).await);
    site.api.delete("networkpolicies", &deny_all("server"));
    site.start(&site.gate, "unknown", TIMEOUT).await.unwrap();
    assert_eq!(site.node.nft("list tables").await, "");
    assert!(!site.directory.path().join("marker").exists());
}

#[tokio::test]
async fn a_pod_waits_for_a_policy_that_the_watch_has_not_delivered() {
    let mut site = Site::new().await;
    site.restart().await;
    site.enforce(&deny_all("other")).await;
    site.api.0.send_modify(|state| state.watches_stalled = true);
    site.api.put("networkpolicies", &deny_all("server"));
    site.start(&site.gate, "server", SILENCE).await.unwrap_err();
    site.api.0.send_modify(|state| state.watches_stalled = false);
    site.start(&site.gate, "server", TIMEOUT).await.unwrap();
    assert!(blocked(&site.client, site.web()).await);

    let unknown = site.node.add_pod(4).await;
    assert!(blocked(&unknown, (site.client.address, 80)).await);
    assert!(blocked(&site.client, (unknown.address, 80)).await);
    assert!(open(&site.node, (unknown.address, 80)).await);
}

#[tokio::test]
async fn a_reused_address_inherits_neither_rules_nor_connections() {
    let mut site = Site::new().await;
    site.restart().await;
    site.enforce(&deny_all("next")).await;
    let flow = site.client.run(UdpSocket::bind("0.0.0.0:0")).await.unwrap();
    let echoes = async |limit| {
        flow.send_to(b"?", site.web()).await.unwrap();
        timeout(limit, flow.recv(&mut [0])).await.is_ok()
    };
    assert!(echoes(TIMEOUT).await);
    for gate in [&site.gate, &StartGate::standalone()] {
        site.start(gate, "next", SILENCE).await.unwrap_err();
    }
    // The status of the old pod still shows the address.
    let mut next = pod("a", "next", site.server.address);
    next["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
    site.api.put("pods", &next);
    for gate in [&StartGate::standalone(), &site.gate] {
        site.start(gate, "next", TIMEOUT).await.unwrap();
    }
    assert!(!echoes(SILENCE).await);
    assert!(blocked(&site.client, site.web()).await);
}

#[tokio::test]
async fn rules_survive_restarts_and_flushes_without_the_api_server() {
    let mut site = Site::new().await;
    site.restart().await;
    site.enforce(&deny_all("server")).await;
    let rules = site.node.nft("list ruleset").await;
    // Later releases read this record from the kernel.
    let identity = "854f390f4d0eb9416adbd848c9a15e73";
    assert!(
        rules.contains("chain pods-v1")
            && rules.contains(&format!("ip saddr 10.42.1.3 comment \"{identity}\""))
    );
    site.api.0.send_modify(|state| state.failure = Some(503));
    for _ in 0..2 {
        for flush in ["flush ruleset", "flush table inet skiff-network-policy"] {
            site.node.nft(flush).await;
            wait_until(flush, async || site.node.nft("list ruleset").await == rules).await;
        }
        site.restart().await;
        assert!(blocked(&site.client, site.web()).await);
        site.start(&site.gate, "server", TIMEOUT).await.unwrap();
    }

    // A reboot: only the marker file remains.
    site.stop().await;
    site.node.nft("flush ruleset").await;
    site.restart().await;
    site.start(&site.gate, "server", SILENCE).await.unwrap_err();
    site.api.0.send_modify(|state| state.failure = None);
    site.start(&site.gate, "server", TIMEOUT).await.unwrap();
    assert!(blocked(&site.client, site.web()).await);
}

#[tokio::test]
async fn no_packet_passes_while_rules_are_replaced() {
    let mut site = Site::new().await;
    site.restart().await;
    site.enforce(&deny_all("server")).await;
    let socket = site.client.run(UdpSocket::bind("0.0.0.0:0")).await.unwrap();
    let web = site.web();
    let flood = site.client.runtime.spawn(async move {
        while timeout(Duration::from_millis(1), socket.recv(&mut [0])).await.is_err() {
            socket.send_to(b"?", web).await.unwrap();
        }
    });
    for port in 1..4 {
        site.restart().await;
        let mut policy = deny_all("server");
        policy["spec"]["ingress"] = json!([{"ports": [{"protocol": "UDP", "port": port}]}]);
        site.enforce(&policy).await;
    }
    assert!(!flood.is_finished());
    site.api.delete("networkpolicies", &deny_all("server"));
    timeout(TIMEOUT, flood).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_node_that_cannot_list_policies_starts_no_new_pod() {
    let mut site = Site::new().await;
    site.api.0.send_modify(|state| state.failure = Some(403));
    site.restart().await;
    site.expect_event("new pods do not start on this node").await;
    for gate in [&site.gate, &StartGate::standalone()] {
        site.start_new(gate, SILENCE).await.unwrap_err();
        site.start(gate, "server", TIMEOUT).await.expect("a container restarts");
    }
    assert!(open(&site.client, site.web()).await);

    site.api.0.send_modify(|state| state.failure = None);
    for gate in [&site.gate, &StartGate::standalone()] {
        site.start_new(gate, TIMEOUT).await.unwrap();
    }
    site.expect_event(network_policy::DEGRADED.resolved_reason).await;

    // The cluster may have got its first policy since the last list.
    site.api.0.send_modify(|state| state.failure = Some(503));
    let error = site.start_new(&site.gate, TIMEOUT).await.unwrap_err();
    assert!(error.contains("failed to list NetworkPolicies"), "{error}");

    site.api.0.send_modify(|state| state.failure = None);
    site.enforce(&deny_all("server")).await;
    assert!(blocked(&site.client, site.web()).await);
}

#[tokio::test]
async fn selecting_kube_dns_opens_only_port_53() {
    let mut site = Site::new().await;
    let labels = json!({"kubernetes.io/metadata.name": "kube-system"});
    site.api.put("namespaces", &json!({"metadata": {"name": "kube-system", "labels": labels}}));
    let metadata = json!({"namespace": "kube-system", "name": "kube-dns"});
    site.api.put("services", &json!({"metadata": metadata, "spec": {"clusterIP": DNS}}));
    site.node.serve((DNS, 53).into()).await;
    site.node.serve((DNS, 22).into()).await;
    site.restart().await;
    let mut policy = deny_all("client");
    site.enforce(&policy).await;
    assert!(blocked(&site.client, (DNS, 53)).await);
    let peer = json!({"namespaceSelector": {"matchLabels": labels}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    policy["spec"]["egress"] = json!([{"to": [peer]}]);
    site.enforce(&policy).await;
    assert!(open(&site.client, (DNS, 53)).await);
    assert!(arrives(&site.client, "UDP", (DNS, 53).into(), TIMEOUT).await);
    assert!(blocked(&site.client, (DNS, 22)).await);
}

#[tokio::test]
async fn broadcast_and_ipv6_do_not_bypass_isolation() {
    let mut site = Site::new().await;
    site.client.ip("address add fd00::2/64 dev eth0 nodad").await;
    site.server.ip("address add fd00::3/64 dev eth0 nodad").await;
    site.server.serve("[fd00::3]:90".parse().unwrap()).await;
    site.server.serve("0.0.0.0:90".parse().unwrap()).await;
    let probes = [("TCP", "[fd00::3]:90"), ("UDP", "10.42.1.255:90"), ("UDP", "224.0.0.1:90")];
    for (protocol, to) in probes {
        assert!(arrives(&site.client, protocol, to.parse().unwrap(), TIMEOUT).await, "{to}");
    }
    site.restart().await;
    site.enforce(&deny_all("other")).await;
    assert!(arrives(&site.client, "UDP", probes[1].1.parse().unwrap(), TIMEOUT).await);
    let mut policy = deny_all("server");
    policy["spec"]["policyTypes"] = json!(["Ingress"]);
    site.enforce(&policy).await;
    for (protocol, to) in probes {
        assert!(!arrives(&site.client, protocol, to.parse().unwrap(), SILENCE).await, "{to}");
    }
}

#[tokio::test]
async fn without_bridge_filtering_isolated_pods_are_cut_off() {
    let mut site = Site::new().await;
    let third = site.node.add_pod(4).await;
    site.api.put("pods", &pod("a", "third", third.address));
    let sysctl = site.config.bridge_sysctls.join("bridge-nf-call-iptables");
    site.node.run(async move { std::fs::write(sysctl, "0") }).await.unwrap();
    site.config.bridge_sysctls = site.directory.path().to_owned();
    site.restart().await;
    site.enforce(&deny_all("server")).await;
    site.expect_event("br_netfilter is unavailable").await;
    assert!(blocked(&site.client, site.web()).await);
    assert!(open(&site.client, (third.address, 80)).await && open(&site.node, site.web()).await);

    site.config = config(1);
    site.restart().await;
    site.enforce(&deny_all("server")).await;
    assert_eq!(site.node.nft("list tables").await, format!("table inet {TABLE}\n"));
    assert!(blocked(&site.client, site.web()).await);
}

#[tokio::test]
async fn a_policy_over_the_limit_allows_nothing_and_is_reported() {
    let mut site = Site::new().await;
    site.restart().await;
    let mut policy = deny_all("server");
    let rule = |port: u16| {
        let blocks = (0..15).map(|number| json!({"ipBlock": {"cidr": format!("10.42.{number}.2/32")}}));
        json!({"from": Value::from_iter(blocks), "ports": [{"port": port}, {"port": 9000}]})
    };
    policy["spec"]["ingress"] = (1..=80).map(rule).collect();
    site.enforce(&policy).await;
    assert!(open(&site.client, site.web()).await);
    assert!(blocked(&site.client, (site.server.address, 81)).await);
    policy["spec"]["ingress"] = (1..=417).map(rule).collect();
    site.enforce(&policy).await;
    site.expect_event("more than 10000 packet rules").await;
    assert!(blocked(&site.client, site.web()).await);
}
