//! A node and its pods, as bare network namespaces.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use cri::messages::PodSandboxConfig;
use offload::fs::File;
use sandbox_network::{Attachment, Network};
use serde_json::{Value, json};

pub const DUAL_STACK: &[&str] = &["fd42::/64", "10.42.0.0/24"];

pub struct Node {
    root: tempfile::TempDir,
    pub network: Network,
}

impl Node {
    pub async fn new(cidrs: &[&str]) -> Self {
        test_support::isolate_network();
        shell("ip link set lo up").await;
        let root = tempfile::tempdir().unwrap();
        let node = Self { network: Network::new(root.path().into(), Vec::new()), root };
        node.configure(&node.own_config(cidrs));
        node
    }

    /// Starts again, and from now on finds CNI programs.
    pub fn restart(&mut self) {
        self.network = Network::new(self.path(""), vec![self.path(""), "/usr/lib/cni".into()]);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn own_config(&self, cidrs: &[&str]) -> Value {
        let ranges: Value = cidrs.iter().map(|cidr| json!([{"subnet": cidr}])).collect();
        let default_route =
            |cidr: &&str| json!({"dst": if cidr.contains(':') { "::/0" } else { "0.0.0.0/0" }});
        let routes: Value = cidrs.iter().map(default_route).collect();
        json!({"cniVersion": "0.4.0", "name": "skiff", "plugins": [
            {
                "type": "bridge", "bridge": "skiff-pods", "isGateway": true, "ipMasq": false,
                "hairpinMode": true, "forceAddress": true, "mtu": 1450,
                "ipam": {"type": "host-local", "dataDir": self.path("ipam"), "ranges": ranges, "routes": routes},
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ]})
    }

    pub fn configure(&self, config: &Value) {
        fs::write(self.path("10-skiff.conflist"), config.to_string()).unwrap();
    }

    /// An extra setting, although it is the default, selects the programs.
    pub fn configure_for_plugins(&self, cidrs: &[&str]) {
        let mut config = self.own_config(cidrs);
        config["plugins"][0]["promiscMode"] = false.into();
        self.configure(&config);
    }

    pub fn pod(&self, id: &'static str) -> Pod {
        let thread = std::thread::spawn(|| {
            test_support::isolate_network();
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        let namespace = thread.join().unwrap();
        let netns = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd()).into();
        let directory = self.path("sandboxes").join(id);
        fs::create_dir_all(&directory).unwrap();
        Pod { id, namespace, netns, directory, config: PodSandboxConfig::default() }
    }

    pub async fn attach(&self, pod: &Pod) -> Vec<String> {
        self.network.attach(&pod.attachment()).await.unwrap().iter().map(IpAddr::to_string).collect()
    }

    pub async fn assert_refused(&self, pod: &Pod, expected: &str) {
        let error = self.network.attach(&pod.attachment()).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        self.detach(pod).await;
    }

    pub async fn detach(&self, pod: &Pod) {
        self.network.detach(&pod.attachment()).await.unwrap();
    }

    pub async fn assert_nothing_is_attached(&self) {
        assert_eq!(shell("ip link show type veth").await, "");
        let names = host::files::list_names(&File::open(self.path("ipam/skiff")).unwrap()).unwrap();
        assert!(names.iter().all(|name| name.parse::<IpAddr>().is_err()), "{names:?}");
    }
}

pub struct Pod {
    id: &'static str,
    namespace: File,
    pub netns: PathBuf,
    pub directory: PathBuf,
    pub config: PodSandboxConfig,
}

impl Pod {
    pub fn attachment(&self) -> Attachment<'_> {
        Attachment { id: self.id, netns: &self.netns, directory: &self.directory, config: &self.config }
    }

    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        host::network::links::in_namespace(&self.namespace, work).unwrap()
    }

    pub fn listen(&self) -> TcpListener {
        self.inside(|| test_support::bind_tcp_blocking("[::]:80").unwrap())
    }

    pub async fn shell(&self, script: &str) -> String {
        shell(&format!("nsenter --net={} sh -ec '{script}'", self.netns.display())).await
    }
}

pub async fn shell(script: &str) -> String {
    String::from_utf8(host::process::run("sh", &["-ec", script]).await.unwrap().stdout).unwrap()
}

/// The client's address as the server sees it, or why it cannot connect.
pub fn observed_source(server: &TcpListener, destination: &str) -> String {
    let destination: SocketAddr = destination.parse().unwrap();
    match TcpStream::connect_timeout(&destination, test_support::TIMEOUT) {
        Ok(_client) => server.accept().unwrap().1.ip().to_canonical().to_string(),
        Err(error) => error.kind().to_string(),
    }
}
