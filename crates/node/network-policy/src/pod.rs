//! The part of a pod that NetworkPolicy depends on.

use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::status;
use sha2::{Digest, Sha256};

/// Namespace of the cluster DNS Service.
pub const DNS_NAMESPACE: &str = "kube-system";
/// Name of the cluster DNS Service, and the `k8s-app` label of its pods upstream.
pub const DNS_NAME: &str = "kube-dns";
/// Port of the cluster DNS.
pub const DNS_PORT: u16 = 53;
/// A static pod and its mirror pod have different UIDs, but share this annotation.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// A protocol that has ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Parses a `protocol` field, which defaults to TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        let name = name.unwrap_or("TCP");
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.name() == name)
    }

    /// Its name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

/// A pod's labels, addresses and named ports. The API server shows nodes no more of a pod than its `reduced_pods` lists.
#[derive(Clone, Debug, Default)]
pub struct PolicyPod {
    /// Name, namespace, UID, resourceVersion and labels.
    pub metadata: ObjectMeta,
    pub(crate) network: PodNetworkState,
}

/// Everything besides labels that affects the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodNetworkState {
    /// See [`identity`].
    pub identity: String,
    pub node: String,
    /// At most one of each family, IPv4 first.
    pub addresses: Vec<IpAddr>,
    pub named_ports: Vec<NamedPort>,
    /// Whether a container has been created, and so may have connections.
    pub started: bool,
    pub precedence: AddressPrecedence,
}

/// A container port that policies can refer to by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

/// A stale status can show an address that another pod has since been given. The greater value owns the address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AddressPrecedence {
    has_sandbox: bool,
    not_deleting: bool,
    since: Option<Timestamp>,
}

/// Identifies a pod in the rules. It is a digest, so no text from an object reaches nftables.
pub(crate) fn identity(pod: &Pod) -> String {
    let ObjectMeta { namespace, name, uid, annotations, .. } = &pod.metadata;
    let uid = annotations.as_ref().and_then(|all| all.get(MIRROR_ANNOTATION)).or(uid.as_ref());
    let parts = [namespace.as_ref(), name.as_ref(), uid].map(|part| part.map_or("", String::as_str));
    hex::encode(&Sha256::digest(parts.join("/"))[..16])
}

/// The first address of each family, IPv4 first.
pub(crate) fn one_per_family<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<IpAddr> {
    let all: Vec<IpAddr> = texts.into_iter().filter_map(|text| text.parse().ok()).collect();
    let first =
        |family| all.iter().map(IpAddr::to_canonical).find(|address| IpFamily::of(*address) == family);
    IpFamily::ALL.into_iter().filter_map(first).collect()
}

pub(crate) fn is_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
}

pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR_ANNOTATION))
}

/// Whether the pod's status shows that a container has been created.
pub(crate) fn has_started(pod: &Pod) -> bool {
    let Some(state) = &pod.status else { return false };
    let mut containers = state.init_container_statuses.iter().chain(&state.container_statuses).flatten();
    status::phase(pod) == "Running" || containers.any(|one| one.container_id.is_some())
}

fn named_ports(pod: &Pod) -> Vec<NamedPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten();
    let sidecars = init.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());

    let named = ports.filter_map(|port| {
        let protocol = Protocol::parse(port.protocol.as_deref())?;
        Some(NamedPort {
            name: port.name.clone()?,
            protocol,
            number: u16::try_from(port.container_port).ok()?,
        })
    });
    named.collect()
}

/// The metadata that partial objects keep.
pub(crate) fn partial_metadata(whole: &ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: whole.name.clone(),
        namespace: whole.namespace.clone(),
        uid: whole.uid.clone(),
        resource_version: whole.resource_version.clone(),
        labels: whole.labels.clone(),
        ..ObjectMeta::default()
    }
}

impl From<&Pod> for PolicyPod {
    fn from(pod: &Pod) -> Self {
        let metadata = partial_metadata(&pod.metadata);
        let Some(state) = &pod.status else { return Self { metadata, ..Self::default() } };
        if is_host_network(pod) || status::is_terminal(pod) {
            return Self { metadata, ..Self::default() };
        }

        let addresses = state.pod_ip.iter().chain(state.pod_ips.iter().flatten().map(|entry| &entry.ip));
        let sandbox = status::condition(pod, "PodReadyToStartContainers");
        let since = sandbox.and_then(|condition| condition.last_transition_time.as_ref());

        let network = PodNetworkState {
            identity: identity(pod),
            node: status::node_name(pod).to_owned(),
            addresses: one_per_family(addresses),
            named_ports: named_ports(pod),
            started: has_started(pod),
            precedence: AddressPrecedence {
                has_sandbox: sandbox.is_none_or(|condition| condition.status != "False"),
                not_deleting: !status::is_deleting(pod),
                since: since.or(pod.metadata.creation_timestamp.as_ref()).map(|time| time.0),
            },
        };
        Self { metadata, network }
    }
}

impl PolicyPod {
    /// Skiff's DNS server runs in the node process. Egress rules see it as the pod that it is upstream.
    pub fn cluster_dns(address: impl Into<IpAddr>) -> Self {
        let metadata = ObjectMeta {
            namespace: Some(DNS_NAMESPACE.to_owned()),
            labels: Some([("k8s-app".to_owned(), DNS_NAME.to_owned())].into()),
            ..ObjectMeta::default()
        };
        let named_ports = vec![
            NamedPort { name: "dns".to_owned(), protocol: Protocol::Udp, number: DNS_PORT },
            NamedPort { name: "dns-tcp".to_owned(), protocol: Protocol::Tcp, number: DNS_PORT },
        ];

        Self {
            metadata,
            network: PodNetworkState { addresses: vec![address.into()], named_ports, ..Default::default() },
        }
    }

    /// The pod's namespace.
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Its addresses on the pod network, IPv4 first. Terminated and `hostNetwork` pods have none.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.network.addresses
    }

    /// The first of [`Self::addresses`].
    pub fn address(&self) -> Option<IpAddr> {
        self.network.addresses.first().copied()
    }
}
