//! `skiff server`: the control plane in one process, and an agent in another.

pub(crate) mod control_plane_vip;
pub(crate) mod high_availability;
pub(crate) mod kubelet_access;
pub(crate) mod local_storage;
pub(crate) mod migrations;
pub(crate) mod node_releases;
pub(crate) mod node_token;
pub(crate) mod runtime_classes;
pub(crate) mod server_condition;
#[cfg(test)]
mod start_tests;
pub(crate) mod stored_version;
pub(crate) mod taken_host_ports;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::options::{BaseContext, refuse_url_credentials};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::catalog::Catalog;
use apiserver::gate;
use apiserver::types::UserInfo;
use apiserver::{ApiServer, Dependencies};
use backup::RepositorySnapshots;
use cloud::bare_metal::BareMetal;
use cloud::service_lb;
use controllers::certificates::ApiServers;
use data_dir::layout::{ADMIN_KUBECONFIG, CA, SERVICE_ACCOUNT_KEY};
use data_dir::lock::RoleLock;
use datastore::Datastore;
use jiff::SignedDuration;
use join::agent::EgressSelectorMode;
use managed_etcd::HighAvailability;
use pki::Names;
use rotation::ServerCertificates;
use settings::cluster::{BackendSource, ClusterSettings};
use settings::problems::Problems;
use settings::registration::Writer;
use small_code::SpawnBoxedInSet;
use supervisor::Reports;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::kubelet_access::KubeletAccess;
use self::server_condition::ServerCondition;
use crate::agent::node_process::AgentProcess;
use crate::agent::pod_encryption::{self, Choice};
use crate::agent::{load_balancers, node_process};
use crate::flags::ServerFlags;
use crate::process::tasks::{election_identity, run_in_server, supervise};
use crate::tools::notifications::Notifications;
use crate::tools::why::Explainer;

/// Runs until shutdown, or until a control plane component fails.
pub async fn run(mut flags: ServerFlags, shutdown: CancellationToken) -> Result<()> {
    complete_node_flags(&mut flags)?;
    let base = BaseContext::new(&shutdown);
    let ha = HighAvailability::prepare(&flags.ha, &flags.datastore, &flags.node.data_dir, base);
    let Some(mut ha) = ha.await? else { return Ok(()) };
    let (plan, addons, snapshots, volumes) = configure_for_cluster(&mut flags, &mut ha).await?;

    check_machine(&flags).await?;

    // Bound first, so that a port conflict is reported at once.
    let listener = transport::reservation::bind(plan.listen)
        .await
        .with_context(|| format!("cannot listen on {}", plan.listen))?;
    let mut lock = RoleLock::acquire(&plan.data_dir, "server")?;
    let notifications = Notifications::watch_store(plan.notify.clone(), &plan.data_dir);
    let reports = ha.process_reports().clone();
    if !start_etcd(&mut ha, &mut lock, &flags, &shutdown).await? {
        return Ok(());
    }

    let (server, datastore, certificates) =
        ha.withdraw_on_failure(open_checked(&plan, &flags, &mut lock, &ha).await).await?;
    let token = ha.token_acceptor()?;
    token.accept(&certificates.pki)?;
    let tls = certificates.serving.subscribe();
    let loopback = server.client(apiserver::loopback::identity());
    let context = BaseContext::new(&shutdown).context(loopback.clone());

    let mut components: JoinSet<Result<()>> = JoinSet::new();
    let authority = certificates.pki.signing_ca().to_owned();
    components.spawn_boxed(node_token::create(context.clone(), plan.data_dir.clone(), authority).await);
    let tls = move || tls.borrow().clone();
    let serving = apiserver::serve::listen_reloading(server.clone(), listener, tls, shutdown.clone());
    components.spawn_boxed(futures::FutureExt::map(serving, Ok));
    tracing::info!(address = %plan.listen, "the API server is ready");

    plan.start_scheduler_and_controllers(
        &server,
        &certificates,
        datastore.is_shared(),
        &shutdown,
        &mut components,
    )?;
    components.spawn_boxed(ha.run(loopback.clone()));
    components.spawn_boxed(
        plan.shared.clone().publish(context.clone(), &plan.data_dir, plan.backend_source).await?,
    );
    components.spawn_boxed(control_plane_vip::run(plan.vip, plan.listen.port(), context.clone()));

    let connection = certificates.agent_connection();
    let accept: rotation::ReloadHook = Box::new(move |pki| token.accept(pki));
    let renewal = rotation::run(certificates, context.clone(), datastore.store(), server.clone(), accept);
    components.spawn_boxed(renewal);

    components.spawn_boxed(migrations::run(context.clone(), volumes.is_some(), flags.node.clone()));
    start_addons(&server, addons, &plan.data_dir, &context, datastore.is_shared(), &mut components);
    if !flags.packaged.is_disabled(runtime_classes::NAME) {
        components.spawn_boxed(runtime_classes::run(context.clone()));
    }
    notifications.start(context_of(&server, &context, "system:skiff:notifier"), &datastore, &mut components);
    components.spawn_boxed(snapshots.run(&datastore, context.clone()));
    if let Some(mut config) = volumes {
        config.writer = Some(backup::RepositoryWriter::new(datastore.store(), config.server.clone()));
        config.snapshots = RepositorySnapshots::new(flags.own_installation()?, &flags.snapshots, &datastore);
        config.controllers = Some(plan.components.controller_identities(&server));
        start_local_storage(&server, config, &context, datastore.is_shared(), &mut components);
    }

    if !flags.disable_agent {
        start_agent(&flags, connection, context, reports, &mut components).await?;
    } else {
        node_process::disable(&plan.data_dir).await?;
    }

    let outcome = supervise(components, &shutdown).await;
    server.stop().await;
    datastore.close().await?;
    outcome
}

async fn check_machine(flags: &ServerFlags) -> Result<()> {
    preflight::at_start(&flags.setup()?).await?;
    if !flags.disable_agent {
        flags.node.check_registries().await?;
    }
    Ok(())
}

/// Configures a start. It first adds the cluster's settings to the flags, or the pod network of a new cluster.
async fn configure_for_cluster(flags: &mut ServerFlags, ha: &mut HighAvailability) -> Result<Configuration> {
    let backend_source = BackendSource::of(&flags.node);
    pod_encryption::adopt_settings(flags, ha.cluster_settings().clone())?;
    if ha.is_new_member() && !flags.disable_agent {
        pod_encryption::require_wireguard(&flags.node).await?;
    }
    let choice = pod_encryption::choose(flags).await?;

    let join_handler = crate::server::high_availability::configure(ha, flags)?;
    api_client::connect::exempt_from_proxies(cluster_destinations(flags));
    let (mut plan, addons, snapshots, volumes) = configure(flags)?;
    plan.config.join = Some(join_handler);
    plan.backend_source = backend_source;
    plan.chose_encryption = matches!(choice, Choice::WireGuard);

    choice.log(&flags.node);
    Ok((plan, addons, snapshots, volumes))
}

/// The context of a component that acts as an administrator under a name of its own.
fn context_of(server: &ApiServer, context: &Context, user: &str) -> Context {
    Context {
        client: server.client(UserInfo::new(user, &["system:masters", "system:authenticated"])),
        tasks: TaskTracker::new(),
        ..context.clone()
    }
}

/// Every server creates the default StorageClass, and one of them runs the volume controller.
fn start_local_storage(
    server: &ApiServer,
    config: volume_data::controller::Config,
    context: &Context,
    leader_elect: bool,
    components: &mut JoinSet<Result<()>>,
) {
    components.spawn_boxed(local_storage::run(context.client.clone(), context.shutdown.clone()));

    let context = context_of(server, context, "system:skiff:volumes");
    let run = move |context| volume_data::controller::run(context, config.clone());
    components.spawn_boxed(run_in_server(context, volume_data::controller::NAME, leader_elect, run));
}

/// Every server applies its own manifests directory, and one of them runs the Helm and ACME controllers.
fn start_addons(
    server: &Arc<ApiServer>,
    config: addons::Config,
    data_dir: &Path,
    context: &Context,
    leader_elect: bool,
    components: &mut JoinSet<Result<()>>,
) {
    if let Some(acme) = config.acme.clone() {
        let kubeconfig = data_dir.join(ADMIN_KUBECONFIG);
        let run = move |context| addons::acme::run(context, acme.clone(), kubeconfig.clone());
        let context = context_of(server, context, "system:skiff:acme");
        components.spawn_boxed(run_in_server(context, addons::acme::NAME, leader_elect, run));
    }
    if let Some(helm) = config.helm.clone() {
        let run = move |context| addons::helm::run(context, helm.clone());
        components.spawn_boxed(run_in_server(
            context_of(server, context, "system:skiff:helm"),
            addons::helm::NAME,
            leader_elect,
            run,
        ));
    }
    components.spawn_boxed(addons::run(context_of(server, context, "system:skiff:addons"), config));
}

/// Starts this server's etcd member, if it has one, and waits for a quorum. Returns false if shutdown comes first.
async fn start_etcd(
    ha: &mut HighAvailability,
    lock: &mut RoleLock,
    flags: &ServerFlags,
    shutdown: &CancellationToken,
) -> Result<bool> {
    let images = flags.node.registries.image_sources(&flags.node.data_dir)?;
    let reports = ha.process_reports().clone();
    let started = tokio::select! {
        started = ha.start(lock, &images) => started,
        Err(error) = node_process::supervise_during_start(flags, &reports, shutdown) => Err(error),
    };

    if started.is_err() && ha.is_established_member() {
        node_process::start_without_server(flags).await;
    }
    started
}

/// Starts or adopts this server's agent, relays its errors, and keeps its Node's labels, taints and condition current.
async fn start_agent(
    flags: &ServerFlags,
    connection: String,
    context: Context,
    reports: Reports,
    components: &mut JoinSet<Result<()>>,
) -> Result<()> {
    let node = &flags.node;
    // The servers of an external etcd do not join, so this is their first sight of the cluster.
    if flags.datastore.origin != datastore::Origin::Managed && !flags.datastore.datastore_endpoint.is_empty()
    {
        pod_encryption::check_new_node(&context.client, node).await?;
    }
    node_process::stop_if_unregistered(&context.client, &node.name()?, &node.data_dir).await?;

    // The relay begins at the current end of the log, so it is set up before the agent can write.
    components.spawn_boxed(preflight::agent_log::relay(&node.data_dir, context.shutdown.clone()));
    let condition =
        ServerCondition { context: context.clone(), node: node.name()?, data_dir: node.data_dir.clone() };
    components.spawn_boxed(condition.run(reports.subscribe()));
    components
        .spawn_boxed(AgentProcess::new(flags, Some(connection)).supervise(reports, context.shutdown.clone()));
    components.spawn_boxed(node.registration.clone().apply(context, node.name()?, Writer::Server));
    Ok(())
}

/// Opens the store and the API server, and checks the nodes' releases if a failure undoes this start.
async fn open_checked(
    plan: &ServerConfig,
    flags: &ServerFlags,
    lock: &mut RoleLock,
    ha: &HighAvailability,
) -> Result<(Arc<ApiServer>, Datastore, ServerCertificates)> {
    let (server, datastore, certificates) = plan.open(flags, lock).await?;
    if ha.is_joining() || installer::versions::is_on_trial("server") {
        node_releases::check(server.client(apiserver::loopback::identity())).await?;
    }
    Ok((server, datastore, certificates))
}

/// The cluster's own names and addresses, as entries of `NO_PROXY`, which k3s extends likewise. A webhook's URL or an S3 endpoint may
/// lead there, and no proxy could follow.
fn cluster_destinations(flags: &ServerFlags) -> Vec<String> {
    let node = &flags.node;
    let mut entries = vec![".svc".to_owned(), format!(".{}", node.cluster_domain)];
    entries.extend(node.addressing.cluster_cidrs().iter().map(ToString::to_string));
    entries.extend(node.addressing.service_cidrs().iter().map(ToString::to_string));
    entries.extend(node.addressing.node_ips().iter().map(ToString::to_string));
    entries
}

/// The names and addresses for which the server's certificates are valid.
fn certificate_names(flags: &ServerFlags) -> Result<Names> {
    let node = &flags.node;
    let endpoint_host = flags.control_plane_endpoint.iter().map(|endpoint| endpoint.host.clone());
    let configured_names = flags.serving.certificate_names(&node.registration.node_external_ip);
    Ok(Names {
        node_name: node.name()?,
        hostname: host::system::machine().context("cannot read the hostname")?.hostname,
        addresses: node.addressing.known_ips(),
        // The `kubernetes` Service has the first address of the primary Service CIDR.
        service_address: node.addressing.service_cidrs()[0].nth(1),
        cluster_domain: node.cluster_domain.clone(),
        extra: endpoint_host.chain(configured_names).collect(),
    })
}

/// Completes the node's flags with what its data directory remembers.
fn complete_node_flags(flags: &mut ServerFlags) -> Result<()> {
    if let Some(argument) = flags.node.addressing.kept_family(&flags.node.data_dir) {
        flags.node = flags.node.with(vec![argument])?;
    }
    // The agent has a different working directory.
    flags.node.data_dir = std::path::absolute(&flags.node.data_dir).context("--data-dir")?;
    if flags.node.node_name.is_none() {
        crate::flags::node_name::warn_if_not_hostname(&flags.node.data_dir)?;
    }
    Ok(())
}

/// Starts only the API server on its store: no listener, controllers or agent.
pub async fn start_api_server_only(flags: &ServerFlags) -> Result<(Arc<ApiServer>, Datastore)> {
    let flags = &mut flags.clone();
    pod_encryption::adopt_settings(flags, Default::default())?;
    let plan = ServerConfig::from_flags(flags)?;
    flags.datastore.set_prefix(plan.config.etcd_prefix.as_deref())?;
    let (server, datastore, _) = plan.open(flags, &mut RoleLock::acquire(&plan.data_dir, "server")?).await?;
    Ok((server, datastore))
}

/// Validates the flags as a start does.
pub fn validate(flags: &ServerFlags) -> Result<()> {
    let mut problems = Problems::default();
    problems.check(flags.ha.check());
    let flags = &mut flags.clone();
    problems.check(pod_encryption::adopt_settings(flags, Default::default()));
    problems.check(configure(flags));
    problems.into_result()
}

/// The configuration of each part of a server.
type Configuration =
    (ServerConfig, addons::Config, backup::Scheduler, Option<volume_data::controller::Config>);

/// The error has the problems of all parts.
fn configure(flags: &mut ServerFlags) -> Result<Configuration> {
    let mut problems = Problems::default();
    let plan = problems.check(ServerConfig::from_flags(flags));
    // Snapshots need the prefix.
    if let Some(plan) = &plan {
        problems.check(flags.datastore.set_prefix(plan.config.etcd_prefix.as_deref()));
    }
    let addons = problems.check(addons_config(flags));
    let snapshots = problems.check(backup::Scheduler::new(flags.own_installation()?, &flags.snapshots));
    let volumes = problems.check(crate::tools::volumes::controller_config(flags));

    match (plan, addons, snapshots, volumes) {
        (Some(plan), Some(addons), Some(snapshots), Some(mut volumes)) => {
            if let Some(config) = &mut volumes {
                config.profiles = plan.components.scheduler.0.profiles.clone();
            }
            problems.into_result().map(|()| (plan, addons, snapshots, volumes))
        }
        _ => Err(problems.into_error()),
    }
}

fn addons_config(flags: &ServerFlags) -> Result<addons::Config> {
    let node = &flags.node;
    let disabled = &flags.packaged.disable;
    let components = [&settings::packaged::COMPONENTS[..], &[runtime_classes::NAME]].concat();
    flags.addons.config(&node.data_dir, &node.name()?, disabled, &components)
}

/// Validates the settings that the server shares with its agents.
fn shared_settings(flags: &ServerFlags) -> Result<ClusterSettings> {
    let node = &flags.node;
    node.addressing.check()?;
    node.pod_network()?;

    let settings = ClusterSettings::of(node, &node.addressing).with_vip(flags.serving.vip_endpoint());
    settings.check_restart(&node.data_dir)?;
    Ok(settings)
}

/// The validated flags of a server.
struct ServerConfig {
    data_dir: PathBuf,
    /// The URL of `--control-plane-endpoint`.
    endpoint: Option<String>,
    vip: Option<kube_proxy::announcer::vip::Config>,
    /// The settings that it publishes for its agents.
    shared: ClusterSettings,
    backend_source: BackendSource,
    /// Whether it creates a cluster, and has chosen WireGuard for that.
    chose_encryption: bool,
    listen: SocketAddr,
    names: Names,
    config: apiserver::Config,
    components: crate::flags::component_args::ComponentSettings,
    /// Assigns the addresses of LoadBalancer Services.
    address_pool: Option<Arc<BareMetal>>,
    service_lb: service_lb::Settings,
    notify: notify::Config,
    /// Whether the local-path provisioner is enabled.
    local_storage: bool,
    /// The lifetime of certificates issued for CSRs.
    signing_duration: SignedDuration,
    clock: Clock,
    entropy: Entropy,
}

impl ServerConfig {
    fn from_flags(flags: &ServerFlags) -> Result<ServerConfig> {
        let mut problems = Problems::default();
        let shared = problems.check(shared_settings(flags));
        let advertise_address = flags.serving.advertise_address(flags.node.addressing.api_server_ip());
        problems.check(flags.node.addressing.check_advertised(advertise_address));
        let endpoints = flags.control_plane_endpoint.iter().map(|endpoint| &endpoint.url);
        problems.check(refuse_url_credentials(endpoints).context("--control-plane-endpoint"));

        if !flags.disable_agent {
            problems.check(crate::agent::check_component_args(&flags.node));
        } else if !flags.node.kubelet.kubelet_arg.is_empty()
            || !flags.node.kube_proxy.kube_proxy_arg.is_empty()
        {
            tracing::warn!("--kube-proxy-arg or --kubelet-arg has no effect with --disable-agent");
        }
        if flags.serving.is_local_only() && !flags.disable_agent {
            tracing::warn!("--bind-address: pods and other nodes cannot reach a loopback address");
        }

        let address = flags.node.address();
        let mut config = api_server_config(flags, advertise_address);
        let cluster_cidrs = flags.node.addressing.cluster_cidrs();
        let components = problems.check(flags.components.parse(
            &mut config,
            &cluster_cidrs,
            !flags.load_balancer_pool.is_empty(),
        ));
        let vip = problems.check(control_plane_vip::config(flags).context("--control-plane-vip"));
        let address_pool = problems.check(load_balancers::provider(flags, address));
        let notify = problems.check(flags.notify.config(&flags.node.name()?));

        let (Some(shared), Some(components), Some(vip), Some(address_pool), Some(notify)) =
            (shared, components, vip, address_pool, notify)
        else {
            return Err(problems.into_error());
        };
        problems.into_result()?;

        let names = certificate_names(flags)?;
        Ok(ServerConfig {
            data_dir: flags.node.data_dir.clone(),
            endpoint: flags.control_plane_endpoint.as_ref().map(|endpoint| endpoint.url.clone()),
            vip,
            shared,
            backend_source: BackendSource::Flag,
            chose_encryption: false,
            listen: flags.serving.listen(&flags.node.addressing.node_ips()),
            names,
            components,
            config,
            address_pool,
            service_lb: load_balancers::service_lb(flags),
            notify,
            local_storage: !flags.packaged.is_disabled("local-storage"),
            signing_duration: flags
                .cluster_signing_duration
                .try_into()
                .context("--cluster-signing-duration")?,
            clock: Clock::system(),
            entropy: Entropy::from_os(),
        })
    }

    /// Starts the API server on its store. Existing files change only after everything that can refuse the start has passed.
    async fn open(
        &self,
        flags: &ServerFlags,
        lock: &mut RoleLock,
    ) -> Result<(Arc<ApiServer>, Datastore, ServerCertificates)> {
        let store = flags.datastore.check(Some(&self.data_dir), &[CA, SERVICE_ACCOUNT_KEY]).await?;
        let url = flags.serving.local_url();
        let mut certificates = ServerCertificates::load(rotation::Settings {
            data_dir: self.data_dir.clone(),
            names: self.names.clone(),
            lifetime: flags.certificate_lifetime,
            signing_duration: self.signing_duration,
            // Through the control plane endpoint, the agent survives the loss of this server.
            agent_url: if flags.disable_agent {
                None
            } else {
                Some(self.endpoint.as_ref().unwrap_or(&url).clone())
            },
            url,
            user_kubeconfig: flags
                .write_kubeconfig
                .clone()
                .or_else(|| flags.serving.default_kubeconfig(&self.data_dir)),
            kubeconfig_mode: flags.serving.write_kubeconfig_mode,
            kubeconfig_group: flags.serving.write_kubeconfig_group,
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
        })?;

        lock.create()?;
        // With keys or a store, the next start no longer chooses.
        if self.chose_encryption {
            ClusterSettings::record_encryption(&self.data_dir)?;
        }
        certificates.pki.save_cluster_keys()?;
        let datastore = store.open(&certificates.pki.ca_lineage()).await?;
        stored_version::check(&*datastore.store()).await?;
        flags.installation()?.check_new_server(&datastore).await?;
        let server = self.start_api_server(flags, &certificates, &datastore).await?;
        stored_version::record(&*datastore.store()).await;

        // Before the kubeconfig, which without this record shows that an earlier release has run here.
        flags.own_installation()?.record_start(&datastore).await?;
        certificates.write_files()?;
        crate::agent::host_changes::prepare_next_start(&flags.node, "server");
        Ok((server, datastore, certificates))
    }

    async fn start_api_server(
        &self,
        flags: &ServerFlags,
        certificates: &ServerCertificates,
        datastore: &Datastore,
    ) -> Result<Arc<ApiServer>> {
        let store = backup::quota::LimitedStore::new(
            datastore,
            datastore.api_store(&flags.datastore, &self.config, true).await?,
        );
        let dependencies = Dependencies {
            store: store.store(),
            catalog: Catalog::built_in(),
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            kubelets: certificates.kubelets.clone(),
        };

        let mut config = self.config.clone();
        config.dump = Some(Arc::new(backup::StoreDump::new(datastore)));
        config.cluster_upgrade = Some(crate::tools::upgrade::handler(flags, &config, datastore)?);
        config.access = Some(crate::tools::users::access_config(flags, &certificates.pki)?);
        config.explain = Some(Arc::new(Explainer));
        if datastore.is_shared() {
            let own = history::OwnServer {
                name: self.names.node_name.clone(),
                address: (config.advertise_address, config.port).into(),
                kubeconfig: self.data_dir.join(ADMIN_KUBECONFIG),
            };
            config.history_peers = flags.history.peers(own, datastore.store());
        }
        let mut memory = host::memory::limit();
        if flags.datastore.origin == datastore::Origin::Managed {
            memory -= managed_etcd::memory::etcd_share(memory);
        }
        config.memory_limit = memory;
        certificates.configure(&mut config);

        let gate = self.components.gate.build(
            certificates.token_keys.clone(),
            self.clock.clone(),
            self.entropy.clone(),
        )?;
        let server = ApiServer::start(config, dependencies, gate).await?;
        store.enforce(flags.store_quota, memory, Some(&self.data_dir)).await?;
        Ok(server)
    }

    /// Starts the scheduler and the controllers. Only servers that share an etcd need leader election.
    fn start_scheduler_and_controllers(
        &self,
        server: &Arc<ApiServer>,
        certificates: &ServerCertificates,
        leader_elect: bool,
        shutdown: &CancellationToken,
        components: &mut JoinSet<Result<()>>,
    ) -> Result<()> {
        let context = |user: UserInfo| Context {
            client: server.client(user),
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            tasks: TaskTracker::new(),
            shutdown: shutdown.clone(),
        };

        let (settings, embedded) = self.components.scheduler.clone();
        let scheduler = context(gate::scheduler());
        let id = election_identity(&scheduler, leader_elect)?;
        let run = move |context| scheduler::run(context, settings.clone());
        let embedded = embedded.with_default_listener(scheduler::options::PORT, self.data_dir.join(CA));
        components.spawn_boxed(embedded.run(scheduler, scheduler::options::NAME, id, run));

        let access = KubeletAccess {
            context: context(apiserver::loopback::identity()),
            server: self.names.node_name.clone(),
            has_peers: leader_elect,
        };
        components.spawn_boxed(access.run());

        let settings = self.service_lb.clone();
        let run = move |context| service_lb::run(context, settings.clone());
        components.spawn_boxed(run_in_server(
            context(gate::service_lb()),
            service_lb::NAME,
            leader_elect,
            run,
        ));

        if let Some(address_pool) = self.address_pool.clone() {
            let (controllers, embedded) = self.components.cloud.clone();
            let context = context(gate::cloud_controller_manager());
            // A new leader reads the assigned addresses from the Services.
            let config = cloud::Config { controllers, ..cloud::Config::new(address_pool) };
            let id = election_identity(&context, leader_elect)?;
            let run = move |context| cloud::run(context, config.clone());
            let embedded = embedded.with_default_listener(cloud::options::PORT, self.data_dir.join(CA));
            components.spawn_boxed(embedded.run(context, cloud::options::NAME, id, run));
        }

        let controllers = context(gate::controller_manager());
        let authority = certificates.controller_authority();
        let advertised =
            self.shared.vip().unwrap_or(SocketAddr::new(self.config.advertise_address, self.config.port));
        let (config, embedded) = self.components.controllers(server);
        let config = controllers::Config {
            api_servers: ApiServers {
                names: self.names.of_server(),
                node_name: Some(self.names.node_name.clone()),
                url: None,
                ca: None,
            },
            server: Some(self.endpoint.clone().unwrap_or_else(|| format!("https://{advertised}"))),
            local_path: self.local_storage,
            ..config
        };
        let id = election_identity(&controllers, leader_elect)?;
        let run = move |context| authority.clone().run_controllers(context, config.clone(), leader_elect);
        let embedded = embedded.with_default_listener(controllers::options::PORT, self.data_dir.join(CA));
        components.spawn_boxed(embedded.run(controllers, controllers::options::NAME, id, run));
        Ok(())
    }
}

/// What the server's own flags set. `--kube-apiserver-arg` is applied afterwards.
fn api_server_config(flags: &ServerFlags, advertise_address: IpAddr) -> apiserver::Config {
    let node = &flags.node;
    let service_cidrs = node.addressing.service_cidrs();
    let is_store_shared = !flags.datastore.datastore_endpoint.is_empty();
    let annotations = [service_lb::ENABLED_ANNOTATION, pod_rules::host_ports::PROTECTED];
    if let Some(reported) = &flags.reported_version {
        tracing::warn!(
            "--reported-version: /version says {reported}, but the APIs and their behaviour are those of {}",
            api_machinery::VERSION
        );
    }

    apiserver::Config {
        service_cidr: service_cidrs[0],
        secondary_service_cidr: service_cidrs.get(1).copied(),
        advertise_address,
        node_ports: flags.serving.service_node_port_range.clone(),
        port: flags.serving.https_listen_port,
        dns_addresses: node.addressing.cluster_dns(),
        dns_service: !flags.packaged.is_disabled("coredns"),
        external_network_policy: node.network_policy.disable_network_policy || node.backend.mode().is_none(),
        external_service_proxy: node.disable_kube_proxy || node.backend.mode().is_none(),
        new_cluster_annotations: annotations.map(|(key, value)| (key.into(), value.into())).into(),
        shared_store: is_store_shared,
        history: flags.history.recorder(&node.data_dir, is_store_shared),
        runs_components: !is_store_shared,
        stale_reads_without_quorum: flags.datastore.stale_reads_without_quorum,
        reported_version: flags.reported_version.clone(),
        egress: egress_mode(flags.egress_selector_mode),
        ..apiserver::Config::default()
    }
}

fn egress_mode(mode: EgressSelectorMode) -> apiserver::egress::Mode {
    use apiserver::egress::Mode;
    match mode {
        EgressSelectorMode::Disabled => Mode::Disabled,
        EgressSelectorMode::Agent => Mode::Agent,
        EgressSelectorMode::Pod => Mode::Pod,
        EgressSelectorMode::Cluster => Mode::Cluster,
    }
}
