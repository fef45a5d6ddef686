//! The runtime manager (upstream's `kuberuntime`): creates and removes sandboxes, and starts, resizes and stops containers.
//!
//! Each operation may be dropped at any await, because the next decision is based on what the runtime then has.

mod bandwidth;
mod env;
mod hooks;
mod kill;
mod masked_paths;
mod metrics;
mod resize;
mod resolver;
mod start;
mod start_guard;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use api_client::events::EventType;
use cri::messages::{PodSandboxConfig, RunPodSandboxRequest};
use host_setup::standard_paths::cni::CniDirectories;
use k8s_openapi::api::core::v1::Pod;
use node_files::files;
use node_files::paths::Paths;

use crate::config::network_gate::NetworkGate;
use crate::containers::log_rotation;
use crate::containers::port_guard::PortGuard;
use crate::images::ImageManager;
use crate::resources::cgroups::CgroupManager;
use crate::resources::cpu_manager::CpuManager;
use crate::resources::devices::DeviceManager;
use crate::resources::dra::DraManager;
use crate::resources::isolation::{IsolationError, IsolationResolver, PodIsolation};
use crate::rules::lifecycle::RuntimeContainer;
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::uid;
use crate::rules::podspec::{
    ConfigError, check_hostname_length, dns_warnings, overhead_resources, pod_limits, sandbox_config,
    sandbox_resources,
};
use crate::shared::events::EventRecorder;
use crate::shared::log_links::log_directory;
use crate::shared::metrics::{STARTED_PODS, STARTED_PODS_ERRORS};
use crate::shared::runtime::Runtime;
use crate::shared::runtime_class::RuntimeClassManager;
use crate::volumes::pod_pauses::PodPauser;
use crate::volumes::{VolumeManager, termination_file};

pub(crate) use self::env::EnvResolver;
pub(crate) use self::hooks::run as run_hook;
pub(crate) use self::kill::{KillRequest, stop_with_signal};
pub(crate) use self::metrics::{UserNamespaceCounts, count_container_exits};
pub(crate) use self::resize::{AppliedResize, ResizeRequest, ResizedContainer};
pub(crate) use self::start::{StartRequest, TargetContainer};
pub(crate) use self::start_guard::StartGuard;

/// Carries out the decisions of pod workers in the container runtime.
pub(crate) struct RuntimeManager {
    pub runtime: Arc<dyn Runtime>,
    pub events: EventRecorder,
    pub paths: Paths,
    pub cni: CniDirectories,
    pub node: Arc<NodeInfo>,
    pub cgroups: Arc<CgroupManager>,
    pub classes: Arc<RuntimeClassManager>,
    pub isolation: IsolationResolver,
    pub env: EnvResolver,
    pub images: Arc<ImageManager>,
    pub volumes: Arc<VolumeManager>,
    pub cpus: Arc<CpuManager>,
    pub devices: Arc<DeviceManager>,
    pub dra: Arc<DraManager>,
    pub user_namespaced: UserNamespaceCounts,
    pub pauser: PodPauser,
    /// `None` if another CNI plugin provides the pod network.
    pub port_guard: Option<Arc<PortGuard>>,
    pub network_gate: Option<Arc<dyn NetworkGate>>,
    /// The resolver configuration that pods inherit.
    pub resolv_conf: PathBuf,
    /// The runtime that the kubelet runs, with its own CNI configuration.
    pub managed_runtime: Option<crate::config::RuntimeKind>,
}

impl RuntimeManager {
    /// Checks that the node can isolate the pod as its spec requires, and creates a sandbox.
    pub async fn create_sandbox(&self, pod: &Pod, attempt: u32) -> Result<(), IsolationError> {
        self.user_namespaced.count_start(pod);
        STARTED_PODS.with([]).inc();

        let result = match self.isolation.resolve(pod, None).await {
            Ok(isolation) => self.run_sandbox(pod, attempt, &isolation).await.map_err(IsolationError::Failed),
            Err(error) => Err(error),
        };

        STARTED_PODS_ERRORS.with([]).add(result.is_err().into());
        result.inspect_err(|_| self.user_namespaced.count_error(pod))
    }

    /// Reads the node's resolver configuration anew each time. `warn_about_dns` reports a failure.
    fn sandbox_config(&self, pod: &Pod, attempt: u32) -> PodSandboxConfig {
        let resolver = offload::in_place(|| resolver::load(&self.resolv_conf)).unwrap_or_default();
        let log_dir = log_directory(&self.paths, pod);
        let mut config =
            sandbox_config(pod, attempt, &self.node.cluster, &resolver, &log_dir.to_string_lossy());

        // Runtimes with a virtual machine per pod size it by these.
        let linux = config.linux.get_or_insert_default();
        linux.resources = Some(sandbox_resources(pod, &self.node.resources));
        linux.overhead = Some(overhead_resources(pod, &self.node.resources));
        config
    }

    fn warn_about_dns(&self, pod: &Pod) {
        if self.node.cluster.dns_servers.is_empty() && crate::rules::podspec::wants_cluster_dns(pod) {
            let note = "The kubelet has no clusterDNS, so the pod gets the DNS policy Default instead of ClusterFirst";
            self.events.pod_event(pod, EventType::Warning, "MissingClusterDNS", note);
        }

        let warnings = match offload::in_place(|| resolver::load(&self.resolv_conf)) {
            Ok(resolver) => dns_warnings(pod, &self.node.cluster, &resolver),
            Err(error) => vec![format!("Failed to read {}: {error}", self.resolv_conf.display())],
        };
        for warning in warnings {
            self.events.pod_event(pod, EventType::Warning, "DNSConfigForming", warning);
        }
    }

    /// Corresponds to upstream's `createPodSandbox`.
    async fn run_sandbox(&self, pod: &Pod, attempt: u32, isolation: &PodIsolation) -> anyhow::Result<()> {
        if attempt > 0 {
            let note = "Pod sandbox changed, it will be killed and re-created.";
            self.events.pod_event(pod, EventType::Normal, "SandboxChanged", note);
        }

        files::create_dir(&log_directory(&self.paths, pod), 0o755)?;
        self.cgroups.apply(pod, pod_limits(pod)).await?;
        self.cni
            .update_links()
            .map_err(|error| anyhow::anyhow!("failed to link the CNI plugins: {error}"))?;

        self.warn_about_dns(pod);
        let mut config = self.sandbox_config(pod, attempt);
        check_hostname_length(&config)?;
        isolation.apply_to_sandbox(&mut config);
        self.add_volume_groups_to_sandbox(pod, &mut config)?;

        let runtime_handler = self.classes.handler(pod).await?;
        let request = RunPodSandboxRequest { config: Some(config), runtime_handler };
        self.runtime.run_sandbox(request).await?;
        Ok(())
    }

    fn add_volume_groups_to_sandbox(
        &self,
        pod: &Pod,
        config: &mut PodSandboxConfig,
    ) -> Result<(), ConfigError> {
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        self.add_volume_groups(pod, &mut context.supplemental_groups)
    }

    /// Adds the groups that the pod's PersistentVolumes grant.
    fn add_volume_groups(&self, pod: &Pod, groups: &mut Vec<i64>) -> Result<(), ConfigError> {
        let granted = self
            .volumes
            .supplemental_groups(pod)
            .map_err(|error| ConfigError::new(format!("failed to read the groups of volumes: {error}")))?;
        for group in granted {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        Ok(())
    }

    pub async fn stop_sandboxes(&self, pod: &Pod, ids: &[String]) -> anyhow::Result<()> {
        let _stop = self.pauser.begin_stop(uid(pod)).await;
        for id in ids {
            self.runtime.stop_sandbox(id).await?;
        }
        Ok(())
    }

    /// Removes containers with their logs and termination messages, then sandboxes.
    pub async fn remove_dead(
        &self,
        pod: &Pod,
        containers: &[RuntimeContainer],
        sandboxes: &[String],
    ) -> anyhow::Result<()> {
        let file_error = |path: &Path, error: std::io::Error| anyhow!("{}: {error}", path.display());
        for dead in containers {
            self.runtime.remove_container(&dead.id).await?;
            if !dead.log_path.is_empty() {
                let log = Path::new(&dead.log_path);
                log_rotation::remove(log).map_err(|error| file_error(log, error))?;
            }

            let message_file =
                termination_file(&self.paths.pod_dir(uid(pod)), &dead.name, dead.restart_count);
            files::remove_file(&message_file).map_err(|error| file_error(&message_file, error))?;
        }
        self.paths.remove_dead_links();

        for id in sandboxes {
            // Stopping is idempotent, and releases the network of a sandbox that died by itself (upstream's
            // `removeSandbox`).
            self.runtime.stop_sandbox(id).await?;
            self.runtime.remove_sandbox(id).await?;
        }
        Ok(())
    }
}
