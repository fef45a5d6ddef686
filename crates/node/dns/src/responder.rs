//! The part of a node's DNS that serves queries. It is told what to serve, and knows nothing of the API.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use offload::RwLock;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::forward::{Forwarder, Upstreams};
use crate::redirect::{FIRST_PORT, LAST_PORT};
use crate::server::{DNS_PORT, Error, Server};
use crate::stub_domains::{COREDNS_CUSTOM, KUBE_DNS, Parser};
use crate::updates::Desired;
use crate::zone::{SharedZone, Zone};

/// Where a node serves DNS, and for which domain.
#[derive(Clone, Debug)]
pub struct ResponderConfig {
    /// The cluster DNS addresses, which must be assigned to a link of this node.
    pub addresses: Vec<IpAddr>,
    /// The cluster domain, `cluster.local`.
    pub domain: String,
    /// The file with the upstream name servers; empty for `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
}

pub(crate) struct Responder {
    config: ResponderConfig,
    zone: SharedZone,
    forwarder: Arc<Forwarder>,
    entropy: Entropy,
    served: Desired,
}

impl Responder {
    pub fn new(config: ResponderConfig, entropy: Entropy) -> Self {
        let path = if config.resolv_conf.as_os_str().is_empty() {
            host::network::resolv_conf::DEFAULT_PATH.into()
        } else {
            config.resolv_conf.clone()
        };
        let upstreams = Upstreams::File { path, except: config.addresses.clone() };

        Self {
            zone: Arc::new(RwLock::new(Arc::new(Zone::unsynced(&config.domain)))),
            forwarder: Arc::new(Forwarder::new(upstreams, entropy.clone())),
            served: Desired::default(),
            entropy,
            config,
        }
    }

    /// Serves until shutdown, on a free port to which packet rules can redirect the queries, or else on port 53. Returns the port.
    pub async fn listen(
        &self,
        is_redirected: bool,
        tasks: &TaskTracker,
        shutdown: &CancellationToken,
    ) -> Result<u16, Error> {
        let mut port = if is_redirected { FIRST_PORT } else { DNS_PORT };
        let servers = loop {
            match self.bind_all(port).await {
                Err(Error::Listen { error, .. })
                    if is_redirected && port < LAST_PORT && error.kind() == ErrorKind::AddrInUse =>
                {
                    port += 1
                }
                bound => break bound?,
            }
        };

        for server in servers {
            server.start(tasks, shutdown);
        }
        Ok(port)
    }

    async fn bind_all(&self, port: u16) -> Result<Vec<Server>, Error> {
        let mut servers = Vec::new();
        for address in &self.config.addresses {
            let listen = SocketAddr::new(*address, port);
            let bound = Server::with_forwarder(
                listen,
                self.zone.clone(),
                self.forwarder.clone(),
                self.entropy.clone(),
            );
            servers.push(bound.await?);
        }
        Ok(servers)
    }

    pub fn apply(&mut self, desired: &Desired) {
        let ResponderConfig { addresses, domain, .. } = &self.config;
        let served_objects = self.served.objects.as_ref();
        if let Some(objects) = &desired.objects
            && served_objects.is_none_or(|served| !desired.are_objects_saved && !Arc::ptr_eq(served, objects))
        {
            let zone = Arc::new(objects.zone(domain, addresses));
            *self.zone.write() = zone;
            self.served.objects = Some(objects.clone());
        }

        if let Some(settings) = &desired.settings
            && self.served.settings != desired.settings
        {
            // Invalid entries were reported when the ConfigMaps were read.
            let mut parser = Parser::new(domain, addresses);
            for name in [KUBE_DNS, COREDNS_CUSTOM] {
                if let Some(data) = settings.get(name) {
                    parser.add(name, data);
                }
            }
            self.forwarder.set_stub_domains(parser.finish());
            self.served.settings = Some(settings.clone());
        }
    }
}
