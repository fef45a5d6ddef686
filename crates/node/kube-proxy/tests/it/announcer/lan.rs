//! A test LAN with a switch, two nodes, a client that sends raw ARP packets, a client that uses the kernel's ARP, and an API server.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api_client::{Api, Context};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::gate::{GateConfig, cluster_gate};
use apiserver::limits::Limits;
use apiserver::tokens::Tokens;
use apiserver::types::UserInfo;
use apiserver::{ApiServer, Dependencies};
use host::network::arp::{ArpEndpoint, ArpSocket, MacAddress, Operation, Packet, PacketSocket};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube_proxy::announcer::Config;
use serde_json::{Value, json};
use store::simdisk::SimDisk;
use store::{EmbeddedStore, Options};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The load balancer's address.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);
/// The client that sends raw ARP packets.
const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// The timeout of every wait, long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait for an ARP reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// A node's announcer.
struct Running {
    task: JoinHandle<()>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

/// The test LAN.
pub struct Lan {
    server: Arc<ApiServer>,
    /// The control plane cannot be reached.
    away: CancellationToken,
    admin: kube::Client,
    /// Owner of the announcers.
    owner: TaskTracker,
    running: BTreeMap<String, Running>,
    wires: BTreeMap<String, Arc<PacketSocket>>,
    pub client: PacketSocket,
}

async fn ip(line: &str) {
    host::process::run("ip", &line.split(' ').collect::<Vec<_>>()).await.expect("ip succeeds");
}

/// Runs a scenario on this thread, which has moved into a namespace of its own.
pub fn isolated(scenario: impl AsyncFnOnce(Lan)) {
    test_support::isolate_network();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let mut lines: Vec<String> =
            ["link add lan type bridge", "address add 192.0.2.1/24 dev lan", "link set lan up"]
                .map(str::to_owned)
                .into();
        for name in ["n1", "n2", "client"] {
            lines.push(format!("link add {name} type veth peer name {name}-port"));
            lines.push(format!("link set {name}-port master lan up"));
            lines.push(format!("link set {name} up"));
        }
        for line in &lines {
            ip(line).await;
        }
        scenario(Lan::start_server().await).await;
    });
}

impl Lan {
    async fn start_server() -> Lan {
        let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
        let clock = Clock::system();
        let entropy = Entropy::seeded(3);
        let dependencies = Dependencies {
            store: Arc::new(store),
            catalog: apiserver::catalog::Catalog::built_in(),
            clock: clock.clone(),
            entropy: entropy.clone(),
            kubelets: Arc::new(apiserver::proxy::NoKubelets),
        };
        let tokens = Tokens::ephemeral("https://kubernetes.default.svc", entropy.clone()).expect("tokens");
        let gate = GateConfig { clock, entropy, tokens: Arc::new(tokens), limits: Limits::default() };
        let server = ApiServer::start(apiserver::Config::default(), dependencies, cluster_gate(gate))
            .await
            .expect("it starts");
        let admin = server.client(UserInfo::new("admin", &["system:masters", "system:authenticated"]));
        let open = |name: &str| PacketSocket::open(name).expect("a link");
        let wires = ["n1", "n2"].map(|name| (name.to_owned(), Arc::new(open(name)))).into();
        let lan = Lan {
            server,
            away: CancellationToken::new(),
            admin,
            owner: TaskTracker::new(),
            running: BTreeMap::new(),
            wires,
            client: open("client"),
        };
        for name in ["n1", "n2"] {
            lan.make::<Node>(Api::all(lan.admin.clone()), json!({"metadata": {"name": name}})).await;
        }
        lan
    }

    async fn make<K>(&self, api: Api<K>, object: Value)
    where
        K: api_client::api::Object + serde::de::DeserializeOwned + serde::Serialize,
    {
        let object: K = serde_json::from_value(object).expect("an object");
        api.create(&PostParams::default(), &object).await.expect("it is made");
    }

    pub async fn ip(&self, lines: &[&str]) {
        for line in lines {
            ip(line).await;
        }
    }

    /// A node's hardware address.
    pub fn mac(&self, node: &str) -> MacAddress {
        self.wires[node].hardware_address().expect("the link is there")
    }

    /// Starts a node's announcer with a node's permissions: one as the server's own node, one as a joined node.
    pub fn start(&mut self, node: &str) {
        let user = match node {
            "n1" => UserInfo::new("system:kube-proxy", &["system:authenticated"]),
            _ => UserInfo::new("skiff:node-network:n2", &["skiff:node-network", "system:authenticated"]),
        };
        let context = Context {
            client: self.cut(self.server.client(user)),
            clock: Clock::system(),
            entropy: Entropy::seeded(5),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        };
        let tasks = context.tasks.clone();
        let shutdown = context.shutdown.clone();
        let config = Config { node_name: node.to_owned() };
        let link = node.to_owned();
        let open = move || PacketSocket::open(&link).map(|socket| Arc::new(socket) as Arc<dyn ArpSocket>);
        let task = self.owner.spawn(kube_proxy::announcer::run(context, config, open));
        self.running.insert(node.to_owned(), Running { task, tasks, shutdown });
    }

    /// Kills a node's announcer without a shutdown.
    pub async fn kill(&mut self, node: &str) {
        let Running { task, shutdown, .. } = self.running.remove(node).expect("it runs");
        task.abort();
        let ended = task.await.expect_err("it was running");
        assert!(ended.is_cancelled(), "{ended}");
        shutdown.cancel();
    }

    /// Stops a node's announcer gracefully.
    pub async fn stop(&mut self, node: &str) {
        let Running { task, tasks, shutdown, .. } = self.running.remove(node).expect("it runs");
        shutdown.cancel();
        timeout(TIMEOUT, task).await.expect("it ends").expect("it ends well");
        tasks.close();
        timeout(TIMEOUT, tasks.wait()).await.expect("nothing of it is left");
    }

    /// A client whose requests fail while the control plane is unreachable.
    fn cut(&self, client: kube::Client) -> kube::Client {
        let away = self.away.clone();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let client = client.clone();
            let away = away.clone();
            async move {
                if away.is_cancelled() {
                    return Err::<http::Response<kube::client::Body>, tower::BoxError>(
                        "no route to host".into(),
                    );
                }
                Ok(client.send(request).await?)
            }
        });
        kube::Client::new(service, "default")
    }

    /// Makes the control plane unreachable.
    pub fn cut_off(&self) {
        self.away.cancel();
    }

    /// The resourceVersion of the address's Lease.
    pub async fn lease_version(&self) -> Option<String> {
        let leases: Api<Lease> = Api::namespaced(self.admin.clone(), kube_proxy::announcer::NAMESPACE);
        leases.get(&ADDRESS.to_string()).await.expect("a Lease").metadata.resource_version
    }

    fn services(&self) -> Api<Service> {
        Api::namespaced(self.admin.clone(), "default")
    }

    /// A Service that was given its address.
    pub async fn service(&self, changes: Value) {
        let plain = json!({
            "metadata": {"name": "web", "finalizers": ["service.kubernetes.io/load-balancer-cleanup"]},
            "spec": {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}]},
        });
        self.make(self.services(), api_machinery::patch::merge::apply(&plain, &changes)).await;
        let ingress = json!([{"ip": ADDRESS.to_string(), "ipMode": "VIP"}]);
        let status = Patch::Merge(json!({"status": {"loadBalancer": {"ingress": ingress}}}));
        self.services().patch_status("web", &PatchParams::default(), &status).await.expect("it is given");
    }

    pub async fn delete_service(&self) {
        self.services().delete("web", &DeleteParams::default()).await.expect("it goes");
    }

    /// Endpoints of the Service on these nodes, all ready, and no others.
    pub async fn endpoints(&self, nodes: &[&str]) {
        let api: Api<EndpointSlice> = Api::namespaced(self.admin.clone(), "default");
        let on = |node: &&str| json!({"addresses": ["10.42.0.7"], "nodeName": node, "conditions": {"ready": true}});
        let endpoints: Vec<Value> = nodes.iter().map(on).collect();
        if api.get_opt("web-1").await.expect("a response").is_none() {
            let labels = json!({"kubernetes.io/service-name": "web"});
            let slice = json!({"metadata": {"name": "web-1", "labels": labels}, "addressType": "IPv4", "endpoints": endpoints});
            return self.make(api, slice).await;
        }
        let patch = Patch::Merge(json!({"endpoints": endpoints}));
        api.patch("web-1", &PatchParams::default(), &patch).await.expect("they are changed");
    }

    pub async fn label(&self, node: &str, label: &str) {
        let api: Api<Node> = Api::all(self.admin.clone());
        let patch = Patch::Merge(json!({"metadata": {"labels": {label: ""}}}));
        api.patch(node, &PatchParams::default(), &patch).await.expect("it is labelled");
    }

    /// The MAC addresses that reply to one ARP request for the address.
    pub async fn repliers(&self) -> Vec<MacAddress> {
        let asker = ArpEndpoint { mac: self.client.hardware_address().expect("a link"), address: CLIENT };
        let target = ArpEndpoint { mac: MacAddress::UNKNOWN, address: ADDRESS };
        let question = Packet { operation: Operation::Request, sender: asker, target };
        self.client.send(MacAddress::BROADCAST, &question).expect("sent");
        let mut found = Vec::new();
        let listening = async {
            loop {
                let packet = self.client.receive().await.expect("a link");
                let reported = packet.operation == Operation::Reply && packet.target == asker;
                if reported && packet.sender.address == ADDRESS && !found.contains(&packet.sender.mac) {
                    found.push(packet.sender.mac);
                }
            }
        };
        timeout(REPLY_TIMEOUT, listening).await.expect_err("it listens for ever");
        found
    }

    /// Broadcasts a claim to the address from a node.
    pub fn claim(&self, node: &str) {
        for packet in kube_proxy::announcer::responder::announcements(ADDRESS, self.mac(node)) {
            self.wires[node].send(MacAddress::BROADCAST, &packet).expect("sent");
        }
    }

    /// Whether a node broadcasts a claim in time.
    pub async fn received_claim(&self, node: &str) -> bool {
        let listening = async {
            loop {
                let packet = self.client.receive().await.expect("a link");
                if packet.sender == (ArpEndpoint { mac: self.mac(node), address: ADDRESS })
                    && packet.target.address == ADDRESS
                {
                    return;
                }
            }
        };
        timeout(REPLY_TIMEOUT, listening).await.is_ok()
    }

    /// Makes the kernel resolve the address.
    pub async fn touch(&self) {
        let socket = tokio::net::UdpSocket::bind(("192.0.2.1", 0)).await.expect("a socket");
        socket.send_to(b"x", (ADDRESS, 9)).await.expect("sent");
    }

    /// The kernel's neighbour entry for the address.
    pub async fn neighbour(&self) -> Option<MacAddress> {
        let words = ["-json", "neighbour", "show", "to", &ADDRESS.to_string(), "dev", "lan"];
        let listed = host::process::run("ip", &words).await.expect("a list");
        let rows: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
        let known = rows.first()?["lladdr"].as_str()?.to_owned();
        ["n1", "n2"].into_iter().map(|node| self.mac(node)).find(|mac| mac.to_string() == known)
    }

    /// Waits until a condition holds.
    pub async fn until(&self, what: &str, holds: impl AsyncFn(&Lan) -> bool) {
        test_support::wait_until(what, async || holds(self).await).await;
    }
}
