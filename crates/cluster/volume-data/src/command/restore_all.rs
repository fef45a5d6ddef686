//! `skiff volume restore --all`. The server decides whether a volume's data is missing, so this can be repeated at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, Context, ObjectKey};
use api_machinery::terminal::escape;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::api::ListParams;
use pod_rules::local_path;
use pod_rules::volume_status::{Action, Request, status};
use pod_rules::volumes::{PROVISIONER, annotation, is_bound};
use tokio::time::Instant;

use super::REQUEST_ID_LENGTH;
use super::list::Scope;
use super::lost_nodes::{Nodes, Presence};
use super::request::Requester;

/// How long the server may take to start, and its controller to report on every volume.
const SERVER_TIMEOUT: Duration = Duration::from_mins(5);
const STATUS_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// More than the server runs at once, so that it never waits for this command.
const MAX_REQUESTS: usize = 8;
/// A starting node may stop being ready in the middle of a restore.
const MAX_ATTEMPTS: usize = 3;

/// The flags that go with `--all`.
pub struct Options {
    /// Whether the nodes that are not ready will not come back.
    pub has_lost_nodes: bool,
    /// The node for their volumes.
    pub to: Option<String>,
    pub force: bool,
}

struct Volume {
    claim: ObjectKey,
    node: String,
    /// Whether it is deleted with its pod.
    is_ephemeral: bool,
}

/// How the attempt on a volume's own node has ended.
enum Attempt {
    Succeeded,
    Failed,
    NodeNotReady,
}

struct Recovery<'a> {
    context: &'a Context,
    nodes: Nodes<'a>,
    options: Options,
}

pub async fn run(context: &Context, scope: Scope<'_>, options: Options) -> Result<()> {
    let recovery = async {
        let (claims, namespace) = wait_for_claims(context, scope).await?;
        if options.has_lost_nodes {
            let nodes = Api::<Node>::all(context.client.clone()).list(&ListParams::default().limit(1)).await;
            nodes.context("--lost-nodes needs permission to read Nodes")?;
        }
        Recovery { context, nodes: Nodes::new(context), options }.restore(&claims, namespace).await
    };

    let outcome = context.shutdown.run_until_cancelled(Box::pin(recovery)).await;
    outcome.context("interrupted; the server goes on with the restores that it was given. Repeat the command for the others")?
}

fn node_of(claim: &PersistentVolumeClaim) -> Option<String> {
    status(claim).map(|status| status.node).filter(|node| !node.is_empty())
}

fn is_local_path(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, PROVISIONER) == Some(local_path::PROVISIONER)
}

/// The PVCs that have a volume, and their namespace unless they are of all.
async fn wait_for_claims<'a>(
    context: &Context,
    mut scope: Scope<'a>,
) -> Result<(Vec<PersistentVolumeClaim>, Option<&'a str>)> {
    let began = Instant::now();
    let mut first_listing = None;
    let mut has_waited = false;
    loop {
        let namespace = if let Scope::Only(namespace) = scope { Some(namespace) } else { None };
        let client = context.client.clone();
        let api: Api<PersistentVolumeClaim> =
            namespace.map_or(Api::all(client.clone()), |name| Api::namespaced(client, name));

        match (api.list(&ListParams::default()).await, scope) {
            (Ok(listed), _) => {
                let mut claims = listed.items;
                claims.retain(|claim| is_bound(claim) && claim.metadata.deletion_timestamp.is_none());
                let is_reported =
                    claims.iter().all(|claim| node_of(claim).is_some() || !is_local_path(claim));
                if is_reported || first_listing.get_or_insert_with(Instant::now).elapsed() >= STATUS_TIMEOUT {
                    return Ok((claims, namespace));
                }
            }
            (Err(kube::Error::Api(refusal)), Scope::AllOrElse(own)) if refusal.code == 403 => {
                eprintln!("you may not list the PVCs of all namespaces; restoring those of {own}");
                scope = Scope::Only(own);
                continue;
            }
            (Err(kube::Error::Api(refusal)), _) if [401, 403].contains(&refusal.code) => {
                return Err(kube::Error::Api(refusal).into());
            }
            (Err(error), _) if began.elapsed() >= SERVER_TIMEOUT => {
                return Err(error).context("the server has not started");
            }
            (Err(error), _) if !has_waited => {
                eprintln!("waiting for the server: {}", escape(&error.to_string()));
                has_waited = true;
            }
            (Err(_), _) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the line of a volume, and returns whether it has its data.
fn report(claim: &ObjectKey, outcome: Result<String>) -> bool {
    match &outcome {
        Ok(message) => println!("{claim}: {}", escape(message)),
        Err(error) => println!("{claim}: FAILED: {}", escape(&format!("{error:#}"))),
    }
    outcome.is_ok()
}

impl Recovery<'_> {
    async fn restore(&self, claims: &[PersistentVolumeClaim], namespace: Option<&str>) -> Result<()> {
        let mut volumes = Vec::new();
        let mut failed = Vec::new();
        for claim in claims {
            let key = ObjectKey::of(claim);
            let is_ephemeral =
                claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod");
            match node_of(claim) {
                Some(node) => volumes.push(Volume { claim: key, node, is_ephemeral }),
                None if is_local_path(claim) => {
                    report(
                        &key,
                        Err(anyhow::anyhow!(
                            "no server reports on it; one must run without --disable local-storage"
                        )),
                    );
                    failed.push(key);
                }
                None => println!("{key}: is not a local-path volume, and was not checked"),
            }
        }
        if claims.is_empty() {
            eprintln!("No volumes found.");
        }

        let mut stranded = Vec::new();
        let attempts = volumes.iter().map(async |volume| (volume, self.restore_in_place(volume).await));
        let mut attempts = futures::stream::iter(attempts).buffer_unordered(MAX_REQUESTS);
        while let Some((volume, attempt)) = attempts.next().await {
            match attempt {
                Attempt::Succeeded => {}
                Attempt::Failed => failed.push(volume.claim.clone()),
                Attempt::NodeNotReady => stranded.push(volume),
            }
        }

        let mut problems = Vec::new();
        if self.options.has_lost_nodes {
            // First, so that a Job's pod, which is lost anyway, does not keep its volume from being restored.
            problems.extend(self.nodes.free_pods(namespace).await.err().map(|error| format!("{error:#}")));
            failed.extend(self.restore_elsewhere(&stranded).await);
        } else if !stranded.is_empty() {
            problems.push(leave_stranded(&stranded, namespace));
        }

        if !failed.is_empty() {
            let names = BTreeSet::from_iter(failed.iter().map(ToString::to_string));
            let names = Vec::from_iter(names).join(", ");
            problems.insert(
                0,
                format!("these volumes were not restored: {names}. `skiff why -A` says what their pods need"),
            );
        }
        ensure!(problems.is_empty(), "{}", problems.join(". "));
        Ok(())
    }

    async fn request(&self, volume: &Volume, to: Option<&str>) -> Result<String> {
        let Context { entropy, clock, .. } = self.context;
        let request = || Request {
            to: to.map(str::to_owned),
            if_missing: true,
            force: self.options.force,
            ..Request::new(entropy.suffix(REQUEST_ID_LENGTH), Action::Restore, clock.now())
        };

        let requester = Requester::new(self.context, &volume.claim.namespace).among_others();
        let outcome = requester.submit_in_turn(&volume.claim.name, &request).await?;
        if !outcome.succeeded {
            bail!("{}", outcome.message);
        }
        Ok(outcome.message)
    }

    /// The request names the volume's own node. Otherwise the server would choose another if that stops being ready.
    async fn restore_in_place(&self, volume: &Volume) -> Attempt {
        let restoring = async {
            let mut presence = self.nodes.wait_for(&volume.node).await?;
            let mut attempts = 0;
            while presence != Presence::NotReady {
                let outcome = self.request(volume, Some(&volume.node)).await;
                attempts += 1;
                if outcome.is_ok() || attempts == MAX_ATTEMPTS {
                    return outcome.map(Some);
                }

                let before = std::mem::replace(&mut presence, self.nodes.wait_for(&volume.node).await?);
                if presence == before {
                    return outcome.map(Some);
                }
            }
            Ok(None)
        };

        match restoring.await.transpose().map(|outcome| report(&volume.claim, outcome)) {
            Some(true) => Attempt::Succeeded,
            Some(false) => Attempt::Failed,
            None => Attempt::NodeNotReady,
        }
    }

    /// Returns the PVCs that have failed. Those of one namespace take turns, since a pod's second volume must follow its first.
    async fn restore_elsewhere(&self, volumes: &[&Volume]) -> Vec<ObjectKey> {
        let mut by_namespace = BTreeMap::<&str, Vec<&Volume>>::new();
        for volume in volumes {
            by_namespace.entry(&volume.claim.namespace).or_default().push(volume);
        }

        let restores = by_namespace.into_values().map(async |volumes| {
            let mut failed = Vec::new();
            for volume in volumes {
                let outcome = if volume.is_ephemeral {
                    Ok(format!("is ephemeral, and goes with its pod on node {}", volume.node))
                } else {
                    self.request(volume, self.options.to.as_deref()).await
                };
                if !report(&volume.claim, outcome) {
                    failed.push(volume.claim.clone());
                }
            }
            failed
        });
        futures::stream::iter(restores).buffer_unordered(MAX_REQUESTS).concat().await
    }
}

/// A node that is only late has newer data than any backup. Returns the advice.
fn leave_stranded(volumes: &[&Volume], namespace: Option<&str>) -> String {
    for Volume { claim, node, .. } in volumes {
        println!("{claim}: was left alone, since node {} is not ready", escape(node));
    }

    let nodes = Vec::from_iter(BTreeSet::from_iter(volumes.iter().map(|volume| volume.node.as_str())));
    let scope = namespace.map(|name| format!(" -n {name}")).unwrap_or_default();
    format!(
        "nodes with volumes are not ready: {}. Repeat the command once they have joined. If they will not come back, restore \
         their volumes on other nodes with: skiff volume restore --all --lost-nodes{scope}",
        nodes.join(", ")
    )
}
