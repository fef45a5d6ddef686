//! `start`, `stop`, `kill` and `heal`. Each returns when its result holds, and reports on standard error.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_machinery::clock::Clock;
use futures::future::{join_all, try_join_all};
use kubelet::host_shutdown::Hold;
use offload::fs::File;

use crate::layout::Layout;
use crate::network::{registry, switch};
use crate::nodes::readiness::{wait_for_api_server, wait_for_heartbeats, wait_until_ready, while_running};
use crate::nodes::{self, environment};
use crate::owner::process;
use crate::{context, images, progress};

/// How long commands wait for nodes by default.
pub const READY_SECONDS: u32 = 120;
/// The default limit on the pods' own grace periods.
pub const GRACE_SECONDS: u32 = 300;

fn describe_nodes(layout: &Layout, names: &[String]) -> String {
    format!("{} of {layout}", names.join(", "))
}

/// Starts nodes. With a timeout, waits until they can run pods.
pub async fn start(layout: &Layout, chosen: &[String], timeout: Option<Duration>) -> Result<()> {
    progress::note(&format!("starting {} ...", describe_nodes(layout, chosen)));
    let since = Clock::system().now();
    let running = nodes::list_running(layout)?;
    let booted: Vec<String> = chosen.iter().filter(|node| !running.contains(node)).cloned().collect();

    start_processes(layout, chosen).await?;
    for node in chosen.iter().filter(|node| running.contains(node)) {
        // This machine may have joined a VPN since.
        environment::refresh_resolv_conf(&layout.description()?, nodes::require_running(layout, node)?)
            .await?;
    }

    let Some(timeout) = timeout else { return Ok(()) };
    let expected = select_reachable(layout, chosen)?;
    if expected.is_empty() {
        return Ok(());
    }

    let waiting = async {
        wait_for_heartbeats(layout, &booted, since, timeout).await?;
        wait_for_api_server(layout, timeout).await?;
        wait_until_ready(layout, &expected, timeout).await?;

        // The cluster works without either.
        for outcome in [images::synchronize(layout, &booted).await, registry::announce(layout).await] {
            if let Err(error) = outcome {
                progress::note(&format!("warning: {error:#}"));
            }
        }
        Ok(())
    };
    progress::step("waiting until they are ready", while_running(layout, &expected, waiting))
        .await
        .context(layout.to_string())?;

    progress::note(&format!("ready: {}", describe_nodes(layout, &expected)));
    Ok(())
}

async fn start_processes(layout: &Layout, chosen: &[String]) -> Result<()> {
    let all_nodes = layout.nodes()?;
    let previous_port = layout.api_port();
    let switch = switch::ensure_running(layout).await?;
    if layout.api_port() != previous_port {
        context::update_server(layout)
            .await
            .context("cannot put the API server's new port into your kubeconfig")?;
    }

    // A new switch has no links to the nodes that kept running.
    for node in nodes::list_running(layout)? {
        nodes::power_on(layout, switch, &all_nodes, &node).await?;
    }
    // No server starts before its etcd has a quorum.
    for node in chosen {
        nodes::start_etcd_member(layout, switch, &all_nodes, node).await?;
    }
    for node in chosen {
        nodes::start(layout, switch, &all_nodes, node).await?;
    }
    Ok(())
}

/// Those of the nodes that can reach a working control plane. Says why the others cannot become ready.
fn select_reachable(layout: &Layout, chosen: &[String]) -> Result<Vec<String>> {
    let description = layout.description()?;
    let mut connected = nodes::list_running(layout)?;
    connected.retain(|node| !nodes::is_partitioned(layout, node));

    let mut missing_servers = description.nodes[..description.servers].to_vec();
    missing_servers.retain(|server| !connected.contains(server));
    if missing_servers.len() * 2 > description.servers {
        let missing = describe_nodes(layout, &missing_servers);
        progress::note(&format!(
            "no node can be ready while the control plane is down; start or heal {missing}"
        ));
        return Ok(Vec::new());
    }

    let (reachable, cut_off): (Vec<_>, Vec<_>) =
        chosen.iter().cloned().partition(|node| connected.contains(node));
    if !cut_off.is_empty() {
        progress::note(&format!("still partitioned: {}", describe_nodes(layout, &cut_off)));
    }
    Ok(reachable)
}

/// Those of the nodes that run. Says which do not.
fn select_running(layout: &Layout, chosen: &[String]) -> Result<Vec<String>> {
    let all_running = nodes::list_running(layout)?;
    let (running, stopped): (Vec<_>, Vec<_>) =
        chosen.iter().cloned().partition(|node| all_running.contains(node));
    if !stopped.is_empty() {
        progress::note(&format!("already stopped: {}", describe_nodes(layout, &stopped)));
    }
    Ok(running)
}

pub async fn heal(layout: &Layout, chosen: &[String]) -> Result<()> {
    let running = select_running(layout, chosen)?;
    ensure!(!running.is_empty(), "the node is not running; run `skiff cluster start --name {}`", layout.name);

    let healed: Vec<String> =
        running.iter().filter(|node| nodes::is_partitioned(layout, node)).cloned().collect();
    for node in &running {
        nodes::heal(layout, &layout.nodes()?, node).await?;
    }
    progress::note(&format!("connected: {}", describe_nodes(layout, &running)));

    if healed.is_empty() {
        return Ok(());
    }
    let expected = select_reachable(layout, &healed)?;
    let waiting = wait_until_ready(layout, &expected, Duration::from_secs(READY_SECONDS.into()));
    progress::step("waiting until they are ready", waiting).await
}

pub async fn kill(layout: &Layout, chosen: &[String]) -> Result<()> {
    for node in select_running(layout, chosen)? {
        nodes::kill(layout, &node).await?;
        progress::note(&format!("killed {node} of {layout}"));
    }
    Ok(())
}

/// Stops the nodes' pods, each within its grace period and `grace_seconds`, and then the nodes.
pub async fn stop(layout: &Layout, chosen: &[String], grace_seconds: u32) -> Result<()> {
    let running = select_running(layout, chosen)?;
    if !running.is_empty() {
        let stopping = stop_pods_and_nodes(layout, &running, Duration::from_secs(grace_seconds.into()));
        progress::step(&format!("stopping {}", describe_nodes(layout, &running)), stopping).await?;
        progress::note(&format!("stopped {}", describe_nodes(layout, &running)));
    }

    if nodes::list_running(layout)?.is_empty() {
        switch::stop(layout).await?;
    }
    Ok(())
}

async fn stop_pods_and_nodes(layout: &Layout, running: &[String], grace: Duration) -> Result<()> {
    // All nodes stay up until the last pod has stopped, since it may need the API, DNS or a Service.
    let holds = join_all(running.iter().map(|node| stop_pods(layout, node, grace))).await;
    for (node, hold) in running.iter().zip(&holds) {
        if let Err(error) = hold {
            progress::note(&format!("warning: any pods on {node} are killed without a signal: {error:#}"));
        }
    }

    try_join_all(running.iter().map(|node| nodes::stop(layout, node))).await.map(drop)
}

/// They stay stopped for as long as the result is kept.
async fn stop_pods(layout: &Layout, node: &str, grace: Duration) -> Result<Option<Hold>> {
    let init = nodes::require_running(layout, node)?;
    let Some(runtime) = nodes::find_runtime(layout, node)? else { return Ok(None) };
    let hold = runtime.hold_kubelet();
    // A full disk may prevent a hold, and the kubelet would then restart the containers.
    if hold.is_err() {
        nodes::stop_skiff(init).await?;
    }

    let network = File::open(format!("/proc/{}/ns/net", init.pid))?;
    let stopping = move || process::new_runtime()?.block_on(runtime.stop_pods(grace));
    let killed =
        small_code::spawn_blocking(move || host::network::links::in_namespace(&network, stopping)?).await??;
    for pod in killed {
        progress::note(&format!("warning: pod {pod} did not exit within its grace period, and was killed"));
    }
    Ok(hold.ok())
}
