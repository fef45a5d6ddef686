//! The Service of the node's self-test. It exists only in this process, and gets the same rules as any other.

use std::fmt;
use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::change_tracker::ChangeTracker;
use crate::plan::ServiceName;

/// No namespace has a dot in its name.
const NAMESPACE: &str = "skiff.dev";
const NAME: &str = "self-test";

/// One IP family of the Service.
#[derive(Clone, Copy, Debug)]
pub struct TestRoute {
    /// An address of the Service CIDR that no Service has.
    pub cluster_ip: IpAddr,
    /// The pod behind it.
    pub endpoint: IpAddr,
}

/// The self-test's end of a kube-proxy. Clones share their state.
#[derive(Clone, Default)]
pub struct TestService {
    tracker: ChangeTracker,
}

impl fmt::Debug for TestService {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TestService")
    }
}

fn service_name() -> ServiceName {
    (NAMESPACE.to_owned(), NAME.to_owned())
}

impl TestService {
    /// The TCP port of the Service and of its endpoints.
    pub const PORT: u16 = 9;

    /// The tracker for a kube-proxy that starts. An earlier one in this process may have left Services in it.
    pub(crate) fn empty_tracker(&self) -> ChangeTracker {
        self.tracker.clear();
        self.tracker.clone()
    }

    /// Creates or replaces the Service.
    pub fn create(&self, routes: &[TestRoute]) {
        let service = Service {
            metadata: ObjectMeta {
                namespace: Some(NAMESPACE.to_owned()),
                name: Some(NAME.to_owned()),
                ..ObjectMeta::default()
            },
            spec: Some(ServiceSpec {
                cluster_ips: Some(routes.iter().map(|route| route.cluster_ip.to_string()).collect()),
                ports: Some(vec![ServicePort { port: Self::PORT.into(), ..ServicePort::default() }]),
                ..ServiceSpec::default()
            }),
            status: None,
        };
        let slices = routes.iter().map(|route| slice_of(route.endpoint)).collect();
        self.tracker.insert(service_name(), service, slices);
    }

    /// Deletes the Service, if it exists.
    pub fn delete(&self) {
        self.tracker.remove(service_name());
    }

    /// Whether a sync that includes the last change has begun.
    pub fn is_planned(&self) -> bool {
        !self.tracker.has_changed(&service_name())
    }
}

fn slice_of(endpoint: IpAddr) -> EndpointSlice {
    EndpointSlice {
        address_type: IpFamily::of(endpoint).name().to_owned(),
        endpoints: Some(vec![Endpoint { addresses: vec![endpoint.to_string()], ..Endpoint::default() }]),
        ports: Some(vec![EndpointPort { port: Some(TestService::PORT.into()), ..EndpointPort::default() }]),
        metadata: ObjectMeta::default(),
    }
}
