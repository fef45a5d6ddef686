//! What rules read on demand: logs, sockets, history, and objects outside the snapshot.
//!
//! A rule never waits. If it needs something that has not been read, it gets `None`, and the need is recorded. The caller
//! then reads all that is needed and evaluates the rules again, until they need nothing more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::path::{escape, segment};
use futures::StreamExt as _;
use kube::Client;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::Unseen;

/// The limits for one command. Requests for logs pass through kubelets, which may be gone.
const MAX_REQUESTS: usize = 500;
const MAX_CONCURRENT_REQUESTS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(12);

/// The limits for one evaluation of the rules. Objects may own and select each other in any number.
const MAX_EXAMINED: usize = 2000;
const MAX_EVALUATION_SECONDS: u64 = 5;

/// A GET request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Request {
    path: String,
    format: Format,
    /// What the explanation lacks if the request fails. Without it, the request is only a further check, and is skipped
    /// for users who may not make it.
    needed_as: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Format {
    Json,
    MetadataList,
    Certificate,
    Text,
}

impl Request {
    /// A collection, in all namespaces if `namespace` is empty. `resource` is like `apps/v1/deployments` or `v1/pods`.
    pub fn list(resource: &str, namespace: &str) -> Request {
        let (version, plural) = resource.rsplit_once('/').unwrap_or_default();
        let root = if version.contains('/') { "apis" } else { "api" };
        let scope =
            if namespace.is_empty() { String::new() } else { format!("namespaces/{}/", escape(namespace)) };
        Request { path: format!("/{root}/{version}/{scope}{plural}"), format: Format::Json, needed_as: None }
    }

    /// One object. `None` for a name that would lead to another path: names in references are users' text.
    pub fn get(resource: &str, namespace: &str, name: &str) -> Option<Request> {
        if name.is_empty() || segment(name).is_err() || (!namespace.is_empty() && segment(namespace).is_err())
        {
            return None;
        }
        let list = Request::list(resource, namespace);
        Some(Request { path: format!("{}/{}", list.path, escape(name)), ..list })
    }

    /// A container's log. The response is a JSON string.
    pub fn log(namespace: &str, pod: &str, container: &str) -> Option<Request> {
        let pod = Request::get("v1/pods", namespace, pod)?;
        let log = Request { path: format!("{}/log", pod.path), format: Format::Text, ..pod };
        Some(log.with("container", container))
    }

    /// The EndpointSlices of a Service.
    pub fn endpoint_slices(namespace: &str, service: &str) -> Request {
        Request::list("discovery.k8s.io/v1/endpointslices", namespace)
            .with("labelSelector", &format!("kubernetes.io/service-name={service}"))
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    /// Adds a query parameter.
    pub fn with(self, name: &str, value: &str) -> Request {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        Request { path: format!("{}{separator}{name}={}", self.path, escape(value)), ..self }
    }

    /// Lists no more than the objects' metadata: they may be Secrets.
    pub fn metadata_only(self) -> Request {
        Request { format: Format::MetadataList, ..self }
    }

    /// Keeps only the certificate of a Secret, in Base64. The API cannot leave out the key.
    pub fn certificate_only(self) -> Request {
        Request { format: Format::Certificate, ..self }
    }

    pub fn needed_as(self, what: &'static str) -> Request {
        Request { needed_as: Some(what), ..self }
    }

    async fn send(&self, client: &Client) -> Result<Value, Error> {
        match self.format {
            Format::Json => requests::read(client, &self.path).await,
            Format::MetadataList => requests::list_metadata(client, &self.path).await,
            Format::Certificate => {
                let secret = requests::read(client, &self.path).await?;
                // kube-webhook-certgen, which many charts use, has its own key.
                Ok(secret["data"].get("tls.crt").unwrap_or(&secret["data"]["cert"]).clone())
            }
            Format::Text => requests::read_text(client, &self.path).await.map(Value::from),
        }
    }
}

/// The responses that one command has received.
#[derive(Debug, Default)]
pub struct Evidence(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    responses: BTreeMap<Request, Result<Arc<Value>, Option<Unseen>>>,
    gaps: Gaps,
    time_spent: Duration,
    /// Requests to a copy burden no API server, so their number has no limit.
    is_of_copy: bool,
}

/// What an evaluation of the rules had to do without.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    /// The requests that have not been made yet.
    pub wanted: BTreeSet<Request>,
    /// The failed ones.
    pub unseen: BTreeSet<Unseen>,
    /// The related objects and parts that it has examined, and since when.
    examined: usize,
    started: Option<Instant>,
}

impl Evidence {
    pub(crate) fn of_copy() -> Evidence {
        Evidence(Mutex::new(State { is_of_copy: true, ..State::default() }))
    }

    /// The response, or JSON's null if the object does not exist. `None` if that is not known.
    pub(crate) fn get(&self, request: Request) -> Option<Arc<Value>> {
        let state = &mut *self.0.lock();
        match state.responses.get(&request) {
            Some(Ok(response)) => return Some(response.clone()),
            Some(Err(unseen)) => state.gaps.unseen.extend(unseen.clone()),
            None => {
                state.gaps.wanted.insert(request);
            }
        }
        None
    }

    /// Whether the rules may still examine so many objects or parts. If not, the explanation says that it is incomplete.
    pub(crate) fn allows(&self, count: usize) -> bool {
        let gaps = &mut self.0.lock().gaps;
        gaps.examined += count;
        let seconds = gaps.started.get_or_insert_with(Instant::now).elapsed().as_secs();
        if gaps.examined <= MAX_EXAMINED && seconds < MAX_EVALUATION_SECONDS {
            return true;
        }

        let limit =
            text!("the limit is {} objects and containers, or {} s", MAX_EXAMINED, MAX_EVALUATION_SECONDS);
        gaps.unseen.insert(Unseen::because("all that is related to it", limit));
        false
    }

    /// The gaps since the last call, which also renews the limits of an evaluation.
    pub(crate) fn take_gaps(&self) -> Gaps {
        std::mem::take(&mut self.0.lock().gaps)
    }

    /// Makes the requests in their order, as far as the limits allow.
    pub(crate) async fn gather(&self, client: &Client, wanted: Vec<Request>) {
        let started = Instant::now();
        let deadline = started + TOTAL_TIMEOUT.saturating_sub(self.0.lock().time_spent);

        let requests = futures::stream::iter(wanted);
        requests
            .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |request| self.read(client, request, deadline))
            .await;
        self.0.lock().time_spent += started.elapsed();
    }

    /// Returns whether the request is new and within the limits. It counts as skipped until it has a response.
    fn try_reserve(&self, request: &Request, deadline: Instant) -> bool {
        let State { responses, is_of_copy, .. } = &mut *self.0.lock();
        if responses.contains_key(request) {
            return false;
        }

        let skipped = Unseen::because(
            "all logs, ports and certificates",
            "there are too many; name a namespace or an object",
        );
        responses.insert(request.clone(), Err(Some(skipped)));
        (responses.len() <= MAX_REQUESTS || *is_of_copy) && Instant::now() < deadline
    }

    async fn read(&self, client: &Client, request: Request, deadline: Instant) {
        if !self.try_reserve(&request, deadline) {
            return;
        }

        let what = request.needed_as.unwrap_or("further evidence");
        let response = match tokio::time::timeout(REQUEST_TIMEOUT, request.send(client)).await {
            Ok(Ok(response)) => Ok(Arc::new(response)),
            Ok(Err(error)) if error.is_not_found() => Ok(Arc::new(Value::Null)),
            Ok(Err(error)) if error.is_forbidden() => {
                Err(request.needed_as.map(|what| Unseen::because(what, "forbidden")))
            }
            // A container that has not run has no log, and not every pod's sockets can be read.
            Ok(Err(error)) if error.is_bad_request() => Err(None),
            Ok(Err(error)) => Err(Some(Unseen::failed(what, &error))),
            Err(_) => Err(Some(Unseen::because(what, "the request timed out"))),
        };
        self.0.lock().responses.insert(request, response);
    }
}
