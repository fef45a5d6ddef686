//! The subcommands of `skiff cluster`.

pub(crate) mod create;
pub(crate) mod dev_tools;
pub(crate) mod export;
pub(crate) mod membership;
pub(crate) mod options;
pub(crate) mod power;
pub(crate) mod remove;
pub(crate) mod switch_process;
pub(crate) mod update;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use offload::PathExt;

use self::create::CheckNodeCommand;
use self::export::ExportFlags;
use self::options::CreateFlags;
use self::update::UpdateFlags;
use crate::images::load::{self, Archive};
use crate::layout::{self, DEFAULT_NAME, Layout};
use crate::network::{egress, kubeconfig, switch};
use crate::nodes::{self, environment, init};
use crate::owner::sudo::{self, Caller};
use crate::owner::{process, requirements, user_namespace};
use crate::{images, progress, selection};

/// Flags of `skiff cluster`.
#[derive(Args, Clone, Debug)]
pub struct ClusterFlags {
    /// Name of the cluster; defaults to "default". If there is no such cluster, commands other than create and delete use
    /// that of the current context, or the only one
    #[arg(long, global = true, env = "SKIFF_CLUSTER")]
    name: Option<String>,
    /// Directory for the state of all clusters; defaults to ~/.local/share/skiff/clusters
    #[arg(long, global = true, env = "SKIFF_CLUSTERS")]
    data_dir: Option<PathBuf>,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum ClusterCommand {
    /// Create a cluster and wait until its nodes are ready
    Create(Box<CreateFlags>),
    /// Change a cluster's ports, volumes, registry or flags, and keep its data; without flags, print them
    Update(Box<UpdateFlags>),
    /// List clusters and their running nodes
    List,
    /// Stop a cluster and delete all of its state
    Delete {
        /// Name of the cluster
        #[arg(value_name = "NAME")]
        cluster: Option<String>,
    },
    /// Load images into every node
    LoadImage {
        /// An image's name in Docker or Podman; an archive, plain or compressed with gzip or zstd; or - for standard input
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// List the images on the nodes
    #[command(alias = "list-images")]
    Images,
    /// Remove images from every node, each with all of its names
    RemoveImage {
        /// Image names or IDs
        #[arg(required_unless_present = "unused", value_name = "IMAGE")]
        images: Vec<String>,
        /// Remove all images that no container uses
        #[arg(long, conflicts_with = "images")]
        unused: bool,
    },
    /// Show whether the cluster has network access, or switch that on or off
    Network {
        /// The new state
        access: Option<Access>,
    },
    /// Add a node and wait until it is ready
    AddNode,
    /// Stop a node, and delete it with its pods and files
    RemoveNode {
        /// Node name
        node: String,
    },
    /// Print the cluster's admin kubeconfig
    Kubeconfig,
    /// Copy the logs of the nodes and containers, and the state of the pods, to a directory, without the values of Secrets
    ExportLogs(ExportFlags),
    /// Run a command on a node
    Exec {
        /// Node name
        node: String,
        /// The command and its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Run kubectl with the cluster's kubeconfig
    Kubectl {
        /// Arguments for kubectl
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Shut nodes down gracefully, after their pods
    Stop {
        #[command(flatten)]
        chosen: Nodes,
        /// Upper limit on each pod's own grace period
        #[arg(long, value_name = "SECONDS", default_value_t = power::GRACE_SECONDS)]
        grace_period: u32,
    },
    /// Kill nodes at once, as in a power failure
    Kill(Nodes),
    /// Start stopped nodes, restart missing processes on running ones, and wait until they are ready
    Start {
        #[command(flatten)]
        chosen: Nodes,
        /// Seconds to wait for the nodes to be ready
        #[arg(long, default_value_t = power::READY_SECONDS)]
        timeout: u32,
        /// Return as soon as the processes have started
        #[arg(long, conflicts_with = "timeout")]
        no_wait: bool,
    },
    /// Disconnect a node from the cluster network
    Partition {
        /// Node name
        node: String,
    },
    /// Reconnect partitioned nodes
    Heal(Nodes),
    #[command(hide = true)]
    RunSwitch { directory: PathBuf },
    #[command(hide = true)]
    RunNode { directory: PathBuf, node: String },
}

#[derive(Args, Clone, Debug)]
struct Nodes {
    /// Node names; all nodes by default
    nodes: Vec<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    On,
    Off,
}

/// Runs one command. It changes namespaces, so the process must not have started a thread.
pub fn run(mut flags: ClusterFlags, check: CheckNodeCommand) -> Result<()> {
    match &flags.command {
        ClusterCommand::RunSwitch { directory } => return switch_process::run(directory),
        ClusterCommand::RunNode { directory, node } => return init::run(directory, node),
        _ => requirements::ensure_system_path()?,
    }

    let caller = Caller::detect().filter(|caller| caller.has_clusters(flags.data_dir.as_deref()));
    let root = layout::root(flags.data_dir)?;

    let mut update_file = None;
    if let ClusterCommand::Update(update) = &flags.command {
        update_file = update.read_file()?;
        let name_in_file = update_file.as_ref().and_then(|file| file.cluster_name()).map(str::to_owned);
        flags.name = update.cluster.clone().or(flags.name).or(name_in_file);
    }

    let layout = match &flags.command {
        ClusterCommand::List => return list(&root, caller),
        ClusterCommand::Create(create) => return create_cluster(&root, flags.name, create, check),
        // Deletion never falls back to the cluster of the current context.
        ClusterCommand::Delete { cluster } => {
            Layout::new(&root, cluster.as_deref().or(flags.name.as_deref()).unwrap_or(DEFAULT_NAME))?
        }
        _ => selection::select(&root, flags.name.as_deref())?,
    };

    if let Some(caller) = caller
        && !is_owned_by_user(&layout)
    {
        return caller.take_over();
    }
    requirements::check_owner(&layout)?;
    if flags.name.is_none() && layout.directory.exists() {
        selection::warn_if_not_current(&layout)?;
    }

    match flags.command {
        ClusterCommand::Delete { .. } => delete(&layout),
        ClusterCommand::Update(update) => update::run(&layout, &update, update_file),
        command => run_on_cluster(&layout, command),
    }
}

fn is_owned_by_user(layout: &Layout) -> bool {
    layout.directory.stat().is_ok_and(|found| found.uid() == nix::unistd::geteuid().as_raw())
}

fn create_cluster(
    root: &Path,
    name: Option<String>,
    flags: &CreateFlags,
    check: CheckNodeCommand,
) -> Result<()> {
    let is_ordinary_user = !user_namespace::is_privileged() && !sudo::has_dropped_root();
    let file = flags.read_file()?;
    let layout = Layout::new(root, flags.cluster_name(name, &file).as_deref().unwrap_or(DEFAULT_NAME))?;

    // If root has a cluster of this name, it would hide the caller's from all commands under sudo.
    if let Some(caller) = Caller::detect()
        && !flags.as_root
        && !is_owned_by_user(&layout)
    {
        if caller.can_create()? {
            progress::note(&format!("the cluster will belong to {}, who needs no sudo for it", caller.name));
            return caller.take_over();
        }
        progress::note(&format!("{} cannot run this cluster; continuing as root", caller.name));
    }
    ensure!(!flags.as_root || user_namespace::is_privileged(), "--as-root needs root; run it with sudo");

    create::create(&layout, flags.plan(file, is_ordinary_user)?, flags, check)
}

fn delete(layout: &Layout) -> Result<()> {
    // Not an error: scripts delete before they create.
    if !layout.directory.exists() && process::find_of_cluster(layout)?.is_empty() {
        progress::note(&format!("nothing was deleted: {}", layout.not_found_message()));
        return process::block_on(remove::remove_cgroups(&layout.cgroup()));
    }

    user_namespace::enter(layout)?;
    remove::refuse_other_directory(layout)?;
    let activity = format!("deleting cluster {:?}", layout.name);
    process::block_on(progress::step(&activity, remove::remove(layout)))?;
    progress::note(&format!("deleted {layout}"));
    Ok(())
}

fn run_on_cluster(layout: &Layout, command: ClusterCommand) -> Result<()> {
    let description = layout.description()?;

    let mut archives = Vec::new();
    // What has to happen outside the cluster's user namespace.
    match &command {
        ClusterCommand::Kubeconfig => {
            print!("{}", kubeconfig::read(layout)?);
            return Ok(());
        }
        ClusterCommand::Network { access: None } => {
            println!("{}", create::describe_network(layout, description.internet));
            return Ok(());
        }
        ClusterCommand::Kubectl { arguments } => return kubectl(layout, arguments),
        ClusterCommand::Exec { node, command } => return exec(layout, &description.nodes, node, command),
        ClusterCommand::LoadImage { images } => {
            archives =
                images.iter().map(|image| Archive::open(image, &layout.directory)).collect::<Result<_>>()?;
        }
        ClusterCommand::Start { .. } | ClusterCommand::AddNode => {
            requirements::check_machine(layout, &description)?;
            requirements::request_cgroups(layout);
        }
        _ => {}
    }

    // Failures may be injected, and logs exported, at any time. Other commands take turns, or two could each create a user
    // namespace.
    let may_interrupt = matches!(
        command,
        ClusterCommand::ExportLogs(_)
            | ClusterCommand::Kill(_)
            | ClusterCommand::Partition { .. }
            | ClusterCommand::Heal(_)
    );
    let _lock = if may_interrupt { None } else { Some(layout.lock()?) };
    user_namespace::enter(layout)?;
    process::block_on(change_cluster(layout, command, archives))
}

async fn change_cluster(layout: &Layout, command: ClusterCommand, archives: Vec<Archive>) -> Result<()> {
    match command {
        ClusterCommand::LoadImage { .. } => {
            for archive in archives {
                load::load(layout, archive).await?;
            }
        }
        ClusterCommand::Network { access } => set_network(layout, access == Some(Access::On)).await?,
        ClusterCommand::AddNode => membership::add_node(layout).await?,
        ClusterCommand::RemoveNode { node } => membership::remove_node(layout, &node).await?,
        ClusterCommand::ExportLogs(flags) => export::run(layout, flags).await?,
        ClusterCommand::Images => images::list(layout).await?,
        ClusterCommand::RemoveImage { images, .. } => images::remove(layout, &images).await?,
        ClusterCommand::Stop { chosen, grace_period } => {
            power::stop(layout, &chosen.resolve(layout)?, grace_period).await?
        }
        ClusterCommand::Kill(chosen) => power::kill(layout, &chosen.resolve(layout)?).await?,
        ClusterCommand::Start { chosen, timeout, no_wait } => {
            let timeout = if no_wait { None } else { Some(Duration::from_secs(timeout.into())) };
            power::start(layout, &chosen.resolve(layout)?, timeout).await?;
        }
        ClusterCommand::Partition { node } => {
            nodes::partition(layout, &layout.nodes()?, &node).await?;
            progress::note(&format!("disconnected {node} of {layout}"));
        }
        ClusterCommand::Heal(chosen) => power::heal(layout, &chosen.resolve(layout)?).await?,
        _ => bail!("unexpected cluster command"),
    }
    Ok(())
}

async fn set_network(layout: &Layout, is_on: bool) -> Result<()> {
    let mut description = layout.description()?;
    let switch = switch::find_process(layout)?;
    ensure!(
        !description.is_first_format() || switch.is_none(),
        "an earlier version created this cluster; run `skiff cluster stop --name {}` first, and start it afterwards",
        layout.name
    );

    // In this order, an interruption cannot leave "off" in the record of a cluster that has network access.
    if !is_on {
        egress::close(layout, switch).await?;
    }
    description.internet = is_on;
    layout.save(&description)?;
    if is_on && let Some(switch) = switch {
        egress::open(layout, switch).await?;
    }

    for node in nodes::list_running(layout)? {
        let init = nodes::require_running(layout, &node)?;
        if is_on && switch.is_some() {
            switch::add_default_route(init, description.subnet).await?;
        }
        environment::refresh_resolv_conf(&description, init).await?;
    }

    println!("{}", create::describe_network(layout, is_on));
    Ok(())
}

impl Nodes {
    /// The named nodes, or all if none is named.
    fn resolve(self, layout: &Layout) -> Result<Vec<String>> {
        let mut all_nodes = layout.nodes()?;
        if self.nodes.is_empty() {
            return Ok(all_nodes);
        }

        for node in &self.nodes {
            if let Err(error) = layout::node_index(&all_nodes, node) {
                bail!("{layout}: {error}; a cluster is selected with --name");
            }
        }
        all_nodes.retain(|node| self.nodes.contains(node));
        Ok(all_nodes)
    }
}

/// Under sudo, lists root's clusters and then the caller's.
fn list(root: &Path, caller: Option<Caller>) -> Result<()> {
    if !sudo::has_dropped_root() {
        println!("{:<20} {:<8} {:<10} SERVER", "NAME", "NODES", "RUNNING");
    }

    for layout in selection::all_clusters(root)?.iter().filter(|layout| is_owned_by_user(layout)) {
        let nodes = layout.nodes().unwrap_or_default();
        let running = nodes::count_running(layout, &nodes)?;
        let server = kubeconfig::server_url(layout).unwrap_or_else(|_| "-".to_owned());
        println!("{:<20} {:<8} {running:<10} {server}", layout.name, nodes.len());
    }

    match caller {
        Some(caller) => caller.take_over(),
        None => Ok(()),
    }
}

fn exec(layout: &Layout, all_nodes: &[String], node: &str, command: &[String]) -> Result<()> {
    layout::node_index(all_nodes, node)?;
    let init = nodes::require_running(layout, node)?;
    user_namespace::enter(layout)?;

    let error =
        host::process::machines::become_command(&host::process::machines::command_inside(init, command));
    Err(error).context("cannot run nsenter")
}

fn kubectl(layout: &Layout, arguments: &[String]) -> Result<()> {
    // These need no server.
    if !arguments.iter().any(|word| word == "config" || word == "--client") {
        nodes::require_server(layout)?;
    }

    // `skiff kubectl` finds or fetches the program.
    let command =
        host::process::Command::new(std::env::current_exe().context("cannot find the running executable")?)
            .args(["kubectl"])
            .args(["--kubeconfig".into(), layout.kubeconfig().into_os_string()])
            .args(arguments);
    Err(host::process::machines::become_command(&command)).context("cannot run kubectl")
}
