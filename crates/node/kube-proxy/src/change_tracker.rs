//! Tracks Services with their EndpointSlices, and which of them changed since the last sync.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::informer::{Change, Informer};
use host::network::ip_family::IpFamily;
use host::network::parse_cidr;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use offload::Mutex;
use tokio::sync::Notify;

use crate::metrics::{self, ENDPOINT_CHANGES, SERVICE_CHANGES};
use crate::node_services::{OwnAddresses, depends_on_own_addresses, listed_addresses};
use crate::plan::ServiceName;
use crate::protected_ports::{Listeners, OptionalPorts, ProtectedPorts, is_exposed};
use crate::proxier::ProxyMode;

/// The most trigger times that are kept for one sync.
pub(crate) const MAX_TRIGGERS: usize = 10_000;

/// The current state of a Service whose object or EndpointSlices changed.
pub struct ChangedService {
    /// Its name.
    pub name: ServiceName,
    /// Its object, if there is one.
    pub service: Option<Arc<Service>>,
    /// Its slices in the order of their names.
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// A change tracker for Services and EndpointSlices.
#[derive(Clone, Default)]
pub struct ChangeTracker {
    known: Arc<Mutex<TrackedState>>,
    changed: Arc<Notify>,
}

#[derive(Default)]
struct TrackedState {
    zone: Option<String>,
    addresses: OwnAddresses,
    service_cidrs: BTreeMap<String, Vec<IpNet>>,
    services: BTreeMap<ServiceName, Arc<Service>>,
    slices: BTreeMap<ServiceName, BTreeMap<String, Arc<EndpointSlice>>>,
    changed: BTreeSet<ServiceName>,
    triggers: Vec<(IpFamily, Timestamp)>,
    protected: Arc<ProtectedPorts>,
    /// The Services with external frontends must be checked against the protected ports again.
    is_protection_changed: bool,
}

impl TrackedState {
    fn protected_mut(&mut self) -> &mut ProtectedPorts {
        self.is_protection_changed = true;
        Arc::make_mut(&mut self.protected)
    }
}

impl ChangeTracker {
    /// Follows both from now on.
    pub fn follow(&self, services: &Informer<Service>, slices: &Informer<EndpointSlice>) {
        let this = self.clone();
        services.on_change(move |change| this.on_service_change(&change));
        let this = self.clone();
        slices.on_change(move |change| this.on_slice_change(&change));
    }

    /// Follows the zone of this proxy's node. A new zone changes which hints apply, so every Service is planned again.
    pub fn follow_zone(&self, own_node: &Informer<Node>) {
        let this = self.clone();
        own_node.on_change(move |change| {
            let zone =
                change.new.and_then(|node| node.metadata.labels.as_ref()?.get("topology.kubernetes.io/zone"));
            let known = &mut *this.known.lock();
            if known.zone.as_ref() != zone {
                known.zone = zone.cloned();
                known.changed.extend(known.services.keys().cloned());
                this.changed.notify_one();
            }
        });
    }

    /// Follows the addresses of this proxy's node, for `servicelb` load balancers and source ranges.
    pub fn follow_addresses(&self, own_node: &Informer<Node>, mode: ProxyMode) {
        let this = self.clone();
        own_node.on_change(move |change| {
            let addresses = change.new.map(|node| OwnAddresses::of(node, mode)).unwrap_or_default();
            let known = &mut *this.known.lock();
            if known.addresses != addresses {
                known.addresses = addresses;
                known.is_protection_changed = true;
                let affected = known.services.iter().filter(|(_, service)| depends_on_own_addresses(service));
                known.changed.extend(affected.map(|(name, _)| name.clone()));
                this.changed.notify_one();
            }
        });
    }

    /// Follows the addresses of all nodes, whose own ports no Service may take.
    pub(crate) fn follow_nodes(&self, nodes: &Informer<Node>) {
        let this = self.clone();
        nodes.on_change(move |change| {
            let name = change.latest().metadata.name.clone().unwrap_or_default();
            let addresses = change.new.map(|node| listed_addresses(node));
            let mut known = this.known.lock();
            if known.protected.nodes.get(&name) == addresses.as_ref() {
                return;
            }

            match addresses {
                Some(addresses) => known.protected_mut().nodes.insert(name, addresses),
                None => known.protected_mut().nodes.remove(&name),
            };
            this.changed.notify_one();
        });
    }

    /// Call it before the first sync.
    pub(crate) fn set_optional_ports(&self, ports: OptionalPorts) {
        self.known.lock().protected_mut().optional = ports;
    }

    /// Sets the listeners of Skiff's processes on this machine.
    pub(crate) fn set_listeners(&self, listeners: Listeners) {
        let mut known = self.known.lock();
        if known.protected.listeners != listeners {
            known.protected_mut().listeners = listeners;
            self.changed.notify_one();
        }
    }

    /// Has these Services planned again.
    pub(crate) fn mark_changed(&self, names: BTreeSet<ServiceName>) {
        if !names.is_empty() {
            self.known.lock().changed.extend(names);
            self.changed.notify_one();
        }
    }

    /// Forgets everything.
    pub(crate) fn clear(&self) {
        *self.known.lock() = TrackedState::default();
    }

    /// Adds a Service that the API does not have.
    pub(crate) fn insert(&self, name: ServiceName, service: Service, slices: Vec<EndpointSlice>) {
        let mut by_family = BTreeMap::new();
        for slice in slices {
            by_family.insert(slice.address_type.clone(), Arc::new(slice));
        }

        let mut known = self.known.lock();
        known.services.insert(name.clone(), Arc::new(service));
        known.slices.insert(name.clone(), by_family);
        known.changed.insert(name);
        self.changed.notify_one();
    }

    /// Undoes [`Self::insert`].
    pub(crate) fn remove(&self, name: ServiceName) {
        let mut known = self.known.lock();
        if known.services.remove(&name).is_some() {
            known.slices.remove(&name);
            known.changed.insert(name);
            self.changed.notify_one();
        }
    }

    /// Whether the next [`Self::take`] will return this Service.
    pub(crate) fn has_changed(&self, name: &ServiceName) -> bool {
        self.known.lock().changed.contains(name)
    }

    /// The ports that no Service gets. Read them after [`Self::take`], like the zone.
    pub(crate) fn protected_ports(&self) -> Arc<ProtectedPorts> {
        self.known.lock().protected.clone()
    }

    /// Follows the ServiceCIDRs. One that is being deleted counts, since it stays while Services have its addresses.
    pub fn follow_service_cidrs(&self, service_cidrs: &Informer<ServiceCIDR>) {
        let this = self.clone();
        service_cidrs.on_change(move |change| {
            let name = change.latest().metadata.name.clone().unwrap_or_default();
            let mut known = this.known.lock();
            match change.new.and_then(|new| new.spec.as_ref()?.cidrs.as_ref()) {
                Some(cidrs) => {
                    let networks = cidrs.iter().filter_map(|cidr| parse_cidr(cidr)).collect();
                    known.service_cidrs.insert(name, networks)
                }
                None => known.service_cidrs.remove(&name),
            };
            this.changed.notify_one();
        });
    }

    /// The CIDRs of all ServiceCIDRs.
    pub fn service_cidrs(&self) -> Vec<IpNet> {
        self.known.lock().service_cidrs.values().flatten().copied().collect()
    }

    /// The node's addresses. Read them after [`Self::take`], like the zone.
    pub fn addresses(&self) -> OwnAddresses {
        self.known.lock().addresses.clone()
    }

    /// The node's zone. Read it after [`Self::take`], so that it is at least as new as the changes.
    pub fn zone(&self) -> Option<String> {
        self.known.lock().zone.clone()
    }

    /// Returns when something may have changed.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// All Services that changed since the last call.
    pub fn take(&self) -> Vec<ChangedService> {
        let mut known = self.known.lock();
        let mut names = std::mem::take(&mut known.changed);
        if std::mem::take(&mut known.is_protection_changed) {
            let exposed = known.services.iter().filter(|(_, service)| is_exposed(service));
            names.extend(exposed.map(|(name, _)| name.clone()));
        }

        let changed = |name: ServiceName| {
            let slices = known.slices.get(&name).map(|slices| slices.values().cloned().collect());
            ChangedService {
                service: known.services.get(&name).cloned(),
                slices: slices.unwrap_or_default(),
                name,
            }
        };
        names.into_iter().map(changed).collect()
    }

    /// When the changes of EndpointSlices since the last call were triggered. Read them before [`Self::take`].
    pub(crate) fn take_triggers(&self) -> Vec<(IpFamily, Timestamp)> {
        std::mem::take(&mut self.known.lock().triggers)
    }

    fn on_service_change(&self, change: &Change<'_, Service>) {
        SERVICE_CHANGES.with([]).inc();
        let metadata = &change.latest().metadata;
        let (Some(namespace), Some(name)) = (&metadata.namespace, &metadata.name) else { return };
        let name = (namespace.clone(), name.clone());

        let mut known = self.known.lock();
        if is_of_api_server(metadata) {
            let cluster_ip = change.latest().spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref());
            known.protected_mut().api_cluster_ip = cluster_ip.and_then(|text| text.parse().ok());
        }

        match change.new {
            Some(service) => known.services.insert(name.clone(), service.clone()),
            None => known.services.remove(&name),
        };
        known.changed.insert(name);
        self.changed.notify_one();
    }

    fn on_slice_change(&self, change: &Change<'_, EndpointSlice>) {
        ENDPOINT_CHANGES.with([]).inc();
        let mut known = self.known.lock();
        if let Some(new) = change.new
            && known.triggers.len() < MAX_TRIGGERS
        {
            known.triggers.extend(metrics::trigger(change.old.map(|old| &**old), new));
        }
        if is_of_api_server(&change.latest().metadata) {
            known.protected_mut().add_api_servers(change.latest());
        }

        // The slice's label may have changed, so the old and the new version can belong to different Services.
        if let Some((service, name)) = change.old.and_then(|slice| service_and_slice_name(slice)) {
            if let Some(slices) = known.slices.get_mut(&service) {
                slices.remove(&name);
                if slices.is_empty() {
                    known.slices.remove(&service);
                }
            }
            known.changed.insert(service);
        }
        if let Some(slice) = change.new
            && let Some((service, name)) = service_and_slice_name(slice)
        {
            known.slices.entry(service.clone()).or_default().insert(name, slice.clone());
            known.changed.insert(service);
        }
        self.changed.notify_one();
    }
}

/// The Service that a slice belongs to, and the slice's own name.
fn service_and_slice_name(slice: &EndpointSlice) -> Option<(ServiceName, String)> {
    let metadata = &slice.metadata;
    let service = metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(((metadata.namespace.clone()?, service.clone()), metadata.name.clone()?))
}

/// Whether this is the Service or the EndpointSlice that the API servers maintain for themselves.
fn is_of_api_server(metadata: &ObjectMeta) -> bool {
    metadata.namespace.as_deref() == Some("default") && metadata.name.as_deref() == Some("kubernetes")
}
