//! The objects that a zone is built from, and their copy on disk.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::api::ObjectMeta;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::saved::SavedFile;
use crate::zone::{NodeAddresses, Zone};

pub(crate) const FILE: &str = "dns-zone.json";
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// A larger zone is saved less often, to spare the CPU and flash storage.
const SAVED_BYTES_PER_SECOND: usize = 10 << 10;

#[derive(Default)]
pub(crate) struct ZoneObjects {
    pub services: Vec<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
    pub namespaces: Option<BTreeSet<String>>,
    pub nodes: NodeAddresses,
}

/// The contents of the file.
#[derive(Serialize, Deserialize)]
struct SavedZone {
    services: Vec<Service>,
    slices: Vec<EndpointSlice>,
    namespaces: Option<BTreeSet<String>>,
    nodes: NodeAddresses,
}

impl ZoneObjects {
    pub(crate) fn zone(&self, domain: &str, name_server: &[IpAddr]) -> Zone {
        Zone::build(domain, &self.services, &self.slices)
            .with_namespaces(self.namespaces.clone())
            .with_nodes(self.nodes.clone())
            .with_name_server(name_server.to_vec())
    }

    pub(crate) fn load(file: &SavedFile) -> Option<ZoneObjects> {
        let SavedZone { services, slices, namespaces, nodes } = file.load()?;
        let services = services.into_iter().map(Arc::new).collect();
        let slices = slices.into_iter().map(Arc::new).collect();
        Some(ZoneObjects { services, slices, namespaces, nodes })
    }

    /// Leaves out the larger fields that no name depends on, so that their changes cause no write.
    fn to_saved(&self) -> SavedZone {
        SavedZone {
            services: self.services.iter().map(|service| reduce_service(service)).collect(),
            slices: self.slices.iter().map(|slice| reduce_slice(slice)).collect(),
            namespaces: self.namespaces.clone(),
            nodes: self.nodes.clone(),
        }
    }
}

fn name_only(metadata: &ObjectMeta) -> ObjectMeta {
    ObjectMeta { name: metadata.name.clone(), namespace: metadata.namespace.clone(), ..ObjectMeta::default() }
}

pub(crate) fn reduce_service(service: &Service) -> Service {
    Service { metadata: name_only(&service.metadata), spec: service.spec.clone(), status: None }
}

pub(crate) fn reduce_slice(slice: &EndpointSlice) -> EndpointSlice {
    let endpoints = slice.endpoints.iter().flatten().map(|endpoint| Endpoint {
        addresses: endpoint.addresses.clone(),
        conditions: endpoint.conditions.clone(),
        hostname: endpoint.hostname.clone(),
        ..Endpoint::default()
    });
    EndpointSlice {
        metadata: ObjectMeta { labels: slice.metadata.labels.clone(), ..name_only(&slice.metadata) },
        address_type: slice.address_type.clone(),
        endpoints: Some(endpoints.collect()),
        ports: slice.ports.clone(),
    }
}

/// Saves the objects after changes until their sender is dropped. A shutdown saves the last change at once.
pub(crate) async fn keep_saved(
    mut file: SavedFile,
    mut updates: watch::Receiver<Arc<ZoneObjects>>,
    shutdown: &CancellationToken,
) {
    while updates.changed().await.is_ok() {
        let objects = updates.borrow_and_update().clone();
        let size = file.save(move || objects.to_saved()).await;

        let interval = Duration::from_secs((size / SAVED_BYTES_PER_SECOND) as u64).max(MIN_SAVE_INTERVAL);
        shutdown.run_until_cancelled(tokio::time::sleep(interval)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::zone::Lookup;

    #[tokio::test]
    async fn format_1_resolves_also_after_it_is_saved_again() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/fixtures/node-state");
        let objects = ZoneObjects::load(&SavedFile::new(Some(&fixtures), FILE)).expect("format 1");

        let directory = tempfile::tempdir().expect("a directory");
        let mut file = SavedFile::new(Some(directory.path()), FILE);
        file.save(move || objects.to_saved()).await;
        let zone = ZoneObjects::load(&file).expect("saved").zone("cluster.local", &[]);

        for (name, address) in
            [("web", "10.43.0.7"), ("web-0.web", "10.42.0.5"), ("_http._tcp.web", "10.43.0.7")]
        {
            let found = zone.look_up(&format!("{name}.default.svc.cluster.local"));
            assert!(
                matches!(&found, Lookup::Targets(all) if all[0].address.to_string() == address),
                "{found:?}"
            );
        }
        assert_eq!(zone.look_up("web-1.web.default.svc.cluster.local"), Lookup::Missing, "it is not ready");
        assert!(matches!(zone.look_up("worker"), Lookup::Node(_)));
    }
}
