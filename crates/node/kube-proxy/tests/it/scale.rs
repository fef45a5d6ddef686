//! Ten thousand Services, and changes to some of them, reach the kernel. `make bench` measures how fast.

use std::net::{IpAddr, Ipv4Addr};

use kube_proxy::ProxyMode;
use kube_proxy::plan::{Frontend, PortPlan, Protocol};

use crate::packets::holds;
use crate::{isolated_in, plan, port};

const SERVICES: u32 = 10_000;

fn at(number: u32, moved: u32) -> PortPlan {
    let address = |base: u32, number| IpAddr::V4(Ipv4Addr::from(base + number));
    let services = 0x0a2b_1000;
    let pods = 0x0a2a_1000;
    let frontend = Frontend::Address(address(services, number), Protocol::Tcp, 80);
    port(frontend, [(address(pods, number * 2), 8080), (address(pods, number * 2 + 1 + moved), 8080)])
}

#[test]
fn ten_thousand_services_and_a_change() {
    isolated_in(ProxyMode::Nftables, async |mut world| {
        let mut wanted = plan((0..SERVICES).map(|number| at(number, 0)));
        world.apply(&wanted).await;
        let names: Vec<_> = wanted.ports.keys().cloned().collect();
        for (place, name) in names.iter().step_by(100).enumerate() {
            let number = u32::try_from(place).unwrap();
            let change = kube_proxy::plan::PortChange {
                old: wanted.ports.get(name).cloned(),
                new: Some(PortPlan { frontends: wanted.ports[name].frontends.clone(), ..at(number, 20_000) }),
            };
            wanted.ports.extend(change.new.clone().map(|new| (name.clone(), new)));
            let changes = [(name.clone(), change)].into();
            world.mode.reconcile(&wanted, &changes).await.unwrap();
        }
        assert!(holds(&world, &wanted).await.is_empty(), "the kernel's rules differ from the plan");
    });
}
