//! Waits until an agent that was just installed has joined its cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::terminal::escape;
use api_machinery::value_ext::ValueExt;
use host::process::Identity;
use jiff::Timestamp;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::openrc;
use crate::processes::is_skiff;
use crate::service::{systemctl, unit_name};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent that cannot run on this machine exits within this time, whether or not its server is up.
const START_TIME: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) enum StartOutcome {
    /// A server runs, or an agent has joined.
    Started,
    WaitingForServer,
}

/// Fails if the agent exits, or does not join a server that is up. Machines may be installed in any order, so a server that is
/// not up is no failure.
pub(crate) async fn wait(
    server: &str,
    node: &str,
    data_dir: &Path,
    started: Timestamp,
) -> Result<StartOutcome> {
    let begun = Instant::now();
    let mut agent: Option<Identity> = None;
    loop {
        if agent.is_none() {
            let processes = host::process::all().context("cannot list processes")?;
            agent = processes.into_iter().find(|process| is_skiff(process, data_dir, "agent"));
        }

        let heartbeat = check_heartbeat(server, node, data_dir, started).await;
        ensure!(agent.is_none_or(|agent| agent.is_alive()), "node {node} has not joined: the agent exited");
        let Err(reason) = heartbeat else {
            println!("node {} has joined", escape(node));
            return Ok(StartOutcome::Started);
        };

        if begun.elapsed() > START_TIME {
            let is_active = if openrc::is_running() {
                openrc::control("agent", "status").await
            } else {
                systemctl(&["is-active", &unit_name("agent")]).await
            };
            is_active.with_context(|| format!("node {node} has not joined: the agent is not running"))?;

            if let Err(error) = check_server(server).await {
                let message =
                    format!("node {node} has not joined yet, and will once {server} is up: {error:#}");
                println!("{}", escape(&message));
                return Ok(StartOutcome::WaitingForServer);
            }
        }

        ensure!(
            begun.elapsed() < JOIN_TIMEOUT,
            "node {node} has not joined within {JOIN_TIMEOUT:?}: {reason:#}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A Node and its certificate may be left from an earlier installation. A Lease that was renewed since the start is not.
async fn check_heartbeat(server: &str, node: &str, data_dir: &Path, started: Timestamp) -> Result<()> {
    let client = join::agent::node_client(server, data_dir)?;
    get_json(&client, api_client::path::object("v1", None, "nodes", node)?).await?;

    let path = api_client::path::object("coordination.k8s.io/v1", Some("kube-node-lease"), "leases", node)?;
    let lease = get_json(&client, path).await?;
    let renewed: Timestamp = lease["spec"]["renewTime"].str_or_empty().parse()?;
    ensure!(renewed >= started, "it has not renewed its Lease");
    Ok(())
}

async fn get_json(client: &kube::Client, path: String) -> Result<Value> {
    let request = http::Request::get(path).body(Vec::new())?;
    let text = timeout(REQUEST_TIMEOUT, client.request_text(request)).await??;
    Ok(serde_json::from_str(&text)?)
}

/// Sends no credentials and believes only that something responds, so the server need not be verified.
async fn check_server(server: &str) -> Result<()> {
    let client = api_client::connect::unverified(server)?;
    let request = http::Request::get("/readyz").body(Vec::new().into())?;
    let status = timeout(REQUEST_TIMEOUT, client.send(request)).await??.status();
    ensure!(!status.is_server_error(), "it responds with {status}");
    Ok(())
}
