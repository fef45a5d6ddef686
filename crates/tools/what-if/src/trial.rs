//! Tries a change once, on a runtime of its own.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use why::{ObjectQuery, text};

use crate::actions::{self, ActionLog};
use crate::change::{Change, abbreviate};
use crate::checks::{self, add_root_causes, add_volume_remedies};
use crate::effects::{self, Comparison, Edit};
use crate::finding::{Category, Finding, Outcome};
use crate::prepare::PreparedCluster;
use crate::sandbox::{ControlPlane, Observer, WebhookCalls};

/// `why` reads all pods for each explanation. One trial lets it read this many, and other findings keep their short reasons.
const EXPLANATION_BUDGET: usize = 2000;

/// Blocks until the trial ends or is cancelled.
pub fn run(
    cluster: &Arc<PreparedCluster>,
    change: &Change,
    seed: u64,
    cancel: &CancellationToken,
) -> Result<Outcome> {
    let trial = cancel.run_until_cancelled(try_change(cluster, change, seed));
    simulate(seed, Box::pin(async { trial.await.context("cancelled")? }))?
}

/// Runs `work` and the tasks that it starts on virtual time. A panic of a task fails the trial, and not the console that runs it.
pub fn simulate<T>(seed: u64, work: LocalBoxFuture<'_, T>) -> Result<T> {
    // Without an I/O driver, no component can open a connection.
    let runtime = seeded_builder(seed).enable_time().start_paused(true).build()?;

    // The components' log would read as if it were about the real cluster.
    let is_debugging = tracing::enabled!(tracing::Level::DEBUG);
    let _silence =
        if is_debugging { None } else { Some(tracing::dispatcher::set_default(&tracing::Dispatch::none())) };

    let output = small_code::contain_panics(move |panicked| {
        // The requests of the change and the comparison run in `work` itself, and not in a task.
        let work = AssertUnwindSafe(work).catch_unwind();
        let output = runtime.block_on(panicked.run_until_cancelled(work)).and_then(Result::ok);
        drop(runtime);
        if panicked.is_cancelled() { None } else { output }
    });
    output.context("a component of the copy has panicked")
}

/// With the seed, tokio's own choices repeat too, such as the branch of a `select!`.
#[cfg(tokio_unstable)]
fn seeded_builder(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder
}

/// `cargo install` does not read this repository's `.cargo/config.toml`. Any of tokio's choices gives a possible order of events.
#[cfg(not(tokio_unstable))]
fn seeded_builder(_seed: u64) -> Builder {
    Builder::new_current_thread()
}

async fn try_change(cluster: &Arc<PreparedCluster>, change: &Change, seed: u64) -> Result<Outcome> {
    let (control_plane, changes) =
        ControlPlane::start(cluster, &cluster.state, seed).await.context("cannot start the copy")?;
    control_plane.start_components()?;
    let mut observer = Observer::new(cluster, &control_plane, changes);

    // What the cluster was about to do anyway is no effect of the change.
    let was_settled = observer.settle().await?;
    let before = observer.take_baseline();
    let began = observer.last_change;

    if let Change::Lose(nodes) = change {
        observer.power_off(nodes);
    }
    let mut log = ActionLog::default();
    let is_settled = tokio::select! {
        biased;
        Err(error) = actions::perform(change, &control_plane, &before.objects, &mut log) => return Err(error),
        is_settled = observer.settle() => is_settled?,
    };

    let after = &observer.state;
    let outages = control_plane.webhooks.outages.lock().clone();
    let comparison = Comparison {
        cluster,
        change,
        before: &before,
        after,
        log: &log,
        outages: &outages,
        preempted: &observer.preempted,
        held: observer.kubelets.held_pods(),
        edits: Edit::all(&log, &before, after),
        old_pods: before.samples(),
        new_pods: after.samples(),
    };
    let mut outcome = effects::describe(&comparison);
    outcome.seconds = (observer.last_change - began).as_secs();
    outcome.unknowns.extend_from_slice(&log.unknowns);
    outcome.assumptions.extend(log.assumptions.iter().chain(&observer.assumptions).cloned());
    describe_webhook_calls(control_plane.webhooks.take_calls(), &mut outcome);

    checks::run(cluster, &comparison, &control_plane, &mut outcome).await?;
    for finding in outcome.findings.iter_mut().filter(|finding| cluster.options.accepts(finding)) {
        finding.is_harmful = false;
    }
    if !was_settled || !is_settled || (!log.is_complete && log.blockers.is_empty()) {
        for finding in &mut outcome.findings {
            finding.is_certain = false;
        }
        outcome.unknowns.push("The copy did not settle.".into());
    }

    if seed == 0 {
        let client = control_plane.direct_client();
        // After an upgrade of nodes, the copy has lost the volumes that were to be moved before.
        let may_strand_volumes = matches!(change, Change::Drain(_) | Change::Lose(_));
        let stuck = outcome.findings.iter_mut().filter(|finding| {
            needs_explanation(finding) || (may_strand_volumes && has_stuck_volume(&comparison, finding))
        });
        for finding in stuck.take(EXPLANATION_BUDGET / after.pods.len().max(100)) {
            let causes = find_causes(&client, finding).await;
            if needs_explanation(finding) {
                add_root_causes(&causes, &mut finding.reasons);
            }
            if may_strand_volumes {
                add_volume_remedies(&causes, &mut finding.reasons);
            }
        }
    }
    Ok(outcome)
}

fn describe_webhook_calls(calls: WebhookCalls, outcome: &mut Outcome) {
    outcome.unknowns.extend(calls.unknowns);
    if !calls.familiar.is_empty() {
        outcome.assumptions.push(text!(
            "These webhooks treat the new objects as they treated today's, and add the same sidecars: {}.",
            abbreviate(&Vec::from_iter(calls.familiar))
        ));
    }
}

fn needs_explanation(finding: &Finding) -> bool {
    match finding.category {
        Category::Pending => finding.is_certain,
        Category::Unavailable => finding.reasons.is_empty(),
        _ => finding.effect == "stay Terminating".into(),
    }
}

/// A StatefulSet's pod on a lost node is never Pending, since it is not replaced.
fn has_stuck_volume(comparison: &Comparison<'_>, finding: &Finding) -> bool {
    let mut pods = comparison.after.pods.values().filter(|pod| pod.workload == finding.subject);
    finding.category == Category::Unavailable && pods.any(|pod| !pod.mounted_pvcs.is_empty())
}

/// Adds the root causes that `skiff why` finds in the copy.
pub async fn explain(client: &kube::Client, finding: &mut Finding) {
    let causes = find_causes(client, finding).await;
    add_root_causes(&causes, &mut finding.reasons);
}

/// A failure becomes a reason of the finding.
async fn find_causes(client: &kube::Client, finding: &mut Finding) -> Vec<why::Cause> {
    let query = ObjectQuery { kind: finding.subject.kind.clone(), name: finding.subject.name.clone() };
    match why::explain_object(client, &finding.subject.namespace, &query).await {
        Ok(explanation) => explanation.causes,
        Err(error) => {
            finding.reasons.push(text!("cannot explain it further: {}", error));
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use small_code::SpawnBoxed as _;
    use tokio_util::task::TaskTracker;

    use super::*;

    #[test]
    fn a_panic_of_a_component_fails_only_its_trial() {
        async fn component() {
            panic!("on purpose");
        }

        let error = simulate(
            0,
            Box::pin(async {
                TaskTracker::new().spawn_boxed(component());
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }),
        );

        assert_eq!(error.unwrap_err().to_string(), "a component of the copy has panicked");
        assert!(simulate(0, Box::pin(component())).is_err());
        assert_eq!(small_code::fatal_panic().now_or_never(), None);
        assert_eq!(simulate(0, Box::pin(async { "the next trial" })).unwrap(), "the next trial");
    }
}
