//! What the node, its pods and their containers use.
//!
//! The node is looked at when somebody asks, and never otherwise: one that nobody measures costs nothing. A rate needs two
//! looks, so who asks first waits a moment for the second one; whoever asks often enough is answered from the look before.
//! What becomes of a look is pure: `summary` and `prometheus`.

mod disks;
mod external;
mod sample;

pub(crate) mod prometheus;
pub(crate) mod summary;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use component::Context;
use component::informer::Informer;
use host::cgroup::{Hierarchy, Usage};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Mutex;

use self::disks::layers;
use self::external::ExternalVolumes;
use crate::config::Config;
use crate::pod::uid;
use crate::podspec::PodGroups;
use crate::runtime::Runtime;
use crate::worker_registry::WorkerRegistry;

#[cfg(test)]
pub(crate) use disks::VolumeUse;
pub(crate) use disks::{Disks, Filesystem, PodDisks, is_external};
pub(crate) use sample::{ContainerSample, PodSample, Sample};

/// A look this young is shown again: several who ask at once cause one.
const SAMPLE_TTL: Duration = Duration::from_secs(1);
/// From a look this old nothing is said about the present rate any more.
const MAX_RATE_WINDOW: Duration = Duration::from_secs(90);
/// Between the two looks for somebody who asks after a long time. Quotas are dealt out ten times as often.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);
/// What is on disks is counted anew after this time: counting costs more than all else together.
const DISK_USAGE_TTL: Duration = Duration::from_secs(15);

/// Why nothing can be said.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StatsError {
    #[error("failed to read node statistics: {0}")]
    System(#[from] std::io::Error),
    #[error("the statistics task failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Two looks, the rates of which lie between them.
#[derive(Clone)]
pub(crate) struct SamplePair {
    pub before: Arc<Sample>,
    pub now: Arc<Sample>,
}

/// Looks when asked.
pub(crate) struct Stats {
    context: Context,
    hierarchy: Hierarchy,
    /// The pods' cgroups.
    groups: PodGroups,
    node: String,

    data_dir: PathBuf,
    pods_dir: PathBuf,
    logs_dir: PathBuf,
    pods: Informer<Pod>,
    workers: WorkerRegistry,
    runtime: Arc<dyn Runtime>,

    external: ExternalVolumes,
    samples: Mutex<Option<SamplePair>>,
    disks: Mutex<Option<(tokio::time::Instant, Arc<Disks>)>>,
}

impl Stats {
    pub fn new(
        context: Context,
        config: &Config,
        (hierarchy, groups): (Hierarchy, PodGroups),
        pods: Informer<Pod>,
        workers: WorkerRegistry,
        runtime: Arc<dyn Runtime>,
    ) -> Self {
        Self {
            context,
            hierarchy,
            groups,
            node: config.node_name.clone(),

            data_dir: config.data_dir.clone(),
            pods_dir: config.paths().pods_dir(),
            logs_dir: config.paths().logs_dir(),
            pods,
            workers,
            runtime,

            external: ExternalVolumes::default(),
            samples: Mutex::default(),
            disks: Mutex::default(),
        }
    }

    /// The node's name.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// What all pods use together, at this moment.
    pub fn all_pods(&self) -> Result<Usage, StatsError> {
        Ok(self.hierarchy.usage(&self.groups.all())?.unwrap_or_default())
    }

    /// What one pod has on disks, at this moment.
    pub async fn pod_disks(&self, pod: &Arc<Pod>) -> Result<PodDisks, StatsError> {
        let layers = layers(self.runtime.as_ref(), Some(uid(pod))).await.remove(uid(pod)).unwrap_or_default();
        let (pods_dir, logs_dir, pod) = (self.pods_dir.clone(), self.logs_dir.clone(), pod.clone());
        let work = move || disks::of_pod(&pods_dir, &logs_dir, &pod, layers);
        Ok(tokio::task::spawn_blocking(work).await?)
    }

    /// What is used now, and what was a while ago.
    pub async fn samples(&self) -> Result<SamplePair, StatsError> {
        let mut samples = self.samples.lock().await;
        let last = samples.as_ref().map(|samples| (samples.now.taken.elapsed(), samples.clone()));
        let before = match last {
            Some((age, samples)) if age < SAMPLE_TTL => return Ok(samples),
            Some((age, samples)) if age < MAX_RATE_WINDOW => samples.now,
            _ => {
                let first = Arc::new(self.sample().await?);
                tokio::time::sleep(MIN_RATE_WINDOW).await;
                first
            }
        };
        let found = SamplePair { before, now: Arc::new(self.sample().await?) };
        *samples = Some(found.clone());
        Ok(found)
    }

    /// What is on the node's disks.
    pub async fn disks(&self) -> Result<Arc<Disks>, StatsError> {
        let mut disks = self.disks.lock().await;
        if let Some((at, known)) = disks.as_ref()
            && at.elapsed() < DISK_USAGE_TTL
        {
            return Ok(known.clone());
        }
        let found = Arc::new(self.count().await?);
        *disks = Some((tokio::time::Instant::now(), found.clone()));
        Ok(found)
    }
}
