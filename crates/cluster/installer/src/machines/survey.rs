//! Finds the machines of a cluster, and reads their status.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use pod_rules::node_problems::PODS_CANNOT_START;
use serde_json::Value;
use tokio::time::Instant;

use super::client::{CallError, Client, POLL_INTERVAL, retry};
use super::plan::{self, Decision, Machine, NodeState, Target};

/// After a server's restart, agents take up to 15 seconds to open their tunnels again.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
const CONCURRENCY: usize = 16;

/// The servers and then the agents. All are pending, except those named in `skipped`.
pub async fn list_machines(client: &Client, skipped: &[String]) -> Result<Vec<Machine>> {
    let servers = match client.call("servers", &[]).await {
        Err(CallError::NotFound) => {
            bail!("the API server has no cluster upgrades; it must be a `skiff server`")
        }
        listed => listed.context("cannot list the servers")?,
    };
    let nodes = client.get("/api/v1/nodes").await.context("cannot list the nodes")?;
    let mut agents: Vec<Machine> = nodes.array_field("items").iter().map(parse_node).collect();

    let mut machines: Vec<Machine> = Vec::new();
    for server in servers.array_or_empty() {
        let name = server.str_field("name").to_owned();
        if machines.iter().any(|machine| machine.name == name) {
            continue;
        }

        let has_node = server["has_node"] == true;
        if has_node
            && let Some(index) = agents.iter().position(|agent| agent.name == name)
            && !has_tunnel(client, &agents[index]).await
        {
            machines.push(Machine { is_server: true, ..agents.remove(index) });
            continue;
        }

        let node = if has_node { NodeState::Deleted } else { NodeState::Disabled };
        machines.push(Machine {
            name,
            is_server: true,
            version: String::new(),
            node,
            decision: Decision::Upgrade,
        });
    }
    machines.append(&mut agents);

    for name in skipped {
        ensure!(
            machines.iter().any(|machine| machine.name == *name),
            "--skip: the cluster has no machine {name:?}"
        );
    }
    for machine in machines.iter_mut().filter(|machine| skipped.contains(&machine.name)) {
        machine.decision = Decision::Skip("it is named in --skip".to_owned());
    }
    Ok(machines)
}

/// The machines with their versions. A server without a Node is asked for its own, which stays empty if it is offline.
pub async fn read_versions(client: &Client) -> Result<Vec<Machine>> {
    let mut machines = list_machines(client, &[]).await?;
    for server in machines.iter_mut().filter(|machine| machine.is_server && machine.version.is_empty()) {
        match client.read_status(server).await {
            Ok(status) => server.version = escape(&status.version),
            Err(error) => tracing::warn!(%error, "cannot read the version of {server}"),
        }
    }
    Ok(machines)
}

/// A server's own node opens no tunnel. One that does has joined under the name of a server that was removed.
async fn has_tunnel(client: &Client, agent: &Machine) -> bool {
    client.read_status(agent).await.is_ok()
}

/// Fails if a machine that has the new binary cannot start pods. Its own health check passes if the old binary had no
/// self-test result to compare with.
pub async fn check_upgraded_nodes(client: &Client, machines: &[Machine]) -> Result<()> {
    let nodes = retry(&|| client.get("/api/v1/nodes")).await.context("cannot list the nodes")?;
    for node in nodes.array_field("items").iter().filter(|node| has_condition(node, PODS_CANNOT_START)) {
        let name = node.str_at("/metadata/name");
        ensure!(
            !machines.iter().any(|machine| machine.name == name && machine.decision == Decision::UpToDate),
            "node {0} has the new binary and cannot start pods; see `skiff why node/{0}`, or go on with --skip {0}",
            escape(name)
        );
    }
    Ok(())
}

fn has_condition(node: &Value, kind: &str) -> bool {
    let mut conditions = node.array_at("/status/conditions").iter();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn parse_node(node: &Value) -> Machine {
    Machine {
        name: node.str_at("/metadata/name").to_owned(),
        is_server: false,
        version: escape(node.str_at("/status/nodeInfo/kubeletVersion")),
        node: if has_condition(node, "Ready") { NodeState::Ready } else { NodeState::NotReady },
        decision: Decision::Upgrade,
    }
}

/// Decides about the pending machines. Fails if one is being upgraded.
pub async fn inspect_machines(client: &Client, machines: &mut [Machine], target: &Target) -> Result<()> {
    let deadline = Instant::now() + RECONNECT_TIME;
    for batch in machines.chunks_mut(CONCURRENCY) {
        let inspections = batch.iter_mut().map(|machine| inspect_machine(client, machine, target, deadline));
        for outcome in futures::future::join_all(inspections).await {
            outcome?;
        }
    }

    // Without this, the loss of the API server would look like machines that are offline.
    client.call("servers", &[]).await.context("the API server has stopped responding")?;
    Ok(())
}

async fn inspect_machine(
    client: &Client,
    machine: &mut Machine,
    target: &Target,
    deadline: Instant,
) -> Result<()> {
    let mut response = client.read_status(machine).await;
    while machine.is_pending() && Instant::now() < deadline {
        match &response {
            Ok(status) if status.is_upgrading => {}
            Err(CallError::Unavailable(_)) if machine.node == NodeState::Ready => {}
            _ => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        response = client.read_status(machine).await;
    }

    // The version of a skipped machine limits that of the others.
    if let Ok(status) = &response {
        machine.version = escape(&status.version);
    }
    if !machine.is_pending() {
        return Ok(());
    }

    machine.decision = match response {
        Ok(status) if status.is_upgrading => bail!("another upgrade is running on {machine}"),
        Ok(status) => plan::decide(&status, machine.node, target),
        Err(CallError::Unavailable(message)) => Decision::Skip(match machine.node {
            NodeState::Ready => format!("it is offline or unreachable: {message}"),
            NodeState::NotReady => "it is offline".to_owned(),
            NodeState::Disabled | NodeState::Deleted => "it is offline, or was removed".to_owned(),
        }),
        Err(error) => Decision::Skip(format!("cannot read its status: {error}")),
    };
    Ok(())
}
