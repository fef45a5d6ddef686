//! Tries a change once, on a runtime of its own.

use std::panic::AssertUnwindSafe;

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use why::{Cause, ObjectQuery, Text, text};

use crate::actions::{self, ActionLog};
use crate::change::{Change, abbreviate};
use crate::effects::{self, Comparison};
use crate::finding::{Category, Finding, Outcome};
use crate::prepare::PreparedCluster;
use crate::sandbox::{ControlPlane, Observer};

/// `why` reads all pods for each explanation. One trial lets it read this many, and other findings keep their short reasons.
const EXPLANATION_BUDGET: usize = 2000;
const MAX_CAUSES: usize = 4;

/// Blocks until the trial ends or is cancelled.
pub fn run(
    cluster: &PreparedCluster,
    change: &Change,
    seed: u64,
    cancel: &CancellationToken,
) -> Result<Outcome> {
    simulate(seed, Box::pin(cancel.run_until_cancelled(try_change(cluster, change, seed))))?
        .context("cancelled")?
}

/// Runs `work` and the tasks that it starts on virtual time. A panic of a task fails the trial, and not the console that runs it.
fn simulate<T>(seed: u64, work: impl Future<Output = T>) -> Result<T> {
    // Without an I/O driver, no component can open a connection.
    let runtime = seeded_builder(seed).enable_time().start_paused(true).build()?;

    // The components' log would read as if it were about the real cluster.
    let is_debugging = tracing::enabled!(tracing::Level::DEBUG);
    let _silence = (!is_debugging).then(|| tracing::dispatcher::set_default(&tracing::Dispatch::none()));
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

async fn try_change(cluster: &PreparedCluster, change: &Change, seed: u64) -> Result<Outcome> {
    let (control_plane, changes) =
        ControlPlane::start(cluster, seed).await.context("cannot start the copy")?;
    control_plane.start_components()?;
    let mut observer = Observer::new(cluster, changes, control_plane.start_kubelets(cluster));

    // What the cluster was about to do anyway is no effect of the change.
    let was_settled = observer.settle().await?;
    let before = observer.take_baseline();
    let began = observer.last_change;
    control_plane.take_called_webhooks();

    if let Change::Lose(nodes) = change {
        observer.power_off(nodes);
    }
    let mut log = ActionLog::default();
    let is_settled = tokio::select! {
        biased;
        Err(error) = actions::perform(change, &control_plane, &mut log) => return Err(error),
        is_settled = observer.settle() => is_settled?,
    };

    let Observer { state: after, outages, preempted, .. } = &observer;
    let mut outcome = effects::describe(&Comparison {
        cluster,
        change,
        before: &before,
        after,
        log: &log,
        outages,
        preempted,
    });
    outcome.seconds = (observer.last_change - began).as_secs();
    if !was_settled || !is_settled || (!log.is_complete && log.blockers.is_empty()) {
        outcome.findings.iter_mut().for_each(|finding| finding.is_certain = false);
        outcome.unknowns.push("The copy did not settle.".into());
    }
    outcome.unknowns.extend(log.unknowns);
    for webhook in control_plane.take_called_webhooks() {
        outcome.unknowns.push(text!("The webhook {} may change or refuse a request; `skiff what-if --trust-webhook` assumes that it does not.", webhook));
    }

    if seed == 0 {
        let client = control_plane.client("what-if");
        let stuck = outcome.findings.iter_mut().filter(|finding| needs_explanation(finding));
        for finding in stuck.take(EXPLANATION_BUDGET / after.pods.len().max(100)) {
            explain(&client, finding).await;
        }
    }
    Ok(outcome)
}

fn needs_explanation(finding: &Finding) -> bool {
    match finding.category {
        Category::Pending => finding.is_certain,
        Category::Unavailable => finding.reasons.is_empty(),
        _ => finding.effect == "stay Terminating".into(),
    }
}

/// Adds the root causes that `skiff why` finds in the copy.
async fn explain(client: &kube::Client, finding: &mut Finding) {
    let query = ObjectQuery { kind: finding.subject.kind.clone(), name: finding.subject.name.clone() };
    match why::explain_object(client, &finding.subject.namespace, &query).await {
        Ok(explanation) => add_root_causes(&explanation.causes, &mut finding.reasons),
        Err(error) => finding.reasons.push(text!("cannot explain it further: {}", error)),
    }
}

fn add_root_causes(causes: &[Cause], reasons: &mut Vec<Text>) {
    // The rollout that it would point to is the change itself.
    for cause in causes.iter().filter(|cause| !cause.what.starts_with("its last rollout")) {
        let reason = match cause.objects.as_slice() {
            [] => cause.what.clone(),
            objects => text!("{}: {}", abbreviate(objects), cause.what),
        };
        if cause.because.is_empty() && reasons.len() <= MAX_CAUSES && !reasons.contains(&reason) {
            reasons.push(reason);
        }
        add_root_causes(&cause.because, reasons);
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

        let error = simulate(0, async {
            TaskTracker::new().spawn_boxed(component());
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        });

        assert_eq!(error.unwrap_err().to_string(), "a component of the copy has panicked");
        assert!(simulate(0, component()).is_err());
        assert_eq!(small_code::fatal_panic().now_or_never(), None);
        assert_eq!(simulate(0, async { "the next trial" }).unwrap(), "the next trial");
    }
}
