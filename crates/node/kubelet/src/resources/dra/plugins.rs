//! The kubelet plugins of DRA drivers, and the calls to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{anyhow, bail};
use grpc::Connection;
use offload::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::health::{Health, HealthMonitor};
use super::messages::{
    Claim, ClaimsRequest, Device, NodePrepareResourcesResponse, NodeUnprepareResourcesResponse,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// A version of the `DRAPlugin` service.
#[derive(Debug)]
struct Service {
    name: &'static str,
    prepare: &'static str,
    unprepare: &'static str,
}

/// In order of preference.
static SERVICES: [Service; 2] = [
    Service {
        name: "v1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
    },
    Service {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

/// One instance of a driver. It is registered until this is dropped.
#[derive(Debug)]
pub(crate) struct Plugin {
    connection: Connection,
    service: &'static Service,
    health: HealthMonitor,
}

impl Plugin {
    /// Follows the health of the plugin's devices, if it reports that.
    pub async fn watch_health(&self) {
        self.health.run(&self.connection).await;
    }
}

/// The registered plugins. A driver has several during a rolling update.
#[derive(Debug, Default)]
pub(crate) struct Plugins {
    /// By driver name, the oldest first.
    drivers: Mutex<BTreeMap<String, Vec<Weak<Plugin>>>>,
    registered: watch::Sender<()>,
    health_changes: watch::Sender<()>,
}

fn not_registered(driver: &str) -> anyhow::Error {
    anyhow!("DRA driver {driver} is not registered")
}

impl Plugins {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Weak<Plugin>>>> {
        let mut drivers = self.drivers.lock();
        for plugins in drivers.values_mut() {
            plugins.retain(|plugin| plugin.strong_count() > 0);
        }
        drivers
    }

    /// Registers a plugin that serves some of the `services` at a socket.
    pub fn register(&self, driver: &str, socket: &Path, services: &[String]) -> anyhow::Result<Arc<Plugin>> {
        if let Some(problem) = api_machinery::names::is_dns1123_subdomain(&driver.to_lowercase()).first() {
            bail!("invalid DRA driver name {driver:?}: {problem}");
        }
        let Some(service) = SERVICES.iter().find(|service| services.iter().any(|name| name == service.name))
        else {
            let supported: Vec<&str> = SERVICES.iter().map(|service| service.name).collect();
            bail!(
                "none of services supported by the plugin ({}) are supported by the kubelet ({})",
                services.join(", "),
                supported.join(", ")
            );
        };

        let health = HealthMonitor::new(services, self.health_changes.clone());
        let plugin = Arc::new(Plugin { connection: Connection::new(socket), service, health });
        self.lock().entry(driver.to_owned()).or_default().push(Arc::downgrade(&plugin));
        self.registered.send_replace(());
        tracing::info!(driver, service = service.name, "registered DRA plugin");
        Ok(plugin)
    }

    /// Notifies when the health of a device may have changed.
    pub fn health_updates(&self) -> watch::Receiver<()> {
        self.health_changes.subscribe()
    }

    /// The report of the driver's newest plugin that has one.
    pub(super) fn health_of(&self, driver: &str, device: &Device) -> Health {
        let plugins = self.lock().get(driver).cloned().unwrap_or_default();
        plugins
            .iter()
            .rev()
            .find_map(|plugin| plugin.upgrade()?.health.health_of(device))
            .unwrap_or(Health::UNKNOWN)
    }

    pub(super) fn registrations(&self) -> watch::Receiver<()> {
        self.registered.subscribe()
    }

    /// The sockets of each driver. A driver whose last plugin is gone is reported one more time, without sockets.
    pub(super) fn sockets(&self) -> BTreeMap<String, Vec<PathBuf>> {
        let mut drivers = self.lock();
        let mut sockets = BTreeMap::new();
        for (name, plugins) in drivers.iter() {
            let paths =
                plugins.iter().filter_map(Weak::upgrade).map(|plugin| plugin.connection.socket().to_owned());
            sockets.insert(name.clone(), paths.collect());
        }

        drivers.retain(|_, plugins| !plugins.is_empty());
        sockets
    }

    pub fn require(&self, driver: &str) -> anyhow::Result<()> {
        let plugins = self.lock().get(driver).cloned().unwrap_or_default();
        if plugins.iter().any(|plugin| plugin.upgrade().is_some()) {
            Ok(())
        } else {
            Err(not_registered(driver))
        }
    }

    /// Calls the newest plugin of a driver that can be reached.
    async fn call<Response: prost::Message + Default + 'static>(
        &self,
        driver: &str,
        method: fn(&Service) -> &'static str,
        claim: &Claim,
    ) -> anyhow::Result<Response> {
        let plugins = self.lock().get(driver).cloned().unwrap_or_default();
        let mut failure = not_registered(driver);
        for plugin in plugins.into_iter().rev() {
            let target = plugin.upgrade().map(|plugin| (plugin.connection.clone(), method(plugin.service)));
            let Some((connection, path)) = target else { continue };
            match connection.unary(path, ClaimsRequest { claims: vec![claim.clone()] }, CALL_TIMEOUT).await {
                Err(error) if error.is_unavailable() => failure = error.into(),
                result => return Ok(result?),
            }
        }
        Err(failure)
    }

    pub(super) async fn prepare(&self, driver: &str, claim: &Claim) -> anyhow::Result<Vec<Device>> {
        let mut response: NodePrepareResourcesResponse = self
            .call(driver, |service| service.prepare, claim)
            .await
            .map_err(|error| anyhow!("NodePrepareResources: {error}"))?;

        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(result.devices),
            Some(result) => {
                Err(anyhow!("NodePrepareResources failed for ResourceClaim {}: {}", claim.name, result.error))
            }
            None => Err(anyhow!("NodePrepareResources skipped ResourceClaim {}", claim.name)),
        }
    }

    pub(super) async fn unprepare(&self, driver: &str, claim: &Claim) -> anyhow::Result<()> {
        let mut response: NodeUnprepareResourcesResponse = self
            .call(driver, |service| service.unprepare, claim)
            .await
            .map_err(|error| anyhow!("NodeUnprepareResources: {error}"))?;

        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(()),
            Some(result) => Err(anyhow!(
                "NodeUnprepareResources failed for ResourceClaim {}: {}",
                claim.name,
                result.error
            )),
            None => Err(anyhow!("NodeUnprepareResources skipped ResourceClaim {}", claim.name)),
        }
    }
}
