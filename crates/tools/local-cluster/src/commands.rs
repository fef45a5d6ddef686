//! The subcommands of `skiff cluster`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use tokio_util::sync::CancellationToken;

use crate::create::{self, CreateFlags};
use crate::layout::{self, Layout};
use crate::{init, kubeconfig, load, nodes, remove, requirements, switch};

/// Flags of `skiff cluster`.
#[derive(Args, Clone, Debug)]
pub struct ClusterFlags {
    /// Name of the cluster
    #[arg(long, global = true, env = "SKIFF_CLUSTER", default_value = "default")]
    name: String,
    /// Directory for the state of all clusters; defaults to ~/.local/share/skiff/clusters
    #[arg(long, global = true, env = "SKIFF_CLUSTERS")]
    data_dir: Option<PathBuf>,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum ClusterCommand {
    /// Create a cluster and wait until its nodes are ready
    Create(CreateFlags),
    /// List clusters and their running nodes
    List,
    /// Stop a cluster and delete all of its state
    Delete,
    /// Import images from an archive into every node
    LoadImage {
        /// Image archive, as written by `docker save` or `ctr images export`
        file: PathBuf,
    },
    /// Print the cluster's admin kubeconfig
    Kubeconfig,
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
    /// Shut nodes down gracefully
    Stop(Nodes),
    /// Kill nodes at once, as in a power failure
    Kill(Nodes),
    /// Start stopped nodes, and restart missing processes on running ones
    Start(Nodes),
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

/// Runs the hidden commands of a switch or a node's init; `None` for the others.
pub fn run_process(flags: &ClusterFlags) -> Option<Result<()>> {
    match &flags.command {
        ClusterCommand::RunSwitch { directory } => Some(switch::run(directory)),
        ClusterCommand::RunNode { directory, node } => Some(init::run(directory, node)),
        _ => None,
    }
}

/// Runs one command.
pub async fn run(flags: ClusterFlags, shutdown: CancellationToken) -> Result<()> {
    if !matches!(
        flags.command,
        ClusterCommand::List
            | ClusterCommand::Kubeconfig
            | ClusterCommand::Kubectl { .. }
            | ClusterCommand::Delete
    ) {
        requirements::check_privileges()?;
    }
    let root = layout::root(flags.data_dir)?;
    if let ClusterCommand::List = flags.command {
        return list(&root);
    }
    let layout = Layout::new(&root, &flags.name)?;
    if let ClusterCommand::Create(_) | ClusterCommand::Start(_) = flags.command {
        requirements::check_owners(&layout.directory)?;
    }
    if let ClusterCommand::Create(create) = flags.command {
        return create::create(&layout, &create, &shutdown).await;
    }
    if let ClusterCommand::Delete = flags.command {
        let removed = remove::remove(&layout).await;
        return removed.map_err(|error| match requirements::check_privileges() {
            Ok(()) => error,
            Err(unprivileged) => error.context(unprivileged),
        });
    }
    let all_nodes = layout.nodes()?;
    match flags.command {
        ClusterCommand::LoadImage { file } => load::load(&layout, &all_nodes, &file).await,
        ClusterCommand::Kubeconfig => {
            print!("{}", kubeconfig::read(&layout)?);
            Ok(())
        }
        ClusterCommand::Exec { node, command } => exec(&layout, &all_nodes, &node, command),
        ClusterCommand::Kubectl { arguments } => kubectl(&layout, arguments),
        ClusterCommand::Stop(chosen) => {
            for node in chosen.resolve(&all_nodes)? {
                nodes::stop(&layout, &node).await?;
            }
            Ok(())
        }
        ClusterCommand::Kill(chosen) => {
            for node in chosen.resolve(&all_nodes)? {
                nodes::kill(&layout, &node).await?;
            }
            Ok(())
        }
        ClusterCommand::Start(chosen) => {
            start(&layout, &all_nodes, &chosen.resolve(&all_nodes)?, &shutdown).await
        }
        ClusterCommand::Partition { node } => nodes::partition(&layout, &all_nodes, &node).await,
        ClusterCommand::Heal(chosen) => {
            for node in chosen.resolve(&all_nodes)? {
                nodes::heal(&layout, &all_nodes, &node).await?;
            }
            Ok(())
        }
        _ => bail!("unexpected cluster command"),
    }
}

async fn start(
    layout: &Layout,
    all_nodes: &[String],
    chosen: &[String],
    shutdown: &CancellationToken,
) -> Result<()> {
    let _starting = shutdown.run_until_cancelled(layout.lock_start()).await.context("interrupted")??;
    let switch = switch::ensure_running(layout).await?;
    // No server starts before its etcd has a quorum.
    for node in chosen {
        nodes::start_etcd_member(layout, switch, all_nodes, node).await?;
    }
    for node in chosen {
        nodes::start(layout, switch, all_nodes, node).await?;
    }
    Ok(())
}

impl Nodes {
    /// The named nodes, or all if none is named.
    fn resolve(self, all_nodes: &[String]) -> Result<Vec<String>> {
        if self.nodes.is_empty() {
            return Ok(all_nodes.to_vec());
        }
        for node in &self.nodes {
            layout::node_index(all_nodes, node)?;
        }
        Ok(self.nodes)
    }
}

fn list(root: &std::path::Path) -> Result<()> {
    println!("{:<20} {:<8} {:<10} SERVER", "NAME", "NODES", "RUNNING");
    for name in layout::list_clusters(root)? {
        let layout = Layout::new(root, &name)?;
        let nodes = layout.nodes().unwrap_or_default();
        let mut running = 0;
        for node in &nodes {
            running += usize::from(nodes::init_process(&layout, node)?.is_some());
        }
        let server = switch::port(&layout).map_or_else(|| "-".to_owned(), kubeconfig::url);
        println!("{name:<20} {:<8} {running:<10} {server}", nodes.len());
    }
    Ok(())
}

fn exec(layout: &Layout, all_nodes: &[String], node: &str, command: Vec<String>) -> Result<()> {
    layout::node_index(all_nodes, node)?;
    let init = nodes::require_running(layout, node)?;
    let error = host::machines::become_command(&host::machines::command_inside(init, command));
    Err(error).context("cannot run nsenter")
}

fn kubectl(layout: &Layout, arguments: Vec<String>) -> Result<()> {
    let command = host::process::Command::new("kubectl")
        .args(["--kubeconfig".into(), layout.kubeconfig().into_os_string()])
        .args(arguments);
    Err(host::machines::become_command(&command)).context("cannot run kubectl")
}
