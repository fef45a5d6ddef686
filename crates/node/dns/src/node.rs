//! Runs the DNS server of a node: its listeners, its packet rules, and the informers that keep both current.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::api::Object;
use api_client::informer::{Informer, Selection};
use api_client::{Api, Context, ObjectKey};
use host::nft::{Nft, NftError, NftProgram};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use offload::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use transport::retry::Backoff;

use crate::forward::{Forwarder, Upstreams};
use crate::namespaces_and_nodes::NamespacesAndNodes;
use crate::redirect::{self, Role};
use crate::saved::SavedFile;
use crate::server::{DNS_PORT, Error, Server};
use crate::zone::{SharedZone, Zone};
use crate::zone_objects::{self, ZoneObjects};
use crate::{config_maps, role};

/// Changes within this interval cause one rebuild of the zone.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How long the API server may take before the saved zone is served. That may deny names that exist by now.
const SAVED_ZONE_DELAY: Duration = Duration::from_secs(2);
const RULES_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);
/// The server listens on the first free port from the first to the last.
const FIRST_PORT: u16 = 10053;
const LAST_PORT: u16 = 10062;

/// The DNS server of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster DNS addresses, which must be assigned to a link of this node.
    pub addresses: Vec<IpAddr>,
    /// The cluster domain, `cluster.local`.
    pub domain: String,
    /// The file with the upstream name servers; empty for `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Serve only while the cluster has the built-in DNS Service. This is how agents follow `--disable coredns`.
    pub requires_service: bool,
    /// An existing directory in which names and stub domains are kept for a restart without a server.
    pub state_dir: Option<PathBuf>,
}

impl NodeConfig {
    fn saved_zone(&self) -> SavedFile {
        SavedFile::new(self.state_dir.as_deref(), zone_objects::FILE)
    }
}

/// Runs until shutdown.
pub async fn run(context: Context, config: NodeConfig) -> Result<(), Error> {
    let zone: SharedZone = Arc::new(RwLock::new(Arc::new(Zone::unsynced(&config.domain))));
    let path = if config.resolv_conf.as_os_str().is_empty() {
        host::resolv_conf::DEFAULT_PATH.into()
    } else {
        config.resolv_conf.clone()
    };
    let upstreams = Upstreams::File { path, except: config.addresses.clone() };
    let forwarder = Arc::new(Forwarder::new(upstreams, context.entropy.clone()));
    let listeners = Listeners { context: &context, config: &config, zone: &zone, forwarder: &forwarder };
    let mut port = FIRST_PORT;
    while let Err(error) = listeners.start(port).await {
        if port == LAST_PORT
            || !matches!(&error, Error::Listen { error, .. } if error.kind() == ErrorKind::AddrInUse)
        {
            return Err(error);
        }
        port += 1;
    }
    let rules = Rules { nft: NftProgram::new(context.tasks.clone()), addresses: &config.addresses, port };
    let monitor = match rules.install().await {
        Ok(monitor) => Some(monitor),
        Err(error) => {
            tracing::warn!(%error, "failed to load the DNS packet rules; listening on port 53 itself");
            listeners.start(DNS_PORT).await?;
            None
        }
    };
    let (roles, wanted) = watch::channel(None);
    let has_rules = monitor.is_some();
    let keep_rules = async {
        if let Some(monitor) = monitor {
            rules.reapply_on_change(monitor, wanted).await;
        }
    };

    let settings = SavedFile::new(config.state_dir.as_deref(), config_maps::FILE);
    let stubs = config_maps::follow(&context, &config.domain, &config.addresses, &forwarder, settings);

    let changed = Arc::new(Notify::new());
    let namespaces_and_nodes = NamespacesAndNodes::default();
    let (objects, unsaved) = watch::channel(Arc::default());
    let keep_zone =
        follow_services(&context, &config, &zone, &roles, &namespaces_and_nodes, &changed, objects);
    let work =
        async { tokio::join!(keep_zone, namespaces_and_nodes.start(&context, &changed), keep_rules, stubs) };
    let saving = zone_objects::keep_saved(config.saved_zone(), unsaved, &context.shutdown);
    tokio::join!(context.shutdown.run_until_cancelled(work), saving);

    if has_rules && let Err(error) = rules.release().await {
        tracing::warn!(%error, "failed to release the DNS packet rules");
    }
    Ok(())
}

struct Listeners<'a> {
    context: &'a Context,
    config: &'a NodeConfig,
    zone: &'a SharedZone,
    forwarder: &'a Arc<Forwarder>,
}

impl Listeners<'_> {
    /// Serves this port on all addresses, or on none.
    async fn start(&self, port: u16) -> Result<(), Error> {
        let mut servers = Vec::new();
        for address in &self.config.addresses {
            let listen = SocketAddr::new(*address, port);
            let entropy = self.context.entropy.clone();
            servers.push(
                Server::with_forwarder(listen, self.zone.clone(), self.forwarder.clone(), entropy).await?,
            );
        }
        for server in servers {
            server.start(&self.context.tasks, &self.context.shutdown);
        }
        Ok(())
    }
}

/// The packet rules in the kernel.
struct Rules<'a> {
    nft: NftProgram,
    addresses: &'a [IpAddr],
    port: u16,
}

impl Rules<'_> {
    async fn apply(&self, roles: Option<&[Role]>) -> Result<(), NftError> {
        self.nft.apply(&redirect::script(self.addresses, self.port, roles)).await
    }

    /// Loads the rules, and returns the signal that another program changed them.
    async fn install(&self) -> Result<mpsc::Receiver<()>, NftError> {
        let monitor = self.nft.monitor(&[redirect::TABLE])?;
        self.apply(None).await?;
        Ok(monitor)
    }

    /// Loads the rules again whenever the roles change or another program, such as a firewall, changes the table.
    async fn reapply_on_change(
        &self,
        mut monitor: mpsc::Receiver<()>,
        mut roles: watch::Receiver<Option<Vec<Role>>>,
    ) {
        loop {
            tokio::select! {
                Some(()) = monitor.recv() => {}
                Ok(()) = roles.changed() => {}
                else => return,
            }
            let mut backoff = RULES_BACKOFF;
            loop {
                let wanted = roles.borrow_and_update().clone();
                let Err(error) = self.apply(wanted.as_deref()).await else { break };
                tracing::warn!(%error, "failed to load the DNS packet rules; retrying");
                backoff.wait().await;
            }
        }
    }

    /// Frees the addresses for another DNS server. While the host has its own on port 53, the redirect stays: that
    /// server would answer NXDOMAIN for the cluster's names, whereas clients retry after a timeout.
    async fn release(&self) -> Result<(), NftError> {
        for address in self.addresses {
            if transport::reservation::check_free(SocketAddr::new(*address, DNS_PORT)).is_err() {
                return self.apply(Some(&vec![Role::Passive; self.addresses.len()])).await;
            }
        }
        self.nft.apply(&redirect::removal_script()).await
    }
}

/// Rebuilds the zone and decides the roles after each change. Never returns.
async fn follow_services(
    context: &Context,
    config: &NodeConfig,
    zone: &SharedZone,
    roles: &watch::Sender<Option<Vec<Role>>>,
    namespaces_and_nodes: &NamespacesAndNodes,
    changed: &Arc<Notify>,
    to_save: watch::Sender<Arc<ZoneObjects>>,
) {
    let serve = |objects: &ZoneObjects| {
        let new = Arc::new(objects.zone(&config.domain, &config.addresses));
        *zone.write() = new;
    };

    let services: Informer<Service> = start_informer(context, changed);
    let slices: Informer<EndpointSlice> = start_informer(context, changed);
    let synced = || async { tokio::join!(services.synced(), slices.synced()) };
    if tokio::time::timeout(SAVED_ZONE_DELAY, synced()).await.is_err()
        && let Some(saved) = ZoneObjects::load(&config.saved_zone())
    {
        tracing::info!("serving the last known DNS names until the API server responds");
        serve(&saved);
    }
    synced().await;

    let built_in = ObjectKey::new(role::NAMESPACE, role::SERVICE);
    loop {
        let is_enabled = !config.requires_service
            || services.is_unreadable(&built_in)
            || services.get(&built_in).is_some_and(|service| role::is_built_in(&service));
        let objects = ZoneObjects {
            services: services.list(),
            slices: slices.list(),
            namespaces: namespaces_and_nodes.namespace_names(),
            nodes: namespaces_and_nodes.node_addresses(),
        };
        serve(&objects);

        let role_of = |address: &IpAddr| {
            if is_enabled && !role::is_replaced(*address, &objects.services, &objects.slices) {
                Role::Serving
            } else {
                Role::Standby
            }
        };
        let wanted: Vec<Role> = config.addresses.iter().map(role_of).collect();
        if roles.borrow().as_ref() != Some(&wanted) {
            tracing::info!(addresses = ?config.addresses, roles = ?wanted, "cluster DNS");
            roles.send_replace(Some(wanted));
        }

        to_save.send_replace(Arc::new(objects));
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
