//! kube-proxy. Services and EndpointSlices become a plan (pure), the plan becomes packet rules (pure), and only the
//! difference to the kernel's state is applied. Rules that others delete are restored.
//!
//! Deliberately absent: pods (EndpointSlices have all that matters) and routing to pods (the pod network's job).

pub mod announcer;
pub mod change_tracker;
pub mod cleanup;
pub mod conntrack;
mod egress_only;
pub mod health;
mod host_programs;
mod http;
pub mod iptables;
pub mod ipvs;
mod listener_guard;
pub mod localhost;
mod metrics;
pub mod nftables;
pub mod node_services;
pub mod options;
pub mod plan;
mod port_conflicts;
mod protected_ports;
pub mod proxier;
pub mod rules;
pub mod status;
pub mod test_service;
pub mod tuning;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::Context;
use api_client::informer::{Informer, Selection};
use api_client::selector;
use host::network::ip_family::IpFamily;
use host::network::ipvs::{Ipvs as _, IpvsError, Kernel};
use host::network::nft::NftProgram;
use host::system::tunables::keep_sysctls;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{self as core, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::Instant;
use transport::retry::Backoff;

use change_tracker::{ChangeTracker, ChangedService, MAX_TRIGGERS};
use conntrack::StaleFlow;
pub use egress_only::run_without_services;
pub use host_programs::HostProgramSettings;
use host_programs::HostPrograms;
use listener_guard::ListenerGuard;
use plan::{Changes, Node, Plan, Ranges, RangesError, ServicePlan};
use port_conflicts::ConflictReporter;
pub use protected_ports::OptionalPorts;
use protected_ports::PortFilter;
pub use proxier::ProxyMode;
use proxier::{ApplyError, Proxier};

/// kube-proxy's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, which determines the local endpoints.
    pub node_name: String,
    /// Pod and service ranges.
    pub ranges: Ranges,
    /// ClusterIPs that a process on this node serves (the cluster DNS).
    pub local_addresses: Vec<IpAddr>,
    /// The proxy mode.
    pub mode: ProxyMode,
    /// Settings for IPVS mode.
    pub ipvs: ipvs::Settings,
    /// Receives the outcome of each sync, for the health server.
    pub health: status::ProxyHealth,
    /// Connection tracking parameters.
    pub conntrack: tuning::ConntrackSettings,
    /// Further ports that no Service gets.
    pub optional_ports: OptionalPorts,
    /// Without it, Services take their ports from the host's programs, as upstream.
    pub host_programs: Option<HostProgramSettings>,
    /// Lets the node's self-test add a Service.
    pub test_service: test_service::TestService,
}

impl Config {
    /// The default configuration.
    pub fn new(node_name: String, ranges: Ranges, local_addresses: Vec<IpAddr>) -> Self {
        Self {
            node_name,
            ranges,
            local_addresses,
            mode: ProxyMode::default(),
            ipvs: ipvs::Settings::default(),
            health: status::ProxyHealth::default(),
            conntrack: tuning::ConntrackSettings::default(),
            optional_ports: OptionalPorts::default(),
            host_programs: None,
            test_service: test_service::TestService::default(),
        }
    }
}

/// A fatal error. A failed sync is retried instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The rules cannot be monitored.
    #[error("failed to monitor the proxy rules: {0}")]
    Monitor(ApplyError),
    /// IPVS cannot be set up.
    #[error("--proxy-mode ipvs: {0}")]
    Ipvs(IpvsError),
    /// The pod and Service CIDRs are unusable.
    #[error("{0}")]
    Ranges(RangesError),
    /// The monitor stopped.
    #[error("the monitor of the proxy rules stopped")]
    MonitorEnded,
}

/// The ranges of each family that kube-proxy serves. Fails if `mode` cannot serve one of them.
pub fn served_ranges(ranges: &Ranges, mode: ProxyMode) -> Result<Vec<Ranges>, Error> {
    let all = ranges.per_family().map_err(Error::Ranges)?;
    match all.iter().find(|ranges| ranges.family() == IpFamily::V6) {
        Some(Ranges { pods, .. }) if mode != ProxyMode::Nftables => {
            Err(Error::Ranges(RangesError::UnsupportedIpv6(pods.clone())))
        }
        _ => Ok(all),
    }
}

/// How long the first sync waits for the Node or the ServiceCIDRs if a Service needs them.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const SYNC_BACKOFF: Backoff = Backoff::from_millis(500, 5000);

/// Runs until shutdown. The rules stay, so Services keep working without kube-proxy.
pub async fn run(context: Context, mut config: Config, nft: Arc<NftProgram>) -> Result<(), Error> {
    let has_ipv4 = served_ranges(&config.ranges, config.mode)?.iter().any(|one| one.family() == IpFamily::V4);
    let mut localnet_monitor = None;
    if config.ranges.serves_localhost && has_ipv4 {
        match localhost::enable(&*nft).await {
            Ok(monitor) => localnet_monitor = Some(monitor),
            Err(error) => tracing::warn!(%error, "Services are not served on localhost"),
        }
    } else {
        localhost::disable_or_warn(&*nft).await;
    }
    config.ranges.serves_localhost = localnet_monitor.is_some();

    let mut stacks = Vec::new();
    for ranges in served_ranges(&config.ranges, config.mode)? {
        let nft = nft.clone();
        let proxier: Box<dyn Proxier> = match config.mode {
            ProxyMode::Nftables => Box::new(nftables::Nftables::new(nft, &ranges)),
            ProxyMode::Iptables => Box::new(iptables::Iptables::new(nft, ranges.clone())),
            ProxyMode::Ipvs => {
                let tasks = context.tasks.clone();
                let settings = config.ipvs.clone();
                let kernel = Arc::new(Kernel::new(tasks.clone()));
                // Without IPVS every sync would fail, so this error is fatal.
                kernel.prepare(settings.strict_arp).await.map_err(Error::Ipvs)?;
                Box::new(ipvs::Ipvs::new(kernel, nft, tasks, ranges.clone(), settings))
            }
        };
        stacks.push(FamilyStack::new(ranges, proxier));
    }

    let keep_localnet = async {
        match localnet_monitor {
            Some(monitor) => localhost::restore_on_change(&*nft, monitor).await,
            None => std::future::pending().await,
        }
    };
    let ipvs_sysctls = match config.mode {
        ProxyMode::Ipvs => host::network::ipvs::required_sysctls(config.ipvs.strict_arp),
        _ => Vec::new(),
    };
    let conntrack = config.conntrack.clone();
    let keep_tuning = keep_sysctls(|| async { tuning::restore(&conntrack, &ipvs_sysctls) });

    let tracker = config.test_service.empty_tracker();
    let guard = ListenerGuard::start(&*nft, tracker.clone()).await;
    tokio::select! {
        biased;
        outcome = run_stacks(context, config, stacks, tracker) => outcome,
        never = guard.run() => match never {},
        never = keep_tuning => match never {},
        () = keep_localnet => Err(Error::MonitorEnded),
    }
}

/// Like [`run`] for one IP family, with a given mode implementation.
pub async fn run_with(context: Context, config: Config, proxier: Box<dyn Proxier>) -> Result<(), Error> {
    let stack = FamilyStack::new(config.ranges.clone(), proxier);
    let tracker = config.test_service.empty_tracker();
    run_stacks(context, config, vec![stack], tracker).await
}

/// `stacks` is not empty.
async fn run_stacks(
    context: Context,
    config: Config,
    stacks: Vec<FamilyStack>,
    tracker: ChangeTracker,
) -> Result<(), Error> {
    let services: Informer<Service> = start_informer(&context, Selection::default());
    let slices: Informer<EndpointSlice> = start_informer(&context, Selection::default());
    tracker.set_optional_ports(config.optional_ports);
    tracker.follow(&services, &slices);

    // Rules do not wait for the Node: without its zone, traffic goes to every zone.
    let fields = Some(selector::named(&config.node_name));
    let own_node = start_informer(&context, Selection { fields, ..Selection::default() });
    tracker.follow_zone(&own_node);
    tracker.follow_addresses(&own_node, config.mode);

    let service_cidrs = start_informer(&context, Selection::default());
    tracker.follow_service_cidrs(&service_cidrs);
    let configured_networks: Vec<IpNet> =
        stacks.iter().flat_map(|stack| stack.ranges.service_networks()).collect();
    let status = config.health.clone();
    own_node.on_change(move |change| status.set_node(change.new.map(|node| &**node)));

    // The tables of both families have one name, so one monitor covers them.
    let monitor = stacks[0].proxier.monitor().map_err(Error::Monitor)?;
    let mut health =
        health::Server::new(context.tasks.clone(), context.shutdown.clone(), config.health.clone());
    if stacks.iter().any(|stack| stack.family == IpFamily::V6) {
        health = health.with_ipv6();
    }

    let node = Node { name: config.node_name, served_locally: config.local_addresses, ..Node::default() };
    let proxy = Proxy {
        stacks,
        conflicts: ConflictReporter::new(&context, &node.name),
        host_programs: config
            .host_programs
            .map(|settings| HostPrograms::start(&context, settings, &own_node)),
        node,
        mode: config.mode,
        all_nodes: None,
        backoff: SYNC_BACKOFF,
        synced: false,
        conntrack: config.conntrack,
        conntrack_checked: false,
        pending_cleanup: Some(config.mode),
        health,
        status: config.health,
        context: context.clone(),
        started: context.clock.now(),
    };

    let synced = async {
        wait_for_informers(&services, &slices, &own_node).await;
        wait_for_service_cidrs(&services, &service_cidrs, &configured_networks).await;
    };
    proxy.run(&tracker, monitor, synced).await
}

/// Returns when the first sync can start. Without the Node's addresses, it would remove the rules of `servicelb`.
async fn wait_for_informers(
    services: &Informer<Service>,
    slices: &Informer<EndpointSlice>,
    own_node: &Informer<core::Node>,
) {
    services.synced().await;
    slices.synced().await;
    if services.list().iter().any(|service| node_services::depends_on_own_addresses(service))
        && tokio::time::timeout(FIRST_SYNC_TIMEOUT, own_node.synced()).await.is_err()
    {
        tracing::warn!(
            "the Node is not known yet; load balancers on its addresses are not served until it is"
        );
    }
}

/// Without the ServiceCIDRs, the first sync would remove the masquerading of cluster IPs outside the configured CIDRs.
async fn wait_for_service_cidrs(
    services: &Informer<Service>,
    service_cidrs: &Informer<ServiceCIDR>,
    configured: &[IpNet],
) {
    let is_outside = |address: IpAddr| !configured.iter().any(|network| network.contains(&address));
    let is_needed = services.list().iter().any(|service| {
        let cluster_ips = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
        cluster_ips.filter_map(|text| text.parse().ok()).any(is_outside)
    });

    if is_needed && tokio::time::timeout(FIRST_SYNC_TIMEOUT, service_cidrs.synced()).await.is_err() {
        tracing::warn!(
            "the ServiceCIDRs are not known yet; cluster IPs of added ones are not masqueraded until they are"
        );
    }
}

/// The plan and rules of one IP family.
struct FamilyStack {
    family: IpFamily,
    ranges: Ranges,
    proxier: Box<dyn Proxier>,
    plan: Plan,
    /// Changes of the plan that the mode has not seen yet.
    pending: Changes,
    /// Conntrack entries to clear once the rules are applied.
    stale: BTreeSet<StaleFlow>,
    /// When the changes that are not in the kernel yet were triggered.
    triggers: Vec<Timestamp>,
}

impl FamilyStack {
    fn new(ranges: Ranges, proxier: Box<dyn Proxier>) -> Self {
        Self {
            family: ranges.family(),
            ranges,
            proxier,
            plan: Plan::default(),
            pending: Changes::new(),
            stale: BTreeSet::new(),
            triggers: Vec::new(),
        }
    }

    fn set_service_cidrs(&mut self, cidrs: Vec<IpNet>) {
        let before = self.ranges.service_networks();
        self.ranges.added_services = cidrs;
        if self.ranges.service_networks() != before {
            self.proxier.set_ranges(&self.ranges);
        }
    }

    async fn sync(&mut self, clock: &api_machinery::clock::Clock) -> Result<(), ApplyError> {
        let changes = std::mem::take(&mut self.pending);
        self.stale.extend(conntrack::stale_after_changes(&changes));

        let started = Instant::now();
        let result = self.proxier.reconcile(&self.plan, &changes).await;
        metrics::record_sync(self.family, started.elapsed());
        result?;

        metrics::record_programmed(self.family, &std::mem::take(&mut self.triggers), clock.now());
        Ok(())
    }

    async fn clear_conntrack(&mut self) {
        if let Err(error) = conntrack::delete_entries(self.family, std::mem::take(&mut self.stale)).await {
            tracing::warn!(%error, "failed to clear UDP conntrack entries");
        }
    }
}

const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_mins(1);

struct Proxy {
    stacks: Vec<FamilyStack>,
    node: Node,
    mode: ProxyMode,
    /// Started by the first Service that needs it.
    all_nodes: Option<Informer<core::Node>>,
    conflicts: ConflictReporter,
    host_programs: Option<HostPrograms>,
    backoff: Backoff,
    /// The informers have synced.
    synced: bool,
    conntrack: tuning::ConntrackSettings,
    /// Conntrack entries from before startup have been checked.
    conntrack_checked: bool,
    /// The current mode, until the rules of other modes are removed.
    pending_cleanup: Option<ProxyMode>,
    health: health::Server,
    status: status::ProxyHealth,
    context: Context,
    /// Changes from before this time say nothing about this proxy's latency.
    started: Timestamp,
}

impl Proxy {
    /// Syncs until shutdown. Only the base rules are installed until `synced` returns.
    async fn run(
        mut self,
        tracker: &ChangeTracker,
        mut monitor: mpsc::Receiver<()>,
        synced: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let shutdown = self.context.shutdown.clone();
        let mut retry = self.reconcile(tracker).await;
        tokio::pin!(synced);
        loop {
            let next_scan = self.host_programs.as_ref().and_then(HostPrograms::next_scan);
            tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                () = &mut synced, if !self.synced => self.synced = true,
                // Changes that arrive during a sync are batched into the next.
                () = tracker.changed(), if self.synced => {}
                touched = monitor.recv() => {
                    touched.ok_or(Error::MonitorEnded)?;
                    self.invalidate();
                    drain(&mut monitor);
                }
                () = sleep_until_deadline(retry) => self.invalidate(),
                () = sleep_until_deadline(self.conflicts.next_repetition()) => {
                    self.conflicts.repeat();
                    continue;
                }
                () = sleep_until_deadline(next_scan) => {
                    if let Some(programs) = &mut self.host_programs {
                        tracker.mark_changed(programs.scan(&tracker.protected_ports().listeners).await);
                    }
                    continue;
                }
            }
            retry = self.reconcile(tracker).await;
        }
    }

    /// Syncs the kernel, logging any failure, and returns when to sync again.
    async fn reconcile(&mut self, tracker: &ChangeTracker) -> Option<Instant> {
        self.status.sync_started();
        if self.synced {
            self.update_plans(tracker).await;
            if !self.conntrack_checked {
                self.conntrack_checked = true;
                self.prepare_conntrack().await;
            }
        }

        // A failure in one family does not hold up the other.
        let mut outcome = Ok(());
        for stack in &mut self.stacks {
            let result = if self.synced {
                stack.sync(&self.context.clock).await
            } else {
                stack.proxier.install_base_rules().await
            };
            outcome = outcome.and(result);
        }
        if let Err(error) = outcome {
            tracing::warn!(%error, "failed to sync proxy rules; retrying");
            self.status.sync_failed(error.to_string());
            return Some(Instant::now() + self.backoff.next_delay());
        }
        self.status.sync_succeeded(self.context.clock.now());

        // Only after the sync: under the old rules, the next packet would create the same stale entry again.
        for stack in &mut self.stacks {
            stack.clear_conntrack().await;
        }

        let mut cleanup_retry = None;
        if self.synced
            && let Some(mode) = self.pending_cleanup
        {
            self.remove_leftover_rules(mode).await;
            if self.pending_cleanup.is_some() {
                cleanup_retry = Some(Instant::now() + CLEANUP_RETRY_INTERVAL);
            }
        }
        self.stacks.iter().filter_map(|stack| stack.proxier.next_resync()).chain(cleanup_retry).min()
    }

    /// Removes the rules of other modes than `mode`, and of IP families that the cluster no longer has.
    async fn remove_leftover_rules(&mut self, mode: ProxyMode) {
        let families: Vec<_> = self.stacks.iter().map(|stack| stack.family).collect();
        let other_modes = cleanup::remove_other_modes(mode).await;
        let unused_families = cleanup::remove_unused_families(&families).await;

        match other_modes.and(unused_families) {
            Ok(()) => self.pending_cleanup = None,
            Err(error) => tracing::warn!(%error, "failed to remove the rules of other proxy modes; retrying"),
        }
    }

    fn invalidate(&mut self) {
        for stack in &mut self.stacks {
            stack.proxier.invalidate();
        }
    }

    /// Starts to watch all Nodes if one of these Services could take a port of theirs.
    async fn watch_nodes_if_needed(&mut self, changed: &[ChangedService], tracker: &ChangeTracker) {
        let protected = tracker.protected_ports();
        let mut services = changed.iter().filter_map(|changed| changed.service.as_deref());
        if self.all_nodes.is_some() || !services.any(|service| protected.needs_nodes(service, self.mode)) {
            return;
        }

        let nodes = self.all_nodes.insert(start_informer(&self.context, Selection::default()));
        tracker.follow_nodes(nodes);
        if tokio::time::timeout(FIRST_SYNC_TIMEOUT, nodes.synced()).await.is_err() {
            tracing::warn!(
                "the Nodes are not known yet; their own ports are served on no external address until they are"
            );
        }
    }

    async fn update_plans(&mut self, tracker: &ChangeTracker) {
        let triggers = tracker.take_triggers();
        let services = tracker.take();
        self.watch_nodes_if_needed(&services, tracker).await;

        self.node.zone = tracker.zone();
        let protected = tracker.protected_ports();
        let own_addresses = tracker.addresses();
        if let Some(programs) = &mut self.host_programs {
            tracker.mark_changed(programs.update(&services, &protected.listeners).await);
        }

        let mut checks = BTreeMap::new();
        let mut conflicts = vec![Vec::new(); services.len()];
        for stack in &mut self.stacks {
            self.node.family = stack.family;
            stack.set_service_cidrs(tracker.service_cidrs());

            let recent =
                triggers.iter().filter(|(family, time)| *family == stack.family && *time >= self.started);
            stack.triggers.extend(recent.map(|(_, time)| *time));
            stack.triggers.truncate(MAX_TRIGGERS);

            let filter = PortFilter {
                ports: &protected,
                node: &self.node,
                own: &own_addresses,
                mode: self.mode,
                serves_localhost: stack.ranges.has_localhost(),
                is_local: node_services::is_local,
            };
            for (changed, conflicts) in services.iter().zip(&mut conflicts) {
                let mut service_plan = match &changed.service {
                    Some(service) => {
                        node_services::plan(service, &changed.slices, &self.node, &own_addresses)
                    }
                    None => ServicePlan::default(),
                };
                if stack.ranges.has_localhost()
                    && let Some(service) = &changed.service
                {
                    node_services::add_localhost(service, &mut service_plan);
                }
                conflicts.extend(filter.apply(&mut service_plan));
                if let Some(programs) = &mut self.host_programs {
                    conflicts.extend(programs.filter(changed, &filter, &mut service_plan));
                }
                plan::merge_changes(&mut stack.pending, stack.plan.replace(&changed.name, service_plan));
            }

            // A dual-stack pod is an endpoint in each family, and counts once.
            for (service, check) in &stack.plan.health {
                let known = checks.entry(service.clone()).or_insert(*check);
                known.endpoints = known.endpoints.max(check.endpoints);
            }
        }
        self.health.serve(&checks);
        if let Some(programs) = &mut self.host_programs {
            programs.publish();
        }

        for (changed, conflicts) in services.iter().zip(&conflicts) {
            self.conflicts.report(changed, conflicts);
        }
    }

    /// Sets the conntrack parameters, and finds UDP entries that became stale while kube-proxy was down.
    async fn prepare_conntrack(&mut self) {
        self.conntrack.apply();
        for stack in &mut self.stacks {
            match conntrack::list(stack.family).await {
                Ok(flows) => stack.stale.extend(conntrack::stale_at_startup(&flows, &stack.plan)),
                Err(error) => {
                    tracing::warn!(%error, "failed to list UDP conntrack entries; stale ones may remain")
                }
            }
        }
    }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn drain(monitor: &mut mpsc::Receiver<()>) {
    while monitor.try_recv().is_ok() {}
}

fn start_informer<K>(context: &Context, selection: Selection) -> Informer<K>
where
    K: kube::Resource<DynamicType = ()> + api_client::api::Object,
{
    Informer::start(&context.tasks, context.shutdown.clone(), Api::all(context.client.clone()), selection)
}
