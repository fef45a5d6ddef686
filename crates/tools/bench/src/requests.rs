//! One server's throughput: reads, durable creates, a long list, watch fan-out and a Deployment's scale-up. The clients
//! share the server's machine, so their CPU time is reported too. The objects are not deleted: use a disposable
//! cluster.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::connect;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::measure::{measure_rate, milliseconds, print_figure};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Clients that share a connection, as those of one program do.
const CLIENTS_PER_CONNECTION: usize = 16;
/// A ConfigMap that every cluster has.
const ROOT_CA_CONFIG_MAP: &str = "/api/v1/namespaces/default/configmaps/kube-root-ca.crt";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Flags of `skiff bench requests`.
#[derive(Args, Clone, Debug)]
pub struct RequestsFlags {
    /// Kubeconfig for the API server
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// Duration of each rate measurement
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Number of concurrent watches
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    watchers: u16,
    /// Number of replicas of the Deployment
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    replicas: u32,
    /// Run only these measurements
    #[arg(long, value_delimiter = ',', value_name = "PART,…")]
    only: Vec<Measurement>,
}

/// The measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Measurement {
    /// GET of one ConfigMap
    Gets,
    /// Creation of ConfigMaps
    ConfigMaps,
    /// Creation of pods
    Pods,
    /// A long list of ConfigMaps
    List,
    /// Watch fan-out
    Watch,
    /// Scale-up of a Deployment
    Deployment,
}

/// Runs the selected measurements in order.
pub async fn run(flags: RequestsFlags, shutdown: CancellationToken) -> Result<()> {
    let all = async {
        let load = Load::new(&flags)?;
        let parts = if flags.only.is_empty() { Measurement::value_variants() } else { &flags.only };
        for part in parts {
            load.measure(*part, &flags).await?;
        }
        anyhow::Ok(())
    };
    shutdown.run_until_cancelled(all).await.unwrap_or(Ok(()))
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"text": "x".repeat(1000)}})
}

/// A pod that no scheduler handles.
fn pod(number: u32) -> Value {
    json!({
        "metadata": {"name": format!("pod-{number}")},
        "spec": {"schedulerName": "nobody", "containers": [{"name": "main", "image": "none"}]},
    })
}

fn deployment(replicas: u32) -> Value {
    json!({
        "metadata": {"name": "grows"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "grows"}},
            "template": {
                "metadata": {"labels": {"app": "grows"}},
                "spec": {"schedulerName": "nobody", "containers": [{"name": "main", "image": "none"}]},
            },
        },
    })
}

/// One connection to the server.
#[derive(Clone)]
struct Client(kube::Client);

impl Client {
    async fn send(&self, request: Request<Body>) -> Result<http::Response<Body>> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let response = self.0.send(request).await.with_context(|| format!("{method} {path}"))?;
        ensure!(response.status().is_success(), "{method} {path}: {}", response.status());
        Ok(response)
    }

    async fn get(&self, path: &str) -> Result<Bytes> {
        let response = self.send(Request::get(path).body(Body::empty())?).await?;
        Ok(response.into_body().collect().await?.to_bytes())
    }

    async fn post(&self, path: &str, object: &Value) -> Result<Bytes> {
        let body = Body::from(serde_json::to_vec(object)?);
        let request = Request::builder().method(Method::POST).uri(path);
        let response = self.send(request.header("content-type", "application/json").body(body)?).await?;
        Ok(response.into_body().collect().await?.to_bytes())
    }

    /// Reads up to `events` events of a watch, and returns how many arrived.
    async fn count_watch_events(&self, path: &str, events: usize) -> Result<usize> {
        let mut body = self.send(Request::get(path).body(Body::empty())?).await?.into_body();
        let mut seen = 0;
        while seen < events {
            let Some(frame) = body.frame().await else { break };
            seen += frame?.data_ref().map_or(0, |data| data.iter().filter(|byte| **byte == b'\n').count());
        }
        Ok(seen)
    }
}

struct Load {
    clients: Vec<Client>,
    time: Duration,
}

impl Load {
    fn new(flags: &RequestsFlags) -> Result<Self> {
        let connections = usize::from(flags.clients.max(flags.watchers)).div_ceil(CLIENTS_PER_CONNECTION);
        let clients = (0..connections).map(|_| connect::from_kubeconfig(&flags.kubeconfig).map(Client));
        Ok(Self { clients: clients.collect::<Result<_, _>>()?, time: Duration::from_secs(flags.seconds) })
    }

    async fn measure(&self, part: Measurement, flags: &RequestsFlags) -> Result<()> {
        let clients = flags.clients;
        match part {
            Measurement::Gets => {
                let get = async |client: &Client, _| client.get(ROOT_CA_CONFIG_MAP).await;
                self.measure_rate("gets", clients, get).await
            }
            Measurement::ConfigMaps => {
                for clients in [1, clients] {
                    let create = async |client: &Client, number| {
                        client.post(CONFIG_MAPS, &config_map(&format!("map-{clients}-{number}"))).await
                    };
                    self.measure_rate(&format!("config-maps-by-{clients}"), clients, create).await?;
                }
                Ok(())
            }
            Measurement::Pods => {
                let create = async |client: &Client, number| client.post(PODS, &pod(number)).await;
                self.measure_rate("pods", clients, create).await
            }
            Measurement::List => self.measure_list().await,
            Measurement::Watch => self.measure_watch(flags.watchers).await,
            Measurement::Deployment => self.measure_scale_up(flags.replicas).await,
        }
    }

    fn client(&self, number: u16) -> &Client {
        &self.clients[usize::from(number) % self.clients.len()]
    }

    async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.client(0).post(path, object).await.map(drop)
    }

    /// Measures the rate of a request that `clients` clients repeat, each time with a new number.
    async fn measure_rate(
        &self,
        name: &str,
        clients: u16,
        send_request: impl AsyncFn(&Client, u32) -> Result<Bytes>,
    ) -> Result<()> {
        let send = async |client, number| send_request(self.client(client), number).await.map(drop);
        measure_rate(name, clients, self.time, send).await
    }

    /// Measures a list of all ConfigMaps created so far; the best of ten.
    async fn measure_list(&self) -> Result<()> {
        let mut best = Duration::MAX;
        let mut size = 0;
        for _ in 0..10 {
            let started_at = Instant::now();
            size = self.client(0).get(&format!("{CONFIG_MAPS}?limit=6000")).await?.len();
            best = best.min(started_at.elapsed());
        }

        print_figure("list-size", format!("{:.1}", size as f64 / 1e6), "MB");
        print_figure("list", milliseconds(best), "ms");
        Ok(())
    }

    async fn measure_watch(&self, watchers: u16) -> Result<()> {
        const CHANGES: usize = 1000;

        let list: Value =
            serde_json::from_slice(&self.client(0).get(&format!("{CONFIG_MAPS}?limit=1")).await?)?;
        let revision =
            list["metadata"]["resourceVersion"].as_str().context("the list has no resourceVersion")?;
        let path = &format!("{CONFIG_MAPS}?watch=true&resourceVersion={revision}");

        let began = Instant::now();
        let following = stream::iter(0..watchers).map(|watcher| async move {
            let reported = self.client(watcher).count_watch_events(path, CHANGES).await?;
            ensure!(reported >= CHANGES, "a watch ended after {reported} events");
            Ok(())
        });
        let following = following.buffer_unordered(watchers.into()).try_collect::<()>();

        let changing = stream::iter(0..CHANGES).map(|number| async move {
            self.create(CONFIG_MAPS, &json!({"metadata": {"name": format!("told-{number}")}})).await
        });
        let changing = changing.buffer_unordered(CLIENTS_PER_CONNECTION).try_collect::<()>();

        timeout(TIMEOUT, async { tokio::try_join!(following, changing) })
            .await
            .context("timed out waiting for watch events")??;
        let events = CHANGES as f64 * f64::from(watchers);
        print_figure("watch-events", format!("{:.0}", events / began.elapsed().as_secs_f64()), "events/s");
        Ok(())
    }

    /// Measures the time from a Deployment's creation until all its pods exist. Each pod causes one event.
    async fn measure_scale_up(&self, replicas: u32) -> Result<()> {
        let path = format!("{PODS}?watch=true&labelSelector=app%3Dgrows&resourceVersion=0");
        let began = Instant::now();
        self.create(DEPLOYMENTS, &deployment(replicas)).await?;

        // A server may close a watch that falls behind; the next one starts with all existing pods.
        let all = async {
            while self.client(0).count_watch_events(&path, replicas as usize).await? < replicas as usize {}
            anyhow::Ok(())
        };
        timeout_at(began + TIMEOUT, all).await.context("timed out waiting for the Deployment's pods")??;
        print_figure("deployment", crate::measure::seconds(began.elapsed()), "s");
        Ok(())
    }
}
