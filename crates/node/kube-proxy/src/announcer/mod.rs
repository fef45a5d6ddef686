//! Layer 2 load balancers without a cloud. The nodes elect one of themselves to announce each LoadBalancer address by
//! ARP; kube-proxy, which has rules for the address on every node, forwards the traffic.
//!
//! An address moves only when its node dies (see [`election::TIMING`]) or is no longer eligible. Nothing changes while
//! the API server is down.
//!
//! Deliberately absent: address allocation (the cloud controller manager's job), IPv6, and routing protocols.

pub mod announcements;
pub mod election;
mod heartbeats;
pub mod plan;
pub mod responder;
#[cfg(test)]
mod tests;
pub mod vip;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use api_client::api::Object;
use api_client::events::Recorder;
use api_client::informer::{Informer, Selection};
use api_client::lease::Candidate;
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use host::network::arp::{ArpSocket, MacAddress, Packet};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use small_code::SpawnBoxedInSet;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use announcements::AnnouncementTable;
use election::{Election, TIMING};
use heartbeats::Heard;
use plan::Candidacy;
use responder::Reaction;

/// The namespace of the Leases, each named after its address. It holds nothing else, so write access to it grants no
/// other Lease.
pub const NAMESPACE: &str = "skiff-load-balancers";
const LINK_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);

/// The announcer's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name.
    pub node_name: String,
}

/// Runs until shutdown, then releases all addresses. `open` opens the ARP socket.
pub async fn run(context: Context, config: Config, open: impl Fn() -> io::Result<Arc<dyn ArpSocket>>) {
    let changed = Arc::new(Notify::new());
    let selection = Selection::from(selector::equal("spec.type", "LoadBalancer"));
    let services =
        start_informer(&context, &context.shutdown, Api::all(context.client.clone()), selection, &changed);
    let recorder = Recorder::new(&context, "announcer", Some(config.node_name.clone()));
    let mut announcer = Announcer {
        context,
        node_name: config.node_name,
        services,
        nodes: None,
        slices: BTreeMap::new(),
        changed,
        recorder,
        table: AnnouncementTable::default(),
        heard: Arc::default(),
    };

    let mut backoff = LINK_BACKOFF;
    while !announcer.context.shutdown.is_cancelled() {
        let Err(error) = announcer.serve(&open).await else { return };
        tracing::warn!(%error, "the network interface failed; no address is announced until it recovers");
        announcer.context.shutdown.run_until_cancelled(backoff.wait()).await;
    }
}

struct Announcer {
    context: Context,
    node_name: String,
    services: Informer<Service>,
    /// Started with the first address to announce, since most clusters have none.
    nodes: Option<Informer<Node>>,
    /// For Services with `externalTrafficPolicy: Local`.
    slices: BTreeMap<ObjectKey, SliceWatch>,
    changed: Arc<Notify>,
    recorder: Recorder,
    table: AnnouncementTable,
    heard: Arc<Heard>,
}

/// The EndpointSlices of one Service.
struct SliceWatch {
    informer: Informer<EndpointSlice>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Elections {
    running: BTreeMap<Ipv4Addr, RunningElection>,
    tasks: JoinSet<()>,
    /// The signature of this node's heartbeats. `None` while there is no other node to hear them.
    signature: Option<MacAddress>,
}

struct RunningElection {
    candidacy: watch::Sender<Candidacy>,
    stop: CancellationToken,
}

impl Announcer {
    /// Serves a link until shutdown, or until it fails.
    async fn serve(&mut self, open: impl Fn() -> io::Result<Arc<dyn ArpSocket>>) -> io::Result<()> {
        let socket = open()?;
        let mut elections = Elections::default();
        self.reconcile(&mut elections, &socket);

        let mut ticks = tokio::time::interval(heartbeats::INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let outcome = loop {
            tokio::select! {
                () = self.context.shutdown.cancelled() => break Ok(()),
                () = self.changed.notified() => self.reconcile(&mut elections, &socket),
                Some(_) = elections.tasks.join_next() => {}
                _ = ticks.tick(), if elections.signature.is_some() => self.send_heartbeat(&elections, &*socket),
                packet = socket.receive() => {
                    if let Err(error) = packet.and_then(|packet| self.handle_packet(&packet, &*socket)) {
                        break Err(error);
                    }
                }
            }
        };

        for (address, RunningElection { stop, .. }) in std::mem::take(&mut elections.running) {
            self.table.remove_election(address);
            stop.cancel();
        }
        while elections.tasks.join_next().await.is_some() {}
        outcome
    }

    fn send_heartbeat(&self, elections: &Elections, socket: &dyn ArpSocket) {
        let (Some(signature), Some(address)) = (elections.signature, self.table.any_active()) else { return };
        let packet = socket.hardware_address().map(|own| heartbeats::packet(signature, own, address));
        if let Err(error) = packet.and_then(|packet| socket.send(MacAddress::BROADCAST, &packet)) {
            tracing::warn!(%error, "failed to send a heartbeat for the load balancer addresses");
        }
    }

    fn handle_packet(&self, packet: &Packet, socket: &dyn ArpSocket) -> io::Result<()> {
        if heartbeats::is_heartbeat(packet) {
            self.heard.record(packet);
            return Ok(());
        }

        match responder::react(packet, socket.hardware_address()?, |address| self.table.announces(address)) {
            Reaction::None => {}
            Reaction::Contested(address) => {
                self.table.record_conflict(address, packet.sender.mac, Instant::now())
            }
            Reaction::Respond(reply) => send_reply(socket, &reply),
        }
        Ok(())
    }

    fn reconcile(&mut self, elections: &mut Elections, socket: &Arc<dyn ArpSocket>) {
        let services = self.services.list();
        self.follow_slices(&services);
        let nodes = if services.iter().any(|service| plan::is_announced(service)) {
            self.nodes().list()
        } else {
            Vec::new()
        };

        let slices =
            |key: &ObjectKey| self.slices.get(key).map(|watch| watch.informer.list()).unwrap_or_default();
        let mut plan = plan::plan(&services, slices, &nodes, &self.node_name);
        let contested = plan.values().find(|candidacy| candidacy.eligible.len() > 1);
        elections.signature = contested.map(|candidacy| candidacy.eligible[candidacy.rank].signature);

        elections.running.retain(|address, running| {
            let Some(candidacy) = plan.remove(address) else {
                self.table.remove_election(*address);
                running.stop.cancel();
                return false;
            };
            if *running.candidacy.borrow() != candidacy {
                running.candidacy.send_replace(candidacy);
            }
            true
        });

        for (address, candidacy) in plan {
            let name = address.to_string();
            let identity = self.node_name.clone();
            let candidate = Candidate::new(self.context.clone(), NAMESPACE, &name, identity).timing(TIMING);
            let candidacy = watch::Sender::new(candidacy);
            let election = Election {
                address,
                candidacy: candidacy.subscribe(),
                heard: self.heard.clone(),
                candidate,
                table: self.table.clone(),
                socket: socket.clone(),
                recorder: self.recorder.clone(),
                node_name: self.node_name.clone(),
            };

            let stop = CancellationToken::new();
            elections.tasks.spawn_boxed(election.run(self.table.register_election(address), stop.clone()));
            elections.running.insert(address, RunningElection { candidacy, stop });
        }
    }

    /// Watches the EndpointSlices of only those Services that need them.
    fn follow_slices(&mut self, services: &[Arc<Service>]) {
        let wanted = |service: &&Arc<Service>| plan::is_announced(service) && plan::is_local(service);
        let mut before = std::mem::take(&mut self.slices);
        for key in services.iter().filter(wanted).map(|service| ObjectKey::of(&**service)) {
            let followed = before.remove(&key).unwrap_or_else(|| self.watch_slices(&key));
            self.slices.insert(key, followed);
        }

        for unneeded in before.into_values() {
            unneeded.stop.cancel();
        }
    }

    fn nodes(&mut self) -> &Informer<Node> {
        let Self { context, changed, nodes, .. } = self;
        nodes.get_or_insert_with(|| {
            let api = Api::all(context.client.clone());
            start_informer(context, &context.shutdown, api, Selection::default(), changed)
        })
    }

    fn watch_slices(&self, key: &ObjectKey) -> SliceWatch {
        let stop = self.context.shutdown.child_token();
        let labels = Some(format!("kubernetes.io/service-name={}", key.name));
        let api = Api::namespaced(self.context.client.clone(), &key.namespace);
        let selection = Selection { labels, ..Selection::default() };
        let informer = start_informer(&self.context, &stop, api, selection, &self.changed);
        SliceWatch { informer, stop }
    }
}

fn send_reply(socket: &dyn ArpSocket, reply: &Packet) {
    if let Err(error) = socket.send(reply.target.mac, reply) {
        tracing::warn!(%error, "failed to send an ARP reply");
    }
}

/// Starts an informer that notifies of changes.
fn start_informer<K: Object>(
    context: &Context,
    stop: &CancellationToken,
    api: Api<K>,
    selection: Selection,
    changed: &Arc<Notify>,
) -> Informer<K> {
    let informer = Informer::start(&context.tasks, stop.clone(), api, selection);
    let notify = changed.clone();
    informer.on_change(move |_| notify.notify_one());
    informer
}
