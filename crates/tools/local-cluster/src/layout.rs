//! The paths, node names and addresses of a cluster.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use pod_network::options::PodNetwork;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

/// The data directory inside a node, which has its own /var/lib.
pub const DATA_DIR: &str = "/var/lib/skiff";
/// The binary inside a node.
pub const PROGRAM: &str = "/run/skiff/skiff";

/// The port of the API servers and of the switch's load balancer.
pub const SERVER_PORT: u16 = 6443;
pub const SWITCH: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);

/// The pool for LoadBalancer Services, above all node addresses.
pub const LOAD_BALANCERS: &str = "172.30.0.200-172.30.0.250";

/// The join token, in a node's data directory.
pub const TOKEN: &str = "join-token";

/// The files of one cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    pub name: String,
    /// The directory that holds all of its files.
    pub directory: PathBuf,
}

/// The settings that a cluster was created with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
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
}

fn one() -> usize {
    1
}

impl Description {
    /// Where nodes reach the API servers.
    pub fn endpoint(&self) -> String {
        let host = if self.servers > 1 { SWITCH } else { node_address(0) };
        format!("https://{host}:{SERVER_PORT}")
    }
}

/// Where clusters are kept.
pub fn root(given: Option<PathBuf>) -> Result<PathBuf> {
    let home =
        || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/share/skiff/clusters"));
    let root = given.or_else(home).context("--data-dir is required if HOME is not set")?;
    std::fs::create_dir_all(&root).with_context(|| format!("cannot create {}", root.display()))?;
    root.canonicalize().with_context(|| format!("cannot find {}", root.display()))
}

pub fn list_clusters(root: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(root).with_context(|| format!("cannot read {}", root.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }
    names.stable_sort();
    Ok(names)
}

/// A node's index, from 0.
pub fn node_index(known: &[String], node: &str) -> Result<usize> {
    let index = known.iter().position(|known| known == node);
    index.with_context(|| format!("node {node:?} not found; the nodes are {}", known.join(", ")))
}

pub fn node_address(number: usize) -> Ipv4Addr {
    // At most 100 nodes.
    Ipv4Addr::new(172, 30, 0, u8::try_from(number + 2).unwrap_or(u8::MAX))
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
        let text = std::fs::read(&path)
            .with_context(|| format!("cluster {:?} not found (skiff cluster list)", self.name))?;
        serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display()))
    }

    pub fn nodes(&self) -> Result<Vec<String>> {
        Ok(self.description()?.nodes)
    }

    pub fn description_file(&self) -> PathBuf {
        self.directory.join("cluster.json")
    }

    /// Waits until no other command starts the switch or nodes of this cluster. Two would both find a process missing,
    /// and both start it.
    pub async fn lock_start(&self) -> Result<File> {
        let path = self.directory.join("start.lock");
        let mut options = File::options();
        let file = options.create(true).write(true).truncate(false).mode(0o600).open(&path);
        let locked = small_code::spawn_blocking(move || file.and_then(|file| file.lock().map(|()| file)));
        locked.await?.with_context(|| format!("cannot lock {}", path.display()))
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
    fn nodes_are_known_by_name_and_place() {
        let known = ["node-1".to_owned(), "node-2".to_owned()];
        assert_eq!(node_address(node_index(&known, "node-2").expect("known")), Ipv4Addr::new(172, 30, 0, 3));
        let error = node_index(&known, "node-9").expect_err("unknown").to_string();
        assert_eq!(error, r#"node "node-9" not found; the nodes are node-1, node-2"#);
    }
}
