//! `skiff volume move`, for one volume or for all of a node.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::api::Object;
use api_client::{Api, Context, ObjectKey};
use api_machinery::terminal::escape;
use clap::Args;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use pod_rules::local_path::{self, NODE, has_movable_data};
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_active, is_ready, is_terminal, node_name};
use pod_rules::volume_status::{Action, Request, status};
use pod_rules::volumes::{self, annotation, matches_node_affinity, pvcs_of};

use super::request::Requester;
use super::{Force, REQUEST_ID_LENGTH, parse_name};

/// How long a moved volume's pods may take to be ready again. Their new node may have to pull their images.
const READY_TIMEOUT: Duration = Duration::from_mins(10);
const READY_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `skiff volume move`.
#[derive(Args)]
pub struct MoveFlags {
    /// Name of the PVC; the other volumes of its pods move with it
    #[arg(value_parser = parse_name, required_unless_present = "all")]
    pvc: Option<String>,
    /// Move all volumes off the node of --from: those of -n, or else of all namespaces if you may
    #[arg(long, conflicts_with = "pvc", requires = "from")]
    all: bool,
    /// The node that --all moves the volumes off
    #[arg(long, value_parser = parse_name, value_name = "NODE", conflicts_with = "pvc")]
    from: Option<String>,
    /// The node that gets the volume; by default one that can run its pods and has the space
    #[arg(long, value_parser = parse_name, value_name = "NODE")]
    to: Option<String>,
    #[command(flatten)]
    force: Force,
}

pub async fn run(
    context: &Context,
    namespace: &str,
    is_namespace_given: bool,
    flags: MoveFlags,
    request: Request,
) -> Result<()> {
    let MoveFlags { pvc, from, to, force, .. } = flags;
    let request = Request { to, force: force.force, ..request };
    let Some(from) = from else {
        return Requester::new(context, namespace)
            .submit(&pvc.context("name a PVC, or pass --all")?, request)
            .await;
    };

    ensure!(request.to.as_ref() != Some(&from), "--from and --to name the same node");
    let survey = Survey::read(context, namespace, is_namespace_given).await?;
    if let Some(nodes) = &survey.nodes {
        let exists = |name: &String| nodes.iter().any(|node| node.metadata.name.as_ref() == Some(name));
        let has_volumes = survey.claims.iter().any(|claim| survey.verdict(claim, &from).is_some());
        ensure!(exists(&from) || has_volumes, "node {from} does not exist");
        if let Some(to) = request.to.as_ref().filter(|to| !exists(to)) {
            bail!("node {to} does not exist");
        }
    }
    move_all(context, &survey, &from, &request).await
}

/// What becomes of a volume of the node.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Moves,
    /// It is in no drain's way, for this reason.
    MayStay(&'static str),
    MustStay(&'static str),
}

/// The volumes that a user may see.
struct Survey {
    /// `None` for all namespaces.
    namespace: Option<String>,
    claims: Vec<PersistentVolumeClaim>,
    pods: Vec<PartialPod>,
    /// `None` if the user may not list them.
    volumes: Option<Vec<PersistentVolume>>,
    nodes: Option<Vec<Node>>,
}

async fn list_if_allowed<K: Object>(api: Api<K>) -> Result<Option<Vec<K>>> {
    match api.list(&ListParams::default()).await {
        Err(kube::Error::Api(refusal)) if refusal.code == 403 => Ok(None),
        listed => Ok(Some(listed?.items)),
    }
}

fn uses(pod: &PartialPod, claim: &ObjectKey) -> bool {
    pod.metadata.namespace.as_ref() == Some(&claim.namespace)
        && pvcs_of(pod).iter().any(|used| used.claim == claim.name)
}

impl Survey {
    async fn read(context: &Context, namespace: &str, is_namespace_given: bool) -> Result<Survey> {
        let (client, all) = (&context.client, ListParams::default());
        let everywhere =
            if is_namespace_given { None } else { list_if_allowed(Api::all(client.clone())).await? };
        let (namespace, claims, pods) = match everywhere {
            Some(claims) => (None, claims, Api::all(client.clone())),
            None => {
                let claims = Api::namespaced(client.clone(), namespace).list(&all).await?.items;
                (Some(namespace.to_owned()), claims, Api::namespaced(client.clone(), namespace))
            }
        };

        Ok(Survey {
            namespace,
            claims,
            pods: pods.list(&all).await?.items,
            volumes: list_if_allowed(Api::all(client.clone())).await?,
            nodes: list_if_allowed(Api::all(client.clone())).await?,
        })
    }

    /// `None` if the PVC's data is not on this node.
    fn verdict(&self, claim: &PersistentVolumeClaim, node: &str) -> Option<Verdict> {
        let name = volumes::volume_name(claim)?;
        let volume =
            self.volumes.iter().flatten().find(|volume| volume.metadata.name.as_deref() == Some(name));
        let key = ObjectKey::of(claim);
        let users = Vec::from_iter(self.pods.iter().filter(|pod| !is_terminal(*pod) && uses(pod, &key)));

        let Some(home) = local_node(claim, volume) else {
            let Some((volume, nodes)) = volume.zip(self.nodes.as_ref()) else {
                let reason =
                    "it is not a local-path volume, and you may not read whether it is tied to the node";
                return users.iter().any(|pod| node_name(*pod) == node).then_some(Verdict::MayStay(reason));
            };
            let reached = Vec::from_iter(nodes.iter().filter(|other| matches_node_affinity(other, volume)));
            let has_affinity = volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some());
            let is_tied = matches!(reached[..], [only] if only.metadata.name.as_deref() == Some(node));
            let is_host_path =
                local_path::path(volume).is_some() && users.iter().any(|pod| node_name(*pod) == node);
            return ((has_affinity && is_tied) || is_host_path).then_some(Verdict::MustStay(
                "it is not a local-path volume, and only this node has its data",
            ));
        };
        if home != node {
            return None;
        }

        let is_of_daemon_set = |pod: &&PartialPod| {
            pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "DaemonSet")
        };
        Some(if local_path::is_ephemeral(&claim.metadata) {
            Verdict::MayStay("it is an ephemeral volume, which is deleted with its pod")
        } else if !users.is_empty() && users.iter().all(is_of_daemon_set) {
            Verdict::MayStay("it belongs to a DaemonSet's pod, which a drain leaves on the node")
        } else {
            Verdict::Moves
        })
    }
}

/// The node of a local-path volume. Its PV knows best, but not every user may read that.
fn local_node(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>) -> Option<String> {
    match volume {
        Some(volume) if has_movable_data(volume) => annotation(&volume.metadata, NODE).map(str::to_owned),
        Some(_) => None,
        None => status(claim).map(|status| status.node).filter(|node| !node.is_empty()),
    }
}

/// One after the other, so that no two replicas of an application are down at once.
async fn move_all(context: &Context, survey: &Survey, from: &str, request: &Request) -> Result<()> {
    let (mut moved, mut failures) = (0, 0);
    let mut halted = Vec::new();
    for claim in &survey.claims {
        let key = ObjectKey::of(claim);
        let stays = |reason: &str| println!("{key} stays: {}", escape(reason));
        match survey.verdict(claim, from) {
            None => continue,
            Some(Verdict::MayStay(reason)) => {
                stays(reason);
                continue;
            }
            Some(Verdict::MustStay(reason)) => stays(reason),
            Some(Verdict::Moves) => {
                let mover = Mover { context, claim: &key, may_read_volumes: survey.volumes.is_some() };
                let outcome = mover.leave(from, request, halted.contains(&key.namespace)).await;
                if context.shutdown.is_cancelled() {
                    outcome?;
                    bail!("interrupted; repeat the command to move the remaining volumes");
                }
                match outcome {
                    Ok(Moved::Done) => {
                        moved += 1;
                        continue;
                    }
                    Ok(Moved::PodsNotReady) => {
                        println!(
                            "{key} has moved, but its pods are not ready; see `skiff why -n {}`",
                            key.namespace
                        );
                        halted.push(key.namespace.clone());
                    }
                    Ok(Moved::FailedAndPodsNotReady(error)) => {
                        stays(&format!("{error:#}. Its pods are not ready again"));
                        halted.push(key.namespace.clone());
                    }
                    Err(error) => stays(&format!("{error:#}")),
                }
            }
        }
        failures += 1;
    }

    let scope =
        survey.namespace.as_ref().map_or(String::new(), |namespace| format!(" of namespace {namespace}"));
    ensure!(
        failures == 0,
        "node {from} is not ready for a drain: {failures} of its volumes{scope} failed, and {moved} moved"
    );
    println!("no volume{scope} keeps a pod on node {from}; {moved} moved");
    Ok(())
}

enum Moved {
    Done,
    PodsNotReady,
    FailedAndPodsNotReady(anyhow::Error),
}

struct Mover<'a> {
    context: &'a Context,
    claim: &'a ObjectKey,
    may_read_volumes: bool,
}

impl Mover<'_> {
    /// `is_halted` if pods of the namespace have not come back from an earlier move.
    async fn leave(&self, from: &str, request: &Request, is_halted: bool) -> Result<Moved> {
        // It may have gone with another volume of its pod.
        if self.settled_node().await?.as_deref() != Some(from) {
            println!("{}: has left node {from}", self.claim);
            return Ok(Moved::Done);
        }
        ensure!(!is_halted, "other pods of its namespace are not ready since their move");

        let pods = self.pods().await?;
        let ready = pods.iter().filter(|pod| is_ready(*pod)).count();
        let (id, now) = (self.context.entropy.suffix(REQUEST_ID_LENGTH), self.context.clock.now());
        let request = Request { id, time: Some(now), ..request.clone() };
        println!("moving {}", self.claim);
        let requester = Requester::new(self.context, &self.claim.namespace);
        let outcome = requester.submit(&self.claim.name, request.clone()).await;

        // A move that fails may have stopped its pods too. Those that it has left alone are not its concern.
        if let Err(error) = outcome {
            if self.context.shutdown.is_cancelled() || !self.has_replaced(&pods).await? {
                return Err(error);
            }
            return if self.await_ready(ready, None).await? {
                Err(error)
            } else {
                Ok(Moved::FailedAndPodsNotReady(error))
            };
        }

        // A forced move may be meant to lose its pods.
        let is_done = request.force || self.await_ready(ready, Some(from)).await?;
        Ok(if is_done { Moved::Done } else { Moved::PodsNotReady })
    }

    /// Whether one of these pods is gone, and a controller would replace it. A Job's may just have finished.
    async fn has_replaced(&self, before: &[PartialPod]) -> Result<bool> {
        let now = self.pods().await?;
        let is_replaced = |pod: &PartialPod| {
            let mut owners = pod.metadata.owner_references.iter().flatten();
            owners.any(|owner| owner.controller == Some(true) && owner.kind != "Job")
                && now.iter().all(|other| other.metadata.uid != pod.metadata.uid)
        };
        Ok(before.iter().any(is_replaced))
    }

    /// Whether so many pods have become ready in time, other than on `old_node`.
    async fn await_ready(&self, count: usize, old_node: Option<&str>) -> Result<bool> {
        let waiting = tokio::time::timeout(READY_TIMEOUT, self.wait_for_pods(count, old_node));
        match self.context.shutdown.run_until_cancelled(waiting).await {
            Some(Ok(waited)) => waited.map(|()| true),
            Some(Err(_)) | None => Ok(false),
        }
    }

    /// The volume's node, once a move that is in progress has ended, such as that of an interrupted command.
    async fn settled_node(&self) -> Result<Option<String>> {
        let client = &self.context.client;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &self.claim.namespace);
        loop {
            let Some(claim) = claims.get_opt(&self.claim.name).await? else { return Ok(None) };
            let activity = status(&claim).and_then(|status| status.activity);
            if activity.is_none_or(|activity| activity.action != Action::Move) {
                let volume = match volumes::volume_name(&claim) {
                    Some(name) if self.may_read_volumes => Api::all(client.clone()).get_opt(name).await?,
                    _ => None,
                };
                return Ok(local_node(&claim, volume.as_ref()));
            }

            let pause = self.context.shutdown.run_until_cancelled(tokio::time::sleep(READY_INTERVAL));
            pause.await.with_context(|| {
                format!("interrupted; the server goes on with the move of {}", self.claim)
            })?;
        }
    }

    async fn pods(&self) -> Result<Vec<PartialPod>> {
        let api = Api::<PartialPod>::namespaced(self.context.client.clone(), &self.claim.namespace);
        let mut pods = api.list(&ListParams::default()).await?.items;
        pods.retain(|pod| is_active(pod) && uses(pod, self.claim));
        Ok(pods)
    }

    async fn wait_for_pods(&self, count: usize, old_node: Option<&str>) -> Result<()> {
        let mut has_said = false;
        while self
            .pods()
            .await?
            .iter()
            .filter(|pod| is_ready(*pod) && Some(node_name(*pod)) != old_node)
            .count()
            < count
        {
            if !std::mem::replace(&mut has_said, true) {
                eprintln!("waiting until its pods are ready");
            }
            tokio::time::sleep(READY_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn verdict(claim: Value, volume: Option<Value>, pod_owner: &str) -> Option<Verdict> {
        let node = |name: &str| json!({"metadata": {"name": name, "labels": {"host": name}}});
        let pod = json!({
            "metadata": {"namespace": "shop", "ownerReferences": [{"apiVersion": "apps/v1", "kind": pod_owner, "name": "o", "uid": "o"}]},
            "spec": {"nodeName": "a", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "web-v"}}]},
        });
        let mut claim: PersistentVolumeClaim =
            from_value(json!({"metadata": claim, "spec": {"volumeName": "pv"}})).expect("a PVC");
        (claim.metadata.namespace, claim.metadata.name) = (Some("shop".to_owned()), Some("web-v".to_owned()));

        let survey = Survey {
            namespace: None,
            claims: Vec::new(),
            pods: vec![from_value(pod).expect("a pod")],
            nodes: volume.as_ref().map(|_| from_value(json!([node("a"), node("b")])).expect("nodes")),
            volumes: volume.map(|volume| vec![from_value(volume).expect("a PV")]),
        };
        survey.verdict(&claim, "a")
    }

    #[test]
    fn only_a_volume_that_ties_an_evicted_pod_to_the_node_matters() {
        let local = |node: &str| {
            let annotations = json!({NODE: node, volumes::PROVISIONED_BY: local_path::PROVISIONER});
            Some(json!({"metadata": {"name": "pv", "annotations": annotations}}))
        };
        let other = |hosts: &[&str]| {
            let terms = json!([{"matchExpressions": [{"key": "host", "operator": "In", "values": hosts}]}]);
            Some(
                json!({"metadata": {"name": "pv"}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}}),
            )
        };
        let reported = json!({"annotations": {pod_rules::volume_status::STATUS: r#"{"node": "a"}"#}});
        let ephemeral = json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "w", "controller": true}]});

        assert_eq!(verdict(json!({}), local("a"), "ReplicaSet"), Some(Verdict::Moves));
        assert_eq!(verdict(reported.clone(), None, "ReplicaSet"), Some(Verdict::Moves));
        assert_eq!(verdict(reported, local("b"), "ReplicaSet"), None, "its users can write the status");
        assert_eq!(verdict(json!({}), other(&["a", "b"]), "ReplicaSet"), None);
        assert!(matches!(verdict(json!({}), other(&["a"]), "ReplicaSet"), Some(Verdict::MustStay(_))));
        assert!(matches!(verdict(json!({}), None, "ReplicaSet"), Some(Verdict::MayStay(_))));
        assert!(matches!(verdict(json!({}), local("a"), "DaemonSet"), Some(Verdict::MayStay(_))));
        assert!(matches!(verdict(ephemeral, local("a"), "ReplicaSet"), Some(Verdict::MayStay(_))));
    }
}
