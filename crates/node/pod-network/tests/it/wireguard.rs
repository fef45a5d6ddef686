//! Two nodes on the kernel's WireGuard, one of them behind a NAT router that inspects every packet.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::time::Duration;

use host::network::links::{self, in_namespace};
use host::network::nft::{Nft, NftProgram};
use k8s_openapi::api::core::v1::Node;
use offload::fs::File;
use pod_network::wireguard::{KEY_ANNOTATION, Settings, Tunnel, encode_key};
use serde_json::json;

const ROUTER_RULES: &str = "table inet router {
  chain source { type nat hook postrouting priority 100; oifname wan masquerade fully-random; }
  chain inspect {
    type filter hook prerouting priority -300;
    udp dport 51820 accept; udp sport 51820 accept; meta l4proto udp counter
  }
}";
/// The first addresses of the nodes' pod CIDRs, by IP family.
const PUBLIC_PODS: [&str; 2] = ["10.42.1.0", "fd42:0:0:1::"];
const HIDDEN_PODS: [&str; 2] = ["10.42.2.0", "fd42:0:0:2::"];

/// A network namespace.
struct Machine(File);

impl Machine {
    fn new() -> Self {
        test_support::isolate_network();
        Self(File::open("/proc/thread-self/ns/net").expect("the namespace"))
    }

    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    fn run<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        let outcome = in_namespace(&self.0, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(work())
        });
        outcome.expect("entered")
    }

    /// Runs commands that are separated by semicolons, and returns the output of the last.
    fn execute(&self, commands: &str) -> String {
        let mut output = Vec::new();
        for command in commands.split(';') {
            let words: Vec<&str> = command.split_whitespace().collect();
            output =
                self.run(async || host::process::run(words[0], &words[1..]).await.expect(command).stdout);
        }
        String::from_utf8(output).expect("text")
    }

    fn bind(&self, address: &str) -> UdpSocket {
        self.run(async || UdpSocket::bind((address, 0)).expect(address))
    }

    /// Starts as an agent does, and returns the Node that it would publish.
    fn start(&self, number: u8, address: &str) -> (Tunnel, Node) {
        self.run(async || {
            let settings = Settings {
                node_name: number.to_string(),
                underlay: links::underlay(address.parse().expect(address)).await.expect("a link"),
                bridge: "skiff-pods",
                cluster_cidrs: host::network::parse_cidrs("10.42.0.0/16,fd42::/56").expect("CIDRs"),
                use_external_ip: false,
            };
            let tunnel = Tunnel::prepare(settings, &NftProgram::new(Default::default())).await.expect("prepared");
            assert_eq!(*tunnel.problem().borrow(), None);

            let device = host::network::wireguard::read("skiff-wg").await.expect("readable").expect("a device");
            let node = json!({
                "metadata": {"name": number.to_string(), "annotations": {KEY_ANNOTATION: device.public_key.map(encode_key)}},
                "spec": {"podCIDRs": [format!("10.42.{number}.0/24"), format!("fd42:0:0:{number}::/64")]},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]},
            });
            (tunnel, serde_json::from_value(node).expect("a Node"))
        })
    }

    /// At the time zero, no session has expired.
    fn sync(&self, tunnel: &Tunnel, nodes: &[&Node]) {
        self.run(async || tunnel.sync(nodes, 0).await.outcome.expect("synced"));
    }

    fn device(&self) -> host::network::wireguard::Device {
        self.run(async || {
            host::network::wireguard::read("skiff-wg").await.expect("readable").expect("a device")
        })
    }
}

/// Sends a datagram of more than one packet until it arrives, and returns its source.
fn deliver(from: &UdpSocket, to: &UdpSocket) -> String {
    to.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    for _ in 0..120 {
        from.send_to(&[7; 2000], to.local_addr().expect("an address")).expect("sent");
        if let Ok((2000, source)) = to.recv_from(&mut [0; 2000]) {
            return source.ip().to_string();
        }
    }
    panic!("{from:?} does not reach {to:?}");
}

fn connect(router: &Machine, link: &str, machine: &Machine, subnet: &str) {
    let namespace = machine.path();
    router.execute(&format!("ip link add {link} up type veth peer name eth0 netns {namespace}"));
    router.execute(&format!("ip address add {subnet}.1/24 dev {link}"));
    machine
        .execute(&format!("ip link set lo up; ip link set eth0 up; ip address add {subnet}.2/24 dev eth0"));
}

#[test]
#[ignore = "needs a kernel with WireGuard: run `make vm-test`"]
fn a_node_behind_nat_is_reached_and_nothing_leaves_in_the_clear() {
    let [public, router, hidden] = std::array::from_fn(|_| Machine::new());
    connect(&router, "wan", &public, "192.0.2");
    connect(&router, "lan", &hidden, "192.168.1");
    hidden.execute("ip route add default via 192.168.1.1");
    router.run(async || {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("forwarding");
        NftProgram::new(Default::default()).apply(ROUTER_RULES).await.expect("rules");
    });

    let (public_tunnel, public_node) = public.start(1, "192.0.2.2");
    let (hidden_tunnel, hidden_node) = hidden.start(2, "192.168.1.2");
    let both = [&public_node, &hidden_node];
    public.sync(&public_tunnel, &both);
    hidden.sync(&hidden_tunnel, &both);
    for (outside, inside) in PUBLIC_PODS.into_iter().zip(HIDDEN_PODS) {
        assert_eq!(deliver(&public.bind(outside), &hidden.bind(inside)), outside);
        assert_eq!(deliver(&hidden.bind(inside), &public.bind(outside)), inside);
    }
    assert_eq!(deliver(&hidden.bind("192.168.1.2"), &public.bind(PUBLIC_PODS[0])), HIDDEN_PODS[0]);

    // A restart keeps the key, and the endpoint that the kernel has learned.
    let (public_tunnel, restarted_node) = public.start(1, "192.0.2.2");
    public.sync(&public_tunnel, &both);
    assert_eq!(restarted_node, public_node);
    let peer = public.device().peers.into_values().next().expect("a peer");
    assert_eq!(peer.endpoint.expect("an endpoint").ip().to_string(), "192.0.2.1");

    public.sync(&public_tunnel, &[&public_node]);
    assert!(public.device().peers.is_empty());

    // Without the device, only the nftables table keeps packets from the default route.
    hidden.execute("ip link delete skiff-wg");
    let send = || hidden.bind("0.0.0.0").send_to(b"secret", (PUBLIC_PODS[0], 9));
    assert_eq!(send().expect_err("dropped").kind(), std::io::ErrorKind::PermissionDenied);
    let inspected = router.execute("nft list chain inet router inspect");
    assert!(inspected.contains("counter packets 0 "), "{inspected}");

    hidden.run(async || {
        pod_network::wireguard::remove(&NftProgram::new(Default::default())).await.expect("removed")
    });
    send().expect("another backend may send");
}
