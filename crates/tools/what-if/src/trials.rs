//! Reads a cluster, and runs as many trials of a change as its size allows.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use import::copy::{ReadOptions, Secrets};
use tokio_util::sync::CancellationToken;
use why::text;

use crate::change::{Change, abbreviate};
use crate::forecast::Forecast;
use crate::prepare::{Options, PreparedCluster};
use crate::progress::Progress;
use crate::{inspection, trial};

/// The trials of a forecast together simulate about this many pods. A tie matters most where there are few.
const POD_BUDGET: usize = 2500;
const MIN_TRIALS: usize = 2;
const MAX_TRIALS: usize = 16;
/// The pods of the trials that run at once, which bounds their memory.
const CONCURRENT_PODS: usize = 25_000;

/// Copies a cluster through its API. It sends only GET requests, and reads no Secret's value.
pub async fn read_cluster(
    client: &kube::Client,
    options: Options,
    progress: &Progress,
) -> Result<PreparedCluster> {
    progress.set("Copying the cluster".to_owned());
    let report = |count| progress.set(format!("Copying the cluster: {count} objects"));
    let reading = ReadOptions {
        secrets: Secrets::NamesOnly,
        own_namespaces: &options.own_namespaces,
        progress: &report,
    };
    let copy = import::copy::read(client, &reading).await?;

    let mut cluster = small_code::spawn_blocking(move || PreparedCluster::new(copy, options)).await??;
    if cluster.options.inspects_pods {
        progress.set("Reading the ports and metrics of pods".to_owned());
        inspection::inspect(client, &mut cluster).await;
    }
    Ok(cluster)
}

/// Forecasts a change, on other threads. Dropping the future stops them.
///
/// # Errors
/// The change names an object that is not in the copy.
pub async fn forecast(
    cluster: &Arc<PreparedCluster>,
    change: Change,
    progress: &Progress,
) -> Result<Forecast> {
    check_nodes(cluster, &change)?;

    let pods = cluster.state.pods.len().max(1);
    let wanted =
        cluster.options.trials.map_or((POD_BUDGET / pods).clamp(MIN_TRIALS, MAX_TRIALS), usize::from);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);

    let change = Arc::new(change);
    let cancel = CancellationToken::new();
    let _stop_trials = cancel.drop_guard_ref();
    let trials = futures::stream::iter(0..wanted as u64).map(|seed| {
        let cluster = cluster.clone();
        let change = change.clone();
        let cancel = cancel.clone();
        small_code::spawn_blocking(move || trial::run(&cluster, &change, seed, &cancel))
    });
    let mut trials = trials.buffered((CONCURRENT_PODS / pods).clamp(1, cores));

    let mut outcomes = Vec::new();
    for number in 1..=wanted {
        progress.set(text!("Trial {} of {}: {}", number, wanted, *change).line());
        let Some(outcome) = trials.next().await else { break };
        let outcome =
            outcome.context("the simulation has failed")?.map_err(|error| mention_unread(error, cluster))?;
        let has_choices = outcome.has_choices;
        outcomes.push(outcome);
        if !has_choices && number == 1 {
            break;
        }
    }
    Ok(Forecast::merge(text!("{}", *change), outcomes, &cluster.assumptions))
}

fn check_nodes(cluster: &PreparedCluster, change: &Change) -> Result<()> {
    let nodes = change.nodes();
    if !nodes.is_empty()
        && let Some(reason) = cluster.why_unread("nodes")
    {
        bail!("cannot read the nodes: {reason}");
    }
    for node in nodes {
        ensure!(cluster.state.objects.contains("nodes", "", node), "nodes {node:?} not found");
    }
    Ok(())
}

/// An object that is not found in the copy may be one that the user cannot read.
fn mention_unread(error: anyhow::Error, cluster: &PreparedCluster) -> anyhow::Error {
    if cluster.unread.is_empty() {
        return error;
    }
    let names = Vec::from_iter(cluster.unread.iter().map(|unread| unread.resource.clone()));
    anyhow::anyhow!("{error:#}; the copy lacks what could not be read of {}", abbreviate(&names).line())
}
