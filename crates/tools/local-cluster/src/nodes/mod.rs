//! Starts, stops and partitions nodes.

pub(crate) mod environment;
pub(crate) mod etcd;
pub(crate) mod init;
pub(crate) mod logs;
pub(crate) mod node_root;
pub(crate) mod readiness;
pub(crate) mod renewal;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use host::network::links::{self, Change};
use host::notify::Watch;
use host::process::Identity;
use kubelet::node_runtime::NodeRuntime;

use self::init::{PREPARED, STATE};
use crate::layout::{self, DATA_DIR, Description, Layout, PROGRAM, TOKEN};
use crate::network::registry::mirrors;
use crate::network::{loopback, switch};
use crate::owner::process::{find_own, has_link, run_daemon, wait_for_exit};

/// Time between SIGTERM and SIGKILL for a node's processes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Skiff's log, in a node's data directory.
pub const LOG: &str = "skiff.log";

/// Nodes share the disk with everything else on this machine. Evicting pods or deleting images because it is 85 % full
/// would free next to nothing.
const DEFAULT_KUBELET_ARGS: [(&str, &str); 2] =
    [("eviction-hard", "memory.available<100Mi"), ("image-gc-high-threshold", "100")];

fn init_arguments(layout: &Layout, node: &str) -> [String; 4] {
    ["cluster", "run-node", &layout.directory.to_string_lossy(), node].map(str::to_owned)
}

pub fn init_process(layout: &Layout, node: &str) -> Result<Option<Identity>> {
    let wanted = init_arguments(layout, node);
    Ok(find_own(|words| words.get(1..) == Some(&wanted[..]))?.into_iter().next())
}

pub fn count_running(layout: &Layout, nodes: &[String]) -> Result<usize> {
    nodes.iter().map(|node| Ok(usize::from(init_process(layout, node)?.is_some()))).sum()
}

/// The nodes that are powered on.
pub fn list_running(layout: &Layout) -> Result<Vec<String>> {
    let mut running = Vec::new();
    for node in layout.nodes()? {
        if init_process(layout, &node)?.is_some() {
            running.push(node);
        }
    }
    Ok(running)
}

/// A node's container runtime; `None` if the node is stopped or has never run one.
pub fn find_runtime(layout: &Layout, node: &str) -> Result<Option<NodeRuntime>> {
    let Some(init) = init_process(layout, node)? else { return Ok(None) };
    NodeRuntime::find(Path::new(&format!("/proc/{}/root", init.pid)), Path::new(DATA_DIR))
}

/// Fails unless the switch and a server's node are running.
pub fn require_server(layout: &Layout) -> Result<()> {
    let description = layout.description()?;
    let servers = &description.nodes[..description.servers];
    if switch::find_process(layout)?.is_none() || count_running(layout, servers)? == 0 {
        bail!("cluster {:?} is stopped; run `skiff cluster start --name {0}`", layout.name);
    }
    Ok(())
}

/// Whether a node runs its `skiff server` or `skiff agent`.
pub fn runs_skiff(layout: &Layout, node: &str) -> Result<bool> {
    let Some(init) = init_process(layout, node)? else { return Ok(false) };
    let description = layout.description()?;
    let role =
        if layout::node_index(&description.nodes, node)? < description.servers { "server" } else { "agent" };
    let others = host::process::machines::processes_besides_init(init).context("cannot read /proc")?;
    Ok(others.iter().any(|process| process.arguments().iter().take(2).eq([PROGRAM, role])))
}

/// A node's init process, which must be running.
pub fn require_running(layout: &Layout, node: &str) -> Result<Identity> {
    init_process(layout, node)?.with_context(|| {
        format!("node {node} is not running; run `skiff cluster start --name {} {node}`", layout.name)
    })
}

/// Starts a node and Skiff on it, unless they are running.
pub async fn start(layout: &Layout, switch: Identity, all_nodes: &[String], node: &str) -> Result<()> {
    let number = layout::node_index(all_nodes, node)?;
    let description = layout.description()?;
    let init = power_on(layout, switch, all_nodes, node).await?;
    let is_running = runs_skiff(layout, node)?;
    // For 0.5: a node that it started has no record.
    if !is_running || !loopback::proxy_record(layout, node).exists() {
        loopback::record_proxies(layout, node, &environment::list_loopback_proxies())?;
    }

    if is_running {
        return Ok(());
    }
    run_skiff(layout, &description, init, number, node).await
}

/// Starts a node's init process and connects it to the switch, unless it is running.
pub async fn power_on(
    layout: &Layout,
    switch: Identity,
    all_nodes: &[String],
    node: &str,
) -> Result<Identity> {
    let number = layout::node_index(all_nodes, node)?;
    let init = match init_process(layout, node)? {
        Some(init) if has_link(switch, &switch::link_name(number))? && has_link(init, switch::NODE_LINK)? => {
            return Ok(init);
        }
        // The switch was restarted, or a start was interrupted.
        Some(init) => init,
        None => {
            wait_for_power_off(layout, node).await?;
            start_machine(layout, node).await?
        }
    };

    switch::connect(switch, number, init, &layout.description()?).await?;
    host::files::remove::remove_tree(&partition_marker(layout, node))?;
    Ok(init)
}

/// A killed init process loses its arguments at once, while the node's other processes may still hold their file locks.
/// Its parent exits after all of them.
async fn wait_for_power_off(layout: &Layout, node: &str) -> Result<()> {
    let wanted = init_arguments(layout, node);
    for parent in find_own(|words| words.ends_with(&wanted))? {
        wait_for_exit(parent, node).await?;
    }
    Ok(())
}

/// Starts a node's member of the etcd, if it has one that does not run.
pub async fn start_etcd_member(
    layout: &Layout,
    switch: Identity,
    all_nodes: &[String],
    node: &str,
) -> Result<()> {
    let servers = layout.description()?.servers;
    if servers == 1 || layout::node_index(all_nodes, node)? >= servers {
        return Ok(());
    }

    let init = power_on(layout, switch, all_nodes, node).await?;
    etcd::start(layout, init, all_nodes, node).await
}

/// Starts a node's init process, without a network.
async fn start_machine(layout: &Layout, node: &str) -> Result<Identity> {
    let node_dir = layout.node(node);
    layout::create_private_dir(&layout.data_dir(node))?;
    // Pods in user namespaces must be able to search it. Its parent stays private.
    host::files::set_mode(&layout.var_lib(node), 0o755)
        .context("cannot set the mode of the node's /var/lib")?;

    let state = node_dir.join(STATE);
    match std::fs::remove_file(&state) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }

    let mut watch = Watch::new(&node_dir).context("cannot watch the node's directory")?;
    let program = std::env::current_exe().context("cannot find the running executable")?;
    let words: [OsString; 4] =
        ["cluster".into(), "run-node".into(), layout.directory.clone().into(), node.into()];
    let log = node_dir.join("machine.log");
    let machine = host::process::machines::start(&program, words, &log)
        .context("cannot start the node's init process")?;

    let contents = loop {
        if let Ok(contents) = std::fs::read_to_string(&state) {
            break contents;
        }
        tokio::select! {
            seen = watch.changed() => seen.context("cannot watch the node's directory")?,
            ended = machine.exited() => {
                ended.context("cannot wait for the node's init process")?;
                let output = std::fs::read_to_string(&log).unwrap_or_default();
                bail!("node {node} did not start: {}", crate::owner::process::failure_message(&output));
            }
        }
    };

    if contents != PREPARED {
        bail!("node {node}: {contents}");
    }
    require_running(layout, node)
}

async fn run_skiff(
    layout: &Layout,
    description: &Description,
    init: Identity,
    number: usize,
    node: &str,
) -> Result<()> {
    let address = description.subnet.node(number).to_string();
    let cgroup = format!("{}/{node}", layout.cgroup());
    let common_flags = [
        // The host's config.yaml is not meant for these nodes.
        "--config",
        "/dev/null",
        "--data-dir",
        DATA_DIR,
        "--node-name",
        node,
        "--node-ip",
        &address,
        "--cgroup-root",
        &cgroup,
        // `skiff why` gives other advice for such a node.
        "--node-label",
        "skiff.dev/local-cluster=true",
    ];

    let mut command = vec![PROGRAM.to_owned()];
    command.extend(role_arguments(description, number));
    command.extend(common_flags.map(str::to_owned));
    // Agents learn the other flag from their server.
    if description.flannel_backend().is_none()
        && let Some(network) = clap::ValueEnum::to_possible_value(&description.pod_network)
    {
        command.extend(["--pod-network".to_owned(), network.get_name().to_owned()]);
    }
    if let Some(runtime) = &description.container_runtime {
        command.push(format!("--container-runtime={runtime}"));
    }
    let configured = configured_arguments(description, number);
    let has_users_file = configured.iter().any(|flag| flag.starts_with("--private-registry"));
    if mirrors::has_own_file(description) && !has_users_file {
        command.push(format!("--private-registry={}", mirrors::NODE_FILE));
    }
    command.extend(configured);

    let mut variables =
        environment::copy_certificates(layout, node).context("cannot copy this machine's CAs")?;
    variables.extend(environment::translate_proxy_variables(description, environment::read_variable));

    let log = format!("{DATA_DIR}/{LOG}");
    run_daemon(init, &log, command, variables).await.with_context(|| format!("cannot start Skiff on {node}"))
}

/// The user's flags for a node, and the kubelet defaults that they do not replace.
pub fn configured_arguments(description: &Description, number: usize) -> Vec<String> {
    let of_role =
        if number < description.servers { &description.server_args } else { &description.agent_args };
    let mut arguments: Vec<String> = of_role.iter().map(|flag| format!("--{flag}")).collect();
    arguments.extend(description.kubelet_args.iter().map(|flag| format!("--kubelet-arg={flag}")));
    let of_node = description.node_args.iter().filter(|argument| argument.node == number);
    arguments.extend(of_node.map(|argument| format!("--{}", argument.flag)));

    // As on kind, NetworkPolicies are up to the user's plugin.
    let is_policy_set = arguments.iter().any(|flag| flag.starts_with("--disable-network-policy"));
    if !description.has_pod_network() && !is_policy_set {
        arguments.push("--disable-network-policy".to_owned());
    }

    for (name, value) in DEFAULT_KUBELET_ARGS {
        let is_given =
            |name| arguments.iter().any(|flag| flag.starts_with(&format!("--kubelet-arg={name}=")));
        // A flag would override the user's configuration file.
        if !is_given(name) && !is_given("config") {
            arguments.push(format!("--kubelet-arg={name}={value}"));
        }
    }
    arguments
}

/// A node's command, `server` or `agent`, with the flags of that role.
fn role_arguments(description: &Description, number: usize) -> Vec<String> {
    let endpoint = description.endpoint();
    if number >= description.servers {
        let token = format!("{DATA_DIR}/{TOKEN}");
        return ["agent", "--server", &endpoint, "--token-file", &token].map(str::to_owned).into();
    }

    let mut words =
        ["server", "--load-balancer-pool", &description.subnet.load_balancers()].map(str::to_owned).to_vec();
    if description.servers > 1 {
        words.extend(["--control-plane-endpoint".to_owned(), endpoint]);
        words.extend(etcd::server_arguments(description.subnet, description.servers, number));
    }
    words
}

/// Kills all processes of a node at once.
pub async fn kill(layout: &Layout, node: &str) -> Result<()> {
    let Some(init) = init_process(layout, node)? else { return Ok(()) };
    init.kill().with_context(|| format!("cannot kill {node}"))?;
    wait_for_exit(init, node).await
}

/// Sends SIGTERM to a node's processes, and kills the node after they exit or time out.
pub async fn stop(layout: &Layout, node: &str) -> Result<()> {
    let Some(init) = init_process(layout, node)? else { return Ok(()) };
    let mut others = host::process::machines::processes_besides_init(init).context("cannot read /proc")?;
    // The built-in runtime's monitors last as long as their containers, which end with the node.
    let monitors = format!("{DATA_DIR}/agent/runtime/");
    others.retain(|other| !other.arguments().first().is_some_and(|program| program.starts_with(&monitors)));

    for other in &others {
        other.terminate().with_context(|| format!("cannot terminate a process of {node}"))?;
    }

    let ended = async {
        for other in &others {
            other.exited().await?;
        }
        Ok::<_, std::io::Error>(())
    };
    match tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await {
        Ok(ended) => ended.with_context(|| format!("cannot wait for the processes of {node}"))?,
        Err(_) => crate::progress::note(&format!("killing the processes of {node} that ignore SIGTERM")),
    }
    kill(layout, node).await
}

/// Terminates a node's server and agent, and leaves its containers running.
pub async fn stop_skiff(init: Identity) -> Result<()> {
    // The server first, or it would restart the agent.
    for role in ["server", "agent"] {
        for process in host::process::machines::processes_besides_init(init).context("cannot read /proc")? {
            if process.arguments().get(1).is_some_and(|word| word == role) {
                process.terminate()?;
                match tokio::time::timeout(SHUTDOWN_TIMEOUT, process.exited()).await {
                    Ok(exited) => exited?,
                    Err(_) => crate::owner::process::kill_all(&[process]).await?,
                }
            }
        }
    }
    Ok(())
}

fn partition_marker(layout: &Layout, node: &str) -> PathBuf {
    layout.node(node).join("partitioned")
}

pub fn is_partitioned(layout: &Layout, node: &str) -> bool {
    partition_marker(layout, node).exists()
}

/// Detaches a node from the bridge.
pub async fn partition(layout: &Layout, all_nodes: &[String], node: &str) -> Result<()> {
    set_bridge(layout, all_nodes, node, None).await?;
    Ok(std::fs::write(partition_marker(layout, node), "")?)
}

/// Attaches a node to the bridge again.
pub async fn heal(layout: &Layout, all_nodes: &[String], node: &str) -> Result<()> {
    set_bridge(layout, all_nodes, node, Some(layout::BRIDGE)).await?;
    Ok(host::files::remove::remove_tree(&partition_marker(layout, node))?)
}

async fn set_bridge(layout: &Layout, all_nodes: &[String], node: &str, bridge: Option<&str>) -> Result<()> {
    let number = layout::node_index(all_nodes, node)?;
    let switch = switch::find_process(layout)?
        .with_context(|| format!("{layout} is stopped; run `skiff cluster start --name {}`", layout.name))?;
    require_running(layout, node)?;
    let change = Change::SetMaster(switch::link_name(number), bridge.map(Into::into));
    links::apply_in(switch, [change]).await.context("cannot change the node's bridge port")
}
