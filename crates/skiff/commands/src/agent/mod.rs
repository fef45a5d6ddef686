//! `skiff agent`: the kubelet, kube-proxy and the control of DNS in one process. Each has its own client and its own permissions.
//!
//! This part also has what a server shares with its agent. It knows no control plane.

pub(crate) mod deleted_node;
pub(crate) mod host_changes;
pub(crate) mod k3s_volumes;
pub(crate) mod load_balancers;
pub(crate) mod node_process;
pub(crate) mod pod_encryption;
pub(crate) mod saved_pods;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api_client::identity::Identity;
use api_client::options::BaseContext;
use data_dir::layout::AgentFiles;
use data_dir::lock::RoleLock;
use futures::TryFutureExt as _;
use host::network::nft::NftProgram;
use installer::cluster_upgrade::machine::LocalMachine;
use installer::trial::Standing;
use join::agent::LocalNode;
use join::failover::LocalClients;
use join::revocation::NodeDeleted;
use kube_proxy::options::ProxySettings;
use kube_proxy::plan::Ranges;
use kube_proxy::status::ProxyHealth;
use kube_proxy::test_service::TestService;
use kubelet::config::ServerTls;
use node_files::paths::POD_LOGS;
use pod_network::access::UpgradeTrial;
use pod_network::node::NodeNetwork;
use self_test::TestedNode;
use settings::cluster::{Adoption, ClusterSettings};
use settings::problems::Problems;
use settings::recorded::Recorded;
use settings::registration::Writer;
use small_code::{SpawnBoxed, SpawnBoxedInSet};
use supervisor::Reports;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::load_balancers::announce;
use crate::flags::{AgentFlags, NodeFlags};
use crate::process::tasks::supervise;

const KUBELET_PORT: u16 = 10250;

/// Runs until shutdown. If the kubelet fails, the whole process exits, to be restarted.
pub async fn run(mut flags: AgentFlags, shutdown: CancellationToken) -> Result<()> {
    let mut adoption = preflight_settings(&mut flags)?;
    preflight::at_start(&flags.setup(adoption.knows_cidrs())?).await?;
    check_kubelet_port(&flags.node)?;
    let mut lock = RoleLock::acquire(&flags.node.data_dir, "agent")?;
    // The kubelet does so too, but it may have to wait for a server first.
    kubelet::thaw_paused_pods(&flags.node.data_dir);
    if !flags.node.offline_pods {
        saved_pods::erase(&flags.node.data_dir);
    }
    check_component_args(&flags.node)?;
    flags.node.check_registries().await?;

    let running = shutdown.child_token();
    let base = BaseContext::new(&running);
    let tasks = &base.tasks;
    let credentials = obtain_credentials(&mut flags, &mut adoption, &base).await;
    if credentials.as_ref().is_err_and(anyhow::Error::is::<NodeDeleted>) {
        deleted_node::stop_pods(&flags.node.data_dir).await;
    }
    let Some(credentials) = credentials? else { return Ok(()) };
    lock.create()?;
    crate::agent::host_changes::prepare_next_start(&flags.node, "agent");

    let components = start_components(&flags, adoption, credentials, &base).await?;
    let outcome = supervise(components, &running).await;
    tasks.close();
    tasks.wait().await;
    if !outcome.as_ref().is_err_and(anyhow::Error::is::<NodeDeleted>) {
        return outcome;
    }

    // The process stays: after an exit its service would start it again, and a stored token would undo the deletion.
    deleted_node::stop_pods(&flags.node.data_dir).await;
    tracing::error!("{NodeDeleted}");
    shutdown.cancelled().await;
    Ok(())
}

async fn start_components(
    flags: &AgentFlags,
    adoption: Adoption<NodeFlags>,
    credentials: Credentials,
    base: &BaseContext,
) -> Result<JoinSet<Result<()>>> {
    let node = &flags.node;
    let (port, shutdown) = (node.lb_server_port, base.shutdown.clone());
    base.tasks.spawn_boxed(join::local_address::serve(port, node.address(), credentials.servers, shutdown));

    let node_ranges = flags.node.addressing.node_ranges();
    let ranges = Ranges {
        unmasqueraded: node.backend.unmasqueraded(),
        ..Ranges::new(&node_ranges.pods, &node_ranges.services)
    };
    let network = prepare_network(node, base).await?;

    let mut components: JoinSet<Result<()>> = JoinSet::new();
    let mut kubelet = kubelet_config(node, credentials.tls, network.pod_mtu())?;
    kubelet.network_problem = network.problem();
    kubelet.add_on_directories = data_dir::ownership::add_on_directories(&node.data_dir)?;

    let reports = kubelet.process_reports.clone();
    let dns = dns_config(node, &kubelet);
    let (kubelet_context, proxy_context) =
        saved_pods::contexts(node, base, credentials.kubelet, credentials.proxy)?;
    components.spawn_boxed(deleted_node::watch(kubelet_context.clone(), flags.join.server.is_some()));
    if flags.join.server.is_some() {
        components.spawn_boxed(adoption.follow(kubelet_context.clone()));
        let registration = node.registration.clone();
        components.spawn_boxed(registration.apply(kubelet_context.clone(), node.name()?, Writer::Agent));
    }

    base.tasks.spawn_boxed(crate::agent::k3s_volumes::protect(kubelet_context.clone(), node.name()?));

    let marker = Some(node.data_dir.join("agent/network-policy-active"));
    let (context, bridges) = (proxy_context.clone(), network.filtered_bridges);
    let enforcement = node.network_policy.start(&mut components, context, node.name()?, marker, bridges);
    let (gate, policy) = enforcement.await?.unzip();
    kubelet.network_gate = gate;

    let setup = flags.setup(true)?;
    let proxy_links = ProxyLinks::new(kubelet_context.client.clone());
    let tested = TestedNode {
        context: proxy_context.clone(),
        kubelet_client: kubelet_context.client.clone(),
        settings: setup.node.clone().unwrap_or_default(),
        setup,
        pod_mtu: kubelet.pod_mtu,
        is_enabled: !node.disable_self_test,
        runtime: cri::Client::new(&kubelet.runtime_socket()),
        kubelet: kubelet.self_test.insert(Default::default()).clone(),
        proxy: proxy_links.health.clone(),
        service: proxy_links.test_service.clone(),
        policy,
        dns_addresses: dns.served_addresses.subscribe(),
        failing_processes: reports.subscribe(),
    };
    base.tasks.spawn_boxed(self_test::run(tested));

    if !flags.node.disable_announcer {
        components.spawn_boxed(announce(proxy_context.clone(), flags.node.name()?, network.link.clone()));
    }
    // kube-proxy's user reads all Nodes; the kubelet's annotates this one.
    let kubelet_client = kubelet_context.client.clone();
    components.spawn_boxed(keep_running(
        "the pod network",
        reports.clone(),
        proxy_context.clone(),
        move |context| network.clone().run(context, kubelet_client.clone()).err_into(),
    ));

    let sessions = Arc::new(volume_data::node::Sessions::new(crate::tools::volumes::restic_sources(node)?));
    components.spawn_boxed(async move {
        kubelet::run_with_volume_sessions(kubelet_context, kubelet, Some(sessions)).await.context("kubelet")
    });
    let dns_context = proxy_context.clone();
    components.spawn_boxed(async move { dns::run(dns_context, dns).await.context("DNS") });

    let node = node.clone();
    components.spawn_boxed(keep_running("kube-proxy", reports, proxy_context, move |context| {
        run_proxy(node.clone(), ranges.clone(), proxy_links.clone(), context)
    }));
    Ok(components)
}

/// Restarts a component without which the kubelet still looks after its pods.
async fn keep_running<F: Future<Output = Result<()>>>(
    name: &'static str,
    reports: Reports,
    context: api_client::Context,
    run: impl Fn(api_client::Context) -> F,
) -> Result<()> {
    let run = |shutdown| run(api_client::Context { shutdown, ..context.clone() });
    supervisor::keep_component_running(name, &reports, &context.shutdown, run).await
}

fn dns_config(node: &NodeFlags, kubelet: &kubelet::Config) -> dns::NodeConfig {
    dns::NodeConfig {
        responder: dns::ResponderConfig {
            addresses: node.addressing.cluster_dns(),
            domain: node.cluster_domain.clone(),
            resolv_conf: kubelet.resolv_conf.clone(),
        },
        requires_service: true,
        served_addresses: Default::default(),
        daemon: Some(dns::DaemonConfig {
            program: kubelet.builtin.program.clone(),
            data_dir: node.data_dir.clone(),
            reports: kubelet.process_reports.clone(),
        }),
    }
}

async fn prepare_network(node: &NodeFlags, base: &BaseContext) -> Result<NodeNetwork> {
    let addresses = node.addressing.node_ips();
    let ranges = node.addressing.node_ranges();
    let (backend, bridge) = (node.pod_network()?, host_setup::cni_config::BRIDGE);
    let clients = node.routing.clients(&node.backend, node.cloud.cloud_provider.is_some());
    let trial = follow_upgrade_trial(base);
    Ok(NodeNetwork::prepare(node.name()?, backend, &addresses, ranges, bridge, clients, trial).await?)
}

/// `None` unless an upgrade may still replace this binary with the previous one.
fn follow_upgrade_trial(base: &BaseContext) -> Option<UpgradeTrial> {
    if Standing::of_this_process() != Standing::OnTrial {
        return None;
    }

    let trial = UpgradeTrial::default();
    let (passed, shutdown) = (trial.clone(), base.shutdown.clone());
    base.tasks.spawn_boxed(async move {
        if shutdown.run_until_cancelled(Standing::after_trial()).await == Some(Standing::Kept) {
            passed.notify_one();
        }
    });
    Some(trial)
}

/// The kubelet listens only after the join. This reports a port conflict before any CSR is created.
fn check_kubelet_port(node: &NodeFlags) -> Result<()> {
    let address = SocketAddr::new(node.address(), KUBELET_PORT);
    transport::reservation::check_free(address)
        .with_context(|| format!("the kubelet cannot listen on {address}"))
}

/// What kube-proxy shares with the agent's other components.
#[derive(Clone)]
struct ProxyLinks {
    health: ProxyHealth,
    test_service: TestService,
    /// The kubelet's, since kube-proxy's user may not annotate the Node.
    node_client: kube::Client,
}

impl ProxyLinks {
    fn new(node_client: kube::Client) -> Self {
        Self { health: ProxyHealth::default(), test_service: TestService::default(), node_client }
    }
}

async fn run_proxy(
    node: Recorded<NodeFlags>,
    ranges: Ranges,
    links: ProxyLinks,
    context: api_client::Context,
) -> Result<()> {
    let nft = Arc::new(NftProgram::new(context.tasks.clone()));
    if node.disable_kube_proxy {
        return kube_proxy::run_without_services(context, ranges, nft).await.context("pod masquerading");
    }

    let mut proxy = kube_proxy::Config::new(node.name()?, ranges, node.addressing.cluster_dns());
    proxy.health = links.health;
    proxy.test_service = links.test_service;
    proxy.host_programs = Some(kube_proxy::HostProgramSettings {
        record: node.data_dir.join("agent/host-ports.json"),
        node_client: links.node_client,
    });
    proxy.optional_ports = kube_proxy::OptionalPorts {
        wireguard: node.backend.wireguard_port(),
        control_plane_vip: ClusterSettings::stored(&node.data_dir).vip(),
    };

    let settings = proxy_settings(&node)?;
    settings.start(&mut proxy, &node.addressing.node_ips(), &context).await?;
    Ok(kube_proxy::run(context, proxy, nft).await?)
}

fn proxy_settings(node: &NodeFlags) -> Result<ProxySettings> {
    let mut settings = node.kube_proxy.settings()?;
    if node.cloud.cloud_provider.as_deref() == Some("external") {
        settings.expose_health_check();
    }
    Ok(settings)
}

/// Applies the cached cluster settings before contacting the server, and validates the result.
fn preflight_settings(flags: &mut AgentFlags) -> Result<Adoption<NodeFlags>> {
    if settings::supervised::is_supervised() {
        // SKIFF_URL was meant for the server.
        flags.join = Default::default();
    }

    let adoption = Adoption::resume(flags.node.clone(), &flags.node.data_dir);
    if flags.join.server.is_none() || adoption.knows_cidrs() {
        if flags.join.server.is_some() {
            flags.node = adoption.flags()?;
        }
        flags.node.addressing.check()?;
    }
    Ok(adoption)
}

/// Validates the flags as a start does, and completes them. Returns whether the cluster's CIDRs are known.
pub fn validate(flags: &mut AgentFlags) -> Result<bool> {
    let adoption = preflight_settings(flags)?;
    check_component_args(&flags.node)?;
    Ok(adoption.knows_cidrs())
}

/// The clients and the serving certificate of the agent's components.
struct Credentials {
    kubelet: kube::Client,
    proxy: kube::Client,
    tls: ServerTls,
    servers: join::local_address::Servers,
}

/// Joins `--server`, or reads the files that a local server wrote. `None` if shutdown comes first.
async fn obtain_credentials(
    flags: &mut AgentFlags,
    adoption: &mut Adoption<NodeFlags>,
    base: &BaseContext,
) -> Result<Option<Credentials>> {
    match flags.join.server.clone() {
        Some(server) => join_server(&server, flags, adoption, base).await,
        None => read_local_credentials(&flags.node.data_dir, base).map(Some),
    }
}

async fn join_server(
    server: &str,
    flags: &mut AgentFlags,
    adoption: &mut Adoption<NodeFlags>,
    base: &BaseContext,
) -> Result<Option<Credentials>> {
    let node = LocalNode {
        name: flags.node.name()?,
        address: flags.node.address(),
        data_dir: flags.node.data_dir.clone(),
        has_offline_pods: flags.node.offline_pods,
    };
    let Some(joined) = join::agent::join(server, &flags.join, &node, base).await? else {
        return Ok(None);
    };

    adoption.refresh(&joined.client).await?;
    flags.node = adoption.flags()?;
    flags.node.addressing.check()?;
    if flags.node.address() != node.address {
        // The cluster's primary IP family has just been learned, and the certificates name the other address.
        return Err(settings::cluster::restart_process());
    }
    crate::agent::pod_encryption::check_new_node(&joined.client, &flags.node).await?;

    let kubelet = SocketAddr::new(node.address, KUBELET_PORT);
    let mode = flags.join.egress_selector_mode;
    let context = base.context(joined.client.clone());
    let services = flags.node.addressing.service_cidrs()[0].to_string();
    let upgrades =
        LocalMachine::new("agent", flags.node.allow_cluster_upgrade, &node.data_dir).into_tunnel_handler();
    join::tunnel::start(&context, &joined, mode, &node.name, kubelet, &services, Some(upgrades))?;

    let tls = ServerTls {
        identity: joined.serving,
        client_ca: joined.authority.into_bytes(),
        client_ca_file: Some(joined.authority_path),
        clients: vec![pki::KUBELET_CLIENT.to_owned()],
    };
    Ok(Some(Credentials { kubelet: joined.client, proxy: joined.network, tls, servers: joined.used_servers }))
}

fn read_local_credentials(data_dir: &Path, base: &BaseContext) -> Result<Credentials> {
    let files = AgentFiles::below(data_dir);
    let client_ca = offload::fs::read(&files.client_ca).with_context(|| {
        format!("cannot read {}; to join a cluster, pass --server and --token", files.client_ca.display())
    })?;
    let identity = Identity::from_files(&files.serving_certificate, &files.serving_key)
        .context("cannot load the kubelet's serving certificate")?;

    let LocalClients { kubelet, proxy, servers } = join::failover::local_clients(data_dir, base)?;
    let clients = vec![pki::KUBELET_CLIENT.to_owned()];
    let tls = ServerTls { identity, client_ca, client_ca_file: Some(files.client_ca), clients };
    Ok(Credentials { kubelet, proxy, tls, servers })
}

/// Refuses an invalid configuration of the kubelet or kube-proxy before the node joins and writes its certificates.
pub fn check_component_args(node: &NodeFlags) -> Result<()> {
    let mut problems = Problems::default();
    if let Some(proxy) = problems.check(node.kube_proxy.settings()) {
        let node_ranges = node.addressing.node_ranges();
        let served =
            kube_proxy::served_ranges(&Ranges::new(node_ranges.pods, node_ranges.services), proxy.mode);
        problems.check(served.map_err(anyhow::Error::from));
    }
    if node.disable_kube_proxy && !node.kube_proxy.kube_proxy_arg.is_empty() {
        tracing::warn!("--kube-proxy-arg has no effect with --disable-kube-proxy");
    }

    if let Some(kubelet) = problems.check(kubelet_settings(node)) {
        problems.check(kubelet::check_host(&kubelet).map_err(anyhow::Error::msg));
    }
    problems.into_result()
}

/// The kubelet's configuration, without the certificates that it gets by joining.
pub fn kubelet_settings(node: &NodeFlags) -> Result<kubelet::config::Config> {
    let tls = ServerTls {
        identity: Arc::default(),
        client_ca: Vec::new(),
        client_ca_file: None,
        clients: Vec::new(),
    };
    kubelet_config(node, tls, None)
}

fn kubelet_config(node: &NodeFlags, tls: ServerTls, pod_mtu: Option<u32>) -> Result<kubelet::config::Config> {
    let address = node.address();
    let mut config = node.base_kubelet_config()?;
    config.node_ips = node.addressing.node_ips();
    if !node.disable_kube_proxy || node.backend.mode().is_some() {
        config.required_programs.push("nft".into());
    }

    config.normalize_pod = apiserver::normalize_pod;
    config.default_pod = apiserver::default_pod;
    config.validate_pod = apiserver::validate_pod;
    config.builtin.program = crate::agent::node_process::program_file()?;

    config.cluster_domain = node.cluster_domain.clone();
    config.cluster_dns = node.addressing.cluster_dns();
    config.cgroup_root = node.cgroup_root.clone();
    config.pod_mtu = pod_mtu;
    config.standard_paths = true;
    config.install_cni_config = !config.external_cni;
    config.pod_logs_dir = Some(POD_LOGS.into());

    // `--kubelet-arg` overrides what is set above, and the node's own flags below override it.
    let mut problems = Problems::default();
    problems.check(node.kubelet.apply(&mut config));
    config.static_pod_path.get_or_insert_with(|| node.data_dir.join("agent/pod-manifests"));
    config.resolv_conf = node.resolver.resolv_conf.clone().unwrap_or(config.resolv_conf);
    node.cloud.apply(&mut config);

    node.registration.add_to(&mut config.labels, &mut config.taints);
    config.external_ips = node.registration.node_external_ip.clone();
    config.storage_dir = node.default_local_storage_path.clone();
    config.credential_providers = problems.check(node.credentials.providers()).unwrap_or_default();
    problems.check(node.registries.apply(&mut config));
    problems.check(node.runtime.apply(&mut config));
    problems.into_result()?;

    config.server = Some((SocketAddr::new(address, KUBELET_PORT), tls));
    Ok(config)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::proxy_settings;
    use crate::cli::{Command, Flags};

    #[test]
    fn only_cloud_nodes_expose_the_health_port_and_an_explicit_address_wins() {
        for (flags, expected) in [
            ("", "Loopback"),
            ("--cloud-provider external", "On(0.0.0.0:10256)"),
            (
                "--cloud-provider external --kube-proxy-arg healthz-bind-address=127.0.0.1:9",
                "On(127.0.0.1:9)",
            ),
            ("--cloud-provider external --kube-proxy-arg healthz-bind-address=", "Disabled"),
        ] {
            let arguments = ["skiff", "agent"].into_iter().chain(flags.split_whitespace());
            let Command::Agent(agent) = Flags::parse_from(arguments).command else { panic!("not an agent") };
            let settings = format!("{:?}", proxy_settings(&agent.node).expect("valid flags"));
            assert!(
                settings.contains(&format!("healthz: {expected}, metrics: Loopback")),
                "{flags}: {settings}"
            );
        }
    }
}
