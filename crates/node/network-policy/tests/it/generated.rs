//! Generated policies on two nodes: every pair of pods, nodes and an external host is probed on every protocol and port,
//! directly and through Services, and compared with the model.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Decode;
use api_machinery::entropy::Entropy;
use host::network::ipvs::{Ipvs as _, Kernel};
use host::network::nft::NftProgram;
use kube_proxy::ProxyMode;
use network_policy::Controller;
use network_policy::pod::PolicyPod;
use network_policy::policy::{Connection, Direction, Endpoint, Policy, Protocol};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::api::FakeApi;
use crate::model::{Generator, Model};
use crate::network::{DNS, Host, POD_CIDR, PORTS, PROTOCOLS, SERVICE_CIDR, config};
use crate::{TIMEOUT, isolate_network};

/// A Service's ports differ from their target ports by this much.
const SERVICE_PORT_OFFSET: u16 = 1000;

fn all_ports() -> impl Iterator<Item = (&'static str, u16)> {
    PROTOCOLS.into_iter().flat_map(|protocol| PORTS.map(|port| (protocol, port)))
}

/// The cluster IP of a pod's own Service; `None` for other hosts.
fn cluster_ip(host: &Host) -> Option<Ipv4Addr> {
    let [10, 42, node, pod] = host.address.octets() else { return None };
    Some(Ipv4Addr::new(10, 43, node, pod))
}

fn create_service(api: &FakeApi, pod: &Host) {
    let name = format!("service-{}", pod.address.to_bits());
    let ports = |offset: u16| -> Value {
        let port = |(protocol, port): (&str, u16)| json!({"name": format!("{}-{port}", protocol.to_lowercase()), "protocol": protocol, "port": port + offset});
        all_ports().map(port).collect()
    };
    let metadata = json!({"namespace": "a", "name": name, "labels": {"kubernetes.io/service-name": name}});
    let spec = json!({"clusterIP": cluster_ip(pod), "ports": ports(SERVICE_PORT_OFFSET)});
    api.put("services", &json!({"metadata": metadata, "spec": spec}));
    let endpoints = json!([{"addresses": [pod.address]}]);
    let slice =
        json!({"metadata": metadata, "addressType": "IPv4", "ports": ports(0), "endpoints": endpoints});
    api.put("endpointslices", &slice);
}

async fn start_cluster(api: &FakeApi, mode: ProxyMode) -> Vec<Host> {
    let first = Host::node(1).await;
    let second = Host::node(2).await;
    let external = Host::new(Ipv4Addr::new(198, 51, 100, 9));
    first.connect("eth0", &second, "192.0.2.1").await;
    first.connect("eth1", &external, "198.51.100.1").await;
    first.ip("address add 192.0.2.1/24 dev eth0; address add 198.51.100.1/24 dev eth1").await;
    for port in PORTS {
        first.serve((first.address, port).into()).await;
    }
    let mut hosts = vec![external];
    for (node, number, other) in [(first, 1, 2), (second, 2, 1)] {
        node.ip(&format!("route add 10.42.{other}.0/24 via 192.0.2.{other}")).await;
        for pod in 2..5 {
            let pod = node.add_pod(pod).await;
            create_service(api, &pod);
            hosts.push(pod);
        }
        let context = api.context();
        let config = config(number);
        let spec = json!({"podCIDR": format!("10.42.{number}.0/24")});
        api.put("nodes", &json!({"metadata": {"name": config.node_name}, "spec": spec}));
        let proxy = kube_proxy::Config {
            node_name: config.node_name.clone(),
            ranges: kube_proxy::plan::Ranges::new(POD_CIDR, SERVICE_CIDR),
            local_addresses: vec![DNS.into()],
            mode,
            ipvs: Default::default(),
            health: Default::default(),
            conntrack: Default::default(),
            optional_ports: Default::default(),
            host_programs: None,
            test_service: Default::default(),
        };
        node.runtime.spawn(node.run(Controller::new(context.clone(), config)).await.unwrap().run());
        let nft = Arc::new(NftProgram::new(context.tasks.clone()));
        node.runtime.spawn(async move { kube_proxy::run(context, proxy, nft).await.unwrap() });
        hosts.push(node);
    }
    hosts
}

/// Source, protocol and destination.
type Probe = (Ipv4Addr, &'static str, SocketAddr);

/// On a busy emulated machine, one sweep can take most of `TIMEOUT`.
const MIN_SWEEPS: u32 = 5;

/// How long a sweep waits at its end for probes that should be denied.
const FINAL_SILENCE: Duration = Duration::from_millis(150);

#[derive(Default)]
struct Sweep {
    sent: usize,
    /// The sent probes that the model allows.
    allowed: BTreeSet<Probe>,
    arrived: BTreeSet<Probe>,
}

/// All probes of one host, each with whether the model allows it.
fn probes_from(from: &Host, hosts: &[Host], model: &Model) -> Vec<(Probe, bool)> {
    let mut probes = Vec::new();
    for to in hosts {
        for (protocol, port) in all_ports() {
            let service =
                cluster_ip(from).and(cluster_ip(to)).map(|address| (address, port + SERVICE_PORT_OFFSET));
            let is_allowed = model.allows(from.address, to.address, protocol, port);
            for destination in service.into_iter().chain([(to.address, port)]) {
                probes.push(((from.address, protocol, destination.into()), is_allowed));
            }
        }
    }
    probes
}

/// Probes from one host at a time, and stops early if an allowed probe is missing and none has arrived for `patience`.
/// On a slow machine, the probes of all hosts at once would overflow the kernel's receive queue (`netdev_max_backlog`),
/// and leave no CPU time to the components that write the rules.
async fn sweep(hosts: &[Host], model: &Model, patience: Duration) -> Sweep {
    let mut sweep = Sweep::default();
    let mut running = JoinSet::new();

    for from in hosts {
        let mut missing = BTreeSet::new();
        for (probe, is_allowed) in probes_from(from, hosts, model) {
            let reached = from.probe(probe.1, probe.2);
            running.spawn_on(async move { reached.await.then_some(probe) }, &from.runtime);
            sweep.sent += 1;
            if is_allowed {
                sweep.allowed.insert(probe);
                missing.insert(probe);
            }
        }

        while !missing.is_empty() {
            let Ok(Some(result)) = timeout(patience, running.join_next()).await else {
                running.shutdown().await;
                return sweep;
            };
            if let Some(probe) = result.unwrap() {
                missing.remove(&probe);
                sweep.arrived.insert(probe);
            }
        }
    }

    while let Ok(Some(result)) = timeout(FINAL_SILENCE, running.join_next()).await {
        sweep.arrived.extend(result.unwrap());
    }
    running.shutdown().await;
    sweep
}

async fn packets_match_the_model(mode: ProxyMode, seeds: std::ops::Range<u64>) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let api = FakeApi::default();
    let hosts = start_cluster(&api, mode).await;
    let pods: Vec<_> =
        hosts.iter().filter(|host| cluster_ip(host).is_some()).map(|pod| pod.address).collect();
    let extra = if std::env::var_os("SKIFF_SOAK").is_some() { 100 } else { 0 };
    let mut denied = 0;
    for seed in seeds.start..seeds.end + extra {
        let model = Generator(Entropy::seeded(seed)).cluster(&pods);
        model.namespaces.iter().for_each(|namespace| api.put("namespaces", namespace));
        model.pods.iter().for_each(|pod| api.put("pods", pod));
        model.policies.iter().for_each(|policy| api.put("networkpolicies", policy));
        let deadline = Instant::now() + TIMEOUT;
        // The first sweeps may meet the rules of the previous seed. Later ones wait longer, in case the machine is slow.
        for sweeps in 1.. {
            let patience = Duration::from_millis(1500) * sweeps;
            let Sweep { sent, allowed, arrived } = sweep(&hosts, &model, patience).await;
            if allowed == arrived {
                denied += sent - allowed.len();
                break;
            }
            assert!(
                sweeps < MIN_SWEEPS || Instant::now() < deadline,
                "seed {seed}\nwrongly allowed: {:?}\nwrongly denied: {:?}\n{}\n{}",
                Vec::from_iter(arrived.difference(&allowed).take(40)),
                Vec::from_iter(allowed.difference(&arrived).take(40)),
                json!([model.namespaces, model.pods, model.policies]),
                api.0.borrow().events,
            );
        }
    }
    assert!(denied > 300, "the generated policies denied only {denied} probes");
    assert_eq!(api.0.borrow().events, "");
}

#[tokio::test]
async fn nftables() {
    isolate_network();
    packets_match_the_model(ProxyMode::Nftables, 0..6).await;
}

#[tokio::test]
async fn iptables() {
    isolate_network();
    packets_match_the_model(ProxyMode::Iptables, 1000..1003).await;
}

#[tokio::test]
#[ignore = "needs a kernel with IPVS: run `make vm-test`"]
async fn ipvs() {
    isolate_network();
    Kernel::new(Default::default()).prepare(false).await.expect("this test needs a kernel with IPVS");
    packets_match_the_model(ProxyMode::Ipvs, 0..3).await;
}

/// `skiff why` evaluates policies without packets.
#[test]
fn evaluation_matches_the_model() {
    let addresses = [[10, 42, 1, 2], [10, 42, 1, 4], [10, 42, 2, 3], [198, 51, 100, 9]].map(Ipv4Addr::from);
    for seed in 0..100 {
        let model = Generator(Entropy::seeded(seed)).cluster(&addresses[..3]);
        let pods: Vec<_> =
            model.pods.iter().map(|pod| PolicyPod::decode(&pod.to_string()).unwrap()).collect();
        let policies: Vec<_> =
            model.policies.iter().map(|one| Policy::decode(&one.to_string()).unwrap()).collect();
        let labels = |index: usize| &model.namespaces[index]["metadata"]["labels"];
        let namespaces = serde_json::from_value(json!({"a": labels(0), "b": labels(1)})).unwrap();
        let endpoint =
            |index: usize| Endpoint { address: addresses[index % 4].into(), pod: pods.get(index % 4) };
        for (source, target) in (0..4).flat_map(|from| [1, 2, 3].map(|step| (from, (from + step) % 4))) {
            let from = endpoint(source);
            let to = endpoint(target);
            for (protocol, port) in all_ports() {
                let connection =
                    Connection { from, to, port: (Protocol::parse(Some(protocol)).unwrap(), port) };
                let allowed =
                    [(Direction::Egress, from), (Direction::Ingress, to)].iter().all(|&(direction, own)| {
                        let isolates =
                            |policy: &&Policy| own.pod.is_some_and(|pod| policy.isolates(pod, direction));
                        let mut isolating = policies.iter().filter(isolates).peekable();
                        isolating.peek().is_none()
                            || isolating.any(|one| one.allows(direction, &connection, &namespaces))
                    });
                assert_eq!(
                    allowed,
                    model.allows(addresses[source], addresses[target], protocol, port),
                    "{seed}: {connection:?}"
                );
            }
        }
    }
}
