//! The Helm controller: k3s's HelmChart and HelmChartConfig, carried out by `helm` in a Job.
//!
//! The controller trusts these objects and the records of their releases, because the API server's `authority` admission lets only
//! those write them who could have created that Job themselves. Both act only while the CRDs have Skiff's label.
//!
//! `watches` and `dependencies` queue the charts. `reconcile` reads a chart's `inputs`, its `release` and its `observed` Job, does what `plan` decides,
//! and publishes a `report`. `attempt` builds a Job, `placement` keeps it on trusted nodes, and `workspace` creates it.
//! `adoption` takes charts over.

mod adoption;
mod attempt;
pub(crate) mod chart;
mod dependencies;
mod inputs;
pub(crate) mod kinds;
mod observed;
mod placement;
mod plan;
mod private_urls;
mod reconcile;
mod release;
mod report;
mod set_values;
pub(crate) mod values;
pub(crate) mod watches;
mod workspace;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::Context;
use api_client::workqueue::WorkQueue;

use self::kinds::Availability;
use self::reconcile::Reconciler;
use crate::api::ObjectClient;

/// The name of the controller's Lease, field manager and events.
pub const NAME: &str = "skiff-helm-controller";
const WORKERS: usize = 2;
/// The shortest time between checks, which also slows a fight with another writer of the CRDs.
const CRD_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The API server takes a moment to serve a CRD that was just written.
const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
const SERVING_POLLS: usize = 50;

/// The settings of the Helm controller.
#[derive(Clone, Debug)]
pub struct Config {
    /// The image of Jobs, unless a chart names another.
    pub job_image: String,
    /// Where `https://%{KUBERNETES_API}%/static/` leads.
    pub static_directory: PathBuf,
    /// The server's proxy variables, for the charts of administrators.
    pub proxy: Vec<(String, String)>,
    /// Whether the packaged Traefik is enabled. It then reports on its own HelmChartConfig.
    pub has_traefik: bool,
}

/// Installs the CRDs and adopts the releases of k3s. This precedes the manifests directory, whose changes to a chart would
/// otherwise be taken for what k3s has installed.
pub(crate) async fn prepare(context: &Context) -> Result<()> {
    let client = ObjectClient::with_manager(context.client.clone(), NAME);
    if kinds::install(&client, &context.clock, &mut Default::default()).await? != Availability::Ours {
        return Ok(());
    }

    for _ in 0..SERVING_POLLS {
        if adoption::adopt_all(&client).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(SERVING_POLL_INTERVAL).await;
    }
    adoption::adopt_all(&client).await
}

/// Runs the controller until shutdown. Only one server may do so at a time.
pub async fn run(context: Context, config: Config) {
    context.shutdown.run_until_cancelled(follow_crds(&context, config)).await;
}

/// Keeps the CRDs installed, and runs the workers while the CRDs are Skiff's.
async fn follow_crds(context: &Context, config: Config) {
    let client = ObjectClient::with_manager(context.client.clone(), NAME);
    let mut applied_versions = Default::default();
    let mut known = None;
    let mut workers = context.shutdown.child_token();
    let prerequisites_changed = watches::prerequisites(context);
    loop {
        let outcome = kinds::install(&client, &context.clock, &mut applied_versions).await;
        let is_running = matches!(outcome, Ok(Availability::Ours));
        match outcome {
            Ok(availability) if known == Some(availability) => {}
            Ok(availability) => {
                known = Some(availability);
                workers.cancel();
                workers = context.shutdown.child_token();
                match availability.obstacle() {
                    Some(reason) => tracing::info!(reason, "the Helm controller is not running"),
                    None => {
                        wait_until_served(&client).await;
                        start_workers(
                            &Context { shutdown: workers.clone(), ..context.clone() },
                            config.clone(),
                        );
                    }
                }
            }
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to install the Helm CRDs; retrying")
            }
        }

        // An obstacle can end without an event, as when a Lease grows old.
        tokio::time::sleep(CRD_CHECK_INTERVAL).await;
        if is_running {
            prerequisites_changed.notified().await;
        }
    }
}

/// A new CRD is served a moment after it is written. If that takes longer, the watches report it.
async fn wait_until_served(client: &ObjectClient) {
    for plural in [chart::CHARTS, chart::CONFIGS] {
        let collection = format!("/apis/{}/{plural}", chart::API_VERSION);
        for _ in 0..SERVING_POLLS {
            if client.pages(&collection, "").only_metadata().next().await.is_ok() {
                break;
            }
            tokio::time::sleep(SERVING_POLL_INTERVAL).await;
        }
    }
}

fn start_workers(context: &Context, config: Config) {
    let queue = WorkQueue::with_max_backoff(reconcile::POLL_INTERVAL);
    watches::start(context, &queue);
    let reconciler = Arc::new(Reconciler::new(context, config, queue.clone()));

    api_client::controller::run(&context.tasks, context.shutdown.clone(), NAME, queue, WORKERS, move |key| {
        let reconciler = reconciler.clone();
        async move { reconciler.reconcile(&key).await }
    });
}
