//! `skiff cluster create`. A failed creation is rolled back.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::Api;
use api_client::informer::{Informer, Selection};
use clap::Args;
use data_dir::layout::SHARED_SERVER_FILES;
use k8s_openapi::api::core::v1::Node;
use pod_network::options::PodNetwork;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::init::RESOLVER;
use crate::layout::{Description, Layout, TOKEN};
use crate::{kubeconfig, load, nodes, remove, requirements, switch};

/// Flags of `skiff cluster create`.
#[derive(Args, Clone, Debug)]
pub struct CreateFlags {
    /// Number of nodes, including servers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=100))]
    nodes: u8,
    /// Number of nodes that run a control plane; must be odd. With more than one, each runs an etcd member
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    servers: u8,
    /// Image archives to import into every node
    #[arg(long)]
    image: Vec<PathBuf>,
    /// Container runtime of the nodes; defaults to containerd if that is installed with runc and the CNI plugins
    #[arg(long, env = "SKIFF_CONTAINER_RUNTIME", value_name = "RUNTIME", value_parser = ["builtin", "containerd"])]
    container_runtime: Option<String>,
    /// Pod network backend
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pod_network: PodNetwork,
    /// Give nodes and pods egress through this machine, with NAT; by default the cluster is isolated
    #[arg(long)]
    internet: bool,
    /// Seconds to wait for all nodes to be ready
    #[arg(long, default_value_t = 120)]
    timeout: u64,
}

/// Creates a cluster and waits for its nodes. Removes it again on failure or interruption.
pub async fn create(layout: &Layout, flags: &CreateFlags, shutdown: &CancellationToken) -> Result<()> {
    if flags.servers.is_multiple_of(2) || flags.servers > flags.nodes {
        bail!(
            "--servers {} must be an odd number, for etcd's quorum, and at most --nodes {}",
            flags.servers,
            flags.nodes
        );
    }
    let runtime = match flags.container_runtime.as_deref() {
        Some("containerd") => preflight::Runtime::Containerd,
        // Without the flag, nodes use containerd only if nothing that it needs is missing.
        _ => preflight::Runtime::Builtin { oci_programs: Vec::new() },
    };
    requirements::check_programs(flags.servers > 1, runtime)?;
    if flags.internet && !Path::new(RESOLVER).exists() {
        bail!("--internet requires {RESOLVER}");
    }
    let exists = || format!("cluster {:?} already exists (skiff cluster delete --name {0})", layout.name);
    match std::fs::create_dir(&layout.directory) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => bail!(exists()),
        created => created.with_context(|| format!("cannot create {}", layout.directory.display()))?,
    }
    let outcome = match shutdown.run_until_cancelled(create_nodes(layout, flags)).await {
        Some(outcome) => outcome,
        None => Err(anyhow::anyhow!("interrupted")),
    };
    let Err(error) = outcome else { return Ok(()) };
    eprintln!("removing the partially created cluster {:?}", layout.name);
    print_log_tails(layout);
    remove::remove(layout).await.with_context(|| format!("{error:#}; cleanup also failed"))?;
    Err(error)
}

async fn create_nodes(layout: &Layout, flags: &CreateFlags) -> Result<()> {
    let _starting = layout.lock_start().await?;
    let names: Vec<String> = (1..=flags.nodes).map(|number| format!("node-{number}")).collect();
    let servers = usize::from(flags.servers);
    let description = Description {
        nodes: names.clone(),
        servers,
        pod_network: flags.pod_network,
        internet: flags.internet,
        container_runtime: flags.container_runtime.clone(),
    };
    let text = serde_json::to_vec_pretty(&description).context("cannot encode cluster.json")?;
    host::files::write_atomic(&layout.description_file(), &text, 0o600)
        .context("cannot write cluster.json")?;
    for node in &names {
        crate::layout::create_private_dir(&layout.data_dir(node))?;
        flags.image.iter().try_for_each(|file| load::stage_archive(layout, node, file))?;
    }
    let switch = switch::ensure_running(layout).await?;
    for server in &names[..servers] {
        nodes::start_etcd_member(layout, switch, &names, server).await?;
    }
    let (server, others) = names.split_first().context("a cluster needs at least one node")?;
    nodes::start(layout, switch, &names, server).await?;
    // The other machines are prepared while the control plane starts.
    for node in others {
        nodes::power_on(layout, switch, &names, node).await?;
    }
    kubeconfig::write(layout, server).await?;
    let token = layout.node_token(server);
    kubeconfig::wait_for_file(&token).await?;
    for (number, node) in names.iter().enumerate().skip(1) {
        if number < servers {
            copy_shared_files(layout, server, node)?;
        } else {
            copy_private(&token, &layout.data_dir(node).join(TOKEN))?;
        }
        nodes::start(layout, switch, &names, node).await?;
    }
    let limit = Duration::from_secs(flags.timeout);
    wait_until_ready(layout, &names, limit).await?;
    println!("cluster {:?} is ready: {}", layout.name, names.join(", "));
    println!(
        "run `skiff cluster kubectl --name {} get nodes`, or set KUBECONFIG={}",
        layout.name,
        layout.kubeconfig().display()
    );
    Ok(())
}

fn copy_shared_files(layout: &Layout, server: &str, node: &str) -> Result<()> {
    let from = layout.data_dir(server);
    let to = layout.data_dir(node);
    SHARED_SERVER_FILES.iter().try_for_each(|file| copy_private(&from.join(file), &to.join(file)))
}

fn copy_private(from: &Path, to: &Path) -> Result<()> {
    let bytes = std::fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
    crate::layout::create_private_dir(to.parent().context("the path has no parent directory")?)?;
    host::files::write_atomic(to, &bytes, 0o600).with_context(|| format!("cannot write {}", to.display()))
}

/// Waits until all nodes are ready. On timeout, the error names those that are not.
async fn wait_until_ready(layout: &Layout, names: &[String], limit: Duration) -> Result<()> {
    let tasks = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let informer: Informer<Node> =
        Informer::start(&tasks, shutdown.clone(), Api::all(client), Selection::default());
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    informer.on_change(move |_| notify.notify_one());
    let all = async {
        while !unready_nodes(&informer, names).is_empty() {
            changed.notified().await;
        }
    };
    let done = tokio::time::timeout(limit, all).await;
    let unready = unready_nodes(&informer, names).join("; ");
    shutdown.cancel();
    tasks.close();
    tasks.wait().await;
    if done.is_err() {
        bail!("not ready within {limit:?}: {unready}");
    }
    Ok(())
}

/// The nodes that are not ready, and why.
fn unready_nodes(informer: &Informer<Node>, names: &[String]) -> Vec<String> {
    let all = informer.list();
    let mut found = Vec::new();
    for name in names {
        let node = all.iter().find(|node| node.metadata.name.as_ref() == Some(name));
        let status = node.and_then(|node| node.status.as_ref());
        let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status == "True" => {}
            Some(ready) => found.push(format!("{name}: {}", ready.message.as_deref().unwrap_or("not ready"))),
            None => found.push(format!("{name} has not joined")),
        }
    }
    found
}

/// Prints the end of each node's log, before the files are removed.
fn print_log_tails(layout: &Layout) {
    for node in layout.nodes().unwrap_or_default() {
        let text = std::fs::read_to_string(layout.data_dir(&node).join(nodes::LOG)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        for line in &lines[lines.len().saturating_sub(5)..] {
            eprintln!("{node}: {}", api_machinery::terminal::escape(line));
        }
    }
}
