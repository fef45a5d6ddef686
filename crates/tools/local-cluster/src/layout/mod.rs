//! The paths, node names and addresses of a cluster.

pub(crate) mod mappings;
pub(crate) mod subnet;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use offload::fs::File;
use pod_network::options::PodNetwork;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

use self::mappings::{PublishedPort, Volume, resolve_symlinks};
use self::subnet::Subnet;

/// The format of the clusters that this version creates.
///
/// Stored data: in format 1, nodes share this machine's root directory. Format 3 adds the subnet, UDP ports, and settings for single nodes.
/// Format 4 adds the loopback ports, each node's record of its proxies, and k3d's host aliases and registries.
pub const FORMAT: usize = 4;
pub const DEFAULT_NAME: &str = "default";
pub const ROOT_IN_HOME: &str = ".local/share/skiff/clusters";
pub const MAX_NODES: usize = 100;
pub const RESOLVER: &str = "/etc/resolv.conf";

/// The data directory inside a node, which has its own /var/lib.
pub const DATA_DIR: &str = "/var/lib/skiff";
/// The binary inside a node.
pub const PROGRAM: &str = "/run/skiff/skiff";

/// The port of the API servers and of the switch's load balancer.
pub const SERVER_PORT: u16 = 6443;
pub const BRIDGE: &str = "cluster0";
/// For the locks that are held for one step of a command.
pub const LOCK_TIMEOUT: Duration = Duration::from_mins(2);

/// The name at which nodes and pods reach this machine's loopback ports.
pub const HOST_NAME: &str = "host.skiff.internal";

/// The servers' flag for a cluster whose CNI plugin the user installs.
pub const NO_POD_NETWORK: &str = "flannel-backend=none";

/// The join token, in a node's data directory.
pub const TOKEN: &str = "join-token";

/// The files of one cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    pub name: String,
    /// The directory that holds all of its files.
    pub directory: PathBuf,
}

/// The settings of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Description {
    #[serde(default = "one")]
    pub format: usize,
    /// Names of its nodes; the first ones are servers.
    pub nodes: Vec<String>,
    /// How many servers there are; several share an etcd.
    #[serde(default = "one")]
    pub servers: usize,
    pub pod_network: PodNetwork,
    /// Whether the cluster has egress.
    #[serde(default)]
    pub internet: bool,
    /// The nodes' `--container-runtime`; without it each uses its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_runtime: Option<String>,
    pub api_address: Option<SocketAddr>,
    pub registry_port: Option<u16>,
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    #[serde(default)]
    pub volumes: Vec<Volume>,
    /// These three lists have flags without their dashes.
    #[serde(default)]
    pub server_args: Vec<String>,
    #[serde(default)]
    pub agent_args: Vec<String>,
    #[serde(default)]
    pub kubelet_args: Vec<String>,
    #[serde(default)]
    pub node_args: Vec<NodeArgument>,
    #[serde(default)]
    pub subnet: Subnet,
    /// The TCP ports of this machine's loopback that the user has opened to the cluster.
    #[serde(default)]
    pub loopback_ports: BTreeSet<u16>,
    /// Further names for nodes and pods, in lower case.
    #[serde(default)]
    pub host_aliases: BTreeMap<String, Vec<IpAddr>>,
    /// What the registry is called besides `localhost`.
    pub registry_name: Option<String>,
    /// The contents of a `registries.yaml` for the nodes. It may have passwords.
    pub registries: Option<serde_json::Value>,
}

/// A flag, without its dashes, for the `skiff server` or `skiff agent` of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeArgument {
    /// The node's index.
    pub node: usize,
    pub flag: String,
}

fn one() -> usize {
    1
}

impl Description {
    pub fn is_first_format(&self) -> bool {
        self.format == 1
    }

    /// The servers' own choice of a pod network, which takes the place of `pod_network`.
    pub fn flannel_backend(&self) -> Option<&str> {
        self.server_args.iter().rev().find_map(|argument| argument.strip_prefix("flannel-backend="))
    }

    /// Whether Skiff provides the pod network.
    pub fn has_pod_network(&self) -> bool {
        self.flannel_backend() != Some("none")
    }

    /// The networks of pods and Services, as the servers' flags spell them.
    pub fn inner_networks(&self) -> Vec<&str> {
        let mut networks = Vec::new();
        for (flag, default) in [("cluster-cidr=", "10.42.0.0/16"), ("service-cidr=", "10.43.0.0/16")] {
            let given = self.server_args.iter().find_map(|argument| argument.strip_prefix(flag));
            networks.extend(given.unwrap_or(default).split(','));
        }
        networks
    }

    /// The names that nodes and pods resolve without a name server outside the cluster.
    pub fn fixed_names(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let mut names = self.host_aliases.clone();
        names.insert(HOST_NAME.to_owned(), vec![self.subnet.host().into()]);
        if let Some((name, _)) = self.named_registry() {
            names.insert(name.to_owned(), vec![self.subnet.switch().into()]);
        }
        names
    }

    /// The registry's name and its port on this machine, if it runs and has a name.
    pub fn named_registry(&self) -> Option<(&str, u16)> {
        self.registry_name.as_deref().zip(self.registry_port)
    }

    /// Where nodes reach the API servers.
    pub fn endpoint(&self) -> String {
        let host = if self.servers > 1 { self.subnet.switch() } else { self.subnet.node(0) };
        format!("https://{host}:{SERVER_PORT}")
    }
}

/// Where clusters are kept. It is not created here, since under sudo it may have to belong to the calling user.
pub fn root(given: Option<PathBuf>) -> Result<PathBuf> {
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(ROOT_IN_HOME));
    let root = given.or_else(home).context("--data-dir is required if HOME is not set")?;
    // Processes are found by this path, so it must be the same before and after the directory exists.
    resolve_symlinks(&root).context("invalid --data-dir")
}

pub fn list_clusters(root: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    if !root.exists() {
        return Ok(names);
    }

    for entry in std::fs::read_dir(root).with_context(|| format!("cannot read {}", root.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }
    names.stable_sort();
    Ok(names)
}

pub fn node_name(index: usize) -> String {
    format!("node-{}", index + 1)
}

/// A node's index, from 0. It follows from the name, so that a node keeps its address when another is removed.
pub fn node_index(known: &[String], node: &str) -> Result<usize> {
    if known.iter().any(|known| known == node)
        && let Some(index) = (0..MAX_NODES).find(|index| node_name(*index) == node)
    {
        return Ok(index);
    }
    bail!("node {node:?} not found; the nodes are {}", known.join(", "))
}

/// The same at every start, so that the ARP entries of the others stay valid.
pub fn mac_address(address: Ipv4Addr) -> host::network::arp::MacAddress {
    const LOCALLY_ADMINISTERED: u8 = 0x02;
    let mut bytes = [LOCALLY_ADMINISTERED, 0, 0, 0, 0, 0];
    bytes[2..].copy_from_slice(&address.octets());
    host::network::arp::MacAddress(bytes)
}

impl std::fmt::Display for Layout {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "cluster {:?}", self.name)
    }
}

impl Layout {
    /// The files of a cluster, whether it exists or not.
    pub fn new(root: &Path, name: &str) -> Result<Layout> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if name.is_empty() || name.len() > 40 || !name.bytes().all(is_allowed) || name.starts_with('-') {
            bail!("invalid cluster name {name:?}: use at most 40 lowercase letters, digits and hyphens");
        }
        Ok(Layout { name: name.to_owned(), directory: root.join(name) })
    }

    pub fn at(directory: &Path) -> Result<Layout> {
        let name = directory
            .file_name()
            .and_then(|name| name.to_str())
            .context("the cluster's directory has no valid name")?;
        Layout::new(directory.parent().context("the cluster's directory has no parent")?, name)
    }

    pub fn description(&self) -> Result<Description> {
        let path = self.description_file();
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => bail!(self.not_found_message()),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };

        let damaged = || format!("{} is damaged", path.display());
        let description: Description = serde_json::from_slice(&text).with_context(damaged)?;
        ensure!(description.format <= FORMAT, "cluster {:?} needs a newer version of Skiff", self.name);
        ensure!((1..=description.nodes.len()).contains(&description.servers), damaged());
        Ok(description)
    }

    pub fn save(&self, description: &Description) -> Result<()> {
        let text = serde_json::to_vec_pretty(description).context("cannot encode cluster.json")?;
        host::files::write_atomic(&self.description_file(), &text, 0o600).context("cannot write cluster.json")
    }

    pub fn not_found_message(&self) -> String {
        let name = &self.name;
        let clusters = list_clusters(self.root()).unwrap_or_default();
        let remedy = if clusters.contains(name) {
            format!("its creation did not finish, so run `skiff cluster delete {name}`")
        } else if clusters.is_empty() {
            format!("create it with `skiff cluster create {name}`, or use sudo if it belongs to root")
        } else {
            format!("pass --name with one of: {}", clusters.join(", "))
        };
        format!("cluster {name:?} not found; {remedy}")
    }

    /// The directory of all clusters.
    pub fn root(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    /// The file in which the switch publishes the API server's port on this machine.
    pub fn port_file(&self) -> PathBuf {
        self.directory.join("port")
    }

    /// That port, if the switch ever ran.
    pub fn api_port(&self) -> Option<u16> {
        std::fs::read_to_string(self.port_file()).ok()?.trim().parse().ok()
    }

    pub fn nodes(&self) -> Result<Vec<String>> {
        Ok(self.description()?.nodes)
    }

    pub fn description_file(&self) -> PathBuf {
        self.directory.join("cluster.json")
    }

    /// Waits until no other command changes this cluster. Two would both find a process missing, and both start it.
    pub fn lock(&self) -> Result<File> {
        let path = self.directory.join("start.lock");
        host::files::lock::acquire_private(&path).with_context(|| format!("cannot lock {}", path.display()))
    }

    /// The kubeconfig for this machine.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    pub fn node(&self, node: &str) -> PathBuf {
        self.directory.join("nodes").join(node)
    }

    /// What a node sees as /var/lib.
    pub fn var_lib(&self, node: &str) -> PathBuf {
        self.node(node).join("var-lib")
    }

    /// What a node sees as the data directory.
    pub fn data_dir(&self, node: &str) -> PathBuf {
        self.var_lib(node).join("skiff")
    }

    /// Where the control plane writes the token with which nodes join.
    pub fn node_token(&self, server: &str) -> PathBuf {
        self.data_dir(server).join(data_dir::layout::NODE_TOKEN)
    }

    /// The cgroup below which those of the nodes are; no other cluster of this machine has it.
    pub fn cgroup(&self) -> String {
        format!("/skiff-{}-{:016x}", self.name, self.directory_hash())
    }

    /// A hash of the cluster's directory, for short names that are unique on this machine.
    pub fn directory_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.directory.hash(&mut hasher);
        hasher.finish()
    }
}

pub fn create_private_dir(directory: &Path) -> Result<()> {
    host::files::create_dir(directory, 0o700)
        .with_context(|| format!("cannot create {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_escape_the_directory() {
        let root = Path::new("/clusters");
        assert_eq!(Layout::new(root, "dev-1").expect("fine").directory, root.join("dev-1"));
        for bad in ["", "..", "a/b", "A", "-x", "a.b", &"x".repeat(41)] {
            assert!(Layout::new(root, bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn clusters_of_one_name_in_two_places_have_different_cgroups() {
        let of = |root: &str| Layout::new(Path::new(root), "dev").expect("fine").cgroup();
        assert_ne!(of("/a"), of("/b"));
        assert_eq!(of("/a"), of("/a"));
        assert!(of("/a").starts_with("/skiff-dev-"));
    }

    #[test]
    fn stored_descriptions_of_all_formats_are_read() {
        let read =
            |name| Layout::new(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures"), name)?.description();
        assert!(read("format-1").expect("readable").is_first_format());
        let second = read("format-2").expect("readable");
        assert!(!second.is_first_format() && second.volumes[0].read_only);
        assert_eq!(second.ports, PublishedPort::parse("8080:80").expect("valid"));
        assert_eq!(second.subnet.to_string(), "172.30.0.0/24");
        assert_eq!(node_index(&second.nodes, "node-3").expect("known"), 2);

        let third = read("format-3").expect("readable");
        assert_eq!(third.endpoint(), "https://10.99.0.2:6443");
        assert_eq!(third.ports[0].to_string(), "127.0.0.1:5353:53/udp");
        assert_eq!([third.ports[0].node, third.volumes[0].node, Some(third.node_args[0].node)], [Some(2); 3]);

        let fourth = read("format-4").expect("readable");
        assert_eq!(fourth.fixed_names()["nas.test"], [IpAddr::from([192, 0, 2, 5])]);
    }

    #[test]
    fn nodes_are_known_by_name_and_place() {
        let known = ["node-1".to_owned(), "node-2".to_owned()];
        assert_eq!(
            Subnet::default().node(node_index(&known, "node-2").expect("known")),
            Ipv4Addr::new(172, 30, 0, 3)
        );
        let error = node_index(&known, "node-9").expect_err("unknown").to_string();
        assert_eq!(error, r#"node "node-9" not found; the nodes are node-1, node-2"#);
    }
}
