//! The API server's CPU time per request (authorization, admission, validation and a durable commit), without network
//! or controllers. Reports the best of several rounds, since other load on the machine only adds time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use apiserver::ApiServer;
use apiserver::types::UserInfo;
use clap::Args;
use clap::builder::PossibleValuesParser;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use small_code::CollectBTree;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::measure::{print_figure, process_cpu_time};

/// Rounds of each kind of request, of which the best counts.
const ROUNDS: u32 = 5;
const REQUESTS: u32 = 5000;
const CONCURRENCY: usize = 16;
/// How long to wait until the CRD is served.
const TIMEOUT: Duration = Duration::from_secs(10);

const PODS: &str = "/api/v1/namespaces/default/pods";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const BOATS: &str = "/apis/bench.skiff.dev/v1/namespaces/default/boats";

/// Flags of `skiff bench writes`.
#[derive(Args, Clone, Debug)]
pub struct WritesFlags {
    /// Run only these measurements
    #[arg(long, value_delimiter = ',', value_name = "REQUEST,…", value_parser = PossibleValuesParser::new(KINDS.map(|(name, _)| name)))]
    only: Vec<String>,
}

/// Builds the request with a given sequence number.
type RequestBuilder = fn(u32) -> Result<Request<Body>>;

const KINDS: [(&str, RequestBuilder); 5] = [
    ("get", |_| request(Method::GET, &format!("{CONFIG_MAPS}/first"), None)),
    ("create-config-map", |number| {
        request(Method::POST, CONFIG_MAPS, Some(&config_map(&format!("map-{number}"))))
    }),
    ("create-pod", |number| request(Method::POST, PODS, Some(&pod(number)))),
    ("create-custom-object", |number| request(Method::POST, BOATS, Some(&boat(number)))),
    ("apply-fifty-fields", |number| {
        let name = format!("applied-{}", number % (REQUESTS / 2));
        let object = fifty_field_config_map(&name, number / (REQUESTS / 2));
        request(Method::PATCH, &format!("{CONFIG_MAPS}/{name}?fieldManager=bench"), Some(&object))
    }),
];

/// Measures each kind of request.
pub async fn run(flags: WritesFlags, server: &Arc<ApiServer>, shutdown: CancellationToken) -> Result<()> {
    shutdown.run_until_cancelled(measure(server, &flags.only)).await.unwrap_or(Ok(()))
}

async fn measure(server: &Arc<ApiServer>, only: &[String]) -> Result<()> {
    for (path, object) in [
        (ACCOUNTS, json!({"metadata": {"name": "default"}})),
        (CONFIG_MAPS, config_map("first")),
        (CRDS, crd()),
    ] {
        send(server, request(Method::POST, path, Some(&object))?).await?;
    }

    let defined = Instant::now();
    while send(server, request(Method::GET, BOATS, None)?).await.is_err() {
        ensure!(defined.elapsed() < TIMEOUT, "timed out waiting for the CRD to be served");
        tokio::task::yield_now().await;
    }

    for (name, build) in KINDS {
        if !only.is_empty() && !only.iter().any(|selected| selected == name) {
            continue;
        }

        let mut best = Duration::MAX;
        for round in 0..ROUNDS {
            best = best.min(measure_round(server, build, round).await?);
        }
        print_figure(name, format!("{:.3}", best.as_secs_f64() * 1000.0 / f64::from(REQUESTS)), "ms/request");
    }
    Ok(())
}

/// The CPU time of one round of requests.
async fn measure_round(server: &Arc<ApiServer>, build: RequestBuilder, round: u32) -> Result<Duration> {
    // Built in advance, because encoding the requests is not the server's cost.
    let requests: Vec<_> = (round * REQUESTS..(round + 1) * REQUESTS).map(build).collect::<Result<_>>()?;

    let cpu_before = process_cpu_time()?;
    let responses = stream::iter(requests).map(|request| send(server, request));
    responses.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(process_cpu_time()? - cpu_before)
}

fn request(method: Method, path: &str, body: Option<&Value>) -> Result<Request<Body>> {
    let media = if method == Method::PATCH { "application/apply-patch+yaml" } else { "application/json" };
    let body = body.map(Value::to_string).unwrap_or_default();
    let request = Request::builder().method(method).uri(path).header("content-type", media);
    Ok(request.body(body.into_bytes().into())?)
}

async fn send(server: &Arc<ApiServer>, request: Request<Body>) -> Result<()> {
    let path = request.uri().path().to_owned();
    let response =
        server.call(UserInfo::new("bench", &["system:masters", "system:authenticated"]), request).await;

    let status = response.status();
    let reply = response.into_body().collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    ensure!(status.is_success(), "{path}: {}", String::from_utf8_lossy(&reply));
    Ok(())
}

fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"key": "value"}})
}

fn pod(number: u32) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("pod-{number}")},
        "spec": {"containers": [{"name": "main", "image": "none"}]},
    })
}

/// A ConfigMap with fifty fields that differ from one round to the next.
fn fifty_field_config_map(name: &str, round: u32) -> Value {
    let data: serde_json::Map<String, Value> =
        (0..50).map(|field| (format!("field-{field}"), format!("value {round}").into())).collect_btree();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn field_names() -> impl Iterator<Item = String> {
    (0..50).map(|field| format!("field{field}"))
}

/// A CRD with fifty fields and five CEL rules.
fn crd() -> Value {
    let fields: serde_json::Map<String, Value> =
        field_names().map(|name| (name, json!({"type": "string", "maxLength": 64}))).collect_btree();
    let rules: Vec<Value> =
        (1..=5).map(|field| json!({"rule": format!("self.field{field} != self.field1{field}")})).collect();
    let spec = json!({"type": "object", "properties": fields, "x-kubernetes-validations": rules});

    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.bench.skiff.dev"},
        "spec": {
            "group": "bench.skiff.dev", "scope": "Namespaced", "names": {"plural": "boats", "kind": "Boat"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}],
        },
    })
}

fn boat(number: u32) -> Value {
    let spec: serde_json::Map<String, Value> =
        field_names().take(20).map(|name| (name.clone(), format!("value of {name}").into())).collect_btree();
    json!({
        "apiVersion": "bench.skiff.dev/v1", "kind": "Boat",
        "metadata": {"name": format!("boat-{number}")}, "spec": spec,
    })
}
