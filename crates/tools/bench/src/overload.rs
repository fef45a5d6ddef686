//! The latency of node Lease renewals while one tenant sends a multiple of what the server can serve.
//!
//! For each kind of request, a few clients first measure the capacity. Then the tenant sends at a fixed rate, ignoring
//! `Retry-After`. The tenant and the nodes are impersonated, so the kubeconfig must be an administrator's. The objects are
//! not deleted: use a disposable cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::connect::{self, NoRetry};
use clap::{Args, ValueEnum};
use futures::future::{BoxFuture, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Map, Value, json};
use small_code::CollectBTree;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::measure::{milliseconds, percentile, print_figure};

const TENANT: &str = "system:serviceaccount:noisy:tenant";
const CONFIG_MAPS: &str = "/api/v1/namespaces/noisy/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
/// The ConfigMaps that the tenant lists, of about 2 kB each.
const OBJECTS: u64 = 1000;
const NODES: u64 = 100;
/// The time between two renewals, of different nodes.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(20);
/// The clients that measure the capacity, and for how long.
const CAPACITY_CLIENTS: u64 = 8;
const CAPACITY_DURATION: Duration = Duration::from_secs(2);
const CONNECTIONS: usize = 32;
/// The tenant's requests in flight: as many as its connections carry on an upstream server.
const MAX_IN_FLIGHT: usize = CONNECTIONS * 100;
/// How often the tenant sends the requests that are due.
const TICK: Duration = Duration::from_millis(5);
/// How long requests may take after the overload has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `skiff bench overload`.
#[derive(Args, Clone, Debug)]
pub struct OverloadFlags {
    /// Kubeconfig of an administrator
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: PathBuf,
    /// The tenant's request rate as a multiple of the server's capacity
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    factor: u32,
    /// Duration of each overload
    #[arg(long, default_value_t = 15, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Send only these kinds of request
    #[arg(long, value_delimiter = ',', value_name = "LOAD,…")]
    only: Vec<Load>,
}

/// The tenant's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Lists of 1,000 ConfigMaps as a Table
    TableLists,
    /// The same in protobuf
    ProtobufLists,
    /// Tables of the first 20
    ShortLists,
    /// Server-side applies of 500 fields
    Writes,
}

impl Load {
    fn request(self, number: u64) -> Result<Request<Body>> {
        let (method, path, accept, body) = match self {
            Load::TableLists => (Method::GET, CONFIG_MAPS.to_owned(), TABLE, String::new()),
            Load::ProtobufLists => {
                (Method::GET, CONFIG_MAPS.to_owned(), "application/vnd.kubernetes.protobuf", String::new())
            }
            Load::ShortLists => (Method::GET, format!("{CONFIG_MAPS}?limit=20"), TABLE, String::new()),
            Load::Writes => {
                let name = format!("written-{}", number % 200);
                let fields: Vec<_> = (0..500).map(|field| format!(r#""k{field}":"{number}""#)).collect();
                let head = format!(r#""apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}}"#);
                let body = format!(r#"{{{head},"data":{{{}}}}}"#, fields.join(","));
                (Method::PATCH, format!("{CONFIG_MAPS}/{name}?fieldManager=tenant"), JSON, body)
            }
        };

        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("accept", accept)
            .header("content-type", "application/apply-patch+yaml")
            .header("impersonate-user", TENANT);
        Ok(request.body(body.into_bytes().into())?)
    }
}

/// Sends a request once, and reads the whole response.
fn send(client: &kube::Client, request: Result<Request<Body>>) -> BoxFuture<'static, Result<StatusCode>> {
    let client = client.clone();
    Box::pin(async move {
        let mut request = request?;
        request.extensions_mut().insert(NoRetry);
        let (head, mut body) = client.send(request).await?.into_parts();
        while body.frame().await.transpose()?.is_some() {}
        Ok(head.status)
    })
}

async fn create(client: &kube::Client, path: &str, object: Value) -> Result<()> {
    let request =
        Request::post(path).header("content-type", JSON).body(object.to_string().into_bytes().into());
    let status = send(client, request.map_err(Into::into)).await.with_context(|| format!("POST {path}"))?;
    ensure!(status.is_success() || status == StatusCode::CONFLICT, "POST {path}: {status}");
    Ok(())
}

async fn prepare(admin: &kube::Client) -> Result<()> {
    create(admin, "/api/v1/namespaces", json!({"metadata": {"name": "noisy"}})).await?;

    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/noisy";
    let rules = json!([{"verbs": ["*"], "apiGroups": [""], "resources": ["configmaps"]}]);
    create(admin, &format!("{rbac}/roles"), json!({"metadata": {"name": "tenant"}, "rules": rules})).await?;
    let binding = json!({
        "metadata": {"name": "tenant"}, "roleRef": {"kind": "Role", "name": "tenant"},
        "subjects": [{"kind": "User", "name": TENANT}],
    });
    create(admin, &format!("{rbac}/rolebindings"), binding).await?;

    for node in 0..NODES {
        create(admin, LEASES, json!({"metadata": {"name": format!("overload-{node}")}})).await?;
    }

    let data: Map<String, Value> =
        (0..20).map(|key| (format!("key-{key}"), "x".repeat(60).into())).collect_btree();
    for number in 0..OBJECTS {
        create(admin, CONFIG_MAPS, json!({"metadata": {"name": format!("map-{number}")}, "data": data}))
            .await?;
    }
    Ok(())
}

/// Runs the selected loads in order.
pub async fn run(flags: OverloadFlags, shutdown: CancellationToken) -> Result<()> {
    let all = async {
        prepare(&connect::from_kubeconfig(&flags.kubeconfig)?).await?;
        let loads = if flags.only.is_empty() { Load::value_variants() } else { &flags.only };
        for load in loads {
            measure(*load, &flags, &shutdown).await?;
        }
        anyhow::Ok(())
    };
    shutdown.run_until_cancelled(all).await.unwrap_or(Ok(()))
}

async fn measure(load: Load, flags: &OverloadFlags, shutdown: &CancellationToken) -> Result<()> {
    let clients = (0..CONNECTIONS).map(|_| connect::from_kubeconfig(&flags.kubeconfig));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    let capacity = measure_capacity(load, &clients[0]).await?;

    let duration = Duration::from_secs(flags.seconds);
    let kubeconfig = flags.kubeconfig.clone();
    let shutdown = shutdown.clone();
    // On a thread of their own, so that the tenant's client does not delay them.
    let renewals = small_code::spawn_blocking(move || -> Result<Renewals> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let renewing = shutdown.run_until_cancelled(renew_leases(&kubeconfig, duration));
        runtime.block_on(Box::pin(renewing)).context("interrupted")?
    });
    let flood = Flood::run(load, &clients, capacity * f64::from(flags.factor), duration).await;
    let Renewals { mut latencies, failed } = renewals.await??;

    let name = load.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
    let report = |what: &str, value: String, unit| print_figure(&format!("{name}-{what}"), value, unit);
    let rate = |count: u64| count as f64 / duration.as_secs_f64();
    report("capacity", format!("{capacity:.0}"), "requests/s");
    report("sent", format!("{:.1}", rate(flood.sent) / capacity), "times-capacity");
    report("served", format!("{:.0}", rate(flood.served)), "requests/s");
    report("rejected", format!("{:.0}", rate(flood.rejected)), "requests/s");
    report("failed", flood.failed.to_string(), "requests");
    report("lease-median", milliseconds(percentile(&mut latencies, 50)), "ms");
    report("lease-p99", milliseconds(percentile(&mut latencies, 99)), "ms");
    report("lease-failed", failed.to_string(), "requests");
    Ok(())
}

/// The requests per second that a few clients get.
async fn measure_capacity(load: Load, client: &kube::Client) -> Result<f64> {
    let began = Instant::now();
    let one_client = async |first: u64| {
        let mut count = 0;
        while began.elapsed() < CAPACITY_DURATION {
            let status = send(client, load.request(first + count * CAPACITY_CLIENTS)).await?;
            ensure!(status.is_success(), "a request of the tenant failed with {status} before the overload");
            count += 1;
        }
        Ok(count)
    };

    let served: u64 = try_join_all((0..CAPACITY_CLIENTS).map(one_client)).await?.into_iter().sum();
    Ok(served as f64 / began.elapsed().as_secs_f64())
}

/// The outcome of the tenant's requests.
#[derive(Default)]
struct Flood {
    sent: u64,
    /// During the overload.
    served: u64,
    rejected: u64,
    failed: u64,
}

impl Flood {
    async fn run(load: Load, clients: &[kube::Client], rate: f64, duration: Duration) -> Flood {
        let began = Instant::now();
        let mut flood = Flood::default();
        let mut in_flight = FuturesUnordered::new();
        while began.elapsed() < duration {
            let due = (began.elapsed().as_secs_f64() * rate) as u64;
            while flood.sent < due && in_flight.len() < MAX_IN_FLIGHT {
                in_flight.push(send(&clients[flood.sent as usize % clients.len()], load.request(flood.sent)));
                flood.sent += 1;
            }

            let next = Instant::now() + TICK;
            while let Ok(Some(result)) = timeout_at(next, in_flight.next()).await {
                flood.count(result);
            }
            sleep_until(next).await;
        }

        let served = flood.served;
        while let Ok(Some(result)) = timeout_at(began + duration + DRAIN_TIMEOUT, in_flight.next()).await {
            flood.count(result);
        }
        Flood { served, failed: flood.failed + in_flight.len() as u64, ..flood }
    }

    fn count(&mut self, result: Result<StatusCode>) {
        match result {
            Ok(status) if status.is_success() => self.served += 1,
            Ok(StatusCode::TOO_MANY_REQUESTS) => self.rejected += 1,
            Ok(_) | Err(_) => self.failed += 1,
        }
    }
}

fn lease_renewal_request(number: u64) -> Result<Request<Body>> {
    let node = format!("overload-{}", number % NODES);
    let patch = json!({"spec": {"leaseTransitions": number}});
    let request = Request::patch(format!("{LEASES}/{node}"))
        .header("content-type", "application/merge-patch+json")
        .header("impersonate-user", format!("system:node:{node}"))
        .header("impersonate-group", "system:nodes");
    Ok(request.body(patch.to_string().into_bytes().into())?)
}

/// The outcome of the nodes' requests.
struct Renewals {
    /// Measured from the time at which each renewal was due.
    latencies: Vec<Duration>,
    failed: usize,
}

async fn renew_leases(kubeconfig: &Path, duration: Duration) -> Result<Renewals> {
    let client = &connect::from_kubeconfig(kubeconfig)?;
    let began = Instant::now();
    let count = duration.div_duration_f64(RENEWAL_INTERVAL) as u32;
    let renew = |number: u32| async move {
        let due = began + RENEWAL_INTERVAL * number;
        sleep_until(due).await;
        let result =
            timeout_at(due + DRAIN_TIMEOUT, send(client, lease_renewal_request(number.into()))).await;
        (due.elapsed(), matches!(result, Ok(Ok(status)) if status.is_success()))
    };

    let results: Vec<_> = (0..count).map(renew).collect::<FuturesUnordered<_>>().collect().await;
    let failed = results.iter().filter(|(_, succeeded)| !succeeded).count();
    Ok(Renewals { latencies: results.into_iter().map(|(latency, _)| latency).collect(), failed })
}
