//! Replaces nodes in turn, as managed clusters upgrade a node pool.

use std::time::Duration;

use anyhow::Result;
use api_client::path;
use api_machinery::meta;
use http::Method;
use import::copy::Objects;
use kube::Client;
use serde_json::json;
use why::text;

use super::drain::drain;
use super::log::ActionLog;
use crate::prepare::nodes::copy_of;
use crate::requests::{JSON, send};

/// How long a new machine takes to join. The pods of the previous drain have as long to start.
const BOOT_TIME: Duration = Duration::from_secs(60);
/// Enough for a new node to lose its not-ready taint, and to get the pods of DaemonSets.
const JOIN_TIME: Duration = Duration::from_secs(15);

/// Never returns if a drain is blocked.
pub async fn upgrade(
    client: &Client,
    today: &Objects,
    nodes: &[String],
    surge: usize,
    log: &mut ActionLog,
) -> Result<()> {
    log.assumptions.push(text!(
        "Each new node joins in {}s, with the capacity, labels and taints of the old one, and its version changes nothing.",
        (BOOT_TIME + JOIN_TIME).as_secs()
    ));

    for batch in nodes.chunks(surge.max(1)) {
        if surge > 0 {
            add_replacements(client, today, batch, log).await?;
        }
        if log.blockers.is_empty() {
            drain(client, batch, log).await?;
        }
        if !log.blockers.is_empty() {
            break;
        }

        for node in batch {
            let path = path::object("v1", None, "nodes", node)?;
            let response = send(client, Method::DELETE, &path, JSON, &json!({})).await?;
            if !response.is_success() {
                log.refuse(&json!({"kind": "Node", "metadata": {"name": node}}), response.message());
            }
        }
        if surge == 0 {
            add_replacements(client, today, batch, log).await?;
        }
    }
    Ok(())
}

async fn add_replacements(
    client: &Client,
    today: &Objects,
    batch: &[String],
    log: &mut ActionLog,
) -> Result<()> {
    tokio::time::sleep(BOOT_TIME).await;

    for old in batch.iter().filter_map(|name| today.get("nodes", "", name)) {
        log.added_nodes += 1;
        let name = format!("replacement-{}", log.added_nodes);
        let mut objects = vec![("/api/v1/nodes", copy_of(&old, &name))];
        if let Some(mut drivers) = today.get("csinodes.storage.k8s.io", "", meta::name(&old)) {
            drivers["metadata"] = json!({"name": name});
            objects.push(("/apis/storage.k8s.io/v1/csinodes", drivers));
        }

        for (collection, object) in objects {
            let response = send(client, Method::POST, collection, JSON, &object).await?;
            if !response.is_success() {
                log.refuse(&object, response.message());
            }
        }
    }

    tokio::time::sleep(JOIN_TIME).await;
    Ok(())
}
