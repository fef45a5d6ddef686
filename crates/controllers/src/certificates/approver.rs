//! The approver: nodes get their certificates without anybody looking, if whoever asks holds the right to. For a client
//! certificate that is what a SubjectAccessReview says. Two things that upstream leaves to others are approved if the node
//! itself asks: a serving certificate for names and addresses that its Node object has, and a client certificate for its
//! service proxy and pod network, which may read what a kubelet may not.
//!
//! Reads CertificateSigningRequests and Nodes, writes `/approval`. Woken by changes of either; what it does not approve it
//! leaves to people. A request that would pass for the API server, a Service or another node (`names`) stays pending with a
//! warning event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::LOCAL_CONNECTION_EXTRA;
use component::Api;
use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::Informer;
use component::queue::Queue;
use component::{Context, ObjectKey};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Endpoints, Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::PostParams;
use tokio::sync::Mutex;

use super::api_servers::{ApiServerNames, ApiServers};
use super::names::{NamesInUse, is_listed, is_unreachable, normalize};
use super::request::{self, Asked, NODES};
use super::{
    API_CLIENT, AUTO_APPROVED, KUBELET_CLIENT, KUBELET_SERVING, NODE_NETWORK, condition, with_condition,
};
use crate::Informers;
use crate::answers::{is_conflict, is_not_found};
use crate::wiring::{self, Cache};

const WORKERS: usize = 2;

#[derive(Clone)]
struct Approver {
    client: kube::Client,
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
    services: Informer<Service>,
    service_cidrs: Informer<ServiceCIDR>,
    endpoints: Informer<Endpoints>,
    api_servers: Arc<Mutex<ApiServerNames>>,
    server_node: Option<String>,
    /// The names of the API server in this process.
    own_names: BTreeSet<String>,
    own_signer: bool,
    events: Recorder,
}

/// Starts the approver. `own_signer` says that this process signs what is approved.
pub fn start(context: &Context, informers: &Informers, api_servers: ApiServers, own_signer: bool) {
    let queue: Queue<String> = Queue::new();
    let keys = queue.clone();
    informers.certificate_requests.on_change(move |change| {
        if change.new.is_some_and(|request| is_undecided(request)) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });
    let (keys, requests) = (queue.clone(), informers.certificate_requests.clone());
    informers.nodes.on_change(move |change| {
        let relevant = |node: &Arc<Node>| {
            (node.status.as_ref().and_then(|status| status.addresses.clone()), is_unreachable(node))
        };
        if change.old.map(relevant) != change.new.map(relevant) {
            // A change of one node can release a name or address that another waits for.
            let waiting = requests.list().into_iter().filter(|request| is_undecided(request));
            waiting.for_each(|request| keys.add(ObjectKey::of(&*request).name));
        }
    });
    let approver = Approver {
        client: context.client.clone(),
        requests: informers.certificate_requests.clone(),
        nodes: informers.nodes.clone(),
        services: informers.services.clone(),
        service_cidrs: informers.service_cidrs.clone(),
        endpoints: informers.endpoints.clone(),
        server_node: api_servers.node_name.clone(),
        own_names: api_servers.names.iter().map(|name| normalize(name)).collect(),
        api_servers: Arc::new(Mutex::new(ApiServerNames::new(api_servers))),
        own_signer,
        events: Recorder::new(context, "certificate-controller", None),
    };
    let caches: [&dyn Cache; 5] = [
        &informers.certificate_requests,
        &informers.nodes,
        &informers.services,
        &informers.service_cidrs,
        &informers.endpoints,
    ];
    wiring::run(
        context,
        ("certificate-approver", queue, WORKERS),
        &caches,
        approver,
        |approver, key| async move { approver.reconcile(&key).await },
    );
}

pub(super) fn is_undecided(request: &CertificateSigningRequest) -> bool {
    matches!(request.spec.signer_name.as_str(), API_CLIENT | KUBELET_CLIENT | KUBELET_SERVING)
        && condition(request, "Approved").is_none()
        && condition(request, "Denied").is_none()
        && !super::is_issued(request)
        && request.metadata.deletion_timestamp.is_none()
}

/// What stands between a request and its approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nothing.
    Approve(&'static str),
    /// The right to create these subresources of requests: one of them suffices, in this order.
    Ask(Vec<(&'static str, &'static str)>),
    /// It is for people to decide.
    Leave,
    /// It is for people to decide, because the certificate could pass for something else.
    Conflict(String),
}

const SELF_CLIENT: &str = "Auto approving self kubelet client certificate after SubjectAccessReview.";
const CLIENT: &str = "Auto approving kubelet client certificate after SubjectAccessReview.";
const NETWORK: &str = "Auto approving certificate for the network of the node that asks.";
const SERVING: &str = "Auto approving kubelet serving certificate for addresses of the node that asks.";

/// Decides, as far as that is possible without asking who may what.
pub(super) fn decide(
    request: &CertificateSigningRequest,
    asked: &Asked,
    node: Option<&Node>,
    in_use: &NamesInUse,
) -> Verdict {
    let signer = request.spec.signer_name.as_str();
    if asked.fits(signer, &request::usages(request)).is_err() {
        return Verdict::Leave;
    }
    if asked.has_several_common_names {
        return Verdict::Conflict("the subject has several common names".to_owned());
    }
    let name = asked.node().unwrap_or_default();
    let user = request.spec.username.as_deref().unwrap_or_default();
    let itself = user == asked.common_name;
    if signer == KUBELET_CLIENT {
        let local =
            request.spec.extra.as_ref().is_some_and(|extra| extra.contains_key(LOCAL_CONNECTION_EXTRA));
        let mut ways = Vec::new();
        if itself {
            ways.push(("selfnodeclient", SELF_CLIENT));
        } else if in_use.is_server_node(name) && !local {
            return Verdict::Conflict(format!("{name:?} is the name of the API server's machine"));
        } else if node.is_some_and(|node| !is_unreachable(node)) {
            return Verdict::Conflict(format!("node {name:?} exists and is not known to be down"));
        }
        ways.push(("nodeclient", CLIENT));
        return Verdict::Ask(ways);
    }
    let member = request.spec.groups.iter().flatten().any(|group| group == NODES);
    if signer == API_CLIENT {
        let node = user.strip_prefix(request::NODE_USER).filter(|node| !node.is_empty() && member);
        let own = node.is_some_and(|node| asked.common_name == format!("{NODE_NETWORK}:{node}"));
        let plain = asked.organizations == [NODE_NETWORK] && asked.alternatives.is_none();
        return if own && plain { Verdict::Approve(NETWORK) } else { Verdict::Leave };
    }
    let Some(node) = node.filter(|_| itself && member) else { return Verdict::Leave };
    if let Some(conflict) = in_use.conflict(name, asked) {
        return Verdict::Conflict(conflict);
    }
    let listed = asked.dns_names.iter().all(|name| is_listed(node, name))
        && asked
            .addresses
            .iter()
            .all(|address| address.is_loopback() || is_listed(node, &address.to_string()));
    if listed { Verdict::Approve(SERVING) } else { Verdict::Leave }
}

impl Approver {
    async fn names_in_use(&self, signer: &str) -> NamesInUse {
        let server_node = self.server_node.clone();
        if signer == API_CLIENT {
            return NamesInUse { server_node, ..NamesInUse::default() };
        }
        let endpoints = self.endpoints.get(&ObjectKey::new("default", "kubernetes"));
        let api_servers = self.api_servers.lock().await.collect(endpoints.as_deref()).await;
        let service_cidrs = self.service_cidrs.list();
        let ranges = service_cidrs.iter().filter_map(|range| range.spec.as_ref()?.cidrs.as_ref()).flatten();
        NamesInUse {
            peer_servers: if server_node.is_some() {
                &api_servers - &self.own_names
            } else {
                BTreeSet::new()
            },
            api_servers,
            server_node,
            nodes: self.nodes.list(),
            services: self.services.list(),
            service_ranges: ranges.filter_map(|range| range.parse().ok()).collect(),
            signer_omits_loopback: self.own_signer,
        }
    }

    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let found = self.requests.get(&ObjectKey::new("", name));
        let Some(found) = found.filter(|request| is_undecided(request)) else { return Ok(Next::Done) };
        let asked = match request::parse(&found.spec.request.0) {
            Ok(asked) => asked,
            Err(error) => {
                tracing::info!(request = name, error, "a request for a certificate cannot be read");
                return Ok(Next::Done);
            }
        };
        let node = asked.node().and_then(|node| self.nodes.get(&ObjectKey::new("", node)));
        // Read after the requester's Node, so that of two nodes racing for an address the later sees the earlier.
        let in_use = self.names_in_use(&found.spec.signer_name).await;
        let message = match decide(&found, &asked, node.as_deref(), &in_use) {
            Verdict::Conflict(why) => {
                tracing::warn!(request = name, why, "CSR needs manual approval");
                self.events.event(&reference(&*found), EventType::Warning, "ManualApprovalRequired", why);
                return Ok(Next::Done);
            }
            Verdict::Leave => return Ok(Next::Done),
            Verdict::Approve(message) => message,
            Verdict::Ask(ways) => {
                let mut message = None;
                for (subresource, words) in ways {
                    if self.may_create(&found, subresource).await? {
                        message = Some(words);
                        break;
                    }
                }
                let Some(message) = message else { return Ok(Next::Done) };
                message
            }
        };
        let changed = with_condition(&found, "Approved", AUTO_APPROVED, message.to_owned());
        let api: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        match api.replace_subresource("approval", name, &PostParams::default(), &changed).await {
            Ok(_) => Ok(Next::Done),
            Err(error) if is_conflict(&error) || is_not_found(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    async fn may_create(&self, request: &CertificateSigningRequest, subresource: &str) -> kube::Result<bool> {
        let spec = &request.spec;
        let extra: Option<BTreeMap<String, Vec<String>>> = spec.extra.clone();
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: spec.username.clone(),
                uid: spec.uid.clone(),
                groups: spec.groups.clone(),
                extra,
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
        let answer = api.create(&PostParams::default(), &review).await?;
        Ok(answer.status.is_some_and(|status| status.allowed))
    }
}
