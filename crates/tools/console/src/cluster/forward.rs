//! Forwards a port of 127.0.0.1 to a pod. The pod is chosen for each connection, so a forward survives a rollout.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use kube::Client;
use parking_lot::Mutex;
use serde_json::Value;
use small_code::SpawnBoxedInSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use transport::accept::ConnectionLimit;
use transport::reservation::{self, Listener};
use why::Quoted;

use super::discovery::ObjectRef;
use super::entry::{pod_selector, pod_state};
use crate::api;

const DATA: u32 = 3;
const MAX_CONNECTIONS: usize = 32;
const MAX_CANDIDATES: usize = 100;

#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// 0 picks a free one.
    pub local: u16,
    pub remote: u16,
}

impl Ports {
    /// Reads kubectl's `PORT`, `LOCAL:REMOTE` or `:REMOTE`.
    pub fn parse(text: &str) -> Result<Ports> {
        let invalid = || format!("{text:?} is not PORT, LOCAL:REMOTE or :REMOTE, with ports from 1 to 65535");
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        Ok(Ports {
            local: if local.is_empty() { 0 } else { local.parse().with_context(invalid)? },
            remote: remote.parse::<NonZeroU16>().with_context(invalid)?.get(),
        })
    }
}

pub struct Forward {
    pub ports: Ports,
    /// Why the latest connection failed, if it did.
    pub failure: Mutex<Option<Quoted>>,
    target: ObjectRef,
    client: Client,
    upgrade_client: Client,
}

/// Listens on a port of 127.0.0.1 that no Service has or can take.
pub async fn listen(port: u16) -> Result<Listener> {
    let failed = || format!("cannot listen on 127.0.0.1:{port}");
    let listener = reservation::bind_detached((Ipv4Addr::LOCALHOST, port).into()).with_context(failed)?;
    listener.wait_until_protected().await.with_context(failed)?;
    Ok(listener.attach()?)
}

impl Forward {
    pub fn new(client: Client, upgrade_client: Client, target: ObjectRef, ports: Ports) -> Arc<Forward> {
        Arc::new(Forward { ports, failure: Mutex::default(), target, client, upgrade_client })
    }

    pub async fn serve(self: Arc<Self>, listener: Listener) {
        let limit = ConnectionLimit::new(MAX_CONNECTIONS);
        // Stopping the forward drops the set, which closes the connections.
        let mut connections = JoinSet::new();
        loop {
            let (stream, _, permit) = limit.accept(&listener).await;
            while connections.try_join_next().is_some() {}

            let forward = self.clone();
            connections.spawn_isolated(async move {
                let _permit = permit;
                let outcome = forward.relay(stream).await;
                *forward.failure.lock() = outcome.err().map(|error| Quoted::new(&format!("{error:#}")));
            });
        }
    }

    async fn relay(&self, stream: TcpStream) -> Result<()> {
        let Backend { pod, port } = find_backend(&self.client, &self.target, self.ports.remote).await?;

        let path = format!(
            "/api/v1/namespaces/{}/pods/{}/portforward",
            escape(&self.target.namespace),
            escape(&pod)
        );
        let port = port.to_string();
        let headers = |kind| ["streamtype", kind, "port", port.as_str(), "requestid", "0"];
        let streams = [(pod_streams::ERROR_STREAM, headers("error")), (DATA, headers("data"))];
        let (receiver, sender) =
            pod_streams::open(&self.upgrade_client, &path, "portforward.k8s.io", &streams).await?;

        let (reader, writer) = stream.into_split();
        tokio::select! {
            outcome = download(receiver, writer) => outcome,
            outcome = upload(reader, sender) => outcome,
        }
    }
}

async fn download(mut receiver: pod_streams::Receiver, mut writer: OwnedWriteHalf) -> Result<()> {
    while let Some(bytes) = receiver.read(DATA).await? {
        writer.write_all(&bytes).await?;
    }
    // Tells the client that no more will come.
    drop(writer);

    let report = receiver.read_report().await?;
    ensure!(report.is_empty(), "{report}");
    Ok(())
}

/// Returns only on failure: a client that has sent everything may still wait for its response.
async fn upload(mut reader: OwnedReadHalf, mut sender: pod_streams::Sender) -> Result<()> {
    let mut buffer = vec![0; 32 << 10];
    loop {
        let Ok(read) = timeout(pod_streams::PING_INTERVAL, reader.read(&mut buffer)).await else {
            sender.ping().await?;
            continue;
        };
        let length = read?;
        sender.send(DATA, &buffer[..length]).await?;
        if length == 0 {
            break;
        }
    }

    loop {
        sleep(pod_streams::PING_INTERVAL).await;
        sender.ping().await?;
    }
}

pub struct Backend {
    pod: String,
    port: u64,
}

/// The healthiest running pod of a pod, workload or Service, and the port on it.
pub async fn find_backend(client: &Client, target: &ObjectRef, port: u16) -> Result<Backend> {
    let object = api::get(client, &target.path()).await?;
    if target.resource.id == "pods" {
        ensure!(object["status"]["phase"] == "Running", "the pod is not running");
        return Ok(Backend { pod: target.name.clone(), port: port.into() });
    }

    let selector = pod_selector(&object).context("it has no selector for pods")?;
    let path = format!(
        "/api/v1/namespaces/{}/pods?limit={MAX_CANDIDATES}&fieldSelector=status.phase%3DRunning&labelSelector={}",
        escape(&target.namespace),
        escape(&selector.to_string())
    );
    let pods = api::get(client, &path).await?;

    let rank = |pod: &&Value| (pod["metadata"]["deletionTimestamp"].is_null(), pod_state(pod).health);
    let pod = pods.array_field("items").iter().max_by_key(rank).context("none of its pods is running")?;

    let port = if target.resource.id == "services" { target_port(&object, port, pod)? } else { port.into() };
    Ok(Backend { pod: pod.str_at("/metadata/name").to_owned(), port })
}

fn target_port(service: &Value, port: u16, pod: &Value) -> Result<u64> {
    let entry = service
        .array_at("/spec/ports")
        .iter()
        .find(|entry| entry["port"] == port && entry["protocol"] == "TCP");
    let wanted = &entry.with_context(|| format!("the Service has no TCP port {port}"))?["targetPort"];
    if let Some(number) = wanted.as_u64() {
        return Ok(number);
    }

    let containers = pod.array_at("/spec/containers").iter().chain(pod.array_at("/spec/initContainers"));
    let named =
        containers.flat_map(|container| container.array_field("ports")).find(|port| port["name"] == *wanted);
    named
        .and_then(|port| port["containerPort"].as_u64())
        .with_context(|| format!("the pod has no port named {wanted}"))
}
