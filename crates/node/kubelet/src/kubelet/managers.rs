//! Constructs the managers, and gives each its dependencies. Nothing is started here but the Service informer.

use std::sync::Arc;

use api_client::informer::{Informer, Selection};
use api_client::{Api, Context};
use host::cgroup::Groups;
use host::mount::Mounts;
use local_volumes::local_path::{DeletedVolumes, Limits};
use offload::Mutex;
use offload::keyed_lock::KeyedLock;
use traces::{Service, Tracer};

use crate::config::Config;
use crate::containers::pod_bridge::CutOffSandboxes;
use crate::containers::port_guard::{PortGuard, RuntimeOrigin};
use crate::containers::probes::{ProbeCounts, ProbeManager};
use crate::containers::runtime_manager::{EnvResolver, RuntimeManager, UserNamespaceCounts};
use crate::images::ImageManager;
use crate::images::archives::pushed::PushedImages;
use crate::images::archives::{ArchivedImages, ImportedNames};
use crate::node::eviction::EvictionCounts;
use crate::node::last_day::LastDay;
use crate::pods::setup::PodSetup;
use crate::pods::status_manager::StatusManager;
use crate::pods::workers::WorkerDeps;
use crate::resources::allocation::AllocationManager;
use crate::resources::cgroups::CgroupManager;
use crate::resources::cpu_manager::CpuManager;
use crate::resources::devices::DeviceManager;
use crate::resources::dra::DraManager;
use crate::resources::isolation::IsolationResolver;
use crate::resources::numa::Aligner;
use crate::resources::topology_manager::TopologyManager;
use crate::rules::node_info::NodeInfo;
use crate::rules::pod_evidence::PodEvidence;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::events::EventRecorder;
use crate::shared::object_cache::ObjectCache;
use crate::shared::pod_certificates::PodCertificateManager;
use crate::shared::runtime::Runtime;
use crate::shared::runtime_class::RuntimeClassManager;
use crate::shared::tokens::TokenManager;
use crate::shared::worker_registry::{Signal, WorkerRegistry};
use crate::volumes::csi::CsiManager;
use crate::volumes::pod_pauses::PodPauser;
use crate::volumes::sessions::{NodeVolumes, SessionHandler};
use crate::volumes::{Projector, VolumeManager};

/// The parts that exist before the container runtime has responded.
pub(crate) struct Kubelet {
    pub(super) context: Context,
    pub(super) config: Config,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) events: EventRecorder,
    pub(super) workers: WorkerRegistry,
    pub(super) groups: PodCgroupNames,
    pub(super) probe_counts: ProbeCounts,
    pub(super) imported_images: ImportedNames,
    pub(super) archived_images: ArchivedImages,
    pub(super) evictions: EvictionCounts,
    pub(super) user_namespaced: UserNamespaceCounts,
    pub(super) cut_off_sandboxes: CutOffSandboxes,
    pub(super) port_guard: Arc<PortGuard>,
    pub evidence: PodEvidence,
    pub pauser: PodPauser,
    pub(super) last_day: Arc<LastDay>,
    pub(super) deleted_volumes: Arc<DeletedVolumes>,
    pub(super) session_handler: Option<Arc<dyn SessionHandler>>,
    /// Has the policy `none` until it is replaced.
    pub cpus: Arc<CpuManager>,
    /// `None` with the topology manager policy `none`.
    pub aligner: Option<Aligner>,
    pub(super) devices: Arc<DeviceManager>,
    pub(super) dra: Arc<DraManager>,
    pub(super) csi: Arc<CsiManager>,
    pub(super) tracer: Option<Arc<Tracer>>,
    tokens: Arc<TokenManager>,
    pub(super) mounts: Arc<dyn Mounts>,
}

impl Kubelet {
    pub fn new(
        context: Context,
        config: Config,
        runtime: Arc<dyn Runtime>,
        mounts: Arc<dyn Mounts>,
        workers: WorkerRegistry,
    ) -> Self {
        let events = EventRecorder::new(&context, &config.node_name, config.timing.event_rate);
        let tokens = Arc::<TokenManager>::default();
        let tracer = config.tracing.as_ref().map(|tracing| {
            Tracer::start(
                tracing,
                Service::Kubelet,
                &config.node_name,
                context.clock.clone(),
                context.entropy.clone(),
            )
        });

        let groups = config.pod_cgroup_names();
        let pauser =
            PodPauser::new(context.clone(), runtime.clone(), groups.clone(), config.data_dir.clone(), None);
        let limits = Limits { thresholds: config.pressure.thresholds.clone() };
        let origin =
            if config.managed_runtime().is_some() { RuntimeOrigin::Managed } else { RuntimeOrigin::External };
        let port_guard = PortGuard::new(config.paths(), runtime.clone(), origin, context.tasks.clone());

        Self {
            deleted_volumes: DeletedVolumes::new(
                context.clone(),
                &config.node_name,
                config.paths(),
                events.recorder(),
                limits,
            ),
            last_day: LastDay::new(&config, context.clock.clone()),
            tracer,
            aligner: None,
            groups,
            pauser,
            session_handler: None,
            probe_counts: ProbeCounts::default(),
            imported_images: ImportedNames::default(),
            archived_images: ArchivedImages::beside(PushedImages::of(&config.data_dir)),
            evictions: EvictionCounts::default(),
            user_namespaced: UserNamespaceCounts::default(),
            cut_off_sandboxes: CutOffSandboxes::default(),
            port_guard: Arc::new(port_guard),
            evidence: config.self_test.clone().unwrap_or_default().evidence,
            cpus: Arc::default(),
            devices: DeviceManager::new(context.clone(), &config),
            dra: DraManager::new(context.clone(), &config),
            csi: CsiManager::new(context.clone(), &config, events.clone(), tokens.clone(), mounts.clone()),
            context,
            config,
            runtime,
            events,
            workers,
            tokens,
            mounts,
        }
    }

    pub(super) fn node_volumes(&self) -> NodeVolumes {
        NodeVolumes {
            context: self.context.clone(),
            node_name: self.config.node_name.clone(),
            paths: self.config.paths(),
            pauser: Some(self.pauser.clone()),
            disk_fault: None,
            prober: Arc::default(),
            deleted: self.deleted_volumes.clone(),
            locks: Arc::default(),
        }
    }

    /// Constructs the managers that pod workers drive. Fails if the image pull records cannot be read.
    pub fn worker_deps(&self, node: NodeInfo, cgroups: Option<Groups>) -> std::io::Result<WorkerDeps> {
        let Self { context, config, runtime, events, tokens, .. } = self;
        let node = Arc::new(node);
        let objects = Arc::new(ObjectCache::new(context.clone(), self.workers.clone()));
        let images = Arc::new(ImageManager::new(
            context.clone(),
            config,
            runtime.clone(),
            events.clone(),
            objects.clone(),
            tokens.clone(),
            self.archived_images.clone(),
        )?);

        let projector = Arc::new(Projector {
            context: context.clone(),
            node_name: config.node_name.clone(),
            node: node.clone(),
            objects: objects.clone(),
            tokens: tokens.clone(),
            certificates: PodCertificateManager::default(),
        });
        let volumes = Arc::new(self.volume_manager(&node, &images, &projector));

        let cgroups = Arc::new(CgroupManager {
            cgroups,
            known: Mutex::default(),
            burstable_shares: tokio::sync::Mutex::default(),
            allocatable_cpu: node.resources.cpu_millis,
            names: node.cluster.groups.clone(),
            cpu_cfs_quota: config.cpu_cfs_quota,
            cfs_period: config.cfs_period,
            pids: config.pod_pids_limit,
            cpus: self.cpus.clone(),
        });

        let workers = self.workers.clone();
        let wake = move |uid: &str| workers.raise(uid, Signal::Allocation);
        Ok(WorkerDeps {
            clock: context.clock.clone(),
            runtime: runtime.clone(),
            events: events.clone(),
            allocations: AllocationManager::new(node.resources.cpu_millis, node.resources.memory, wake),
            cpus: self.cpus.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
            tracer: self.tracer.clone(),
            evidence: self.evidence.clone(),
            last_day: self.last_day.clone(),
            cut_off_sandboxes: self.cut_off_sandboxes.clone(),
            topology: TopologyManager::new(self.aligner.clone(), self.cpus.clone(), self.devices.clone()),
            runtime_manager: self.runtime_manager(&node, &objects, &images, &volumes, &cgroups),
            setup: PodSetup {
                paths: config.paths(),
                mounts: self.mounts.clone(),
                cgroups,
                volumes,
                dra: self.dra.clone(),
            },
            probes: Arc::new(self.probe_manager()),
            status: StatusManager { client: context.client.clone(), events: events.clone() },
            node,
            objects,
            projector,
            images,
        })
    }

    fn volume_manager(
        &self,
        node: &Arc<NodeInfo>,
        images: &Arc<ImageManager>,
        projector: &Arc<Projector>,
    ) -> VolumeManager {
        let Self { context, config, runtime, events, .. } = self;
        VolumeManager {
            cni: self.config.runtime_config().cni_directories(),
            context: context.clone(),
            paths: config.paths(),
            node: node.clone(),
            events: events.clone(),
            runtime: runtime.clone(),
            runtime_socket: crate::volumes::RuntimeSocket::of(config),
            mounts: self.mounts.clone(),
            images: images.clone(),
            image_mounts: KeyedLock::default(),
            path_prober: Default::default(),
            set_ups: KeyedLock::default(),
            claim_locks: KeyedLock::default(),
            device_mounts: KeyedLock::default(),
            csi: self.csi.clone(),
            projector: projector.clone(),
            states: Default::default(),
        }
    }

    fn probe_manager(&self) -> ProbeManager {
        ProbeManager {
            runtime: self.runtime.clone(),
            events: self.events.clone(),
            entropy: self.context.entropy.clone(),
            counts: self.probe_counts.clone(),
            evidence: self.evidence.clone(),
            pauser: self.pauser.clone(),
            epoch: tokio::time::Instant::now(),
        }
    }

    fn runtime_manager(
        &self,
        node: &Arc<NodeInfo>,
        objects: &Arc<ObjectCache>,
        images: &Arc<ImageManager>,
        volumes: &Arc<VolumeManager>,
        cgroups: &Arc<CgroupManager>,
    ) -> RuntimeManager {
        let Self { context, config, runtime, events, .. } = self;
        let managed_runtime = config.managed_runtime();
        let classes =
            Arc::new(RuntimeClassManager { client: context.client.clone(), handlers: Mutex::default() });
        let api = Api::all(context.client.clone());
        let services = Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default());

        RuntimeManager {
            cni: self.config.runtime_config().cni_directories(),
            isolation: IsolationResolver {
                runtime: runtime.clone(),
                classes: classes.clone(),
                node: node.clone(),
                events: events.clone(),
                paths: config.paths(),
                managed_runtime,
            },
            env: EnvResolver {
                objects: objects.clone(),
                services,
                node: node.clone(),
                paths: config.paths(),
                runtime: runtime.clone(),
            },
            runtime: runtime.clone(),
            events: events.clone(),
            paths: config.paths(),
            node: node.clone(),
            cgroups: cgroups.clone(),
            classes,
            images: images.clone(),
            volumes: volumes.clone(),
            cpus: self.cpus.clone(),
            devices: self.devices.clone(),
            dra: self.dra.clone(),
            user_namespaced: self.user_namespaced.clone(),
            pauser: self.pauser.clone(),
            port_guard: if config.external_cni { None } else { Some(self.port_guard.clone()) },
            network_gate: config.network_gate.clone(),
            resolv_conf: config.resolv_conf.clone(),
            managed_runtime,
        }
    }
}
