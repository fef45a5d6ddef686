//! Runs the DNS server of a node: its responder, its packet rules, and the informers that keep both current.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::{Api, Context, ObjectKey};
use host::network::nft::{Nft, NftError, NftProgram};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use supervisor::Supervisor;
use tokio::sync::{Notify, mpsc, watch};
use transport::retry::Backoff;

use crate::daemon_process::{DaemonConfig, DaemonProcess};
use crate::namespaces_and_nodes::NamespacesAndNodes;
use crate::redirect::{self, Role};
use crate::responder::{Responder, ResponderConfig};
use crate::saved::SavedFile;
use crate::server::DNS_PORT;
use crate::updates::Desired;
use crate::zone_objects::{self, ZoneObjects};
use crate::{config_maps, role};

/// Changes within this interval cause one rebuild of the zone.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How long the API server may take before the saved zone is served. That may deny names that exist by now.
const SAVED_ZONE_DELAY: Duration = Duration::from_secs(2);
const RULES_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);

/// The DNS server of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// What is served, and where.
    pub responder: ResponderConfig,
    /// Serve only while the cluster has the built-in DNS Service. This is how agents follow `--disable coredns`.
    pub requires_service: bool,
    /// With this, a daemon serves the queries, and names and stub domains are saved for a restart without a server.
    pub daemon: Option<DaemonConfig>,
    /// Receives the addresses that no other DNS server has taken over, once that is known.
    pub served_addresses: watch::Sender<Option<Vec<IpAddr>>>,
}

impl NodeConfig {
    fn saved_file(&self, name: &str) -> SavedFile {
        let directory = self.daemon.as_ref().map(|daemon| daemon.data_dir.join("agent"));
        SavedFile::new(directory.as_deref(), name)
    }
}

/// Runs until shutdown, which a daemon and its packet rules outlive.
pub async fn run(context: Context, config: NodeConfig) -> Result<()> {
    let ResponderConfig { addresses, domain, .. } = &config.responder;
    let rules = Rules {
        nft: NftProgram::new(context.tasks.clone()),
        addresses,
        roles: watch::Sender::default(),
        wanted_port: watch::Sender::default(),
        active_port: watch::Sender::default(),
    };

    let monitor = rules.check_and_monitor().await.inspect_err(|error| {
        tracing::warn!(%error, "failed to load the DNS packet rules; listening on port 53 itself");
    });
    let is_redirected = monitor.is_ok();
    let keep_rules = async {
        if let Ok(monitor) = monitor {
            rules.apply_on_change(monitor).await;
        }
    };

    let desired = watch::Sender::default();
    let keep_stub_domains =
        config_maps::follow(&context, domain, addresses, &desired, config.saved_file(config_maps::FILE));
    let changed = Arc::new(Notify::new());
    let namespaces_and_nodes = NamespacesAndNodes::default();
    let (objects, unsaved) = watch::channel(Arc::default());
    let keep_zone =
        follow_services(&context, &config, &desired, &rules.roles, &namespaces_and_nodes, &changed, objects);
    let follow = async {
        tokio::join!(keep_zone, namespaces_and_nodes.start(&context, &changed), keep_rules, keep_stub_domains)
    };

    let work = async {
        tokio::select! {
            () = context.shutdown.cancelled() => Ok(()),
            _ = follow => Ok(()),
            outcome = serve(&context, &config, desired.subscribe(), &rules, is_redirected) => outcome,
        }
    };
    let saving = zone_objects::keep_saved(config.saved_file(zone_objects::FILE), unsaved, &context.shutdown);
    let (outcome, ()) = tokio::join!(work, saving);

    if config.daemon.is_none()
        && let Err(error) = rules.release().await
    {
        tracing::warn!(%error, "failed to release the DNS packet rules");
    }
    outcome
}

/// Serves what is desired, through the daemon or in this process.
async fn serve(
    context: &Context,
    config: &NodeConfig,
    mut desired: watch::Receiver<Desired>,
    rules: &Rules<'_>,
    is_redirected: bool,
) -> Result<()> {
    if let Some(daemon) = &config.daemon {
        let process = DaemonProcess {
            config: daemon,
            responder: &config.responder,
            is_redirected,
            desired,
            wanted_port: &rules.wanted_port,
            active_port: rules.active_port.subscribe(),
            connection: Default::default(),
        };
        let supervisor = Supervisor::new(&process, &daemon.reports);
        let directory = crate::daemon::directory_in(&daemon.data_dir);
        tokio::select! {
            error = supervisor.keep_running() => return Err(error),
            never = crate::metrics::relay(&directory) => match never {},
        }
    }

    let mut responder = Responder::new(config.responder.clone(), context.entropy.clone());
    let port = responder.listen(is_redirected, &context.tasks, &context.shutdown).await?;
    rules.wanted_port.send_replace(Some(port));
    loop {
        responder.apply(&desired.borrow_and_update());
        desired.changed().await?;
    }
}

/// The packet rules in the kernel. Until a part is known, that of an earlier process stays.
struct Rules<'a> {
    nft: NftProgram,
    addresses: &'a [IpAddr],
    roles: watch::Sender<Option<Vec<Role>>>,
    wanted_port: watch::Sender<Option<u16>>,
    active_port: watch::Sender<Option<u16>>,
}

impl Rules<'_> {
    async fn apply(&self, roles: Option<&[Role]>) -> Result<(), NftError> {
        let Some(port) = *self.wanted_port.borrow() else { return Ok(()) };
        self.nft.apply(&redirect::script(self.addresses, port, roles)).await?;
        self.active_port.send_replace(Some(port));
        Ok(())
    }

    /// Checks that the rules can be loaded, and returns the signal that another program changed them.
    async fn check_and_monitor(&self) -> Result<mpsc::Receiver<()>, NftError> {
        self.nft.apply(&redirect::trial_script(self.addresses)).await?;
        self.nft.monitor(&[redirect::TABLE])
    }

    /// Loads the rules whenever the roles or the port change, or another program, such as a firewall, changes the table.
    async fn apply_on_change(&self, mut monitor: mpsc::Receiver<()>) {
        let mut roles = self.roles.subscribe();
        let mut port = self.wanted_port.subscribe();
        let mut backoff = RULES_BACKOFF;
        loop {
            port.mark_unchanged();
            let wanted = roles.borrow_and_update().clone();
            if let Err(error) = self.apply(wanted.as_deref()).await {
                tracing::warn!(%error, "failed to load the DNS packet rules; retrying");
                backoff.wait().await;
                continue;
            }

            backoff.reset();
            tokio::select! {
                Some(()) = monitor.recv() => {}
                // The senders are our own.
                _ = roles.changed() => {}
                _ = port.changed() => {}
            }
        }
    }

    /// Frees the addresses for another DNS server. While the host has its own on port 53, the redirect stays: that
    /// server would answer NXDOMAIN for the cluster's names, whereas clients retry after a timeout.
    async fn release(&self) -> Result<(), NftError> {
        if self.active_port.borrow().is_none() {
            return Ok(());
        }

        for address in self.addresses {
            if transport::reservation::check_free(SocketAddr::new(*address, DNS_PORT)).is_err() {
                return self.apply(Some(&vec![Role::Passive; self.addresses.len()])).await;
            }
        }
        self.nft.apply(&redirect::removal_script()).await
    }
}

/// Passes on the zone's objects and decides the roles after each change. Never returns.
async fn follow_services(
    context: &Context,
    config: &NodeConfig,
    desired: &watch::Sender<Desired>,
    roles: &watch::Sender<Option<Vec<Role>>>,
    namespaces_and_nodes: &NamespacesAndNodes,
    changed: &Arc<Notify>,
    to_save: watch::Sender<Arc<ZoneObjects>>,
) {
    let serve = |objects: Arc<ZoneObjects>, are_saved: bool| {
        desired.send_modify(|desired| {
            desired.objects = Some(objects);
            desired.are_objects_saved = are_saved;
        });
    };
    let addresses = &config.responder.addresses;

    let services: Informer<Service> = start_informer(context, changed);
    let slices: Informer<EndpointSlice> = start_informer(context, changed);
    let synced = || async { tokio::join!(services.synced(), slices.synced()) };
    if tokio::time::timeout(SAVED_ZONE_DELAY, synced()).await.is_err()
        && let Some(saved) = ZoneObjects::load(&config.saved_file(zone_objects::FILE))
    {
        tracing::info!("serving the last known DNS names until the API server responds");
        serve(Arc::new(saved), true);
    }
    synced().await;

    let built_in = ObjectKey::new(role::NAMESPACE, role::SERVICE);
    loop {
        let is_enabled = !config.requires_service
            || services.is_unreadable(&built_in)
            || services.get(&built_in).is_some_and(|service| role::is_built_in(&service));
        let objects = Arc::new(ZoneObjects {
            services: services.list(),
            slices: slices.list(),
            namespaces: namespaces_and_nodes.namespace_names(),
            nodes: namespaces_and_nodes.node_addresses(),
        });
        serve(objects.clone(), false);

        let role_of = |address: &IpAddr| {
            if is_enabled && !role::is_replaced(*address, &objects.services, &objects.slices) {
                Role::Serving
            } else {
                Role::Standby
            }
        };
        let wanted: Vec<Role> = addresses.iter().map(role_of).collect();
        if roles.borrow().as_ref() != Some(&wanted) {
            for (address, role) in addresses.iter().zip(&wanted) {
                tracing::info!(%address, role = role.as_str(), "cluster DNS");
            }
            roles.send_replace(Some(wanted));
            let served = addresses.iter().copied().filter(|address| role_of(address) == Role::Serving);
            config.served_addresses.send_replace(Some(served.collect()));
        }

        to_save.send_replace(objects);
        changed.notified().await;
        tokio::time::sleep(BATCH_INTERVAL).await;
    }
}

fn start_informer<K>(context: &Context, changed: &Arc<Notify>) -> Informer<K>
where
    K: kube::Resource<DynamicType = ()> + Object,
{
    let api = Api::all(context.client.clone());
    let informer = Informer::start(&context.tasks, context.shutdown.clone(), api, Selection::default());
    let changed = changed.clone();
    informer.on_change(move |_| changed.notify_one());
    informer
}
