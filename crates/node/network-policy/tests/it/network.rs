//! Nodes and pods as network namespaces, wired as the kubelet's CNI configuration does it, and probes between them.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};

use host::network::{self, NodeRanges};
use host::process::{Command, LinuxRunner, Runner};
use network_policy::{BRIDGE_SYSCTLS, Config};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

pub const BRIDGE: &str = "skiff-pods";
pub const POD_CIDR: &str = "10.42.0.0/16";
pub const SERVICE_CIDR: &str = "10.43.0.0/16";
pub const DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
pub const PORTS: [u16; 3] = [80, 81, 82];
pub const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];

/// The tags of the SCTP INIT chunks that have arrived anywhere.
static SCTP_RECEIVED: LazyLock<watch::Sender<BTreeSet<u16>>> = LazyLock::new(Default::default);
static NEXT_SCTP_TAG: AtomicU16 = AtomicU16::new(1024);

pub fn config(node: u8) -> Config {
    Config {
        node_name: format!("node-{node}"),
        bridge: BRIDGE,
        bridge_sysctls: BRIDGE_SYSCTLS.into(),
        filtered_bridges: network::FilteredBridges::All,
        marker: None,
    }
}

/// A thread with a runtime in a network namespace of its own.
pub struct Host {
    pub address: Ipv4Addr,
    pub runtime: Handle,
    thread: i32,
    /// A raw socket, because many kernels have no SCTP stack.
    sctp: Arc<UdpSocket>,
    _stop: DropGuard,
}

impl Host {
    pub fn new(address: Ipv4Addr) -> Self {
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            network::isolate().unwrap();
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
                let raw = rustix::net::socket_with(
                    AddressFamily::INET,
                    SocketType::RAW,
                    flags,
                    Some(ipproto::SCTP),
                );
                let sctp = Arc::new(UdpSocket::from_std(raw.unwrap().into()).unwrap());
                let stop = CancellationToken::new();
                let thread = rustix::thread::gettid().as_raw_nonzero().get();
                let runtime = Handle::current();
                let _stop = stop.clone().drop_guard();
                sender.send(Self { address, runtime, thread, sctp: sctp.clone(), _stop }).unwrap();
                stop.run_until_cancelled(receive_sctp(&sctp)).await;
            });
        });
        receiver.recv().unwrap()
    }

    /// A node at 192.0.2.N with the pod CIDR 10.42.N.0/24. The caller assigns its address.
    pub async fn node(number: u8) -> Self {
        let node = Self::new(Ipv4Addr::new(192, 0, 2, number));
        let held = NodeRanges {
            pods: POD_CIDR.to_owned(),
            services: SERVICE_CIDR.to_owned(),
            local: vec![DNS.into()],
        };
        node.run(async move { network::prepare_node(&held).await.unwrap() }).await;
        node.ip(&format!(
            "link add {BRIDGE} address 02:00:00:00:00:01 up type bridge; address add 10.42.{number}.1/24 dev {BRIDGE}"
        ))
        .await;
        node
    }

    /// A pod on this node's bridge that serves all ports.
    pub async fn add_pod(&self, number: u8) -> Self {
        let node = self.address.octets()[3];
        let pod = Self::new(Ipv4Addr::new(10, 42, node, number));
        let link = format!("veth{number}");
        self.connect(&link, &pod, &format!("10.42.{node}.1")).await;
        self.ip(&format!("link set {link} master {BRIDGE}; link set {link} type bridge_slave hairpin on"))
            .await;
        pod
    }

    /// Gives another host a link to this one, its address, a default route and its servers.
    pub async fn connect(&self, link: &str, other: &Self, gateway: &str) {
        self.ip(&format!("link add {link} up type veth peer name eth0 netns {}", other.thread)).await;
        let address = other.address;
        let links = "link set lo up; link set eth0 up";
        other
            .ip(&format!("{links}; address add {address}/24 dev eth0; route add default via {gateway}"))
            .await;
        for port in PORTS {
            other.serve((address, port).into()).await;
        }
    }

    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.spawn(work).await.unwrap()
    }

    pub async fn ip(&self, commands: &str) {
        let batch = Command::new("ip").args(["-batch", "-"]).stdin(commands.replace("; ", "\n") + "\n");
        self.run(async move { LinuxRunner.run(&batch).await.unwrap() }).await;
    }

    pub async fn nft(&self, command: &'static str) -> String {
        let output = self.run(async move { host::process::run("nft", &[command]).await.unwrap() }).await;
        String::from_utf8(output.stdout).unwrap()
    }

    /// Accepts TCP connections and echoes datagrams.
    pub async fn serve(&self, address: SocketAddr) {
        let listener = self.run(test_support::bind_tcp(address)).await.unwrap();
        let socket = self.run(UdpSocket::bind(address)).await.unwrap();
        self.runtime.spawn(async move { while listener.accept().await.is_ok() {} });
        self.runtime.spawn(async move {
            while let Ok((_, client)) = socket.recv_from(&mut [0]).await {
                socket.send_to(b"!", client).await.unwrap();
            }
        });
    }

    /// To be run on this host: true once the destination is reached. It never returns if the packets are dropped.
    pub fn probe(&self, protocol: &'static str, to: SocketAddr) -> impl Future<Output = bool> + use<> {
        let sctp = self.sctp.clone();
        async move {
            match protocol {
                "TCP" => TcpStream::connect(to).await.is_ok(),
                "UDP" => {
                    let socket = UdpSocket::bind("0.0.0.0:0").await.unwrap();
                    socket.set_broadcast(true).unwrap();
                    socket.send_to(b"?", to).await.is_ok() && socket.recv_from(&mut [0]).await.is_ok()
                }
                _ => {
                    let tag = NEXT_SCTP_TAG.fetch_add(1, Ordering::Relaxed);
                    SCTP_RECEIVED.send_if_modified(|tags| tags.remove(&tag));
                    sctp.send_to(&sctp_init(tag, to.port()), to).await.is_ok()
                        && SCTP_RECEIVED.subscribe().wait_for(|tags| tags.contains(&tag)).await.is_ok()
                }
            }
        }
    }
}

async fn receive_sctp(socket: &UdpSocket) {
    let mut packet = [0; 64];
    while socket.recv(&mut packet).await.is_ok() {
        // After the IP header (20 bytes) and the SCTP header (12) comes the chunk; type 1 is INIT.
        if packet[32] == 1 {
            SCTP_RECEIVED.send_if_modified(|tags| tags.insert(u16::from_be_bytes([packet[38], packet[39]])));
        }
    }
}

/// The first packet of an association (RFC 9260), with the CRC32c that conntrack verifies.
fn sctp_init(tag: u16, port: u16) -> Vec<u8> {
    let header = [tag, port, 0, 0, 0, 0];
    let chunk = [0x0100, 20, 1, tag, 1, 0, 1, 1, 0, 1];
    let mut packet: Vec<u8> = header.into_iter().chain(chunk).flat_map(u16::to_be_bytes).collect();
    let step = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    let crc = !packet.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step));
    packet[8..12].copy_from_slice(&crc.to_le_bytes());
    packet
}
