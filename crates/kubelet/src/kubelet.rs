//! Putting the kubelet together: what starts in which order, and what waits for what. The node registers at once; pods
//! wait for the runtime's first answer.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use component::Api;
use component::Context;
use component::events::Recorder;
use component::freshness::Freshness;
use component::informer::{Informer, Selection};
use futures::future::BoxFuture;
use host::cgroup::{Groups, Hierarchy};
use host::mount::LinuxMounts;
use host::process::LinuxRunner;
use k8s_openapi::api::core::v1::Pod;
use retry::Backoff;
use tokio::sync::watch;

use crate::certificates::Certificates;
use crate::changes::{self, Health, Listener};
use crate::config::Config;
use crate::containerd::{Containerd, ContainerdError};
use crate::credentials::Providers;
use crate::csi::Csi;
use crate::devices::Devices;
use crate::image_gc::ImageKeeper;
use crate::images::Images;
use crate::ledger::Ledger;
use crate::lifecycle::NodeFacts;
use crate::local_path;
use crate::network;
use crate::node::{self, NodeKeeper};
use crate::objects::Objects;
use crate::own_runtime;
use crate::pods::{self, Pods, Workers};
use crate::podspec::{ClusterFacts, PodGroups};
use crate::pressure::{self, Conditions};
use crate::probes::Counts;
use crate::rotate;
use crate::runtime::Runtime;
use crate::server::access::Access;
use crate::server::{self, ServerError};
use crate::shared::Shared;
use crate::shutdown;
use crate::stats::Stats;
use crate::tokens::Tokens;
use crate::worker::Signal;

/// How soon a runtime that somebody else runs is asked again for its name.
const RETRY: Backoff = Backoff::from_millis(250, 5_000);

/// Why the kubelet cannot run at all. What may get better by itself is waited for instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory cannot be made, or the machine cannot be read.
    #[error("{path}: {source}")]
    File {
        /// Which.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Our containerd has no place to be.
    #[error(transparent)]
    Containerd(#[from] ContainerdError),
    /// The kubelet's server cannot be started.
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// Runs the kubelet until `context.shutdown`. Containers go on.
///
/// # Errors
/// See [`Error`]; all of them are told at the start.
pub async fn run(context: Context, mut config: Config) -> Result<(), Error> {
    config.resolve_data_dir().map_err(|source| Error::File { path: config.data_dir.clone(), source })?;
    let own = [(config.pods_dir(), 0o750), (config.logs_dir(), 0o750), (config.images_dir(), 0o755)];
    for (directory, mode) in own.into_iter().chain(config.static_pod_path.clone().map(|path| (path, 0o755))) {
        let fail = |source| Error::File { path: directory.clone(), source };
        host::files::make_dir_if_missing(&directory, mode).map_err(fail)?;
    }
    let bound = match config.server.as_ref().filter(|_| config.endpoints.server) {
        Some((address, tls)) => Some((server::bind(*address, tls).await?, tls.clients.clone())),
        None => None,
    };
    let own = match &config.runtime_endpoint {
        Some(_) => None,
        None => {
            let (program, plugins) = (config.containerd.clone(), config.cni_plugins.clone());
            let ours = Containerd::new(&config.configured_data_dir, program, plugins)?;
            Some(ours.with_cgroups_by(config.cgroup_driver))
        }
    };
    let socket = match (&config.runtime_endpoint, &own) {
        (Some(socket), _) => socket.clone(),
        (None, Some(own)) => own.layout().socket.clone(),
        (None, None) => unreachable!("one of the two was just made"),
    };
    let runtime: Arc<dyn Runtime> = Arc::new(cri::Client::new(&socket));
    let shutdown = context.shutdown.clone();
    let (workers, probed, groups) = (Workers::default(), Counts::default(), config.groups());
    let parts = Parts { context, config, runtime, workers, probed, groups };
    shutdown.run_until_cancelled(parts.run(own, bound)).await.unwrap_or(Ok(()))
}

/// A server that listens already, and who may ask it.
type Bound =
    ((tokio::net::TcpListener, component::reload::Reloading<tokio_rustls::TlsAcceptor>), Vec<String>);

struct Parts {
    context: Context,
    config: Config,
    runtime: Arc<dyn Runtime>,
    workers: Workers,
    probed: Counts,
    groups: PodGroups,
}

impl Parts {
    async fn run(self, containerd: Option<Containerd>, bound: Option<Bound>) -> Result<(), Error> {
        let (health, healthy) = watch::channel(Health::Down("it did not answer yet".to_owned()));
        let recorder = Recorder::new(&self.context, "kubelet", Some(self.config.node_name.clone()));
        let addresses = match self.config.node_ips.as_slice() {
            [] => vec![host::system::primary_address()],
            given => given.to_vec(),
        };
        let (pod_cidr, range) = watch::channel(self.config.pod_cidr.clone());
        let own = node::informer(&self.context, &self.config.node_name);
        if self.config.pod_cidr.is_none() {
            network::follow(&own, pod_cidr.clone());
        }
        let name = self.config.node_name.clone();
        self.spawn(local_path::run(self.context.clone(), own.clone(), name, self.config.storage_dir()));
        let informer = pods::informer(&self.context, &self.config.node_name);
        let mut imported = None;
        if let Some(containerd) = containerd {
            let (done, wait) = watch::channel(false);
            imported = Some(wait);
            let keeper = own_runtime::Keeper {
                containerd,
                config: self.config.clone(),
                workers: self.workers.clone(),
                range,
                ready: done,
            };
            self.spawn(keeper.run(self.context.shutdown.clone()));
        }
        let listener = self.listener(health);
        self.spawn(changes::follow(self.context.clone(), self.runtime.clone(), listener));
        let hierarchy = Hierarchy::detect()
            .map_err(|source| Error::File { path: "/proc/self/mountinfo".into(), source })?;
        let stats = Arc::new(self.stats(&informer, &hierarchy));
        let pressure = self.look_after(&stats, &recorder)?;
        let ending = self.follow_machine(&recorder);
        let (devices, csi) = self.plugins();
        let (beat, beats) = watch::channel(tokio::time::Instant::now());
        let keeper = NodeKeeper {
            context: self.context.clone(),
            config: self.config.clone(),
            addresses: addresses.clone(),
            runtime: self.runtime.clone(),
            health: healthy.clone(),
            recorder: recorder.clone(),
            pressure: pressure.clone(),
            ending: ending.clone(),
            devices: devices.amounts(),
            volumes: csi.changes(),
            pod_cidr,
            own: own.clone(),
            beat,
            written: Freshness::default(),
        };
        self.spawn(keeper.run());
        self.serve(bound, &informer, stats, beats);
        if let Some(mut imported) = imported {
            // The sender lives in a task that ends only with us.
            if imported.wait_for(|done| *done).await.is_err() {
                return Ok(());
            }
        }
        let runtime_name = self.runtime_name(healthy).await;
        self.rotate_logs();
        devices.restore(self.runtime.as_ref()).await;
        let watched = (pressure, ending);
        let shared =
            self.shared(recorder, &addresses, runtime_name, hierarchy, watched, (devices, csi)).await?;
        Pods::new(Arc::new(shared), informer, own, self.workers.clone()).run().await;
        Ok(())
    }

    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.context.shutdown.clone();
        let future: BoxFuture<'static, ()> = Box::pin(future);
        self.context.tasks.spawn(shutdown.run_until_cancelled_owned(future));
    }

    /// Begins to listen to those who offer devices and volumes.
    fn plugins(&self) -> (Arc<Devices>, Arc<Csi>) {
        let devices = Devices::new(self.context.clone(), &self.config);
        devices.serve(&self.workers);
        let csi = Csi::new(self.context.clone(), &self.config);
        csi.serve(devices.dra.clone());
        (devices, csi)
    }

    fn rotate_logs(&self) {
        let keep = rotate::Keep {
            longest: self.config.container_log_max_size,
            files: self.config.container_log_max_files,
        };
        self.spawn(rotate::run(self.context.clone(), self.runtime.clone(), self.workers.clone(), keep));
    }

    fn listener(&self, health: watch::Sender<Health>) -> Listener {
        let (one, all) = (self.workers.clone(), self.workers.clone());
        Listener {
            health,
            changed: Box::new(move |uid| one.raise(uid, Signal::Runtime)),
            back: Box::new(move || all.raise_all(Signal::RuntimeBack)),
        }
    }

    fn stats(&self, pods: &Informer<Pod>, hierarchy: &Hierarchy) -> Stats {
        Stats::new(
            self.context.clone(),
            &self.config,
            (hierarchy.clone(), self.groups.clone()),
            pods.clone(),
            self.workers.clone(),
            self.runtime.clone(),
        )
    }

    /// Begins to look after what can run short: memory, disks, process ids.
    fn look_after(
        &self,
        stats: &Arc<Stats>,
        recorder: &Recorder,
    ) -> Result<watch::Receiver<Conditions>, Error> {
        let images = Arc::new(ImageKeeper::new(
            self.config.images.clone(),
            self.runtime.clone(),
            recorder.clone(),
            self.context.clock.clone(),
            &self.config,
        ));
        self.spawn(images.clone().run());
        let machine =
            host::system::machine().map_err(|source| Error::File { path: "/proc/meminfo".into(), source })?;
        let (conditions, pressure) = watch::channel(Conditions::default());
        let keeper = pressure::Keeper {
            settings: self.config.pressure.clone(),
            stats: stats.clone(),
            images,
            recorder: recorder.clone(),
            node: self.config.node_name.clone(),
            pods_memory: machine.memory.saturating_sub(self.config.reserved.memory),
            conditions,
        };
        self.spawn(keeper.run());
        Ok(pressure)
    }

    /// Begins to end pods in order when the machine shuts down, if it is to wait for that; says whether it does.
    fn follow_machine(&self, recorder: &Recorder) -> watch::Receiver<bool> {
        let (ending, ends) = watch::channel(false);
        if !self.config.shutdown.is_empty() {
            let keeper = shutdown::Keeper {
                settings: self.config.shutdown.clone(),
                recorder: recorder.clone(),
                node: self.config.node_name.clone(),
                workers: self.workers.clone(),
                ending,
            };
            self.spawn(keeper.run());
        }
        ends
    }

    fn serve(
        &self,
        bound: Option<Bound>,
        pods: &Informer<Pod>,
        stats: Arc<Stats>,
        beats: watch::Receiver<tokio::time::Instant>,
    ) {
        let Some(((listener, acceptor), clients)) = bound else { return };
        let source = server::Source {
            context: self.context.clone(),
            pods: pods.clone(),
            workers: self.workers.clone(),
            access: Arc::new(Access::new(self.context.client.clone(), &self.config.node_name, clients)),
            runtime: self.runtime.clone(),
            endpoints: self.config.endpoints,
            streams: server::streams::places(),
            stats,
            beats,
            probed: self.probed.clone(),
            config: Arc::new(self.config.published()),
        };
        self.spawn(server::serve(listener, acceptor, source));
    }

    /// Container ids begin with it, so nothing can be said of pods before it is known. The runtime says, too, who makes
    /// cgroups.
    async fn runtime_name(&self, mut health: watch::Receiver<Health>) -> String {
        let mut backoff = RETRY;
        loop {
            if health.wait_for(|health| *health == Health::Up).await.is_ok() {
                let answers = futures::try_join!(self.runtime.version(), self.runtime.cgroup_driver());
                match answers {
                    Ok((version, driver)) => {
                        driver.into_iter().for_each(|driver| self.groups.follow_runtime(driver));
                        return version.runtime_name;
                    }
                    Err(error) => tracing::debug!(%error, "the runtime went away again"),
                }
            }
            backoff.wait().await;
        }
    }

    async fn shared(
        &self,
        recorder: Recorder,
        addresses: &[IpAddr],
        runtime_name: String,
        hierarchy: Hierarchy,
        (pressure, ending): (watch::Receiver<Conditions>, watch::Receiver<bool>),
        (devices, csi): (Arc<Devices>, Arc<Csi>),
    ) -> Result<Shared, Error> {
        let file = |path: &str, source| Error::File { path: path.into(), source };
        let machine = host::system::machine().map_err(|source| file("/proc", source))?;
        let data_dir = &self.config.data_dir;
        let disk =
            host::system::disk(data_dir).map_err(|source| Error::File { path: data_dir.clone(), source })?;
        let images = Images::new(&self.config)
            .map_err(|source| Error::File { path: self.config.pulled_images(), source })?;
        let cgroup_v2 = matches!(hierarchy, Hierarchy::V2(_));
        let cgroups = Groups::new(hierarchy, self.groups.driver());
        node::enforce(&self.config, &machine, (&self.groups.all(), &cgroups), &recorder).await;
        let workers = self.workers.clone();
        let room = workers.clone();
        let resources = node::resources(&self.config, &machine, disk.total);
        let notify = Arc::new(move |uid: &str| workers.raise(uid, Signal::Objects));
        let context = self.context.clone();
        let services = Informer::start(
            &context.tasks,
            context.shutdown.clone(),
            Api::all(context.client.clone()),
            Selection::default(),
        );
        Ok(Shared {
            runtime: self.runtime.clone(),
            recorder,
            objects: Objects::new(context.clone(), notify),
            services,
            tokens: Tokens::default(),
            certificates: Certificates::default(),
            images,
            providers: Providers::new(self.config.credential_providers.clone(), Arc::new(LinuxRunner)),
            handlers: std::sync::Mutex::default(),
            ledger: Ledger::new(resources.cpu_millis, resources.memory, move |uid: &str| {
                room.raise(uid, Signal::Room);
            }),
            devices,
            csi,
            mounts: Arc::new(LinuxMounts),
            cgroups: Some(cgroups),
            cluster: ClusterFacts {
                domain: self.config.cluster_domain.clone(),
                dns_servers: self.config.cluster_dns.iter().map(ToString::to_string).collect(),
                groups: self.groups.clone(),
                seccomp_root: self.config.agent_dir().join("seccomp").to_string_lossy().into_owned(),
                cgroup_v2,
            },
            node: NodeFacts {
                addresses: addresses.iter().map(ToString::to_string).collect(),
                runtime_name,
                unsafe_sysctls: self.config.allowed_unsafe_sysctls.clone(),
                app_armor: host::kernel_features::has_app_armor(),
                selinux: host::kernel_features::has_container_selinux(),
            },
            resources,
            probed: self.probed.clone(),
            pressure,
            ending,
            config: self.config.clone(),
            context,
        })
    }
}
