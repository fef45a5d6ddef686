//! What one server answers: reads, durable creates, a long list, changes to many watchers, a Deployment that grows. Clients share
//! the machine with the server, so their own processor time is told, too. Objects stay where they are: the cluster is for this.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use component::connect;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::measure::{figure, milliseconds, percentile, processor_time};

/// How long anything that has an end may take.
const PATIENCE: Duration = Duration::from_secs(120);
/// Clients that share a connection, as those of one program do.
const CLIENTS_PER_CONNECTION: usize = 16;
/// A ConfigMap that every cluster has.
const READ: &str = "/api/v1/namespaces/default/configmaps/kube-root-ca.crt";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// What `skiff bench requests` is told.
#[derive(Args, Clone, Debug)]
pub struct RequestsFlags {
    /// Whose server answers, and to whom
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    kubeconfig: PathBuf,
    /// Clients that ask at the same time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// How long each rate is measured
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Who watches while objects change
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    watchers: u16,
    /// Replicas that a Deployment grows to
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    replicas: u32,
    /// What to measure instead of everything
    #[arg(long, value_delimiter = ',', value_name = "PART,…")]
    only: Vec<Part>,
}

/// What can be measured alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Gets,
    ConfigMaps,
    Pods,
    List,
    Watch,
    Deployment,
}

/// Measures everything, one after the other.
pub async fn run(flags: RequestsFlags, shutdown: CancellationToken) -> Result<()> {
    let all = async {
        let load = Load::new(&flags)?;
        let parts = if flags.only.is_empty() { Part::value_variants() } else { &flags.only };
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

/// One that no scheduler looks at.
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

/// A connection, and what is asked on it.
#[derive(Clone)]
struct Client(kube::Client);

impl Client {
    async fn send(&self, request: Request<Body>) -> Result<http::Response<Body>> {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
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

    /// Reads a watch until it has told so many events, or ends; gives how many it told.
    async fn follow(&self, path: &str, events: usize) -> Result<usize> {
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

    async fn measure(&self, part: Part, flags: &RequestsFlags) -> Result<()> {
        let clients = flags.clients;
        match part {
            Part::Gets => {
                let get = async |client: &Client, _| client.get(READ).await;
                self.rate("gets", clients, get).await
            }
            Part::ConfigMaps => {
                for clients in [1, clients] {
                    let create = async |client: &Client, number| {
                        client.post(MAPS, &config_map(&format!("map-{clients}-{number}"))).await
                    };
                    self.rate(&format!("config-maps-by-{clients}"), clients, create).await?;
                }
                Ok(())
            }
            Part::Pods => {
                let create = async |client: &Client, number| client.post(PODS, &pod(number)).await;
                self.rate("pods", clients, create).await
            }
            Part::List => self.list().await,
            Part::Watch => self.watch(flags.watchers).await,
            Part::Deployment => self.grow(flags.replicas).await,
        }
    }

    fn client(&self, number: u16) -> &Client {
        &self.clients[usize::from(number) % self.clients.len()]
    }

    async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.client(0).post(path, object).await.map(drop)
    }

    /// So many clients do the same again and again, each time with another number.
    async fn rate(
        &self,
        name: &str,
        clients: u16,
        ask: impl AsyncFn(&Client, u32) -> Result<Bytes>,
    ) -> Result<()> {
        let (numbers, busy, began) = (AtomicU32::new(0), processor_time()?, Instant::now());
        let (ask, numbers) = (&ask, &numbers);
        let end = began + self.time;
        let asking = stream::iter(0..clients).map(|client| async move {
            let mut times = Vec::new();
            while Instant::now() < end {
                let asked = Instant::now();
                let answer = ask(self.client(client), numbers.fetch_add(1, Ordering::Relaxed));
                timeout(PATIENCE, answer).await.context("no answer")??;
                times.push(asked.elapsed());
            }
            anyhow::Ok(times)
        });
        let times: Vec<Vec<Duration>> = asking.buffer_unordered(clients.into()).try_collect().await?;
        let (mut times, took) = (times.concat(), began.elapsed());
        let count = times.len().max(1);
        figure(name, format!("{:.0}", times.len() as f64 / took.as_secs_f64()), "requests/s");
        figure(&format!("{name}-median"), milliseconds(percentile(&mut times, 50)), "ms");
        let own = (processor_time()? - busy).as_secs_f64() * 1000.0 / count as f64;
        figure(&format!("{name}-client-cpu"), format!("{own:.3}"), "ms/request");
        Ok(())
    }

    /// Everything that has been created by now in one answer, the best of ten.
    async fn list(&self) -> Result<()> {
        let (mut best, mut size) = (Duration::MAX, 0);
        for _ in 0..10 {
            let asked = Instant::now();
            size = self.client(0).get(&format!("{MAPS}?limit=6000")).await?.len();
            best = best.min(asked.elapsed());
        }
        figure("list-size", format!("{:.1}", size as f64 / 1e6), "MB");
        figure("list", milliseconds(best), "ms");
        Ok(())
    }

    /// Every watcher is told of every change.
    async fn watch(&self, watchers: u16) -> Result<()> {
        const CHANGES: usize = 1000;
        let revision: Value = serde_json::from_slice(&self.client(0).get(&format!("{MAPS}?limit=1")).await?)?;
        let revision = revision["metadata"]["resourceVersion"].as_str().context("a list has a revision")?;
        let path = format!("{MAPS}?watch=true&resourceVersion={revision}");
        let (path, began) = (&path, Instant::now());
        let following = stream::iter(0..watchers).map(|watcher| async move {
            let told = self.client(watcher).follow(path, CHANGES).await?;
            ensure!(told >= CHANGES, "a watch ended after {told} events");
            Ok(())
        });
        let following = following.buffer_unordered(watchers.into()).try_collect::<()>();
        let changing = stream::iter(0..CHANGES).map(|number| async move {
            self.create(MAPS, &json!({"metadata": {"name": format!("told-{number}")}})).await
        });
        let changing = changing.buffer_unordered(CLIENTS_PER_CONNECTION).try_collect::<()>();
        timeout(PATIENCE, async { tokio::try_join!(following, changing) })
            .await
            .context("not every change was told")??;
        let events = CHANGES as f64 * f64::from(watchers);
        figure("watch-events", format!("{:.0}", events / began.elapsed().as_secs_f64()), "events/s");
        Ok(())
    }

    /// From the creation of a Deployment until all its pods are there. Nobody changes them, so each is told once.
    async fn grow(&self, replicas: u32) -> Result<()> {
        let path = format!("{PODS}?watch=true&labelSelector=app%3Dgrows&resourceVersion=0");
        let began = Instant::now();
        self.create(DEPLOYMENTS, &deployment(replicas)).await?;
        // Some servers end a watch that falls behind; the next one begins with all pods that are there.
        let all = async {
            while self.client(0).follow(&path, replicas as usize).await? < replicas as usize {}
            anyhow::Ok(())
        };
        timeout_at(began + PATIENCE, all).await.context("a Deployment did not get its pods")??;
        figure("deployment", crate::measure::seconds(began.elapsed()), "s");
        Ok(())
    }
}
