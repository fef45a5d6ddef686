//! Makes a change in a sandbox, with the requests that kubectl, Helm, Argo CD or Flux would send.

mod apply;
pub(crate) mod drain;
mod helm;
mod log;
mod node_pool;
mod steps;
mod sync;

use anyhow::{Result, ensure};
use api_machinery::meta;
use http::Method;
use import::copy::{Objects, describe};
use kube::Client;
use serde_json::{Value, json};

use crate::change::{Change, Target};
use crate::requests::{MERGE_PATCH, get, send};
use crate::sandbox::{ControlPlane, USER};
pub use log::ActionLog;
use steps::Steps;

/// Fails if the change names something that does not exist. A request that the API server refuses goes into the log.
pub async fn perform(
    change: &Change,
    control_plane: &ControlPlane,
    today: &Objects,
    log: &mut ActionLog,
) -> Result<()> {
    let client = &control_plane.client(USER);
    let server = &control_plane.server;
    match change {
        // It takes no request.
        Change::Lose(_) => {}
        Change::Drain(nodes) => drain::drain(client, nodes, log).await?,
        Change::UpgradeNodes { nodes, surge } => {
            node_pool::upgrade(client, today, nodes, *surge, log).await?
        }
        Change::Release(release) => {
            let steps = Steps { client, server, namespace: &release.namespace, deployer: "Helm", log };
            helm::Helm { steps, release }.run().await?
        }
        Change::Sync(commit) => {
            let deployer = commit.deployer.name();
            sync::run(commit, Steps { client, server, namespace: &commit.namespace, deployer, log }).await?
        }
        Change::Apply { objects, namespace } => {
            for object in objects {
                apply::apply(client, server, object.clone(), namespace, log).await?;
            }
        }
        Change::Replace(object) => apply::replace(client, server, object.clone(), log).await?,
        Change::Delete(targets) => {
            for (path, _) in find_all(client, targets).await? {
                apply::delete(client, &path, log).await?;
            }
        }
        Change::Scale(targets, replicas) => {
            for (path, object) in find_all(client, targets).await? {
                let patch = json!({"spec": {"replicas": replicas}});
                let response =
                    send(client, Method::PATCH, &format!("{path}/scale"), MERGE_PATCH, &patch).await?;
                ensure!(
                    response.code != 404,
                    "cannot scale {}: a {} has no replicas",
                    describe(&object),
                    meta::kind(&object)
                );
                log.record(object, &response);
            }
        }
    }

    log.is_complete = true;
    Ok(())
}

/// The path and the current contents of each object.
async fn find_all(client: &Client, targets: &[Target]) -> Result<Vec<(String, Value)>> {
    let mut found = Vec::new();
    for target in targets {
        api_client::path::segment(&target.name)?;
        let path = why::discover(client, &target.resource).await?.object(&target.namespace, &target.name);
        let response = get(client, &path).await?;
        ensure!(response.is_success(), "{}", response.message());
        found.push((path, response.body));
    }
    Ok(found)
}
