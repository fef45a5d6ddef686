//! The scheduler's I/O: runs the informers, feeds [`crate::scheduler::Scheduler`], and writes its bindings and conditions to
//! the API. After a panic it starts over, without the pod that caused it.
//!
//! Each module uses only those after it: `event_loop`, `changes`, `binding`, `reporting`, `runner`, `requests`, `dirty`.

mod binding;
mod changes;
mod dirty;
mod event_loop;
mod reporting;
mod requests;
mod runner;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_client::events::Recorder;
use instrumentation::{Collector, POD_RESOURCES};
use tokio::time::Instant;
use transport::retry::Backoff;

use self::runner::Runner;
use crate::metrics::{self, PendingCounts};
use crate::panics;
use crate::quarantine::Quarantine;
use crate::resource_metrics::PodResources;
use crate::scheduler::Settings;

/// Between restarts after panics that no pod is to blame for.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Schedules pods until shutdown. All state comes from the API, so a restart loses nothing. Only one instance may run
/// at a time: the caller does the leader election.
pub async fn run(context: Context, settings: Settings) {
    let mut recorders = BTreeMap::new();
    for profile in settings.profiles.iter() {
        metrics::create_series(&profile.name);
        recorders.insert(profile.name.clone(), Recorder::new(&context, &profile.name, None));
    }

    let mut quarantine = Quarantine::default();
    let mut backoff = RESTART_BACKOFF;
    loop {
        // A panic may leave any state half changed. So all is discarded, and read from the API as by a new leader.
        let informers = context.shutdown.child_token();
        let own_context = Context { shutdown: informers.clone(), ..context.clone() };
        let mut runner = Runner::start(own_context, settings.clone(), recorders.clone(), quarantine);
        let resources: Arc<dyn Collector> = Arc::new(PodResources(runner.pods.clone()));
        POD_RESOURCES.add_collector(Arc::downgrade(&resources));
        let ended = context.shutdown.run_until_cancelled(panics::catch(runner.run())).await;

        metrics::set_pending(PendingCounts::default());
        // No binding may land after the next leader, or the next runner, has started scheduling.
        runner.preparing.tasks.shutdown().await;
        while runner.requests.tasks.join_next().await.is_some() {}
        informers.cancel();
        let Some(Err(panic)) = ended else { return };

        quarantine = runner.quarantine;
        if let Some(culprit) = panic.culprit() {
            tracing::error!(pod = %culprit.key, "the scheduler panicked over a pod; restarting without it");
            quarantine.add(culprit.clone(), Instant::now());
            quarantine.charge_restart(&culprit.key.namespace, Instant::now());
        } else {
            tracing::error!("the scheduler panicked; restarting");
            context.shutdown.run_until_cancelled(backoff.wait()).await;
        }
    }
}
