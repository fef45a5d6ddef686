//! Reads and writes EndpointSlices, for the EndpointSlice and mirroring controllers.

use std::sync::Arc;

use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, ObjectKey};
use k8s_openapi::api::discovery::v1::{EndpointPort, EndpointSlice};
use kube::api::DeleteParams;
use small_code::StableSort;

use crate::framework::expectations::{Expectations, encode_body};
use crate::network::services;

pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Names the controller that manages a slice.
pub(crate) const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";

/// The writes for a Service, in this order, so that an endpoint that moves is never missing.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub create: Vec<EndpointSlice>,
    pub update: Vec<EndpointSlice>,
    pub delete: Vec<Arc<EndpointSlice>>,
}

/// A port of a slice with its defaults applied. Ports are sorted by these fields, in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlicePort {
    pub name: String,
    pub protocol: String,
    pub number: Option<i32>,
    pub app_protocol: Option<String>,
}

/// The ports of a slice, sorted so that they can be compared.
pub(crate) type Ports = Vec<SlicePort>;

/// The Service of a slice that `manager` manages.
fn service_of<'a>(slice: &'a EndpointSlice, manager: &str) -> Option<&'a str> {
    let labels = slice.metadata.labels.as_ref()?;
    if labels.get(MANAGER_LABEL)? != manager {
        return None;
    }
    labels.get(SERVICE_LABEL).map(String::as_str)
}

/// Queues the Service of each changed slice that `manager` manages or managed.
pub(crate) fn register_handlers(
    queue: &WorkQueue<ObjectKey>,
    slices: &Informer<EndpointSlice>,
    manager: &'static str,
) {
    let keys = queue.clone();
    slices.on_change(move |change: Change<'_, EndpointSlice>| {
        for slice in [change.old, change.new].into_iter().flatten() {
            if let Some(service) = service_of(slice, manager) {
                keys.add(ObjectKey::new(slice.metadata.namespace.clone().unwrap_or_default(), service));
            }
        }
    });
}

pub(crate) fn comparable_ports(ports: Option<&Vec<EndpointPort>>) -> Ports {
    let mut comparable = Ports::new();
    for port in ports.into_iter().flatten() {
        comparable.push(SlicePort {
            name: port.name.clone().unwrap_or_default(),
            protocol: services::protocol(port.protocol.as_ref()).to_owned(),
            number: port.port,
            app_protocol: port.app_protocol.clone(),
        });
    }

    comparable.stable_sort();
    comparable
}

pub(crate) fn to_api_ports(ports: &Ports) -> Option<Vec<EndpointPort>> {
    if ports.is_empty() {
        return None;
    }

    let converted = ports.iter().map(|port| EndpointPort {
        name: Some(port.name.clone()),
        protocol: Some(port.protocol.clone()),
        port: port.number,
        app_protocol: port.app_protocol.clone(),
    });
    Some(converted.collect())
}

/// The EndpointSlices of one manager.
pub(crate) struct ManagedSlices {
    client: kube::Client,
    slices: Informer<EndpointSlice>,
    by_service: Index<EndpointSlice>,
    manager: &'static str,
    writes: Expectations,
}

impl ManagedSlices {
    /// Starts without expectations.
    pub(crate) fn new(
        client: &kube::Client,
        slices: &Informer<EndpointSlice>,
        manager: &'static str,
    ) -> Self {
        let by_service = slices.index(move |slice| {
            let Some(service) = service_of(slice, manager) else { return Vec::new() };
            let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
            vec![ObjectKey::new(namespace, service).to_string()]
        });

        Self {
            client: client.clone(),
            slices: slices.clone(),
            by_service,
            manager,
            writes: Expectations::default(),
        }
    }

    /// Forgets a deleted Service.
    pub(crate) fn forget(&self, service: &ObjectKey) {
        self.writes.forget(service);
    }

    /// The slices of a Service; `None` while expectations are unmet. `owner` is the UID of their controller.
    pub(crate) async fn slices_of(
        &self,
        service: &ObjectKey,
        owner: &str,
    ) -> kube::Result<Option<Vec<Arc<EndpointSlice>>>> {
        let api: Api<EndpointSlice> = Api::namespaced(self.client.clone(), &service.namespace);
        let selector = format!("{SERVICE_LABEL}={},{MANAGER_LABEL}={}", service.name, self.manager);
        self.writes.resolve_unknown_writes(service, &api, &selector, owner).await?;

        let cache_revision = self.slices.revision();
        let slices = self.by_service.get(&service.to_string());
        let is_alive = |uid: &str| {
            let has_uid = |slice: &Arc<EndpointSlice>| slice.metadata.uid.as_deref() == Some(uid);
            slices.iter().any(|slice| has_uid(slice) && slice.metadata.deletion_timestamp.is_none())
        };
        Ok(self.writes.are_satisfied(service, cache_revision, is_alive).then_some(slices))
    }

    pub(crate) async fn apply(&self, service: &ObjectKey, plan: Plan) -> kube::Result<()> {
        let api: Api<EndpointSlice> = Api::namespaced(self.client.clone(), &service.namespace);
        for slice in &plan.create {
            self.writes.create_encoded(service, &api, encode_body(slice)).await?;
        }
        for slice in &plan.update {
            let name = slice.metadata.name.as_deref().unwrap_or_default();
            self.writes.expect_written(service, &api.put(name, slice).await?);
        }
        for slice in &plan.delete {
            self.writes.delete(service, &api, &**slice, DeleteParams::default()).await?;
        }
        Ok(())
    }
}
