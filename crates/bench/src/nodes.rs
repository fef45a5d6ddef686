//! Large clusters: hollow nodes register and stay until interrupted, or until a number of pods is scheduled. The rates
//! include the cost of running the nodes on the server's machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use component::informer::{Change, Informer, Selection};
use component::options::BaseContext;
use component::{Api, Context};
use futures::{StreamExt, TryStreamExt, stream};
use hollow_node::{HollowNode, MAX_NODE_NUMBER, NodeHeartbeat, NodeScript};
use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::measure::{figure, seconds};

const TIMEOUT: Duration = Duration::from_secs(600);
/// Each node has a watch, and a server limits the streams of a connection.
const NODES_PER_CONNECTION: usize = 50;
const NAMESPACE: &str = "default";
const LABEL: &str = "skiff.dev/bench";

/// Flags of `skiff bench nodes`.
#[derive(Args, Clone, Debug)]
pub struct NodesFlags {
    /// Number of hollow nodes, spread over three zones
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODE_NUMBER)))]
    nodes: u16,
    /// Kubeconfig for the API server
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Number of pods to create and wait for; without it the nodes stay until interrupted
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pods: Option<u32>,
    /// Number of concurrent pod creations
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// Give the pods a topology spread constraint over the zones
    #[arg(long)]
    spread: bool,
    /// Do not start the pods, so that only scheduling is measured
    #[arg(long, requires = "pods")]
    only_place: bool,
    /// Keep the nodes after the pods are scheduled, until interrupted
    #[arg(long, requires = "pods")]
    stay: bool,
}

fn script(number: u16) -> NodeScript {
    let texts = |pairs: &[(&str, String)]| -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect()
    };
    NodeScript {
        name: format!("hollow-{number}"),
        capacity: texts(&[
            ("cpu", "32".to_owned()),
            ("memory", "256Gi".to_owned()),
            ("pods", "110".to_owned()),
        ]),
        labels: texts(&[("topology.kubernetes.io/zone", format!("zone-{}", number % 3))]),
        start: Duration::ZERO,
        stop: Duration::ZERO,
        number,
    }
}

fn pod(number: u32, spread: bool) -> Value {
    let mut pod = json!({
        "metadata": {"name": format!("bench-{number}"), "labels": {LABEL: "pod"}},
        "spec": {"containers": [{
            "name": "main", "image": "none", "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        }]},
    });
    if spread {
        pod["spec"]["topologySpreadConstraints"] = json!([{
            "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {LABEL: "pod"}},
        }]);
    }
    pod
}

/// Registers the nodes, and measures scheduling if `--pods` is set.
pub async fn run(flags: NodesFlags, shutdown: CancellationToken) -> Result<()> {
    let base = BaseContext::new(&shutdown.child_token());
    let (tasks, stop) = (&base.tasks, &base.shutdown);
    let context = || base.connect(&flags.kubeconfig);
    let own = context()?;
    let began = Instant::now();
    let mut nodes = Vec::new();
    for some in (1..=flags.nodes).collect::<Vec<_>>().chunks(NODES_PER_CONNECTION) {
        let context = context()?;
        // Until HTTP/2 is negotiated, every request opens its own connection.
        context.client.apiserver_version().await.context("cannot reach the API server")?;
        let scripts = some.iter().map(|number| script(*number));
        if flags.only_place {
            scripts.for_each(|script| NodeHeartbeat::start(context.clone(), script));
        } else {
            nodes.extend(scripts.map(|script| HollowNode::start(context.clone(), script)));
        }
    }
    let measuring = async {
        let all = Api::all(own.client.clone());
        let ready =
            MatchCounter::of(&Informer::start(tasks, stop.clone(), all, Selection::default()), takes_pods);
        ready.reaches(usize::from(flags.nodes)).await.context("the nodes did not become ready")?;
        figure("nodes-ready", seconds(began.elapsed()), "s");
        if let Some(pods) = flags.pods {
            place(&own, &flags, pods).await?;
            if !flags.stay {
                return Ok(());
            }
        }
        std::future::pending().await
    };
    let outcome = shutdown.run_until_cancelled(measuring).await.unwrap_or(Ok(()));
    stop.cancel();
    drop(nodes);
    tasks.close();
    tasks.wait().await;
    outcome
}

/// Creates the pods, and waits until all are scheduled and, unless `--only-place` is set, running.
async fn place(context: &Context, flags: &NodesFlags, pods: u32) -> Result<()> {
    let those = |fields: &str| {
        let selection = Selection { labels: Some(LABEL.to_owned()), fields: Some(fields.to_owned()) };
        let all = Api::all(context.client.clone());
        MatchCounter::of(
            &Informer::<PartialPod>::start(&context.tasks, context.shutdown.clone(), all, selection),
            |_| true,
        )
    };
    let bound = those("spec.nodeName!=");
    let running = (!flags.only_place).then(|| those("status.phase=Running"));
    let api: Api<Pod> = Api::namespaced(context.client.clone(), NAMESPACE);
    let api = &api;
    let began = Instant::now();
    let rate = |began: Instant| format!("{:.0}", f64::from(pods) / began.elapsed().as_secs_f64());
    let requests = stream::iter(0..pods).map(|number| async move {
        api.post(&pod(number, flags.spread)).await.with_context(|| format!("pod {number} was not created"))
    });
    let creating = async {
        requests.buffer_unordered(flags.clients.into()).try_collect::<()>().await?;
        figure("pods-created", rate(began), "pods/s");
        anyhow::Ok(())
    };
    let all = usize::try_from(pods)?;
    let placing = async {
        bound.reaches(all).await.context("not all pods were scheduled")?;
        figure("pods-placed", rate(began), "pods/s");
        if let Some(running) = running {
            running.reaches(all).await.context("not all pods are running")?;
            figure("pods-running", rate(began), "pods/s");
        }
        anyhow::Ok(())
    };
    tokio::try_join!(creating, placing).map(drop)
}

/// Whether a node is Ready and its not-ready taint is gone.
fn takes_pods(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    taints.is_empty()
        && conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Counts an informer's objects that match a predicate.
struct MatchCounter(watch::Receiver<usize>);

impl MatchCounter {
    fn of<K: component::api::Object>(
        objects: &Informer<K>,
        test: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) -> Self {
        let (count, counted) = watch::channel(0);
        objects.on_change(move |change: Change<'_, K>| {
            let is = |object: Option<&Arc<K>>| object.is_some_and(|object| test(object));
            match (is(change.old), is(change.new)) {
                (false, true) => count.send_modify(|count| *count += 1),
                (true, false) => count.send_modify(|count| *count -= 1),
                _ => {}
            }
        });
        Self(counted)
    }

    async fn reaches(&self, wanted: usize) -> Result<()> {
        let mut counted = self.0.clone();
        let reached = timeout(TIMEOUT, counted.wait_for(|count| *count >= wanted)).await;
        let now = *self.0.borrow();
        reached.with_context(|| format!("{now} of {wanted} after {} s", TIMEOUT.as_secs()))??;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_and_nodes_are_valid() {
        for spread in [false, true] {
            let pod: Pod = serde_json::from_value(pod(7, spread)).expect("a pod");
            let constraints = pod.spec.and_then(|spec| spec.topology_spread_constraints);
            assert_eq!(constraints.map_or(0, |all| all.len()), usize::from(spread));
        }
        assert_eq!(script(4).labels["topology.kubernetes.io/zone"], "zone-1");
    }
}
