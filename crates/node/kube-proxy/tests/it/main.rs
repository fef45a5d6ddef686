//! The rules of every proxy mode on a real kernel, with real packets, in an isolated network namespace. Needs root, nft
//! and iptables. The tests of IPVS mode are ignored except under `make vm-test`, which boots a kernel with IPVS.

/// Runs a scenario as one test per mode, so that a skip names the mode.
macro_rules! every_mode {
    ($scenario:ident) => {
        mod $scenario {
            #[test]
            fn nftables() {
                crate::isolated_in(kube_proxy::ProxyMode::Nftables, super::$scenario);
            }

            #[test]
            fn iptables() {
                crate::isolated_in(kube_proxy::ProxyMode::Iptables, super::$scenario);
            }

            #[test]
            #[ignore = "needs a kernel with IPVS: run `make vm-test`"]
            fn ipvs() {
                crate::isolated_in(kube_proxy::ProxyMode::Ipvs, super::$scenario);
            }
        }
    };
}

mod announcer;
mod health;
mod ipvs;
mod localhost;
mod packets;
mod pods;
mod policies;
mod process;
mod scale;
mod untranslated;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use host::network::ipvs::{Ipvs as _, Kernel};
use host::network::nft::NftProgram;
use host::network::{self, NodeRanges};
use kube_proxy::ProxyMode;
use kube_proxy::conntrack;
use kube_proxy::iptables::Iptables;
use kube_proxy::ipvs::{Ipvs, Settings};
use kube_proxy::nftables::Nftables;
use kube_proxy::plan::{
    Access, Backend, Changes, Frontend, FrontendType, Plan, PortChange, PortName, PortPlan, Protocol, Ranges,
};
use kube_proxy::proxier::Proxier;
use tokio_util::task::TaskTracker;

/// Runs a scenario on this thread, which has moved into a namespace of its own with the ranges held.
fn isolated_in(mode: ProxyMode, scenario: impl AsyncFn(World)) {
    test_support::isolate_network();
    eprintln!("mode: {mode:?}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let held = NodeRanges {
            pods: "10.42.0.0/16".to_owned(),
            services: "10.43.0.0/16".to_owned(),
            local: vec![IpAddr::from([10, 43, 0, 10])],
        };
        network::prepare_node(&held).await.unwrap();
        network::prepare_node(&held).await.expect("holding twice is holding");
        if mode == ProxyMode::Ipvs {
            Kernel::new(TaskTracker::new()).prepare(false).await.expect("this test needs a kernel with IPVS");
        }
        scenario(World::new(mode)).await;
    });
}

fn ranges() -> Ranges {
    Ranges::new("10.42.0.0/16", "10.43.0.0/16")
}

struct World {
    kind: ProxyMode,
    nft: Arc<NftProgram>,
    mode: Box<dyn Proxier>,
    plan: Plan,
}

impl World {
    fn new(kind: ProxyMode) -> Self {
        Self::with(kind, ranges())
    }

    fn with(kind: ProxyMode, ranges: Ranges) -> Self {
        let nft = Arc::new(NftProgram::new(TaskTracker::new()));
        let mode: Box<dyn Proxier> = match kind {
            ProxyMode::Nftables => Box::new(Nftables::new(nft.clone(), &ranges)),
            ProxyMode::Iptables => Box::new(Iptables::new(nft.clone(), ranges)),
            ProxyMode::Ipvs => {
                let kernel = Arc::new(Kernel::new(TaskTracker::new()));
                let settings = Settings::default();
                Box::new(Ipvs::new(kernel, nft.clone(), TaskTracker::new(), ranges, settings))
            }
        };
        Self { kind, nft, mode, plan: Plan::default() }
    }

    async fn apply(&mut self, plan: &Plan) {
        let changes = changes(&self.plan, plan);
        self.mode.reconcile(plan, &changes).await.unwrap();
        self.plan = plan.clone();
        let stale = conntrack::stale_after_changes(&changes);
        conntrack::delete_entries(host::network::ip_family::IpFamily::V4, stale).await.unwrap();
    }
}

fn changes(old: &Plan, new: &Plan) -> Changes {
    let names: BTreeSet<&PortName> = old.ports.keys().chain(new.ports.keys()).collect();
    let change =
        |name: &PortName| PortChange { old: old.ports.get(name).cloned(), new: new.ports.get(name).cloned() };
    let changes = names.into_iter().map(|name| (name.clone(), change(name)));
    changes.filter(|(_, change)| change.old != change.new).collect()
}

/// A port with one frontend, served by backends on any node. An address outside of the service range is a load
/// balancer's.
fn port(frontend: Frontend, backends: impl Into<Vec<Backend>>) -> PortPlan {
    let frontend_type = match frontend {
        Frontend::Address(IpAddr::V4(address), ..) if address.octets()[..2] == [10, 43] => {
            FrontendType::ClusterIp
        }
        Frontend::Address(..) => FrontendType::LoadBalancer,
        Frontend::NodePort(..) => FrontendType::External,
    };
    let access = Access { frontend_type, local_only: false, sources: Vec::new() };
    PortPlan {
        frontends: BTreeMap::from([(frontend, access)]),
        cluster: backends.into(),
        ..PortPlan::default()
    }
}

/// Services with a port each, named after their first addresses.
fn plan(ports: impl IntoIterator<Item = PortPlan>) -> Plan {
    let named = |port: PortPlan| {
        let (frontend, _) = port.frontends.first_key_value().expect("a port has an address");
        let (protocol, service) = match frontend {
            Frontend::Address(address, protocol, port) => (*protocol, format!("{address}-{port}")),
            Frontend::NodePort(protocol, port) => (*protocol, format!("node-{port}")),
        };
        let name = PortName { namespace: "shop".to_owned(), service, port: String::new(), protocol };
        (name, port)
    };
    Plan { ports: ports.into_iter().map(named).collect(), ..Plan::default() }
}

/// `count` backends on addresses of the pod range.
fn service(last: u8, count: u8) -> PortPlan {
    let frontend = Frontend::Address(IpAddr::from([10, 43, 0, last]), Protocol::Tcp, 80);
    let backends: Vec<_> = (1..=count).map(|pod| (IpAddr::from([10, 42, 0, pod]), 8080)).collect();
    port(frontend, backends)
}

/// The standard output of a program that must succeed.
async fn output_of(program: &str, arguments: &[&str]) -> String {
    use host::process::{Command, LinuxRunner, Runner};
    let output = LinuxRunner.run(&Command::new(program).args(arguments.iter().copied())).await.unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}
