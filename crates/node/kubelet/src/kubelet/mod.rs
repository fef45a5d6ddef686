//! The assembly: starts the kubelet's parts in order. The node registers at once; pods wait for the runtime's first
//! response.

pub(crate) mod external_runtime;
mod managers;
pub(crate) mod migrations;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use api_client::Context;
use api_client::freshness::Freshness;
use api_client::informer::Informer;
use futures::future::BoxFuture;
use host::cgroup::{Groups, Hierarchy};
use host::mount::LinuxMounts;
use host::system::Machine;
use host_setup::{host_settings, standard_paths, util_chains};
use k8s_openapi::api::core::v1::{Node, Pod};
use local_volumes::local_path;
use managed_runtime::daemon::DaemonError;
use managed_runtime::supervision::RuntimeSupervisor;
use managed_runtime::{ManagedRuntime, choice};
use node_files::paths::{POD_RESOURCES_DIR, Paths};
use offload::PathExt;
use small_code::SpawnBoxed;
use tokio::sync::watch;
use transport::retry::Backoff;

use self::external_runtime::ExternalRuntimeManager;
use crate::config::Config;
use crate::config::self_test_link::PodSettings;
use crate::containers::host_ports::HostPortRestorer;
use crate::containers::log_rotation;
use crate::containers::pleg::{self, PlegOutput, RuntimeHealth};
use crate::images::archives::{ArchiveImporter, ImageLoader, RECORD_FILE};
use crate::images::gc::ImageGcManager;
use crate::node::eviction::{self, Conditions};
use crate::node::plugin_watcher::PluginWatcher;
use crate::node::pod_cidrs::{configured_pod_cidrs, watch_pod_cidrs};
use crate::node::shutdown;
use crate::node::stats::Stats;
use crate::node::{self, NodeStatusManager};
use crate::pods::workers::{self, NodeConditions, SyncLoop};
use crate::resources::cpu_manager::CpuManager;
use crate::resources::topology_manager::load_aligner;
use crate::resources::{devices, host_limits, pod_resources};
use crate::rules::lifecycle::NodeFacts;
use crate::rules::node_info::NodeInfo;
use crate::rules::podspec::{ClusterFacts, NodeResources};
use crate::server::access::Authorizer;
use crate::server::{self, BoundServer, ServerError};
use crate::shared::worker_registry::{Signal, WorkerRegistry};
use crate::volumes::sessions::SessionHandler;

pub(crate) use self::managers::Kubelet;

const RETRY: Backoff = Backoff::from_millis(250, 5_000);

/// A fatal error. Transient failures are retried instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory cannot be created, or host information cannot be read.
    #[error("failed to access {path}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The host contradicts the configuration.
    #[error("{0}")]
    Host(anyhow::Error),
    /// The container runtime cannot be set up.
    #[error(transparent)]
    Runtime(#[from] DaemonError),
    /// The kubelet's server cannot be started.
    #[error(transparent)]
    Server(#[from] ServerError),
}

impl Error {
    fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}

/// Fails if the host, or what runs on it, contradicts the configuration. Changes nothing.
pub fn check_host(config: &Config) -> anyhow::Result<()> {
    // Only the text is kept: it includes the cause, which a report of the error chain would repeat.
    CpuManager::load(config).map_err(|error| anyhow::anyhow!("{error}"))?;

    let needs = host_settings::CgroupNeeds {
        limits_pids: config.pod_pids_limit.is_some(),
        single_process_oom_kill: config.single_process_oom_kill,
    };
    host_settings::check(&config.host, needs)?;
    choice::check_change(&config.runtime_config())
}

/// Runs the kubelet until `context.shutdown`. Containers keep running. Fails only during startup.
pub async fn run(context: Context, config: Config) -> Result<(), Error> {
    run_with_volume_sessions(context, config, None).await
}

/// Like [`run`], for a kubelet whose volumes can be backed up and moved.
pub async fn run_with_volume_sessions(
    context: Context,
    mut config: Config,
    session_handler: Option<Arc<dyn SessionHandler>>,
) -> Result<(), Error> {
    crate::volumes::pod_pauses::thaw_paused_pods(&config.data_dir);
    check_host(&config).map_err(Error::Host)?;
    host_settings::configure_process(&config.host);

    config.resolve_data_dir().map_err(Error::file(&config.data_dir))?;
    let paths = config.paths();
    create_directories(&config, &paths)?;

    let bound = match &config.server {
        Some((address, tls)) if config.endpoints.server => {
            Some(server::bind(*address, tls, config.further_client_ca.clone(), &config.tls).await?)
        }
        _ => None,
    };

    choice::remember(&config.runtime_config()).await?;
    crate::kubelet::migrations::run(&paths);
    if config.standard_paths {
        standard_paths::install(
            &config.data_dir,
            &config.add_on_directories,
            config.reads_own_cni_directory(),
        );
    }

    let managed = ManagedRuntime::configure(&config.runtime_config())?;
    let socket = config.runtime_socket();
    let shutdown = context.shutdown.clone();
    let runtime = Arc::new(cri::Client::new(&socket).with_request_timeout(config.timing.runtime_request));
    let mounts = Arc::new(LinuxMounts);

    let cpus = CpuManager::load(&config).map_err(|error| Error::Host(error.into()))?;
    let mut kubelet = Kubelet::new(context, config, runtime, mounts, WorkerRegistry::default());
    kubelet.cpus = Arc::new(cpus);
    kubelet.session_handler = session_handler;
    kubelet.aligner = load_aligner(&kubelet.config).map_err(Error::Host)?;
    if kubelet.config.host.iptables_util_chains {
        kubelet.spawn(util_chains::sync_iptables_chains());
    }

    let tracer = kubelet.tracer.clone();
    let outcome = shutdown.run_until_cancelled(kubelet.run(managed, bound)).await;
    if let Some(tracer) = tracer {
        tracer.flush().await;
    }
    outcome.unwrap_or(Ok(()))
}

fn create_directories(config: &Config, paths: &Paths) -> Result<(), Error> {
    for (directory, mode) in
        [(paths.pods_dir(), 0o750), (paths.logs_dir(), 0o750), (paths.images_dir(), 0o755)]
    {
        host::files::create_dir_if_missing(&directory, mode).map_err(Error::file(&directory))?;
    }

    // `staticPodPath` may also name a single manifest. As upstream, a node needs none: the path is polled until it appears.
    if let Some(manifests) = &config.static_pod_path
        && !manifests.is_present()
        && let Err(error) = host::files::create_dir_if_missing(manifests, 0o755)
    {
        tracing::warn!(directory = %manifests.display(), %error, "failed to create the static pod directory");
    }
    Ok(())
}

fn node_addresses(config: &Config) -> Vec<IpAddr> {
    match config.node_ips.as_slice() {
        [] => vec![host::network::primary_address()],
        configured => configured.to_vec(),
    }
}

impl Kubelet {
    async fn run(self, managed: Option<ManagedRuntime>, bound: Option<BoundServer>) -> Result<(), Error> {
        let Self { context, config, runtime, workers, .. } = &self;
        crate::shared::metrics::create_series();
        let addresses = node_addresses(config);

        let (pod_cidrs, pod_cidr_updates) = watch::channel(configured_pod_cidrs(config.pod_cidr.as_deref()));
        let own_node = node::informer(context, &config.node_name);
        if config.pod_cidr.is_none() {
            watch_pod_cidrs(&own_node, pod_cidrs.clone());
        }
        self.start_local_path_volumes(&own_node);
        self.start_bridge_repair();
        let pods = workers::informer(context, &config.node_name);

        let (start_attempted, may_probe) = watch::channel(managed.is_none());
        let mut imported = match managed {
            Some(managed) => self.start_managed_runtime(managed, pod_cidr_updates, start_attempted),
            None => self.start_external_runtime(pod_cidr_updates),
        };

        let healthy = self.start_pleg(may_probe);
        self.spawn(crate::shared::clock_steps::run(context.clock.clone(), workers.clone()));

        let hierarchy = host_limits::detect_cgroups().map_err(Error::file("/proc/self/mountinfo"))?;
        let memory_ceiling = node::memory_ceiling(&hierarchy, &self.groups);
        let machine = node::offered_machine(memory_ceiling).map_err(Error::file("/proc"))?;
        let sources = crate::node::stats::UsageSources {
            hierarchy: hierarchy.clone(),
            groups: self.groups.clone(),
            runtime: runtime.clone(),
            csi: self.csi.clone(),
        };
        let stats = Arc::new(Stats::new(context.clone(), config, pods.clone(), workers.clone(), sources));

        let pressure = self.start_eviction(&stats, &pods, &machine, &own_node);
        let shutting_down = self.start_shutdown_manager();
        self.start_plugins(&own_node);

        let (status_computed_at, last_status_time) = watch::channel(tokio::time::Instant::now());
        let manager = NodeStatusManager {
            context: context.clone(),
            config: config.clone(),
            addresses: addresses.clone(),
            memory_ceiling,
            runtime: runtime.clone(),
            health: healthy.clone(),
            imported: config.runtime_endpoint.is_none().then(|| imported.clone()),
            events: self.events.clone(),
            pressure: pressure.clone(),
            shutting_down: shutting_down.clone(),
            devices: self.devices.amounts(),
            volumes: self.csi.subscribe(),
            pod_cidrs,
            own_node: own_node.clone(),
            status_computed_at,
            last_renewal: self.last_day.last_renewal.clone(),
            written: Freshness::default(),
        };
        self.spawn(manager.run());
        self.start_server(bound, &pods, stats, last_status_time);

        // The sender is dropped only at shutdown.
        if imported.wait_for(|done| *done).await.is_err() {
            return Ok(());
        }
        let runtime_name = self.wait_for_runtime(healthy).await;

        self.start_container_upkeep(&hierarchy);
        self.devices.restore(runtime.as_ref()).await;

        let node = self.node_info(&addresses, runtime_name, &machine, &hierarchy)?;
        let cgroups = Groups::new(hierarchy.clone(), self.groups.driver());
        self.limit_pods(&machine, &hierarchy, &cgroups, &pods).await;
        self.start_self_test(&node.cluster, &cgroups, &hierarchy);

        let deps = self.worker_deps(node, Some(cgroups)).map_err(Error::file(config.pull_records_file()))?;
        let conditions = NodeConditions { pressure, shutting_down };
        SyncLoop::new(context, config, deps, pods, own_node, workers.clone(), conditions).run().await;
        Ok(())
    }

    /// Tracks the runtime once `may_probe` is set. An earlier response could come from a daemon that the kubelet is about to
    /// replace, and the restart would then count as an outage.
    fn start_pleg(&self, mut may_probe: watch::Receiver<bool>) -> watch::Receiver<RuntimeHealth> {
        let (health, healthy) = watch::channel(RuntimeHealth::Unknown);
        let output = PlegOutput { health, workers: self.workers.clone() };
        let pleg = pleg::run(self.context.clone(), self.runtime.clone(), output);

        self.spawn(async move {
            if may_probe.wait_for(|may| *may).await.is_ok() {
                pleg.await;
            }
        });
        healthy
    }

    async fn limit_pods(
        &self,
        machine: &Machine,
        hierarchy: &Hierarchy,
        cgroups: &Groups,
        pods: &Informer<Pod>,
    ) {
        node::enforce_allocatable(&self.config, machine, &self.groups, cgroups, hierarchy, &self.events)
            .await;
        if !self.config.enforcement.limits_pods() {
            return;
        }

        let reserve = node::PidReserve {
            hierarchy: hierarchy.clone(),
            groups: cgroups.clone(),
            names: self.groups.clone(),
            configured: self.config.reserved.pids,
            pods: pods.clone(),
            problem: self.events.problem_reporter(&self.context, api_client::problem::POD_PIDS_EXHAUSTED),
        };
        self.spawn(reserve.run());
    }

    fn start_self_test(&self, cluster: &ClusterFacts, cgroups: &Groups, hierarchy: &host::cgroup::Hierarchy) {
        let Some(link) = &self.config.self_test else { return };

        let paths = self.config.paths();
        let mut written_dirs = vec![paths.pods_dir(), paths.logs_dir()];
        written_dirs.extend(self.config.managed_runtime().map(|kind| match kind {
            crate::config::RuntimeKind::Builtin => node_files::paths::builtin_runtime_dir_in(&paths.data_dir),
            crate::config::RuntimeKind::Containerd => paths.agent_dir().join("containerd"),
        }));

        // Nodes on one machine may share the log directory. Without an underscore, the name is not taken for a pod's.
        let log_name = format!("skiff-self-test-{:.200}", self.config.node_name);
        let cni_config_dir = node_files::paths::cni_config_dir_in(&self.config.data_dir);
        link.pod_settings.send_replace(Some(PodSettings {
            cgroup_parent: self.groups.self_test(),
            parent_cgroups: [
                (None, self.groups.kubepods()),
                (Some("Burstable"), self.groups.burstable()),
                (Some("BestEffort"), self.groups.best_effort()),
            ],
            cgroups: cgroups.clone(),
            hierarchy: hierarchy.clone(),
            pod_dir: paths.pod_dir(crate::config::self_test_link::POD_DIRECTORY),
            log_dir: paths.logs_dir().join(log_name),
            written_dirs,
            oom_group: cluster.oom_group,
            seccomp_default: cluster.seccomp_default,
            cni_config_dir: self.config.reads_own_cni_directory().then_some(cni_config_dir),
        }));
    }

    fn start_bridge_repair(&self) {
        if self.config.external_cni {
            return;
        }

        let repairer = crate::containers::pod_bridge::BridgeRepairer {
            paths: self.config.paths(),
            runtime: self.config.managed_runtime().map(|_| self.runtime.clone()),
            workers: self.workers.clone(),
            cut_off: self.cut_off_sandboxes.clone(),
            guard: self.port_guard.clone(),
            failure: self.config.self_test.clone().unwrap_or_default().bridge_failure,
        };
        self.spawn(repairer.run());
        self.spawn(self.port_guard.clone().keep_rules());
    }

    pub(crate) fn start_cpu_manager(&self) {
        let period = self.config.cpu_manager.reconcile_period;
        self.spawn(self.cpus.clone().reconcile(self.runtime.clone(), self.workers.clone(), period));
    }

    fn start_local_path_volumes(&self, own_node: &Informer<Node>) {
        let node_name = self.config.node_name.clone();
        let remover = local_path::Remover {
            context: self.context.clone(),
            own_node: own_node.clone(),
            node_name: node_name.clone(),
            paths: self.config.paths(),
            events: self.events.recorder(),
            prober: Default::default(),
            deleted: self.deleted_volumes.clone(),
        };
        remover.start();
        self.spawn(self.deleted_volumes.clone().run());
        self.spawn(self.deleted_volumes.clone().publish(own_node.clone(), node_name.clone()));

        let inventories =
            crate::volumes::keep_inventories(self.config.paths(), self.context.shutdown.clone());
        self.context.tasks.spawn_boxed(inventories);

        let checker = local_path::quota::DirectoryChecker {
            context: self.context.clone(),
            own_node: own_node.clone(),
            node_name: node_name.clone(),
            paths: self.config.paths(),
            prober: Default::default(),
        };
        self.spawn(checker.run());
        self.spawn(local_path::run(self.context.clone(), own_node.clone(), node_name, self.config.paths()));
    }

    fn start_volume_usage(&self, own_node: &Informer<Node>) -> watch::Sender<local_path::EvictingDisks> {
        let observed_disks = self.deleted_volumes.disks.clone();
        let publisher = local_path::UsagePublisher {
            context: self.context.clone(),
            own_node: own_node.clone(),
            node_name: self.config.node_name.clone(),
            paths: self.config.paths(),
            disks: observed_disks.subscribe(),
        };
        self.spawn(publisher.run());
        observed_disks
    }

    /// Starts the periodic work on running containers.
    fn start_container_upkeep(&self, hierarchy: &Hierarchy) {
        self.start_log_rotation();
        self.start_cpu_manager();

        let sampler =
            crate::node::last_day::Sampler::new(hierarchy.clone(), self.groups.clone(), self.workers.clone());
        self.context.tasks.spawn_boxed(self.last_day.clone().run(sampler, self.context.shutdown.clone()));
    }

    fn start_log_rotation(&self) {
        let Self { context, config, runtime, workers, .. } = self;
        let max_size = config.logs.max_size;
        let files = config.logs.max_files;
        let policy = log_rotation::RotationPolicy { max_size, files };
        let interval = config.timing.log_monitor;
        self.spawn(log_rotation::run(
            context.clock.clone(),
            runtime.clone(),
            workers.clone(),
            policy,
            interval,
        ));
    }

    /// Starts the node's own runtime. Returns whether its images are imported.
    fn start_managed_runtime(
        &self,
        runtime: ManagedRuntime,
        pod_cidrs: watch::Receiver<Vec<String>>,
        start_attempted: watch::Sender<bool>,
    ) -> watch::Receiver<bool> {
        let (ready, imported) = watch::channel(false);
        // The built-in runtime restores its hostPort rules itself.
        if let ManagedRuntime::Containerd(containerd) = &runtime
            && !self.config.external_cni
        {
            let restorer = HostPortRestorer {
                runtime: self.runtime.clone(),
                plugins: self.config.cni_plugins.clone(),
                addresses: containerd.layout().ipam_dir(),
                pod_cidrs: pod_cidrs.clone(),
            };
            let mut imported = imported.clone();
            let tasks = self.context.tasks.clone();
            self.spawn(async move {
                if imported.wait_for(|done| *done).await.is_ok() {
                    restorer.run(tasks).await;
                }
            });
        }

        // Beside the runtime's data, so that both are removed together.
        let record = Some(runtime.daemon().directory.join(RECORD_FILE));
        let (loader, images_dir) = (ImageLoader::of_managed(&runtime), self.config.paths().images_dir());
        let (events, archived, workers) =
            (self.events.clone(), self.archived_images.clone(), self.workers.clone());
        let import_archives = async move {
            ArchiveImporter::new(loader, images_dir, record, events).run(&archived, &ready, &workers).await;
        };

        let workers = self.workers.clone();
        let manager = RuntimeSupervisor {
            runtime,
            reports: self.config.process_reports.clone(),
            paths: self.config.paths(),
            pod_mtu: self.config.pod_mtu,
            external_cni: self.config.external_cni,
            on_network_change: Box::new(move || workers.raise_all(Signal::RuntimeRecovered)),
            pod_cidrs,
            start_attempted,
        };
        self.spawn(manager.run(Box::pin(import_archives)));
        imported
    }

    /// Serves the runtime of `--container-runtime-endpoint`. Returns whether its images are imported.
    fn start_external_runtime(&self, pod_cidrs: watch::Receiver<Vec<String>>) -> watch::Receiver<bool> {
        let (ready, imported) = watch::channel(false);
        let manager = ExternalRuntimeManager {
            config: self.config.clone(),
            socket: self.config.runtime_endpoint.clone().unwrap_or_default(),
            runtime: self.runtime.clone(),
            events: self.events.clone(),
            workers: self.workers.clone(),
            names: self.imported_images.clone(),
            archived: self.archived_images.clone(),
            pod_cidrs,
            ready,
        };
        self.spawn(manager.run());
        imported
    }

    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.context.shutdown.clone();
        let future: BoxFuture<'static, ()> = Box::pin(future);
        self.context.tasks.spawn_boxed(shutdown.run_until_cancelled_owned(future));
    }

    /// Serves the APIs of device plugins, CSI drivers and DRA plugins, and the PodResources API.
    fn start_plugins(&self, own_node: &Informer<Node>) {
        self.spawn(crate::volumes::csi::registration::reconcile_csi_node(self.csi.clone(), own_node.clone()));
        self.csi.resume_unstaging();
        self.spawn(standard_paths::marker::run(self.config.data_dir.clone()));

        self.dra.start();
        self.devices.serve();

        let service = pod_resources::service(pod_resources::Sources {
            cpus: self.cpus.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
            workers: self.workers.clone(),
        });
        devices::serve(&self.context, &self.config.data_dir.join(POD_RESOURCES_DIR), service);

        let watcher = PluginWatcher {
            context: self.context.clone(),
            paths: self.config.paths(),
            csi: self.csi.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
        };
        self.spawn(Arc::new(watcher).run());

        crate::volumes::cloud_disks::start(
            &self.context,
            &self.config,
            self.csi.clone(),
            self.mounts.clone(),
        );
    }

    /// Starts image garbage collection and the eviction manager. Returns the node's pressure conditions.
    fn start_eviction(
        &self,
        stats: &Arc<Stats>,
        pods: &Informer<Pod>,
        machine: &Machine,
        own_node: &Informer<Node>,
    ) -> watch::Receiver<Conditions> {
        let events = self.events.clone();
        let clock = self.context.clock.clone();
        let runtime = self.runtime.clone();
        let imported = self.imported_images.clone();
        let images =
            Arc::new(ImageGcManager::new(&self.config, runtime, imported, events.clone(), clock.clone()));
        self.spawn(images.clone().run());
        self.spawn(crate::images::push::cleanup::run(self.config.data_dir.clone(), self.workers.clone()));

        let (conditions, pressure) = watch::channel(Conditions::default());
        let manager = eviction::EvictionManager {
            settings: self.config.pressure.clone(),
            stats: stats.clone(),
            images,
            events,
            clock,
            pods: pods.clone(),
            workers: self.workers.clone(),
            data_dir: self.config.data_dir.clone(),
            evictions: self.evictions.clone(),
            pods_memory: machine.memory.saturating_sub(self.config.reserved.memory),
            conditions,
            disks: self.start_volume_usage(own_node),
            deleted_volumes: self.deleted_volumes.clone(),
        };
        self.spawn(manager.run());
        pressure
    }

    fn node_info(
        &self,
        addresses: &[IpAddr],
        runtime_name: String,
        machine: &Machine,
        hierarchy: &Hierarchy,
    ) -> Result<NodeInfo, Error> {
        let config = &self.config;
        let disk = host::system::disk(&config.data_dir).map_err(Error::file(&config.data_dir))?;

        Ok(NodeInfo {
            facts: NodeFacts {
                addresses: addresses.iter().map(ToString::to_string).collect(),
                reported_runtime_name: config.container_id_prefix(&runtime_name),
                runtime_name,
                unsafe_sysctls: config.allowed_unsafe_sysctls.clone(),
                app_armor: host::system::kernel_features::has_app_armor(),
                selinux: host::system::kernel_features::has_container_selinux(),
                max_restart_delay: config.timing.max_restart_delay,
            },
            cluster: ClusterFacts {
                domain: config.cluster_domain.clone(),
                dns_servers: config.cluster_dns.iter().map(ToString::to_string).collect(),
                groups: self.groups.clone(),
                seccomp_default: config.seccomp_default,
                oom_group: matches!(hierarchy, Hierarchy::V2(_))
                    && config.single_process_oom_kill != Some(true),
            },
            resources: NodeResources {
                swap: host_limits::swap_limit(config, hierarchy).map_err(Error::file("/proc/swaps"))?,
                ..node::allocatable_resources(config, machine, disk.total)
            },
        })
    }

    /// Starts graceful node shutdown if it is configured. Returns whether the machine is shutting down.
    fn start_shutdown_manager(&self) -> watch::Receiver<bool> {
        let (shutting_down, receiver) = watch::channel(false);
        if !self.config.shutdown.is_empty() {
            let manager = shutdown::ShutdownManager {
                settings: self.config.shutdown.clone(),
                events: self.events.clone(),
                workers: self.workers.clone(),
                shutting_down,
            };
            self.spawn(manager.run());
        }
        receiver
    }

    fn start_server(
        &self,
        bound: Option<BoundServer>,
        pods: &Informer<Pod>,
        stats: Arc<Stats>,
        last_status_time: watch::Receiver<tokio::time::Instant>,
    ) {
        if let Some(address) = self.config.local_listeners.healthz {
            self.spawn(server::local::serve_health(self.context.clone(), address, last_status_time.clone()));
        }

        let Some(BoundServer { listener, acceptor, trusted_clients }) = bound else { return };
        let state = server::ServerState {
            context: self.context.clone(),
            pods: pods.clone(),
            workers: self.workers.clone(),
            access: Arc::new(Authorizer::new(
                self.context.client.clone(),
                &self.config.node_name,
                trusted_clients,
            )),
            runtime: self.runtime.clone(),
            endpoints: self.config.endpoints,
            streams: server::streams::limiter(),
            stream_idle_timeout: self.config.timing.stream_idle,
            stats,
            last_day: self.last_day.clone(),
            last_status_time,
            tracer: self.tracer.clone(),
            probe_counts: self.probe_counts.clone(),
            evictions: self.evictions.clone(),
            user_namespaced: self.user_namespaced.clone(),
            version: self.config.version.clone(),
            config: Arc::new(self.config.to_configz()),
            deleted_volumes: self.deleted_volumes.clone(),
            volume_sessions: self.session_handler.clone().map(|handler| (handler, self.node_volumes())),
        };

        for address in server::local::loopback_addresses(&self.config) {
            let acceptor = acceptor.clone();
            let state = state.clone();
            self.spawn(async move {
                let listener = server::local::bind_when_free(address).await;
                server::serve(listener, acceptor, state).await;
            });
        }
        self.spawn(server::serve(listener, acceptor, state));
    }

    /// Waits for the runtime's name, which prefixes the container IDs in pod statuses. Also adopts its cgroup driver.
    async fn wait_for_runtime(&self, mut health: watch::Receiver<RuntimeHealth>) -> String {
        let mut backoff = RETRY;
        loop {
            if health.wait_for(|health| *health == RuntimeHealth::Up).await.is_ok() {
                match futures::try_join!(self.runtime.version(), self.runtime.cgroup_driver()) {
                    Ok((version, driver)) => {
                        if let Some(driver) = driver {
                            self.groups.adopt_runtime_driver(driver);
                        }
                        self.groups.name_containers_as(&version.runtime_name);
                        return version.runtime_name;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to query the runtime; retrying")
                    }
                }
            }
            backoff.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_starts_although_its_static_pod_directory_cannot_be_created() {
        let data = tempfile::tempdir().expect("a directory");
        let config =
            Config { static_pod_path: Some("/proc/manifests".into()), ..Config::new("node-1", data.path()) };

        create_directories(&config, &config.paths()).expect("it is not needed");
    }
}
