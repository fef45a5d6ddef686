//! Simulated CPU usage. Each load is shared by the ready pods that have its label, and is reported in the kubelets'
//! stats summaries.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::informer::Informer;
use api_machinery::clock::{Clock, rfc3339};
use apiserver::egress::Egress;
use apiserver::exchange::Exchanged;
use apiserver::proxy::{KubeletAddress, KubeletError, Kubelets};
use apiserver::types::RequestBody;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use serde_json::{Value, json};

/// The memory usage of every container.
const MEMORY: u64 = 64 << 20;

/// The loads, and the pods of the nodes that run.
#[derive(Clone)]
pub(crate) struct Loads {
    clock: Clock,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Millicores by pod label.
    loads: BTreeMap<(String, String), u64>,
    nodes: BTreeMap<String, Informer<PartialPod>>,
}

impl Loads {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, state: Arc::default() }
    }

    /// Sets the total CPU usage, in millicores, of the pods with these labels.
    pub(crate) fn set(&self, labels: BTreeMap<String, String>, millis: u64) {
        self.state.lock().loads.extend(labels.into_iter().map(|label| (label, millis)));
    }

    /// A machine is switched on, or off.
    pub(crate) fn node(&self, name: &str, pods: Option<Informer<PartialPod>>) {
        match pods {
            Some(pods) => self.state.lock().nodes.insert(name.to_owned(), pods),
            None => self.state.lock().nodes.remove(name),
        };
    }

    fn summary(&self, node: &str) -> Option<Value> {
        let state = self.state.lock();
        let own = state.nodes.get(node)?.list();
        let all: Vec<Arc<PartialPod>> = state.nodes.values().flat_map(Informer::list).collect();
        let time = rfc3339(self.clock.now());
        let used = |millis: u64| json!({"cpu": {"time": time, "usageNanoCores": millis * 1_000_000}, "memory": {"time": time, "workingSetBytes": MEMORY}});
        let working = |pod: &PartialPod, (key, value): &(String, String)| {
            status::is_ready(pod) && pod.metadata.labels.iter().flatten().any(|label| label == (key, value))
        };
        let millis = |pod: &PartialPod| -> u64 {
            let mine = state.loads.iter().filter(|(label, _)| working(pod, label));
            mine.map(|(label, load)| load / all.iter().filter(|pod| working(pod, label)).count() as u64).sum()
        };
        let pods: Vec<Value> = own
            .iter()
            .map(|pod| {
                let containers = pod.spec.iter().flat_map(|spec| &spec.containers).enumerate();
                let containers = containers.map(|(place, container)| {
                    let mut all = used(if place == 0 { millis(pod) } else { 0 });
                    all["name"] = container.name.as_str().into();
                    all
                });
                json!({"podRef": {"uid": pod.metadata.uid}, "containers": containers.collect::<Vec<_>>()})
            })
            .collect();
        Some(json!({"node": used(own.iter().map(|pod| millis(pod)).sum()), "pods": pods}))
    }
}

#[async_trait::async_trait]
impl Kubelets for Loads {
    async fn send(
        &self,
        _: &dyn Egress,
        kubelet: &KubeletAddress,
        request: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError> {
        let summary = self.summary(&kubelet.node).filter(|_| request.uri().path() == "/stats/summary");
        let summary =
            summary.ok_or_else(|| KubeletError(format!("node {} does not respond", kubelet.node)))?;
        let body = Full::new(Bytes::from(summary.to_string())).map_err(|never| match never {}).boxed_unsync();
        let mut response = Response::new(body);
        *response.status_mut() = StatusCode::OK;
        Ok(Exchanged { response, upgraded: None })
    }
}
