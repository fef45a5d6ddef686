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
use why::{Text, text};

use crate::change::{Change, Target};
use crate::deploy::method::{LAST_APPLIED, WriteMethod, is_too_large_for_client_side};
use crate::finding::Subject;
use crate::gitops::Sync;
use crate::objects::find;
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
            let steps = Steps {
                client,
                server,
                namespace: &release.namespace,
                deployer: "Helm",
                propagation: "Background",
                log,
            };
            helm::Helm { steps, release }.run().await?
        }
        Change::Sync(commit) => {
            let Sync { namespace, propagation, .. } = commit;
            let steps =
                Steps { client, server, namespace, deployer: commit.deployer.name(), propagation, log };
            sync::run(commit, steps).await?
        }
        Change::Apply { objects, namespace } => {
            for object in objects {
                log.unknowns.extend(client_side_doubt(object, namespace, today));
                apply::apply(client, server, object, namespace, &WriteMethod::Forced, log).await?;
            }
        }
        Change::Replace(object) => apply::replace(client, server, object, log).await?,
        Change::Delete(targets) => {
            for (path, _) in find_all(client, targets).await? {
                apply::delete(client, &path, "Background", log).await?;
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

/// An object that is applied on the client's side today will probably be so again.
fn client_side_doubt(object: &Value, namespace: &str, today: &Objects) -> Option<Text> {
    if !is_too_large_for_client_side(object) {
        return None;
    }
    let existing =
        find(today, object, namespace).filter(|live| meta::annotation(live, LAST_APPLIED).is_some())?;
    Some(text!("{} grows too large for `kubectl apply` without --server-side.", Subject::of(&existing)))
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
