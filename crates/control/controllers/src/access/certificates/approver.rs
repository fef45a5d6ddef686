//! The CSR approver: approves node client certificates if a SubjectAccessReview authorizes the requester. Unlike
//! upstream it also approves two kinds of CSR from the node itself: a serving certificate for the names and addresses
//! in its Node object, and a client certificate for its kube-proxy and pod network, which read more than a kubelet may.
//!
//! Reads CSRs and Nodes, and writes `/approval`. Triggered by either. Other CSRs are left for manual approval. One that
//! could impersonate the API server, a Service or another node (`names`) stays pending with a warning event.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Index, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::LOCAL_CONNECTION_EXTRA;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Endpoints, Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::PostParams;
use small_code::CollectBTree;
use tokio::sync::Mutex;

use super::api_servers::{ApiServerNames, ApiServers};
use super::names::{NamesInUse, is_listed, is_unreachable, normalize, requested_hosts, service_hosts};
use super::request::{self, NODES, ParsedCsr};
use super::{
    API_CLIENT, AUTO_APPROVED, KUBELET_CLIENT, KUBELET_SERVING, NODE_NETWORK, condition, with_condition,
};
use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};

const WORKERS: usize = 2;
/// How often a requester without the permission is reviewed again: its role binding may be created after the CSR.
const REVIEW_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(15);

#[derive(Clone)]
struct Approver {
    client: kube::Client,
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
    services_by_host: Index<Service>,
    service_cidrs: Informer<ServiceCIDR>,
    endpoints: Informer<Endpoints>,
    api_servers: Arc<Mutex<ApiServerNames>>,
    server_node: Option<String>,
    /// The names of the API server in this process.
    own_names: BTreeSet<String>,
    events: Recorder,
}

/// Starts the approver.
pub fn start(context: &Context, informers: &Informers, api_servers: ApiServers) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    informers.certificate_requests.on_change(move |change| {
        if change.new.is_some_and(|request| is_undecided(request)) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let keys = queue.clone();
    let requests = informers.certificate_requests.clone();
    informers.nodes.on_change(move |change| {
        let relevant = |node: &Arc<Node>| {
            (node.status.as_ref().and_then(|status| status.addresses.clone()), is_unreachable(node))
        };
        if change.old.map(relevant) != change.new.map(relevant) {
            // A change of one node can release a name or address that another waits for.
            let waiting = requests.list().into_iter().filter(|request| is_undecided(request));
            for request in waiting {
                keys.add(ObjectKey::of(&*request).name);
            }
        }
    });

    let approver = Approver {
        client: context.client.clone(),
        requests: informers.certificate_requests.clone(),
        nodes: informers.nodes.clone(),
        services_by_host: informers.services.index(service_hosts),
        service_cidrs: informers.service_cidrs.clone(),
        endpoints: informers.endpoints.clone(),
        server_node: api_servers.node_name.clone(),
        own_names: api_servers.names.iter().map(|name| normalize(name)).collect_btree(),
        api_servers: Arc::new(Mutex::new(ApiServerNames::new(api_servers))),
        events: Recorder::new(context, "certificate-controller", None),
    };

    let caches: [&dyn Cache; 5] = [
        &informers.certificate_requests,
        &informers.nodes,
        &informers.services,
        &informers.service_cidrs,
        &informers.endpoints,
    ];
    let workers = Workers { name: "certificate-approver", queue, count: WORKERS };
    wiring::run(context, workers, &caches, approver, wiring::call!(reconcile));
}

pub(super) fn is_undecided(request: &CertificateSigningRequest) -> bool {
    matches!(request.spec.signer_name.as_str(), API_CLIENT | KUBELET_CLIENT | KUBELET_SERVING)
        && condition(request, "Approved").is_none()
        && condition(request, "Denied").is_none()
        && !super::is_issued(request)
        && request.metadata.deletion_timestamp.is_none()
}

/// The approver's decision on a CSR.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Approve it.
    Approve(&'static str),
    /// Approve it if the requester may create one of these CSR subresources, checked in order.
    Authorize(Vec<AccessReview>),
    /// Leave it for manual approval.
    Leave,
    /// Leave it for manual approval, because the certificate could impersonate something else.
    Conflict(String),
}

/// A permission that gets a CSR approved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AccessReview {
    pub subresource: &'static str,
    pub approval_message: &'static str,
}

const SELF_CLIENT: &str = "Auto approving self kubelet client certificate after SubjectAccessReview.";
const CLIENT: &str = "Auto approving kubelet client certificate after SubjectAccessReview.";
const NETWORK: &str = "Auto approving certificate for the network of the requesting node.";
const SERVING: &str = "Auto approving kubelet serving certificate for addresses of the requesting node.";

/// Decides as far as is possible without a SubjectAccessReview.
pub(super) fn decide(
    request: &CertificateSigningRequest,
    csr: &ParsedCsr,
    node: Option<&Node>,
    in_use: &NamesInUse,
) -> Verdict {
    let signer = request.spec.signer_name.as_str();
    if csr.validate_for_signer(signer, &request::usages(request)).is_err() {
        return Verdict::Leave;
    }
    if csr.has_several_common_names {
        return Verdict::Conflict("the subject has several common names".to_owned());
    }

    match signer {
        KUBELET_CLIENT => decide_kubelet_client(request, csr, node, in_use),
        API_CLIENT => decide_node_network(request, csr),
        _ => decide_kubelet_serving(request, csr, node, in_use),
    }
}

/// A renewal needs the permission `selfnodeclient`, and a first certificate `nodeclient` (upstream's `recognizers`).
fn decide_kubelet_client(
    request: &CertificateSigningRequest,
    csr: &ParsedCsr,
    node: Option<&Node>,
    in_use: &NamesInUse,
) -> Verdict {
    let any_node = AccessReview { subresource: "nodeclient", approval_message: CLIENT };
    if requester(request) == csr.common_name {
        let own_node = AccessReview { subresource: "selfnodeclient", approval_message: SELF_CLIENT };
        return Verdict::Authorize(vec![own_node, any_node]);
    }

    // A bootstrap token must not obtain the identity of a node that is running.
    let name = csr.node_name().unwrap_or_default();
    let is_local =
        request.spec.extra.as_ref().is_some_and(|extra| extra.contains_key(LOCAL_CONNECTION_EXTRA));
    if in_use.is_server_node(name) && !is_local {
        return Verdict::Conflict(format!("{name:?} is the name of the API server's machine"));
    }
    if node.is_some_and(|node| !is_unreachable(node)) {
        return Verdict::Conflict(format!("node {name:?} exists and is not known to be down"));
    }

    Verdict::Authorize(vec![any_node])
}

fn decide_node_network(request: &CertificateSigningRequest, csr: &ParsedCsr) -> Verdict {
    let node = requester(request).strip_prefix(request::NODE_USER).unwrap_or_default();
    if node.is_empty() || !is_from_nodes_group(request) {
        return Verdict::Leave;
    }

    let has_own_name = csr.common_name == format!("{NODE_NETWORK}:{node}");
    let has_nothing_else = csr.organizations == [NODE_NETWORK] && csr.alternatives.is_none();
    if has_own_name && has_nothing_else { Verdict::Approve(NETWORK) } else { Verdict::Leave }
}

fn decide_kubelet_serving(
    request: &CertificateSigningRequest,
    csr: &ParsedCsr,
    node: Option<&Node>,
    in_use: &NamesInUse,
) -> Verdict {
    let Some(node) = node else { return Verdict::Leave };
    if requester(request) != csr.common_name || !is_from_nodes_group(request) {
        return Verdict::Leave;
    }
    if let Some(conflict) = in_use.conflict(csr.node_name().unwrap_or_default(), csr) {
        return Verdict::Conflict(conflict);
    }

    let all_listed = csr.dns_names.iter().all(|name| is_listed(node, name))
        && csr.addresses.iter().all(|address| is_listed(node, &address.to_string()));
    if all_listed { Verdict::Approve(SERVING) } else { Verdict::Leave }
}

fn requester(request: &CertificateSigningRequest) -> &str {
    request.spec.username.as_deref().unwrap_or_default()
}

fn is_from_nodes_group(request: &CertificateSigningRequest) -> bool {
    request.spec.groups.iter().flatten().any(|group| group == NODES)
}

impl Approver {
    async fn names_in_use(&self, signer: &str, csr: &ParsedCsr) -> NamesInUse {
        let server_node = self.server_node.clone();
        if signer == API_CLIENT {
            return NamesInUse { server_node, ..NamesInUse::default() };
        }

        let endpoints = self.endpoints.get(&ObjectKey::new("default", "kubernetes"));
        let api_servers = self.api_servers.lock().await.collect(endpoints.as_deref()).await;
        let peer_servers =
            if server_node.is_some() { &api_servers - &self.own_names } else { BTreeSet::new() };

        let service_cidrs = self.service_cidrs.list();
        let ranges = service_cidrs.iter().filter_map(|range| range.spec.as_ref()?.cidrs.as_ref()).flatten();
        NamesInUse {
            peer_servers,
            api_servers,
            server_node,
            nodes: self.nodes.list(),
            services: requested_hosts(csr).flat_map(|host| self.services_by_host.get(&host)).collect(),
            service_ranges: ranges.filter_map(|range| range.parse().ok()).collect(),
        }
    }

    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let request = self.requests.get(&ObjectKey::new("", name));
        let Some(request) = request.filter(|request| is_undecided(request)) else { return Ok(Next::Done) };
        let csr = match request::parse(&request.spec.request.0) {
            Ok(csr) => csr,
            Err(error) => {
                tracing::warn!(request = name, error = error.to_string(), "failed to parse CSR");
                return Ok(Next::Done);
            }
        };

        let node = csr.node_name().and_then(|node| self.nodes.get(&ObjectKey::new("", node)));
        // Read after the requester's Node, so that of two nodes racing for an address the later sees the earlier.
        let in_use = self.names_in_use(&request.spec.signer_name, &csr).await;
        let message = match decide(&request, &csr, node.as_deref(), &in_use) {
            Verdict::Conflict(why) => {
                tracing::warn!(request = name, why, "CSR needs manual approval");
                self.events.event(&reference(&*request), EventType::Warning, "ManualApprovalRequired", why);
                return Ok(Next::Done);
            }
            Verdict::Leave => return Ok(Next::Done),
            Verdict::Approve(message) => message,
            Verdict::Authorize(reviews) => match self.first_allowed(&request, reviews).await? {
                Some(review) => review.approval_message,
                None => return Ok(Next::After(REVIEW_RETRY_INTERVAL)),
            },
        };

        let changed = with_condition(&request, "Approved", AUTO_APPROVED, message.to_owned());
        let api: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        next_after_write(api.replace_subresource("approval", name, &PostParams::default(), &changed).await)
    }

    async fn first_allowed(
        &self,
        request: &CertificateSigningRequest,
        reviews: Vec<AccessReview>,
    ) -> kube::Result<Option<AccessReview>> {
        for review in reviews {
            if self.may_create(request, review.subresource).await? {
                return Ok(Some(review));
            }
        }
        Ok(None)
    }

    async fn may_create(&self, request: &CertificateSigningRequest, subresource: &str) -> kube::Result<bool> {
        let spec = &request.spec;
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: spec.username.clone(),
                uid: spec.uid.clone(),
                groups: spec.groups.clone(),
                extra: spec.extra.clone(),
                resource_attributes: Some(ResourceAttributes {
                    group: Some("certificates.k8s.io".to_owned()),
                    resource: Some("certificatesigningrequests".to_owned()),
                    subresource: Some(subresource.to_owned()),
                    verb: Some("create".to_owned()),
                    version: Some("*".to_owned()),
                    ..ResourceAttributes::default()
                }),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };

        let api: Api<SubjectAccessReview> = Api::all(self.client.clone());
        let response = api.create(&PostParams::default(), &review).await?;
        Ok(response.status.is_some_and(|status| status.allowed))
    }
}
