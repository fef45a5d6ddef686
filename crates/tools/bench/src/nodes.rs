//! Large clusters: hollow nodes register and stay until interrupted, or until a number of pods is scheduled. The rates
//! include the cost of running the nodes on the server's machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::informer::{Change, Informer, Selection};
use api_client::kubeconfig::Kubeconfig;
use api_client::options::BaseContext;
use api_client::selector::{self, FieldSelector};
use api_client::{Api, Context};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use hollow_node::{HollowNode, MAX_NODE_NUMBER, NodeHeartbeat, NodeScript, ProxyTraffic, start_hollow_proxy};
use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use small_code::CollectBTree;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::measure::{print_figure, seconds};
use crate::node_credentials::NodeCredentials;

const TIMEOUT: Duration = Duration::from_secs(600);
const TRAFFIC_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Each node has up to four watches, and a server limits the streams of a connection.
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
    /// Number of nodes that also watch Services and EndpointSlices as kube-proxy does; they need the role system:node-proxier
    #[arg(long, default_value_t = 0, value_name = "NODES")]
    proxies: u16,
    /// The cluster's client CA; gives each node a connection and a node certificate of its own
    #[arg(long, requires = "cluster_signing_key_file", value_name = "FILE")]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_cert_file", value_name = "FILE")]
    cluster_signing_key_file: Option<PathBuf>,
}

fn node_script(number: u16) -> NodeScript {
    NodeScript {
        name: format!("hollow-{number}"),
        capacity: string_map(&[("cpu", "32"), ("memory", "256Gi"), ("pods", "110")]),
        labels: string_map(&[("topology.kubernetes.io/zone", &format!("zone-{}", number % 3))]),
        start: Duration::ZERO,
        stop: Duration::ZERO,
        number,
    }
}

fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect_btree()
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
    ensure!(flags.proxies <= flags.nodes, "--proxies exceeds the number of nodes");

    let traffic = Arc::default();
    let base = BaseContext::new(&shutdown.child_token());
    let tasks = &base.tasks;
    let stop = &base.shutdown;
    let context = base.connect(&flags.kubeconfig)?;

    let measuring = async {
        let began = Instant::now();
        let _nodes = start_nodes(&base, &flags, &traffic).await?;
        let all =
            Informer::start(tasks, stop.clone(), Api::all(context.client.clone()), Selection::default());
        let ready = MatchCounter::of(&all, is_schedulable);
        ready.wait_for(usize::from(flags.nodes)).await.context("the nodes did not become ready")?;
        print_figure("nodes-ready", seconds(began.elapsed()), "s");

        report_lost_nodes(&all);
        if let Some(pods) = flags.pods {
            measure_scheduling(&context, &flags, pods).await?;
            if !flags.stay {
                return Ok(());
            }
        }

        if flags.proxies > 0 {
            report_proxy_traffic(&traffic).await;
        }
        std::future::pending().await
    };
    let outcome = shutdown.run_until_cancelled(measuring).await.unwrap_or(Ok(()));

    stop.cancel();
    tasks.close();
    tasks.wait().await;
    outcome
}

/// Prints running totals. Never returns.
async fn report_proxy_traffic(traffic: &ProxyTraffic) {
    loop {
        print_figure("proxy-traffic", traffic.bytes.load(Ordering::Relaxed) >> 20, "MiB");
        print_figure("proxy-relists", traffic.relists.load(Ordering::Relaxed), "watches");
        print_figure("proxy-failures", traffic.failures.load(Ordering::Relaxed), "watches");
        tokio::time::sleep(TRAFFIC_REPORT_INTERVAL).await;
    }
}

async fn start_nodes(
    base: &BaseContext,
    flags: &NodesFlags,
    traffic: &Arc<ProxyTraffic>,
) -> Result<Vec<HollowNode>> {
    let credentials = match (&flags.cluster_signing_cert_file, &flags.cluster_signing_key_file) {
        (Some(certificate), Some(key)) => Some(NodeCredentials::read(certificate, key)?),
        _ => None,
    };
    let endpoint = Kubeconfig::read(&flags.kubeconfig)?.endpoint;
    let scripts: Vec<NodeScript> = (1..=flags.nodes).map(node_script).collect();
    let nodes_per_connection = if credentials.is_some() { 1 } else { NODES_PER_CONNECTION };

    let mut nodes = Vec::new();
    for scripts in scripts.chunks(nodes_per_connection) {
        let context = match &credentials {
            Some(credentials) => base.context(credentials.connect(&endpoint, &scripts[0].name)?),
            None => base.connect(&flags.kubeconfig)?,
        };
        // Until HTTP/2 is negotiated, every request opens its own connection.
        context.client.apiserver_version().await.context("cannot reach the API server")?;

        for _ in scripts.iter().filter(|script| script.number <= flags.proxies) {
            start_hollow_proxy(&context, traffic);
        }

        let scripts = scripts.iter().cloned();
        if flags.only_place {
            for script in scripts {
                NodeHeartbeat::start(context.clone(), script);
            }
        } else {
            nodes.extend(scripts.map(|script| HollowNode::start(context.clone(), script)));
        }
    }
    Ok(nodes)
}

/// Prints a running count whenever a node stops being Ready or is tainted.
fn report_lost_nodes(nodes: &Informer<Node>) {
    let lost = AtomicUsize::new(0);
    nodes.on_change(move |change: Change<'_, Node>| {
        if change.old.is_some_and(|node| is_schedulable(node))
            && !change.new.is_some_and(|node| is_schedulable(node))
        {
            print_figure("nodes-not-ready", lost.fetch_add(1, Ordering::Relaxed) + 1, "nodes");
        }
    });
}

/// Creates the pods, and waits until all are scheduled and, unless `--only-place` is set, running.
async fn measure_scheduling(context: &Context, flags: &NodesFlags, pods: u32) -> Result<()> {
    let bound = count_pods(context, selector::not_equal("spec.nodeName", ""));
    let running = if flags.only_place {
        None
    } else {
        Some(count_pods(context, selector::equal("status.phase", "Running")))
    };

    let api: Api<Pod> = Api::namespaced(context.client.clone(), NAMESPACE);
    let api = &api;
    let began = Instant::now();
    let rate = |began: Instant| format!("{:.0}", f64::from(pods) / began.elapsed().as_secs_f64());
    let requests = stream::iter(0..pods).map(|number| async move {
        api.post(&pod(number, flags.spread)).await.with_context(|| format!("pod {number} was not created"))
    });
    let creating = async {
        requests.buffer_unordered(flags.clients.into()).try_collect::<()>().await?;
        print_figure("pods-created", rate(began), "pods/s");
        anyhow::Ok(())
    };

    let all = usize::try_from(pods)?;
    let scheduling = async {
        bound.wait_for(all).await.context("not all pods were scheduled")?;
        print_figure("pods-placed", rate(began), "pods/s");
        if let Some(running) = running {
            running.wait_for(all).await.context("not all pods are running")?;
            print_figure("pods-running", rate(began), "pods/s");
        }
        anyhow::Ok(())
    };
    tokio::try_join!(creating, scheduling).map(drop)
}

/// Counts the benchmark's pods that match `fields`.
fn count_pods(context: &Context, fields: FieldSelector) -> MatchCounter {
    let selection = Selection { labels: Some(LABEL.to_owned()), fields: Some(fields) };
    let api = Api::all(context.client.clone());
    let pods = Informer::<PartialPod>::start(&context.tasks, context.shutdown.clone(), api, selection);
    MatchCounter::of(&pods, |_| true)
}

/// Whether a node is Ready and its not-ready taint is gone.
fn is_schedulable(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    taints.is_empty()
        && conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Counts an informer's objects that match a predicate.
struct MatchCounter(watch::Receiver<usize>);

impl MatchCounter {
    fn of<K: api_client::api::Object>(
        objects: &Informer<K>,
        predicate: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) -> Self {
        let (count, counted) = watch::channel(0);
        objects.on_change(move |change: Change<'_, K>| {
            let matched_before = change.old.is_some_and(|object| predicate(object));
            let matches_now = change.new.is_some_and(|object| predicate(object));
            match (matched_before, matches_now) {
                (false, true) => count.send_modify(|count| *count += 1),
                (true, false) => count.send_modify(|count| *count -= 1),
                _ => {}
            }
        });
        Self(counted)
    }

    async fn wait_for(&self, wanted: usize) -> Result<()> {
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
        assert_eq!(node_script(4).labels["topology.kubernetes.io/zone"], "zone-1");
    }
}
