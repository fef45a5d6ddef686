//! Services on 127.0.0.1, and that loopback stays closed to other hosts.

use std::net::Ipv4Addr;
use std::time::Duration;

use host::process;
use host::system::tunables::{ensure_sysctl, sysctl};
use kube_proxy::plan::{Frontend, Protocol, Ranges};
use kube_proxy::{ProxyMode, localhost};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::pods::{NODE, SILENCE, Site, at, ip, send_request, serve, site, target};
use crate::{World, isolated_in, plan, port, ranges};

const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the other namespace's datagram to 127.0.0.2 reaches a socket on this one's loopback.
async fn is_loopback_open(site: &Site, patience: Duration) -> bool {
    let socket = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let send =
        async move { UdpSocket::bind("0.0.0.0:0").await.unwrap().send_to(b"a", address).await.unwrap() };
    site.outside.run(send).await;
    timeout(patience, socket.recv(&mut [0; 1])).await.is_ok()
}

#[test]
fn node_ports_are_served_on_localhost_and_loopback_stays_closed() {
    isolated_in(ProxyMode::Nftables, async |mut closed| {
        let site = site().await;
        serve(&site.pods[0], 1).await;
        let route_loopback_to_node = async {
            ensure_sysctl(ROUTE_LOCALNET, 1).unwrap();
            ip(&["address", "flush", "dev", "lo"]).await;
            ip(&["route", "add", "127.0.0.2", "via", &NODE.to_string()]).await;
        };
        site.outside.run(route_loopback_to_node).await;
        let web = plan([port(Frontend::NodePort(Protocol::Tcp, 30080), target([1], 8080))]);
        let connect = async || send_request(at(Ipv4Addr::LOCALHOST, 30080)).await.map(|(pod, _)| pod).ok();
        closed.apply(&web).await;
        assert_eq!(connect().await, None);

        let mut world = World::with(ProxyMode::Nftables, Ranges { serves_localhost: true, ..ranges() });
        let monitor = localhost::enable(&*world.nft).await.unwrap();
        let mut off_localhost = web.clone();
        off_localhost.ports.values_mut().for_each(|port| port.is_node_port_off_localhost = true);
        world.apply(&off_localhost).await;
        assert_eq!(connect().await, None);
        assert_eq!(site.outside.run(send_request(at(NODE, 30080))).await.unwrap().0, 1);

        world.apply(&web).await;
        assert_eq!(connect().await, Some(1));
        assert!(!is_loopback_open(&site, SILENCE).await);

        process::run("nft", &["delete", "table", "ip", "skiff-localnet"]).await.unwrap();
        assert!(is_loopback_open(&site, TIMEOUT).await, "the table is what closes it");
        let restored = async {
            let mut backoff = transport::retry::Backoff::from_millis(10, 200);
            while sysctl(ROUTE_LOCALNET).unwrap() == 0 || is_loopback_open(&site, SILENCE).await {
                backoff.wait().await;
            }
            while connect().await.is_none() {
                backoff.wait().await;
            }
        };
        tokio::select! {
            () = localhost::restore_on_change(&*world.nft, monitor) => panic!("the monitor ended"),
            restored = timeout(TIMEOUT, restored) => restored.expect("the table is restored"),
        }
        assert!(!is_loopback_open(&site, SILENCE).await);

        localhost::disable(&*world.nft).await.unwrap();
        assert_eq!(sysctl(ROUTE_LOCALNET).unwrap(), 0);
    });
}
