//! The flags of `skiff cluster create`, and the file that holds the same settings.

mod foreign;
mod k3d;
mod kind;
mod translation;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use api_machinery::decode::yaml;
use clap::{Args, ValueEnum};
use offload::PathExt;
use pod_network::options::PodNetwork;
use serde::Deserialize;

use crate::layout::mappings::{MAX_PORTS, PublishedPort, Volume, parse_listen_address, resolve_path};
use crate::layout::subnet::Subnet;
use crate::layout::{self, Description, FORMAT, MAX_NODES, NO_POD_NETWORK, NodeArgument};
use crate::network::loopback;
use crate::owner::sudo::Caller;
use crate::progress;

const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_SERVERS: usize = 7;
const RUNTIMES: [&str; 2] = ["builtin", "containerd"];

/// Flags of `skiff cluster create`.
#[derive(Args, Clone, Debug)]
pub struct CreateFlags {
    /// YAML file that describes the cluster, also one of kind or k3d, or - for standard input; flags replace its values and add to its lists
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
    /// Isolate the cluster from the network
    #[arg(long, conflicts_with = "enable_internet")]
    no_internet: bool,
    /// Let nodes and pods reach what this machine reaches; the default, except for root and under sudo
    #[arg(long = "internet")]
    enable_internet: bool,
    /// Do not add a context to your kubeconfig
    #[arg(long)]
    pub no_context: bool,
    /// Under sudo, create a cluster that belongs to root and not to the calling user
    #[arg(long, env = "SKIFF_CLUSTER_AS_ROOT")]
    pub as_root: bool,
    /// Check the settings and this machine, print the settings, and create nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Keep a cluster that fails to start, for export-logs
    #[arg(long)]
    pub retain: bool,
    /// Seconds to wait for all nodes to be ready
    #[arg(long, default_value_t = 120)]
    pub timeout: u64,
}

#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Settings {
    /// Name of the cluster
    #[arg(id = "cluster", value_name = "NAME")]
    name: Option<String>,
    /// Number of nodes, including servers; defaults to 3
    #[arg(long)]
    nodes: Option<usize>,
    /// Number of nodes that run a control plane; must be odd, and defaults to 1. With more, each runs an etcd member
    #[arg(long)]
    servers: Option<usize>,
    /// Image to load into every node: an archive, or a name in Docker or Podman
    #[arg(long = "image", value_name = "IMAGE")]
    images: Vec<String>,
    /// Forward a port of this machine to the LoadBalancer Service, Ingress or node port with CLUSTER_PORT, such as 8080:80,
    /// 5353:53/udp or 7000-7009:30000-30009
    #[arg(long = "port", short = 'p', value_name = "[ADDRESS:]PORT:CLUSTER_PORT")]
    ports: Vec<String>,
    /// TCP port or range of this machine's loopback that pods may reach at host.skiff.internal, such as 3000 or 8000-8009
    #[arg(long = "loopback-port", value_name = "PORT")]
    loopback_ports: Vec<String>,
    /// Share a directory or file of this machine with every node
    #[arg(long = "volume", value_name = "PATH[:NODE_PATH][:ro]")]
    volumes: Vec<String>,
    /// Run an image registry at localhost:PORT, such as 5000, for this machine and the nodes
    #[arg(long, value_name = "PORT")]
    registry: Option<NonZeroU16>,
    /// Where this machine reaches the API server; defaults to a free loopback port
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    api_port: Option<String>,
    /// Flag for `skiff server`, such as enable=traefik
    #[arg(long = "server-arg", value_name = "NAME=VALUE", allow_hyphen_values = true)]
    server_args: Vec<String>,
    /// Flag for `skiff agent`, which the other nodes run, such as node-label=tier=worker
    #[arg(long = "agent-arg", value_name = "NAME=VALUE", allow_hyphen_values = true)]
    agent_args: Vec<String>,
    /// Flag for every kubelet, such as max-pods=200
    #[arg(long = "kubelet-arg", value_name = "NAME=VALUE", allow_hyphen_values = true)]
    kubelet_args: Vec<String>,
    /// Container runtime of the nodes; by default builtin
    #[arg(long, env = "SKIFF_CONTAINER_RUNTIME", value_name = "RUNTIME", value_parser = RUNTIMES)]
    container_runtime: Option<String>,
    /// Pod network backend: vxlan (the default), direct, auto, or none for a CNI plugin that you install
    #[arg(long)]
    pod_network: Option<String>,
    /// IPv4 network of the nodes and load balancers; defaults to 172.30.0.0/24
    #[arg(long, value_name = "CIDR")]
    subnet: Option<String>,
    #[arg(skip)]
    internet: Option<bool>,
}

/// A cluster to create.
#[derive(Debug)]
pub struct Plan {
    pub description: Description,
    pub images: Vec<String>,
}

impl CreateFlags {
    pub fn read_file(&self) -> Result<ConfigFile> {
        match &self.config {
            Some(path) => ConfigFile::read(path),
            None => Ok(ConfigFile::default()),
        }
    }

    /// The name from the argument, from `--name`, or from the file.
    pub fn cluster_name(&self, name_flag: Option<String>, file: &ConfigFile) -> Option<String> {
        self.settings.name.clone().or(name_flag).or_else(|| file.settings.name.clone())
    }

    pub fn plan(&self, file: ConfigFile, internet_by_default: bool) -> Result<Plan> {
        let mut plan = file.merge(self.settings.clone(), internet_by_default)?;
        plan.description.internet = self.enable_internet || (!self.no_internet && plan.description.internet);
        Ok(plan)
    }
}

/// The contents of Skiff's, kind's or k3d's file.
#[derive(Default)]
pub struct ConfigFile {
    settings: Settings,
    /// Where the relative paths in `settings` start.
    base: PathBuf,
    /// Only the other tools' files have these three, which can be for single nodes.
    ports: Vec<PublishedPort>,
    volumes: Vec<Volume>,
    node_args: Vec<NodeArgument>,
    /// The servers' flags for the pod network of another tool's file.
    network_args: Vec<String>,
    /// Only k3d's file has these three.
    host_aliases: BTreeMap<String, Vec<IpAddr>>,
    registry_name: Option<String>,
    registries: Option<serde_json::Value>,
    /// What has no effect, or another one than in the tool that the file is for.
    warnings: Vec<String>,
}

impl ConfigFile {
    pub fn read(path: &Path) -> Result<Self> {
        let parsed = read_bytes(path).and_then(|bytes| Self::parse(&yaml::text(&bytes)?));
        let file = parsed.with_context(|| format!("cannot use {}", path.display()))?;
        Ok(Self { base: path.parent().unwrap_or(path).to_owned(), ..file })
    }

    fn parse(text: &str) -> Result<Self> {
        let document: serde_json::Value = yaml::from_str(text)?;
        if document.get("apiVersion").or(document.get("kind")).is_some() {
            let mut file = translation::translate(document)?;
            file.replace_privileged_ports(foreign::find_lowest_allowed_port());
            return Ok(file);
        }

        let settings: Option<Settings> = yaml::from_str(text)?;
        Ok(Self { settings: settings.unwrap_or_default(), ..Self::default() })
    }

    pub fn cluster_name(&self) -> Option<&str> {
        self.settings.name.as_deref()
    }

    /// The cluster that the file describes. What it does not say of the fixed settings is as in `existing`.
    pub fn plan_for(mut self, existing: &Description) -> Result<Plan> {
        let settings = &mut self.settings;
        settings.nodes.get_or_insert(existing.nodes.len());
        settings.servers.get_or_insert(existing.servers);
        settings.subnet.get_or_insert(existing.subnet.to_string());
        settings.container_runtime = settings.container_runtime.take().or(existing.container_runtime.clone());
        let has_pod_network = settings.pod_network.is_some();
        self.keep_flannel_backend(existing);

        let mut plan = self.merge(Settings::default(), existing.internet)?;
        if !has_pod_network {
            plan.description.pod_network = existing.pod_network;
        }
        Ok(plan)
    }

    fn keep_flannel_backend(&mut self, existing: &Description) {
        let is_backend = |flag: &String| flag.starts_with("flannel-backend=");
        // Stored data: an earlier release dropped these flags, so the cluster may have been created from this very file.
        if existing.flannel_backend().is_none() && !self.network_args.is_empty() {
            self.warnings
                .push("the file's pod network has no effect: only a new cluster can have another".to_owned());
            self.network_args.clear();
        }

        let is_given = self.settings.server_args.iter().chain(&self.network_args).any(is_backend);
        if !is_given && self.settings.pod_network.is_none() {
            self.network_args.extend(existing.server_args.iter().filter(|flag| is_backend(flag)).cloned());
        }
    }

    /// Merges the flags with the file, and prints the warnings.
    fn merge(mut self, flags: Settings, internet_by_default: bool) -> Result<Plan> {
        for warning in &self.warnings {
            progress::note(&format!("warning: {warning}"));
        }

        let file = self.settings;
        let base = &self.base;
        let nodes = flags.nodes.or(file.nodes).unwrap_or(3);
        let servers = flags.servers.or(file.servers).unwrap_or(1);
        check_size(nodes, servers)?;

        let container_runtime = flags.container_runtime.or(file.container_runtime);
        if let Some(runtime) = container_runtime.as_deref() {
            ensure!(RUNTIMES.contains(&runtime), "invalid runtime {runtime:?}: use builtin or containerd");
        }
        let mut server_args = merge_arguments(&file.server_args, &flags.server_args)?;
        let pod_network = match flags.pod_network.or(file.pod_network) {
            Some(backend) => choose_pod_network(&backend, &mut server_args)?,
            None => {
                add_missing(&mut server_args, self.network_args);
                PodNetwork::Vxlan
            }
        };

        for text in file.ports.iter().chain(&flags.ports) {
            extend_ports(&mut self.ports, PublishedPort::parse(text)?)?;
        }
        let mut loopback_ports = BTreeSet::new();
        loopback::add_ports(&mut loopback_ports, &[file.loopback_ports, flags.loopback_ports].concat())?;
        let api_address = flags.api_port.or(file.api_port).as_deref().map(parse_api_address).transpose()?;

        for text in &file.volumes {
            self.volumes.push(Volume::parse(text, base)?);
        }
        for text in &flags.volumes {
            self.volumes.push(Volume::parse(text, Path::new(""))?);
        }

        let description = Description {
            format: FORMAT,
            nodes: (0..nodes).map(layout::node_name).collect(),
            servers,
            pod_network,
            internet: file.internet.unwrap_or(internet_by_default),
            container_runtime,
            api_address,
            ports: self.ports,
            loopback_ports,
            volumes: self.volumes,
            registry_port: flags.registry.or(file.registry).map(NonZeroU16::get),
            server_args,
            agent_args: merge_arguments(&file.agent_args, &flags.agent_args)?,
            kubelet_args: merge_arguments(&file.kubelet_args, &flags.kubelet_args)?,
            node_args: self.node_args,
            host_aliases: self.host_aliases,
            registry_name: self.registry_name,
            registries: self.registries,
            subnet: match flags.subnet.or(file.subnet) {
                Some(text) => Subnet::parse(&text)?,
                None => Subnet::default(),
            },
        };
        validate(&description)?;

        let file_images = file.images.into_iter().map(|image| match resolve_path(&image, base) {
            archive if archive.is_regular_file() => archive.to_string_lossy().into_owned(),
            _ => image,
        });
        let images = file_images.chain(flags.images).collect();
        Ok(Plan { description, images })
    }
}

/// `none` becomes the servers' flag, so the record of a cluster needs no new format for it.
fn choose_pod_network(backend: &str, server_args: &mut Vec<String>) -> Result<PodNetwork> {
    let is_contradicted = |flag: &&String| {
        flag.starts_with("flannel-backend=") && (backend != "none" || *flag != NO_POD_NETWORK)
    };
    if let Some(flag) = server_args.iter().find(is_contradicted) {
        bail!("the pod network {backend:?} contradicts the servers' flag {flag:?}; give only one of them");
    }

    if backend == "none" {
        add_missing(server_args, vec![NO_POD_NETWORK.to_owned()]);
        return Ok(PodNetwork::Vxlan);
    }
    PodNetwork::from_str(backend, false)
        .ok()
        .with_context(|| format!("invalid pod network {backend:?}: use vxlan, direct, auto or none"))
}

/// Adds the flags whose names are not there yet.
fn add_missing(flags: &mut Vec<String>, more: Vec<String>) {
    for flag in more {
        if !flags.iter().any(|given| given.split('=').next() == flag.split('=').next()) {
            flags.push(flag);
        }
    }
}

/// The kubeconfig and the servers' certificates name 127.0.0.1, so that address must lead there.
pub fn parse_api_address(text: &str) -> Result<SocketAddr> {
    let address = parse_listen_address(text)?;
    ensure!(
        address.ip() == Ipv4Addr::LOCALHOST || address.ip() == Ipv4Addr::UNSPECIFIED,
        "invalid API port {text:?}: the address must be 127.0.0.1 or 0.0.0.0"
    );
    Ok(address)
}

fn extend_ports(ports: &mut Vec<PublishedPort>, more: Vec<PublishedPort>) -> Result<()> {
    ports.extend(more);
    ensure!(ports.len() <= MAX_PORTS, "at most {MAX_PORTS} ports can be published");
    Ok(())
}

fn check_size(nodes: usize, servers: usize) -> Result<()> {
    ensure!((1..=MAX_NODES).contains(&nodes), "--nodes {nodes} must be from 1 to {MAX_NODES}");
    ensure!(servers <= MAX_SERVERS, "--servers {servers} must be at most {MAX_SERVERS}");
    ensure!(
        !servers.is_multiple_of(2) && servers <= nodes,
        "--servers {servers} must be an odd number, for etcd's quorum, and at most --nodes {nodes}"
    );
    Ok(())
}

/// Returns each as `NAME` or `NAME=VALUE`, without dashes.
pub fn merge_arguments(of_file: &[String], of_flags: &[String]) -> Result<Vec<String>> {
    of_file.iter().chain(of_flags).map(|given| normalize_argument(given)).collect()
}

fn normalize_argument(given: &str) -> Result<String> {
    let argument = given.trim().trim_start_matches('-');
    let name = argument.split('=').next().unwrap_or_default();
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    ensure!(is_name, "invalid argument {given:?}: write NAME=VALUE, such as max-pods=200");
    Ok(argument.to_owned())
}

fn read_bytes(path: &Path) -> Result<Vec<u8>> {
    let is_stdin = path == Path::new("-");
    let input: Box<dyn Read> =
        if is_stdin { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    // A pipe would be empty when it is read again: under sudo, both root and the user read it.
    ensure!(
        Caller::detect().is_none() || (!is_stdin && path.is_regular_file()),
        "under sudo it must be a regular file"
    );

    let mut bytes = Vec::new();
    let mut input = input.take(MAX_FILE_BYTES + 1);
    input.read_to_end(&mut bytes)?;
    ensure!(input.limit() > 0, "it must have at most 1 MiB");
    Ok(bytes)
}

/// Refuses settings that contradict each other.
pub fn validate(description: &Description) -> Result<()> {
    let Description { ports, subnet, .. } = description;
    ensure!(ports.len() <= MAX_PORTS, "at most {MAX_PORTS} ports can be published");
    for (index, port) in ports.iter().enumerate() {
        if let Some(other) = ports[..index].iter().find(|other| other.conflicts_with(port)) {
            bail!("port {} is published twice: {other} and {port}", port.listen.port());
        }
    }

    for network in description.inner_networks() {
        ensure!(
            !network.parse().is_ok_and(|network| subnet.overlaps(network)),
            "the nodes' subnet {subnet} overlaps {network}, which pods or Services use; choose another --subnet"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn plan(file: &str, flags: &str) -> Result<Plan> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("cluster.yaml");
        std::fs::write(&path, file)?;
        let line = format!("create --config {} {flags}", path.display());
        let command = CreateFlags::augment_args(clap::Command::new("create"));
        let flags = CreateFlags::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)?;
        flags.plan(flags.read_file()?, true)
    }

    #[test]
    fn flags_replace_the_files_values_and_add_to_its_lists() {
        let file = "name: shop\nnodes: 5\ninternet: off\nports: [2222:22]\nvolumes: [cluster.yaml:/a]\n";
        let merged = plan(file, "--nodes 2 -p 8080:80 --server-arg --enable=traefik").expect("valid");

        assert_eq!(merged.description.nodes, ["node-1", "node-2"]);
        assert_eq!(merged.description.ports.iter().map(|port| port.target).collect::<Vec<_>>(), [22, 80]);
        assert_eq!(merged.description.server_args, ["enable=traefik"]);
        assert!(!merged.description.internet);
        assert!(plan(file, "--internet").expect("valid").description.internet);
        assert!(plan("", "").expect("valid").description.internet);

        let opened = plan("loopbackPorts: [3000]", "--loopback-port 80-81").expect("valid");
        assert_eq!(opened.description.loopback_ports, [80, 81, 3000].into());
    }

    const KIND_WITHOUT_CNI: &str = "{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, networking: {disableDefaultCNI: true, kubeProxyMode: none}}";

    #[test]
    fn each_tool_can_ask_for_no_pod_network() {
        let k3d = "{kind: Simple, apiVersion: k3d.io/v1alpha5, options: {k3s: {extraArgs: [{arg: --flannel-backend=none}]}}}";
        for (file, flags) in [
            (KIND_WITHOUT_CNI, ""),
            (k3d, ""),
            ("podNetwork: none", ""),
            ("", "--pod-network none"),
            ("", "--server-arg flannel-backend=none"),
        ] {
            assert!(!plan(file, flags).expect("valid").description.has_pod_network(), "{file} {flags}");
        }

        assert!(plan(KIND_WITHOUT_CNI, "--pod-network direct").expect("valid").description.has_pod_network());
        assert!(plan("", "--pod-network direct --server-arg flannel-backend=none").is_err());
    }

    #[test]
    fn a_file_does_not_change_the_pod_network_of_an_existing_cluster() {
        let update = |flags: &str, file: &str| {
            let existing = plan("", flags).expect("valid").description;
            ConfigFile::parse(file)
                .expect("valid")
                .plan_for(&existing)
                .expect("a plan")
                .description
                .server_args
        };

        assert!(update("", KIND_WITHOUT_CNI).is_empty());
        assert_eq!(update("--pod-network none", "ports: [80]"), [NO_POD_NETWORK]);
        assert_eq!(update("--pod-network none", KIND_WITHOUT_CNI), [NO_POD_NETWORK, "disable-kube-proxy"]);
    }

    #[test]
    fn mistakes_in_the_file_are_named() {
        for (file, message) in [
            ("node: 2", "unknown field"),
            ("nodes: 101", "from 1 to 100"),
            ("subnet: 10.42.7.0/24", "overlaps 10.42.0.0/16"),
            ("subnet: 10.0.0.0/25", "size /24"),
            ("subnet: 127.0.0.0/24", "reserved"),
            ("ports: [8080-8082, '8081:80']", "published twice"),
            ("{apiVersion: v1, kind: Pod}", "kind's or k3d's"),
            ("{apiVersion: k3d.io/v1alpha5, kind: Simple, agents: many}", "agents"),
            ("{apiVersion: kind.x-k8s.io/v1alpha4, kind: Cluster, nodes: [{role: boss}]}", "nodes[0].role"),
            ("servers: 2", "odd number"),
            ("containerRuntime: docker", "builtin or containerd"),
            ("kubeletArgs: [max-pods 3]", "NAME=VALUE"),
        ] {
            let error = format!("{:#}", plan(file, "").expect_err(file));
            assert!(error.contains(message), "{error}");
        }
    }
}
