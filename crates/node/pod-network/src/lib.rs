//! The pod network between nodes. Node objects become a plan (pure), and the difference to the kernel's state is
//! applied. Entries that others delete are restored; those of a deleted Node are removed.
//!
//! [`access`] decides which machines reach it.
//!
//! Deliberately absent: pod addresses and the node's bridge (the kubelet's job), and NAT (kube-proxy's).

pub mod access;
pub mod difference;
pub mod firewall;
mod kernel;
pub mod node;
pub mod options;
pub mod plan;
#[cfg(test)]
mod tests;
pub mod wireguard;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::Context;
use api_client::informer::{Informer, Selection};
use host::network::ip_family::IpFamily;
use host::network::links::{self, Change, LinkError, Monitor, Underlay};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::Instant;
use transport::retry::Backoff;

pub use kernel::apply;
use plan::{DEVICE, MAC_ANNOTATION, PROTOCOL};
pub use plan::{Mode, pod_mtu};
use wireguard::{KEY_ANNOTATION, Tunnel};

/// Changes within this interval are applied together.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Changes in the kernel are looked at no more often. Most are pods that come and go, and each look lists all their links.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const SYNC_BACKOFF: Backoff = Backoff::from_millis(500, 5000);

/// The pod network's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name.
    pub node_name: String,
    /// How packets get to other nodes.
    pub mode: Mode,
    /// The link to other nodes.
    pub underlay: Underlay,
    /// The link that has the node's address in the other IP family.
    pub secondary: Option<Underlay>,
    /// The families in which the Node should have a pod CIDR.
    pub families: Vec<IpFamily>,
    /// The tunnel of [`Mode::WireGuard`]. Without it, that mode reaches no other node.
    pub tunnel: Option<Tunnel>,
}

impl Config {
    /// Finds the links that have a node's addresses. `families` are those of the pods.
    pub async fn detect(
        node_name: String,
        mode: Mode,
        primary: IpAddr,
        secondary: Option<IpAddr>,
        families: &[IpFamily],
    ) -> Result<Self, Error> {
        for family in families {
            let has_address =
                IpFamily::of(primary) == *family || secondary.map(IpFamily::of) == Some(*family);
            if mode != Mode::Direct || has_address {
                continue;
            }
            match family {
                IpFamily::V6 => return Err(Error::NoAddress(*family)),
                // Only a warning, because a single node works without one.
                IpFamily::V4 => tracing::warn!("{}", Error::NoAddress(*family)),
            }
        }

        let secondary = match secondary {
            Some(address) if mode.uses_direct_routes() && families.contains(&IpFamily::of(address)) => {
                Some(links::underlay(address).await?)
            }
            _ => None,
        };
        Ok(Self {
            node_name,
            mode,
            underlay: links::underlay(primary).await?,
            secondary,
            families: families.to_vec(),
            tunnel: None,
        })
    }
}

/// A fatal error. A failed sync is retried instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Links cannot be read or watched.
    #[error(transparent)]
    Monitor(#[from] LinkError),
    /// Direct routes lack a next hop.
    #[error("direct routes to {0} pods need an {0} address on every node; add one, or use VXLAN")]
    NoAddress(IpFamily),
}

/// Runs until shutdown. Routes and device stay, since pods keep running. `context` may read all Nodes; `own` may
/// annotate this one.
pub async fn run(context: Context, own: kube::Client, config: Config) -> Result<(), Error> {
    let nodes = follow_nodes(&context);
    run_with(context, nodes, own, config).await
}

fn follow_nodes(context: &Context) -> Informer<Node> {
    let api = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default())
}

async fn run_with(
    context: Context,
    nodes: Informer<Node>,
    own: kube::Client,
    config: Config,
) -> Result<(), Error> {
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.on_change(move |_| notify.notify_one());

    let mut monitor = Monitor::start()?;
    let synced = context.shutdown.run_until_cancelled(nodes.synced()).await;
    if synced.is_none() {
        return Ok(());
    }
    warn_of_missing_cidrs(&nodes.list(), &config);

    let network = Network { nodes, own: Api::all(own), config };
    let mut backoff = SYNC_BACKOFF;
    loop {
        let outcome = match &network.config.tunnel {
            Some(tunnel) => network.reconcile_tunnel(tunnel, context.clock.now().as_second()).await,
            None => network.reconcile().await,
        };
        let retry = match outcome {
            SyncOutcome::Done if network.config.tunnel.is_some() => {
                Some(Instant::now() + wireguard::RESYNC_INTERVAL)
            }
            SyncOutcome::Done => None,
            SyncOutcome::Retry => Some(Instant::now() + backoff.next_delay()),
        };

        let changed_in_kernel = async {
            tokio::time::sleep(MIN_REPAIR_INTERVAL).await;
            monitor.changed().await
        };
        tokio::select! {
            () = context.shutdown.cancelled() => return Ok(()),
            () = changed.notified() => {}
            seen = changed_in_kernel => seen?,
            () = sleep_until_deadline(retry) => {}
        }
        tokio::time::sleep(BATCH_INTERVAL).await;
    }
}

/// A Node's pod CIDRs are immutable, so one that is older than a family of the cluster has none in it.
fn warn_of_missing_cidrs(nodes: &[Arc<Node>], config: &Config) {
    let own = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&config.node_name));
    let cidrs = own.map(|node| plan::pod_cidrs(node)).unwrap_or_default();
    if cidrs.is_empty() {
        return;
    }

    for family in &config.families {
        if cidrs.iter().any(|cidr| IpFamily::of(cidr.addr()) == *family) {
            continue;
        }
        tracing::warn!(
            "this Node has no {family} pod CIDR, so its pods get no {family} address; drain it, delete the Node and reboot"
        );
    }
}

struct Network {
    nodes: Informer<Node>,
    own: Api<Node>,
    config: Config,
}

enum SyncOutcome {
    Done,
    /// It failed, which has been logged.
    Retry,
}

impl Network {
    /// Syncs the kernel and this Node's annotation.
    async fn reconcile(&self) -> SyncOutcome {
        let nodes = self.nodes.list();
        let Config { node_name, mode, underlay, secondary, .. } = &self.config;
        let plan = plan::dual_stack_plan(
            nodes.iter().map(|node| &**node),
            node_name,
            *mode,
            underlay,
            secondary.as_ref(),
        );

        let mac = plan.device.as_ref().map(|device| device.mac.to_string());
        let Err(error) = apply(&plan).await else { return self.publish(&nodes, mac, None).await };
        tracing::warn!(%error, "failed to sync the pod network; retrying");

        // The MAC address is published only once this node can receive. That needs its device, but not the route to every
        // other Node, which the kernel may reject for as long as that Node exists.
        let state = links::overlay_state(DEVICE, PROTOCOL).await;
        if let Ok(Some(device)) = state.map(|state| state.vxlan)
            && device.up
            && Some(device.mac.to_string()) == mac
        {
            self.publish(&nodes, mac, None).await;
        }
        SyncOutcome::Retry
    }

    /// Like [`Self::reconcile`], for WireGuard. `now` is the Unix time.
    async fn reconcile_tunnel(&self, tunnel: &Tunnel, now: i64) -> SyncOutcome {
        let nodes = self.nodes.list();
        let borrowed: Vec<&Node> = nodes.iter().map(Arc::as_ref).collect();
        let synced = tunnel.sync(&borrowed, now).await;
        let published = self.publish(&nodes, None, synced.public_key.map(wireguard::encode_key)).await;

        let Err(error) = synced.outcome else { return published };
        tracing::warn!(%error, "failed to sync the pod network; retrying");
        SyncOutcome::Retry
    }

    /// Sets one backend's annotation and removes the other's, so that nodes with the other backend send nothing here.
    async fn publish(&self, nodes: &[Arc<Node>], mac: Option<String>, key: Option<String>) -> SyncOutcome {
        let name = self.config.node_name.as_str();
        let Some(node) = nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name)) else {
            return SyncOutcome::Done;
        };
        let published = |name: &str| node.metadata.annotations.as_ref().and_then(|all| all.get(name));
        if published(MAC_ANNOTATION) == mac.as_ref() && published(KEY_ANNOTATION) == key.as_ref() {
            return SyncOutcome::Done;
        }

        let patch = json!({"metadata": {"annotations": {MAC_ANNOTATION: mac, KEY_ANNOTATION: key}}});
        let written = self.own.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await;
        if let Err(error) = &written {
            tracing::warn!(%error, node = name, "failed to annotate the Node for the pod network; retrying");
            return SyncOutcome::Retry;
        }
        SyncOutcome::Done
    }
}

/// Removes the device and all routes to the cluster's pod CIDRs, which would shadow those of another network plugin.
pub async fn remove(pod_cidrs: &[IpNet]) -> Result<(), LinkError> {
    apply(&plan::Plan::default()).await?;
    links::apply(Vec::from_iter(pod_cidrs.iter().copied().map(Change::DeleteUnreachableRoute))).await
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
