//! Tests that an API server outage marks no node as lost, and what a real loss does to pods.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use futures::stream;
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use jiff::Timestamp;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::super::policy::Policy;
use crate::Informers;

#[derive(Default)]
struct State {
    away: bool,
    renewed: u32,
    patched: Vec<String>,
}

type Api = Arc<Mutex<State>>;
type Reply = Response<UnsyncBoxBody<Bytes, Infallible>>;

fn lease(state: &State) -> Value {
    let renewed = format!("2026-01-01T00:00:{:02}.000000Z", state.renewed);
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
           "metadata": {"name": "n1", "namespace": "kube-node-lease", "resourceVersion": "3"},
           "spec": {"renewTime": renewed}})
}

fn node() -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1", "uid": "1", "resourceVersion": "2"},
           "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn lost_node() -> Value {
    let mut node = node();
    node["status"]["conditions"][0] =
        json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "1970-01-01T00:00:50Z"});
    node
}

fn pod_from_a_fast_clock() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": "n1", "containers": []},
           "metadata": {"name": "p", "namespace": "d", "uid": "2", "resourceVersion": "4"},
           "status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "1970-01-02T00:00:00Z"}]}})
}

/// Serves one list, no watch events, and GETs of the Lease.
fn reply(api: &Api, request: &Request<Body>) -> Result<Reply, &'static str> {
    let mut state = api.lock().unwrap();
    if state.away {
        return Err("connection refused");
    }
    let path = request.uri().path();
    if request.uri().query().is_some_and(|query| query.contains("watch=")) {
        let never = stream::pending::<Result<Frame<Bytes>, Infallible>>();
        return Ok(Response::new(StreamBody::new(never).boxed_unsync()));
    }
    let items = match path {
        "/api/v1/nodes" => vec![node()],
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases" => vec![lease(&state)],
        "/api/v1/pods" => vec![pod_from_a_fast_clock()],
        _ => vec![],
    };
    let body = match request.method() {
        &Method::PATCH => {
            state.patched.push(path.to_owned());
            if path.contains("/pods/") { pod_from_a_fast_clock() } else { lost_node() }
        }
        _ if path.ends_with("/leases/n1") => lease(&state),
        _ => {
            json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": "9"}, "items": items})
        }
    };
    Ok(Response::new(Full::new(Bytes::from(body.to_string())).boxed_unsync()))
}

fn start(api: &Api) -> Context {
    let served = api.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        let reply = reply(&served, &request);
        async move { reply }
    });
    let context = Context {
        client: kube::Client::new(service, "default"),
        clock: Clock::simulated(Timestamp::UNIX_EPOCH),
        entropy: Entropy::seeded(1),
        tasks: TaskTracker::new(),
        shutdown: CancellationToken::new(),
    };
    let informers = Informers::start(&context);
    super::super::start(&context, &informers, &Policy::default());
    context
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[tokio::test(start_paused = true)]
async fn an_api_outage_loses_no_node_and_restarts_grace_periods() {
    let api = Api::default();
    let context = start(&api);
    sleep(seconds(20)).await;
    api.lock().unwrap().away = true;
    sleep(seconds(600)).await;
    api.lock().unwrap().away = false;
    sleep(seconds(45)).await;
    assert!(
        api.lock().unwrap().patched.is_empty(),
        "the kubelet could not renew, and has not had its time to"
    );
    sleep(seconds(20)).await;
    assert_eq!(api.lock().unwrap().patched.first().map(String::as_str), Some("/api/v1/nodes/n1/status"));
    context.shutdown.cancel();
}

#[tokio::test(start_paused = true)]
async fn a_frozen_process_loses_no_node_and_restarts_grace_periods() {
    let api = Api::default();
    let context = start(&api);
    sleep(seconds(10)).await;

    // Unlike a sleep, this runs no task on the way.
    tokio::time::advance(seconds(60)).await;
    sleep(seconds(45)).await;
    assert!(api.lock().unwrap().patched.is_empty());

    sleep(seconds(10)).await;
    assert_eq!(api.lock().unwrap().patched.first().map(String::as_str), Some("/api/v1/nodes/n1/status"));
    context.shutdown.cancel();
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_the_cache_missed_counts() {
    let api = Api::default();
    let context = start(&api);
    sleep(seconds(40)).await;
    api.lock().unwrap().renewed = 1;
    sleep(seconds(50)).await;
    assert!(api.lock().unwrap().patched.is_empty());
    sleep(seconds(20)).await;
    assert!(!api.lock().unwrap().patched.is_empty(), "silent since it was found to be renewed");
    context.shutdown.cancel();
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_lost_node_become_unready_even_if_its_clock_was_ahead() {
    let api = Api::default();
    let context = start(&api);
    sleep(seconds(60)).await;

    let patched = api.lock().unwrap().patched.clone();
    assert!(patched.iter().any(|path| path == "/api/v1/namespaces/d/pods/p/status"), "{patched:?}");
    context.shutdown.cancel();
}
