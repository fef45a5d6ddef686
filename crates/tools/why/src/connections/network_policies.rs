//! Which NetworkPolicies block a pod from a Service. Evaluates the same compiled policies that nodes enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{self as discovery, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use network_policy::pod::{DNS_NAME, DNS_NAMESPACE, DNS_PORT, PolicyPod};
use network_policy::policy::{Connection, Direction, Endpoint, NamespaceLabels, Policy, Protocol};
use serde_json::Value;
use small_code::{CollectBTree, StableSort};

use crate::explanation::Cause;
use crate::snapshot::{ClusterSnapshot, NetworkView, service_of_slice};
use crate::text::Text;

/// The most endpoints of one Service that are evaluated, counting each port.
const MAX_BACKENDS: usize = 256;

/// A port of one endpoint of a Service.
struct Backend<'a> {
    endpoint: Endpoint<'a>,
    port: (Protocol, u16),
    ingress_policies: Vec<&'a Policy>,
}

struct Evaluator<'a> {
    view: &'a NetworkView,
    namespaces: NamespaceLabels,
    pods: BTreeMap<IpAddr, &'a PolicyPod>,
    dns: PolicyPod,
}

fn namespace_and_name(metadata: &ObjectMeta) -> (&str, &str) {
    (metadata.namespace.as_deref().unwrap_or_default(), metadata.name.as_deref().unwrap_or_default())
}

fn full_name(metadata: &ObjectMeta) -> String {
    let (namespace, name) = namespace_and_name(metadata);
    format!("{namespace}/{name}")
}

/// For a pod, the Services that it is blocked from; for a Service, the pods that are blocked from it.
pub(crate) fn causes(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let view = &snapshot.network;
    let own_namespace = object.str_at("/metadata/namespace");
    let own = (own_namespace, object.str_at("/metadata/name"));
    let is_pod = match object.str_at("/kind") {
        "Pod" => true,
        "Service" => false,
        _ => return Vec::new(),
    };

    let mut clients: Vec<_> =
        view.pods.iter().filter(|pod| !is_pod || namespace_and_name(&pod.metadata) == own).collect();
    let mut services: Vec<_> =
        view.services.iter().filter(|one| is_pod || namespace_and_name(&one.metadata) == own).collect();
    // The text names only the first few objects of a cause: start with the object's own namespace.
    clients.stable_sort_by_key(|pod| pod.namespace() != own_namespace);
    services.stable_sort_by_key(|service| {
        service.metadata.namespace.as_deref().unwrap_or_default() != own_namespace
    });

    let evaluator = Evaluator::new(view);
    let mut causes = Vec::new();
    for service in services.into_iter().take_while(|_| snapshot.has_time()) {
        let backends = evaluator.backends(service);
        for client in clients.iter().take_while(|_| snapshot.has_time()) {
            let other = if is_pod {
                text!("Service {}", full_name(&service.metadata))
            } else {
                text!("Pod {}", full_name(&client.metadata))
            };
            // A namespace that isolates its own pods says nothing about the Services of others.
            let is_unrelated = !is_pod && client.namespace() != own_namespace;
            for direction in
                [Direction::Egress, Direction::Ingress].into_iter().skip(usize::from(is_unrelated))
            {
                if let Some(cause) = evaluator.blocking_cause(client, &backends, direction) {
                    causes.push(cause.about(other.clone()));
                }
            }
        }
    }
    causes
}

fn is_slice_of(slice: &EndpointSlice, namespace: &str, service: &str) -> bool {
    let (own_namespace, _) = namespace_and_name(&slice.metadata);
    own_namespace == namespace && service_of_slice(slice) == Some(service)
}

fn is_ready(endpoint: &discovery::Endpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
}

impl<'a> Evaluator<'a> {
    fn new(view: &'a NetworkView) -> Self {
        let labels = view.namespaces.iter().map(|namespace| {
            let (_, name) = namespace_and_name(&namespace.metadata);
            (name.to_owned(), namespace.metadata.labels.clone().unwrap_or_default())
        });
        let addresses =
            view.pods.iter().flat_map(|pod| pod.addresses().iter().map(move |address| (*address, pod)));

        Evaluator {
            view,
            namespaces: labels.collect_btree(),
            pods: addresses.collect_btree(),
            dns: PolicyPod::cluster_dns([0_u8; 4]),
        }
    }

    fn isolating_policies(&self, pod: &PolicyPod, direction: Direction) -> Vec<&Policy> {
        self.view.policies.iter().filter(|policy| policy.isolates(pod, direction)).collect()
    }

    fn backends(&self, service: &Service) -> Vec<Backend<'_>> {
        let (namespace, name) = namespace_and_name(&service.metadata);
        if (namespace, name) == (DNS_NAMESPACE, DNS_NAME)
            && let Some(spec) = service.spec.as_ref().filter(|spec| spec.selector.is_none())
            && let Some(address) = spec.cluster_ip.as_ref().and_then(|address| address.parse().ok())
        {
            let endpoint = Endpoint { address, pod: Some(&self.dns) };
            let backend =
                |protocol| Backend { endpoint, port: (protocol, DNS_PORT), ingress_policies: Vec::new() };
            return [Protocol::Udp, Protocol::Tcp].map(backend).into();
        }

        let mut backends = Vec::new();
        for slice in self.view.slices.iter().filter(|slice| is_slice_of(slice, namespace, name)) {
            for endpoint in slice.endpoints.iter().flatten().filter(|endpoint| is_ready(endpoint)) {
                for port in slice.ports.iter().flatten() {
                    backends.extend(self.backend_at(namespace, endpoint, port));
                    if backends.len() == MAX_BACKENDS {
                        return backends;
                    }
                }
            }
        }
        backends
    }

    fn backend_at(
        &self,
        namespace: &str,
        endpoint: &discovery::Endpoint,
        port: &discovery::EndpointPort,
    ) -> Option<Backend<'_>> {
        let address: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        let pod = self.pods.get(&address).copied();
        // Without the pods of that namespace, selectors cannot be evaluated.
        if pod.is_none()
            && endpoint.target_ref.is_some()
            && !self.view.pods.iter().any(|pod| pod.namespace() == namespace)
        {
            return None;
        }

        Some(Backend {
            endpoint: Endpoint { address, pod },
            port: (Protocol::parse(port.protocol.as_deref())?, u16::try_from(port.port?).ok()?),
            ingress_policies: pod
                .map(|pod| self.isolating_policies(pod, Direction::Ingress))
                .unwrap_or_default(),
        })
    }

    fn blocking_cause(
        &self,
        client: &PolicyPod,
        backends: &[Backend<'_>],
        direction: Direction,
    ) -> Option<Cause> {
        let egress_policies = self.isolating_policies(client, Direction::Egress);
        let mut names = BTreeSet::new();
        let mut blocked = BTreeSet::new();
        let mut open = BTreeSet::new();
        let mut uncertain = false;

        for backend in backends {
            let to = backend.endpoint.address;
            let own = client.addresses().iter().find(|own| own.is_ipv4() == to.is_ipv4() && **own != to);
            let Some(&address) = own else { continue };

            let from = Endpoint { address, pod: Some(client) };
            let policies =
                if direction == Direction::Egress { &egress_policies } else { &backend.ingress_policies };
            let connection = Connection { from, to: backend.endpoint, port: backend.port };
            if policies.is_empty()
                || policies.iter().any(|one| one.allows(direction, &connection, &self.namespaces))
            {
                open.insert(backend.port);
                continue;
            }

            uncertain |= self.namespaces.is_empty()
                && policies.iter().any(|one| one.has_namespace_selector(direction));
            names.extend(policies.iter().map(|policy| namespace_and_name(&policy.metadata)));
            blocked.insert(backend.port);
        }
        if blocked.is_empty() {
            return None;
        }

        let names: Vec<_> = names.iter().map(|(namespace, name)| format!("{namespace}/{name}")).collect();
        let ports: Vec<_> =
            blocked.iter().map(|(protocol, port)| format!("{port}/{}", protocol.name())).collect();
        let names = Text::join(&names, ", ");
        let ports = Text::join(&ports, ", ");
        let extent = Text::from(if blocked.is_disjoint(&open) { "" } else { " of some endpoints" });
        let verb = Text::from(if uncertain { "may be" } else { "is" });
        let (kind, fix) = match direction {
            Direction::Ingress => {
                ("ingress", "If that is not intended, add an ingress rule for the client pod and that port.")
            }
            Direction::Egress => (
                "egress",
                "If that is not intended, add an egress rule for the Service's endpoints and that port.",
            ),
        };

        let cause = Cause::new(text!(
            "{} to target port {}{} {} blocked by NetworkPolicy {}",
            kind,
            ports,
            extent,
            verb,
            names
        ));
        Some(cause.fix(fix))
    }
}
