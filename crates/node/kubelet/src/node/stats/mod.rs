//! Resource usage statistics of the node, its pods and their containers.
//!
//! Samples are taken only on request. A rate needs two, so the first request waits briefly for the second; frequent
//! requests reuse the previous sample. `summary` and `prometheus` format them, and are pure.

mod cadvisor;
mod daemons;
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

use api_client::Context;
use api_client::informer::Informer;
use host::cgroup::{Hierarchy, PidCeiling, Usage};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Mutex;

use self::disks::writable_layer_usage;
use self::external::ExternalVolumes;
use crate::config::Config;
use crate::rules::pod::uid;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::WorkerRegistry;
use crate::volumes::csi::CsiManager;

#[cfg(test)]
pub(crate) use disks::VolumeUse;
pub(crate) use disks::{Disks, Filesystem, PodDisks, is_external};
pub(crate) use sample::{ContainerSample, PodSample, Sample};

/// A sample is reused for this long, so that concurrent requests share one.
const SAMPLE_TTL: Duration = Duration::from_secs(1);
/// An older sample is not used to compute a rate.
const MAX_RATE_WINDOW: Duration = Duration::from_secs(90);
/// The delay between two samples when there is no recent one: ten CFS periods.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(crate) enum StatsError {
    #[error("failed to read node statistics: {0}")]
    System(#[from] std::io::Error),
    #[error("the statistics task failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Two samples, between which rates are computed.
#[derive(Clone)]
pub(crate) struct SamplePair {
    pub before: Arc<Sample>,
    pub now: Arc<Sample>,
}

/// Where usage is read from.
pub(crate) struct UsageSources {
    pub hierarchy: Hierarchy,
    pub groups: PodCgroupNames,
    pub runtime: Arc<dyn Runtime>,
    pub csi: Arc<CsiManager>,
}

pub(crate) struct Stats {
    context: Context,
    hierarchy: Hierarchy,
    groups: PodCgroupNames,
    node: String,
    data_dir: PathBuf,
    pods_dir: PathBuf,
    logs_dir: PathBuf,
    pods: Informer<Pod>,
    workers: WorkerRegistry,
    runtime: Arc<dyn Runtime>,
    runtime_socket: PathBuf,
    csi: Arc<CsiManager>,
    external: ExternalVolumes,
    samples: Mutex<Option<SamplePair>>,
    disks: Mutex<Option<(tokio::time::Instant, Arc<Disks>)>>,
    disk_usage_ttl: Duration,
}

impl Stats {
    pub fn new(
        context: Context,
        config: &Config,
        pods: Informer<Pod>,
        workers: WorkerRegistry,
        sources: UsageSources,
    ) -> Self {
        let UsageSources { hierarchy, groups, runtime, csi } = sources;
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
            runtime_socket: config.runtime_socket(),
            csi,
            external: ExternalVolumes::default(),
            samples: Mutex::default(),
            disks: Mutex::default(),
            disk_usage_ttl: config.timing.volume_stats,
        }
    }

    pub fn node(&self) -> &str {
        &self.node
    }

    /// The current usage of all pods together.
    pub fn all_pods(&self) -> Result<Usage, StatsError> {
        Ok(self.hierarchy.usage(&self.groups.kubepods())?.unwrap_or_default())
    }

    /// The limit on PIDs that pods will reach first: the kernel's, their own, or that of a cgroup around the node.
    pub fn tightest_pid_ceiling(&self) -> Result<PidCeiling, StatsError> {
        let group = self.groups.kubepods();
        let mut ceilings = self.hierarchy.pid_ceilings_above(&group)?;
        ceilings.extend(self.hierarchy.pid_ceiling(&group)?);

        let (used, limit) = host::system::pid_usage()?;
        let kernel = PidCeiling { limit, used };
        Ok(ceilings.into_iter().chain([kernel]).min_by_key(PidCeiling::available).unwrap_or(kernel))
    }

    pub async fn pod_disks(&self, pod: &Arc<Pod>) -> Result<PodDisks, StatsError> {
        let layers = writable_layer_usage(self.runtime.as_ref(), Some(uid(pod)))
            .await
            .remove(uid(pod))
            .unwrap_or_default();

        let pods_dir = self.pods_dir.clone();
        let logs_dir = self.logs_dir.clone();
        let pod = pod.clone();
        let work = move || disks::measure_pod(&pods_dir, &logs_dir, &pod, layers);
        Ok(small_code::spawn_blocking(work).await?)
    }

    /// The page `/metrics/cadvisor`.
    pub async fn cadvisor_page(&self) -> Result<String, StatsError> {
        let sample = self.samples().await?.now;
        let hierarchy = self.hierarchy.clone();
        let groups = self.groups.clone();
        Ok(small_code::spawn_blocking(move || cadvisor::page(&hierarchy, &groups, &sample)).await??)
    }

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

        let pair = SamplePair { before, now: Arc::new(self.sample().await?) };
        *samples = Some(pair.clone());
        Ok(pair)
    }

    pub async fn disks(&self) -> Result<Arc<Disks>, StatsError> {
        let mut disks = self.disks.lock().await;
        if let Some((at, known)) = disks.as_ref()
            && at.elapsed() < self.disk_usage_ttl
        {
            return Ok(known.clone());
        }

        let measured = Arc::new(self.measure_disks().await?);
        *disks = Some((tokio::time::Instant::now(), measured.clone()));
        Ok(measured)
    }
}
