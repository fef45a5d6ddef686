//! Lets an agent use any server of its cluster. The servers come from the EndpointSlices of the Service `kubernetes`, and
//! are kept in `DATA_DIR/agent/servers` for a restart while the first one is down.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::connect::for_component;
use api_client::failover::Failover;
use api_client::informer::{Informer, Selection};
use api_client::kubeconfig::Kubeconfig;
use api_client::options::BaseContext;
use api_client::{Api, Context};
use data_dir::layout::AgentFiles;
use instrumentation::Component;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use small_code::SpawnBoxed;
use tokio::sync::{Notify, watch};

use crate::local_address::Servers;
use crate::restores::LastRestore;

/// One `ADDRESS:PORT` per line, below the data directory.
const SERVERS_FILE: &str = "agent/servers";
/// The most servers that are remembered.
const MAX_SERVERS: usize = 16;
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// A server is left after this many failed probes in a row.
const FAILURE_THRESHOLD: u32 = 2;

/// The servers that an agent knows, current and former.
pub(crate) struct KnownServers {
    path: PathBuf,
    known: Vec<SocketAddr>,
    last_restore: Arc<LastRestore>,
    pub(crate) failover: Arc<Failover>,
}

impl KnownServers {
    /// Reads the servers of an earlier run. The file is only a cache, so damage to it is logged.
    pub(crate) fn load(data_dir: &Path) -> KnownServers {
        let path = data_dir.join(SERVERS_FILE);
        let known = read_servers(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "ignoring the list of servers");
            Vec::new()
        });

        let last_restore = Arc::new(LastRestore::load(data_dir));
        let servers = KnownServers { path, known, last_restore, failover: Arc::default() };
        servers.failover.set_check(servers.last_restore.clone());
        servers.update_failover();
        servers
    }

    /// The only server of a cluster is the one of the agent's URL.
    fn has_alternatives(&self) -> bool {
        self.known.len() > 1
    }

    fn update_failover(&self) {
        self.failover.set_servers(if self.has_alternatives() { self.known.clone() } else { Vec::new() });
    }

    /// Puts the running servers first. The others stay: a stopped server may be the first to come back.
    fn update(&mut self, running: &[SocketAddr]) {
        let stopped = self.known.iter().filter(|server| !running.contains(server));
        let known: Vec<SocketAddr> = running.iter().chain(stopped).copied().take(MAX_SERVERS).collect();
        if known == self.known {
            return;
        }

        self.known = known;
        self.update_failover();

        let text: String = self.known.iter().map(|server| format!("{server}\n")).collect();
        if let Err(error) = pki::write_if_changed(&self.path, &text) {
            tracing::warn!(%error, "failed to save the list of servers");
        }
    }

    /// Follows the servers and probes the current one, until shutdown. Returns the running servers.
    pub(crate) fn start(mut self, context: Context) -> watch::Receiver<Vec<SocketAddr>> {
        let (running, receiver) = watch::channel(Vec::new());
        let (has_alternatives, probing) = watch::channel(self.has_alternatives());

        let probes = probe_current_server(
            context.client.clone(),
            self.failover.clone(),
            self.last_restore.clone(),
            probing,
        );
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(probes));

        context.tasks.clone().spawn_boxed(async move {
            let slices: Informer<EndpointSlice> = Informer::start(
                &context.tasks,
                context.shutdown.clone(),
                Api::namespaced(context.client.clone(), "default"),
                Selection { labels: Some("kubernetes.io/service-name=kubernetes".to_owned()), fields: None },
            );
            on_each_change(&context, &slices, || {
                let found: Vec<SocketAddr> =
                    slices.list().iter().flat_map(|slice| endpoints(slice)).collect();
                self.update(&found);
                has_alternatives.send_replace(self.has_alternatives());
                running.send_replace(found);
            })
            .await;
        });
        receiver
    }
}

fn read_servers(path: &Path) -> Result<Vec<SocketAddr>> {
    let text = match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    Ok(text.lines().take(MAX_SERVERS).map(str::parse).collect::<Result<_, _>>()?)
}

/// The clients of a server's agent. They outlast that server if there are others.
pub struct LocalClients {
    /// The kubelet's.
    pub kubelet: kube::Client,
    /// That of kube-proxy, DNS and the pod network.
    pub proxy: kube::Client,
    /// The servers that they use.
    pub servers: Servers,
}

/// Connects with the kubeconfigs that the server has written for its agent.
pub fn local_clients(data_dir: &Path, base: &BaseContext) -> Result<LocalClients> {
    let files = AgentFiles::below(data_dir);
    let servers = KnownServers::load(data_dir);
    let connect =
        |path: &Path, component| for_component(path, Some(component), Some(servers.failover.clone()));
    let kubelet = connect(&files.kubelet_kubeconfig, Component::Kubelet)?;
    let proxy = connect(&files.proxy_kubeconfig, Component::KubeProxy)?;
    let url = Kubeconfig::read(&files.kubelet_kubeconfig)?.endpoint.server;
    let used = Servers::new(&url, servers.failover.clone())?;

    servers.start(base.context(proxy.clone()));
    Ok(LocalClients { kubelet, proxy, servers: used })
}

/// Leaves a server that accepts connections but is not ready, such as one that is cut off from etcd's quorum.
async fn probe_current_server(
    client: kube::Client,
    failover: Arc<Failover>,
    last_restore: Arc<LastRestore>,
    mut has_alternatives: watch::Receiver<bool>,
) {
    let mut failures = 0;
    // With only one server known, the first connections were made without the check.
    let mut is_checked = *has_alternatives.borrow();
    while has_alternatives.wait_for(|has_alternatives| *has_alternatives).await.is_ok() {
        if !is_checked {
            let outcome = tokio::time::timeout(PROBE_TIMEOUT, last_restore.follow(&client)).await;
            is_checked = matches!(outcome, Ok(Ok(())));
            let outcome = match outcome {
                Ok(Ok(())) => "ok".to_owned(),
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => "timed out".to_owned(),
            };
            tracing::debug!(outcome, "checked whether the cluster was restored");
        }

        tokio::time::sleep(PROBE_INTERVAL).await;
        let mut request = http::Request::new(kube::client::Body::empty());
        *request.uri_mut() = http::Uri::from_static("/readyz");
        let response = tokio::time::timeout(PROBE_TIMEOUT, client.send(request)).await;
        let is_ready = matches!(response, Ok(Ok(response)) if !response.status().is_server_error());

        failures = if is_ready { 0 } else { FAILURE_THRESHOLD.min(failures + 1) };
        // The next server gets one probe, since it may be the same one under another name.
        if failures >= FAILURE_THRESHOLD {
            failover.switch_to_next();
        }
    }
}

/// Calls `on_change` once the informer has synced and after each change, until shutdown.
pub(crate) async fn on_each_change<K: api_client::api::Object>(
    context: &Context,
    informer: &Informer<K>,
    mut on_change: impl FnMut(),
) {
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    informer.on_change(move |_| notify.notify_one());

    if context.shutdown.run_until_cancelled(informer.synced()).await.is_none() {
        return;
    }
    loop {
        on_change();
        if context.shutdown.run_until_cancelled(changed.notified()).await.is_none() {
            return;
        }
    }
}

/// The addresses of a slice, with its port.
pub(crate) fn endpoints(slice: &EndpointSlice) -> Vec<SocketAddr> {
    // Whoever may edit Services in `default` can give `kubernetes` a selector. A controller then lists their pods in slices
    // of its own, which would push the real servers out of the saved list.
    let labels = slice.metadata.labels.as_ref();
    if labels.is_some_and(|labels| labels.contains_key("endpointslice.kubernetes.io/managed-by")) {
        return Vec::new();
    }

    let ports = slice.ports.iter().flatten();
    let port = ports.filter_map(|port| port.port).find_map(|port| u16::try_from(port).ok());
    let Some(port) = port else { return Vec::new() };

    let texts = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    texts.filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, port))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_servers_are_remembered_across_restarts() {
        let directory = tempfile::tempdir().expect("a directory");
        let [a, b, c] = [1, 2, 3].map(|last| SocketAddr::from(([192, 0, 2, last], 6443)));
        let mut servers = KnownServers::load(directory.path());
        servers.update(&[a]);
        assert!(!servers.has_alternatives());
        servers.update(&[a, b, c]);
        servers.update(&[c]);
        assert_eq!(KnownServers::load(directory.path()).known, [c, a, b]);
        std::fs::write(directory.path().join(SERVERS_FILE), "damaged").expect("written");
        assert!(KnownServers::load(directory.path()).known.is_empty());
    }

    #[test]
    fn pods_that_the_service_selects_are_not_servers() {
        let slice = serde_json::json!({
            "metadata": {"labels": {"endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"}},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.42.0.9"]}], "ports": [{"port": 6443}],
        });
        assert!(endpoints(&serde_json::from_value(slice).expect("a slice")).is_empty());
    }
}
