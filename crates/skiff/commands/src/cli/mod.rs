//! The commands of the binary.
//!
//! This part also validates command lines, and checks the machine for them.

pub(crate) mod checks;
pub(crate) mod damaged_files;
#[cfg(test)]
mod field_names;
#[cfg(test)]
mod flag_reference;
pub(crate) mod help;
#[cfg(test)]
mod quoted_commands;
pub(crate) mod server_settings;
pub(crate) mod service;
pub(crate) mod validation;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};
use cloud::options::CloudControllerManagerFlags;
use controllers::options::KubeControllerManagerFlags;
use field_support::flags::Program;
use installer::install::InstallFlags;
use installer::service::Service;
use installer::uninstall::UninstallFlags;
use installer::uninstall::stop::StopFlags;
use join::token_command::TokenFlags;
use kube_proxy::options::KubeProxyFlags;
use kubelet::options::KubeletFlags;
use local_cluster::commands::ClusterFlags;
use scheduler::options::KubeSchedulerFlags;
use settings::command_line::{self, Origin};

use crate::bench::BenchFlags;
use crate::components::announcer::AnnouncerFlags;
use crate::components::dns::DnsFlags;
use crate::components::pod_network::PodNetworkFlags;
use crate::flags::{AgentFlags, ServerFlags};

/// Kubernetes as one small binary.
#[derive(Parser)]
#[command(name = "skiff", version = api_machinery::VERSION)]
pub struct Flags {
    #[command(flatten)]
    pub logging: crate::process::logging::LoggingFlags,
    #[command(subcommand)]
    pub command: Command,
}

/// Upstream's program names. Started through a link with such a name, this binary runs that component.
const COMPONENT_NAMES: [&str; 6] = [
    "kube-apiserver",
    "kube-scheduler",
    "kube-controller-manager",
    "cloud-controller-manager",
    "kubelet",
    "kube-proxy",
];

/// The names under which kubectl finds a tool as its plugin, and their commands.
const PLUGIN_NAMES: [(&str, &str); 4] = [
    ("kubectl-why", "why"),
    ("kubectl-what_if", "what-if"),
    ("kubectl-history", "history"),
    ("kubectl-console", "console"),
];

/// Inserts the subcommand if the binary was started under the name of a component or a kubectl plugin.
pub fn insert_component_subcommand(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = words.collect();
    let name = words.first().and_then(|program| Path::new(program).file_name());
    if let Some((_, command)) = PLUGIN_NAMES.iter().find(|(plugin, _)| name == Some(OsStr::new(plugin))) {
        // Usage messages then read `kubectl why`.
        words[0] = "kubectl".into();
        words.insert(1, command.into());
        return words;
    }

    // A kubelet starts its container runtime from its own file, whatever that is called.
    if words.get(1).is_some_and(|command| command == "runtime") {
        return words;
    }
    if let Some(component) = COMPONENT_NAMES.iter().find(|component| name == Some(OsStr::new(component))) {
        words.insert(1, component.into());
    }
    words
}

/// The components that read upstream's flags.
pub static PROGRAMS: &[&Program] = &[
    &apiserver::options::PROGRAM,
    &scheduler::options::PROGRAM,
    &controllers::options::PROGRAM,
    &cloud::options::PROGRAM,
    &kubelet::options::PROGRAM,
    &kube_proxy::options::PROGRAM,
];

/// Parses a command line. `--help` works beside a flag whose value is refused, such as a file that does not exist yet.
pub fn parse(words: &[OsString]) -> Result<Flags, clap::Error> {
    let help = OsString::from("--help");
    let error = match Flags::try_parse_from(words) {
        Ok(flags) => return Ok(flags),
        Err(error) => error,
    };

    let words = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => words.to_vec(),
        ErrorKind::ValueValidation if words.contains(&help) => {
            let commands = words.iter().take_while(|word| !word.as_encoded_bytes().starts_with(b"-"));
            commands.cloned().chain([help]).collect()
        }
        _ => return Err(error),
    };
    // Only those who ask for help pay for arranging it.
    Err(help_command().try_get_matches_from(words).err().unwrap_or(error))
}

/// The command line with its help grouped by task.
pub fn help_command() -> clap::Command {
    crate::cli::help::arrange(Flags::command())
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Command {
    /// Run a control plane and an agent on this machine
    Server(ServerFlags),
    /// Run a node (kubelet, kube-proxy, DNS) that joins a server, or uses the credentials in the data directory
    Agent(AgentFlags),
    /// Create, list and delete bootstrap tokens
    Token(TokenFlags),
    /// Give people access, list it, and end it
    #[command(alias = "users")]
    User(Box<crate::tools::users::UserFlags>),
    /// Print a kubeconfig for a user
    Kubeconfig(join::kubeconfig_command::KubeconfigFlags),
    /// Check and rotate certificates, CAs and the service account key
    Certificate(rotation::command::CertificateFlags),
    /// Show and rotate the key that encrypts Secrets
    SecretsEncrypt(rotation::command::SecretsEncryptFlags),
    /// List, remove and upgrade the etcd members of a cluster with several servers
    Etcd(managed_etcd::command::EtcdFlags),
    /// Save, list, verify and restore snapshots of the cluster
    #[command(visible_alias = "etcd-snapshot")]
    Snapshot(Box<backup::command::SnapshotFlags>),
    /// List, back up, restore and move local-path volumes
    #[command(alias = "volumes")]
    Volume(Box<crate::tools::volumes::VolumeFlags>),
    /// Copy a running cluster, such as k3s, into a new data directory
    Import(import::command::ImportFlags),
    /// Repair the embedded store
    Store(backup::repair::StoreFlags),
    /// Manage the container images of this node, or push images to the nodes of a cluster
    Images(crate::tools::images::ImagesFlags),
    /// Create and manage multi-node clusters on this machine
    Cluster(ClusterFlags),
    /// Print a directory for KUBEBUILDER_ASSETS, so that controller-runtime's envtest runs on Skiff
    Envtest(envtest::command::EnvtestFlags),
    /// Run only the API server
    KubeApiserver(Box<crate::components::kube_apiserver::Flags>),
    /// Run only the scheduler
    KubeScheduler(Box<KubeSchedulerFlags>),
    /// Run only the controller manager
    KubeControllerManager(Box<KubeControllerManagerFlags>),
    /// Run only the cloud controller manager
    CloudControllerManager(Box<CloudControllerManagerFlags>),
    /// Run only the kubelet
    Kubelet(Box<KubeletFlags>),
    /// Run only the built-in container runtime
    Runtime(Box<cri_server::options::Flags>),
    /// Run only kube-proxy
    KubeProxy(Box<KubeProxyFlags>),
    /// Run only this node's pod network and NetworkPolicy enforcement
    PodNetwork(PodNetworkFlags),
    /// Run only this node's ARP announcer for LoadBalancer addresses
    Announcer(AnnouncerFlags),
    /// Run only this node's cluster DNS server
    Dns(Box<DnsFlags>),
    /// Serve the DNS queries of an agent's node; the agent starts it
    #[command(hide = true)]
    DnsDaemon(dns::daemon::DaemonFlags),
    /// Explain why an object is not healthy and how to fix it
    Why(why::command::WhyFlags),
    /// Try a drain, a failure or a release on a copy of the cluster, and show what would happen
    WhatIf(what_if::command::WhatIfFlags),
    /// Show who changed which field of an object and when, or put an earlier version back
    History(why::history::command::HistoryCommand),
    /// Show the cluster, its problems and its changes in a web browser
    Console(console::command::ConsoleFlags),
    /// Test the notifications of the servers
    Notify(Box<crate::tools::notifications::NotifyCommandFlags>),
    /// Check that this machine can run a server or an agent with the given flags, and show how to fix it
    CheckConfig(preflight::CheckConfigFlags),
    /// Check that a panic stays contained in this binary
    #[command(hide = true)]
    CheckPanics,
    /// Run a benchmark
    Bench(BenchFlags),
    /// Install this binary and a systemd or OpenRC service that runs it, and test the node
    Install(InstallFlags),
    /// Upgrade this machine or the whole cluster, without restarting containers
    Upgrade(Box<crate::tools::upgrade::UpgradeFlags>),
    /// Stop everything on this machine, including pods and etcd, and delete nothing
    Stop(StopFlags),
    /// Stop Skiff and remove it from this machine, except its volumes and snapshots
    Uninstall(UninstallFlags),
    /// Steps that the services and packages run
    #[command(subcommand, hide = true)]
    Service(installer::service_command::ServiceCommand),
    #[command(flatten)]
    Tool(crate::tools::cli_tools::Tool),
}

/// Parses the command line of a systemd unit, for `install` and `upgrade`.
pub fn parse_service(command: &[String], origin: &Origin) -> Result<Service> {
    let words = std::iter::once("skiff").chain(command.iter().map(String::as_str)).map(OsString::from);
    let line = command_line::CommandLine::complete(Flags::command(), PROGRAMS, words.collect(), origin)?;
    let flags = Flags::try_parse_from(line.words());
    let command = flags.map_err(|error| anyhow!("{}", error.to_string().trim_end()))?.command;

    let installation = if let Command::Server(flags) = &command { Some(flags.installation()?) } else { None };
    let (role, has_node, node, join) = match command {
        Command::Server(flags) => ("server", !flags.disable_agent, flags.node, Default::default()),
        Command::Agent(flags) => ("agent", true, flags.node, flags.join),
        _ => bail!("only `server` and `agent` can be installed"),
    };

    // Otherwise a working service would be restarted into a refusal.
    node.addressing.check_interface()?;
    if has_node && origin.root == Path::new("/") {
        let mut config = node.base_kubelet_config()?;
        node.runtime.apply(&mut config)?;
        managed_runtime::choice::check_change(&config.runtime_config())?;
    }

    let name = if has_node { Some(node.name()?) } else { None };
    let token = line.given("token").filter(|token| !token.is_empty()).map(str::to_owned);
    Ok(Service {
        role,
        node: name,
        data_dir: node.data_dir.clone(),
        server: join.server,
        token,
        installation,
        line,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_with_a_components_name_is_that_component() {
        let started = |line: &str| {
            let words = insert_component_subcommand(line.split(' ').map(OsString::from));
            words.join(OsStr::new(" ")).into_string().expect("text")
        };
        assert_eq!(
            started("/usr/local/bin/kube-scheduler --v 2"),
            "/usr/local/bin/kube-scheduler kube-scheduler --v 2"
        );
        assert_eq!(started("/bin/kubectl-why runtime"), "kubectl why runtime");
        assert_eq!(started("kubectl-what_if drain a"), "kubectl what-if drain a");
        for own in ["/usr/local/bin/skiff server", "skiff-1.2 kubelet", "kubelet runtime", "dns"] {
            assert_eq!(started(own), own);
        }
    }

    #[test]
    fn help_works_beside_a_missing_file() {
        let error = |line: &str| {
            let words = Vec::from_iter(line.split(' ').map(OsString::from));
            parse(&words).err().expect("no command runs")
        };
        let refused = error("skiff server --resolv-conf=/missing");
        assert_eq!(refused.kind(), ErrorKind::ValueValidation);
        let help = error("skiff server --resolv-conf=/missing --help");
        assert_eq!(help.kind(), ErrorKind::DisplayHelp);
        assert!(help.to_string().contains("--disable-agent"), "{help}");
    }

    #[test]
    fn a_command_that_could_not_run_is_not_installed() {
        let parse = |line: &str| {
            parse_service(&line.split(' ').map(str::to_owned).collect::<Vec<_>>(), &Origin::of_this_process())
        };
        let server = parse("server --data-dir /d").expect("a server");
        assert_eq!((server.role, server.token), ("server", None));
        assert_eq!(parse("agent -t id.secret").expect("an agent").token.as_deref(), Some("id.secret"));
        let unknown = parse("server --unknown").expect_err("no such flag").to_string();
        assert!(unknown.contains("--unknown"), "{unknown}");
        assert!(parse("uninstall").expect_err("no service").to_string().contains("only `server`"));
    }
}
