//! kube-proxy. Services and EndpointSlices become a plan (pure), the plan becomes packet rules (pure), and only the
//! difference to the kernel's state is applied. Rules that others delete are restored.
//!
//! Deliberately absent: pods (EndpointSlices have all that matters) and routing to pods (the pod network's job).

pub mod change_tracker;
pub mod cleanup;
pub mod conntrack;
pub mod health;
mod http;
pub mod iptables;
pub mod ipvs;
pub mod nftables;
pub mod options;
pub mod plan;
pub mod proxier;
pub mod rules;
pub mod status;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use component::Api;
use component::Context;
use component::informer::{Informer, Selection};
use host::ipvs::{Ipvs as _, IpvsError, Kernel};
use host::nft::NftProgram;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use retry::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;

use change_tracker::ChangeTracker;
use conntrack::StaleFlow;
use plan::{Changes, Node, Plan, Ranges, ServicePlan};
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
    pub local_addresses: Vec<Ipv4Addr>,
    /// The proxy mode.
    pub mode: ProxyMode,
    /// Settings for IPVS mode.
    pub ipvs: ipvs::Settings,
    /// Receives the outcome of each sync, for the health server.
    pub health: status::ProxyHealth,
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
    /// The monitor stopped.
    #[error("the monitor of the proxy rules stopped")]
    MonitorEnded,
}

const SYNC_BACKOFF: Backoff = Backoff::from_millis(500, 5000);

/// Runs until shutdown. The rules stay, so Services keep working without kube-proxy.
pub async fn run(context: Context, config: Config, nft: Arc<NftProgram>) -> Result<(), Error> {
    let ranges = config.ranges.clone();
    let mode: Box<dyn Proxier> = match config.mode {
        ProxyMode::Nftables => Box::new(nftables::Nftables::new(nft, &ranges)),
        ProxyMode::Iptables => Box::new(iptables::Iptables::new(nft, ranges)),
        ProxyMode::Ipvs => {
            let (tasks, settings) = (context.tasks.clone(), config.ipvs.clone());
            let kernel = Arc::new(Kernel::new(tasks.clone()));
            // Without IPVS every sync would fail, so this error is fatal.
            kernel.prepare(settings.strict_arp).await.map_err(Error::Ipvs)?;
            Box::new(ipvs::Ipvs::new(kernel, nft, tasks, ranges, settings))
        }
    };
    run_with(context, config, mode).await
}

/// Like [`run`], with a given mode implementation.
pub async fn run_with(context: Context, config: Config, mode: Box<dyn Proxier>) -> Result<(), Error> {
    let services: Informer<Service> = start(&context, Selection::default());
    let slices: Informer<EndpointSlice> = start(&context, Selection::default());
    let inputs = ChangeTracker::default();
    inputs.follow(&services, &slices);
    // Rules do not wait for the Node: without its zone, traffic goes to every zone.
    let fields = Some(format!("metadata.name={}", config.node_name));
    let own_node = start(&context, Selection { fields, ..Selection::default() });
    inputs.follow_zone(&own_node);
    let status = config.health.clone();
    own_node.on_change(move |change| status.set_node(change.new.map(|node| &**node)));

    let mut monitor = mode.monitor().map_err(Error::Monitor)?;
    let health = health::Server::new(context.tasks.clone(), context.shutdown.clone(), config.health.clone());
    let node = Node { name: config.node_name, zone: None, answered: config.local_addresses };
    let mut proxy = Proxy {
        mode,
        node,
        plan: Plan::default(),
        stale: BTreeSet::new(),
        backoff: SYNC_BACKOFF,
        synced: false,
        conntrack_checked: false,
        others: Some(config.mode),
        health,
        status: config.health,
        clock: context.clock.clone(),
    };
    let mut retry = proxy.reconcile(&inputs).await;
    let synced = async {
        services.synced().await;
        slices.synced().await;
    };
    tokio::pin!(synced);
    loop {
        tokio::select! {
            () = context.shutdown.cancelled() => return Ok(()),
            () = &mut synced, if !proxy.synced => proxy.synced = true,
            // Changes that arrive during a sync are batched into the next.
            () = inputs.changed(), if proxy.synced => {}
            touched = monitor.recv() => match touched {
                Some(()) => { proxy.mode.invalidate(); drain(&mut monitor); }
                None => return Err(Error::MonitorEnded),
            },
            () = until(retry) => proxy.mode.invalidate(),
        }
        retry = proxy.reconcile(&inputs).await;
    }
}

struct Proxy {
    mode: Box<dyn Proxier>,
    node: Node,
    plan: Plan,
    /// Conntrack entries to clear once the rules are applied.
    stale: BTreeSet<StaleFlow>,
    backoff: Backoff,
    /// The informers have synced.
    synced: bool,
    /// Conntrack entries from before startup have been checked.
    conntrack_checked: bool,
    /// The current mode, until the rules of other modes are removed.
    others: Option<ProxyMode>,
    health: health::Server,
    status: status::ProxyHealth,
    clock: api_machinery::clock::Clock,
}

impl Proxy {
    /// Syncs the kernel, logging any failure, and returns when to sync again.
    async fn reconcile(&mut self, inputs: &ChangeTracker) -> Option<Instant> {
        self.status.sync_started();
        let outcome = match self.synced {
            false => self.mode.establish().await,
            true => {
                let changes = self.take(inputs);
                self.stale.extend(conntrack::stale(&changes));
                if !std::mem::replace(&mut self.conntrack_checked, true) {
                    self.prepare_conntrack().await;
                }
                self.mode.reconcile(&self.plan, &changes).await
            }
        };
        if let Err(error) = outcome {
            tracing::warn!(%error, "failed to sync proxy rules; retrying");
            return Some(Instant::now() + self.backoff.next_delay());
        }
        self.status.sync_succeeded(self.clock.now());
        for flow in std::mem::take(&mut self.stale) {
            if let Err(error) = conntrack::forget(&flow).await {
                tracing::warn!(%error, frontend = %flow.frontend, "failed to clear UDP conntrack entries");
            }
        }
        if let Some(mode) = self.others.filter(|_| self.synced) {
            match cleanup::others(mode).await {
                Ok(()) => self.others = None,
                Err(error) => {
                    tracing::warn!(%error, "failed to remove the rules of other proxy modes; retrying")
                }
            }
        }
        self.mode.next_resync()
    }

    fn take(&mut self, inputs: &ChangeTracker) -> Changes {
        let mut all = Changes::new();
        let services = inputs.take();
        self.node.zone = inputs.zone();
        for changed in services {
            let part = match &changed.service {
                Some(service) => plan::plan(service, &changed.slices, &self.node),
                None => ServicePlan::default(),
            };
            plan::merge(&mut all, self.plan.replace(&changed.name, part));
        }
        self.health.serve(&self.plan.health);
        all
    }

    /// Sets the conntrack timeout, and finds UDP entries that became stale while kube-proxy was down.
    async fn prepare_conntrack(&mut self) {
        if let Err(error) = host::network::extend_close_wait_timeout() {
            tracing::warn!(%error, "failed to set the conntrack CLOSE_WAIT timeout");
        }
        match conntrack::list().await {
            Ok(flows) => self.stale.extend(conntrack::left_over(&flows, &self.plan)),
            Err(error) => {
                tracing::warn!(%error, "failed to list UDP conntrack entries; stale ones may remain")
            }
        }
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn drain(monitor: &mut mpsc::Receiver<()>) {
    while monitor.try_recv().is_ok() {}
}

fn start<K>(context: &Context, selection: Selection) -> Informer<K>
where
    K: kube::Resource<DynamicType = ()> + component::api::Object,
{
    Informer::start(&context.tasks, context.shutdown.clone(), Api::all(context.client.clone()), selection)
}
