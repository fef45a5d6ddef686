//! What today's cluster shows of the programs that the copy lacks. Pure.
//!
//! A forecast assumes that whatever admitted, mutated, gated or provisioned today's pods does the same for pods like them.

pub mod injection;
mod ports;
mod webhooks;

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use pod_rules::volumes::PROVISIONED_BY;
use serde_json::Value;

use crate::finding::Subject;
use crate::pods::condition;
use crate::state::{Samples, State};
use injection::Injection;
pub use webhooks::WebhookPrecedent;

#[derive(Clone, Debug, Default)]
pub struct Precedents {
    /// The cluster as it was copied.
    pub objects: Objects,
    pub pods: Samples,
    /// What admission has added to the pods of each workload.
    pub injections: BTreeMap<Subject, Injection>,
    pub webhooks: Vec<WebhookPrecedent>,
    /// The provisioners that have a volume or a CSIDriver.
    pub provisioners: BTreeSet<String>,
    /// The domains of the readiness gates that pods have passed.
    gate_domains: BTreeSet<String>,
    /// What kubelets report of `pods`: the items of their ListeningSockets, and their PodMetrics.
    pub sockets: Samples,
    pub metrics: Samples,
    /// The workloads whose sockets, and the namespaces whose metrics, exist but could not be read.
    pub unread_sockets: BTreeSet<Subject>,
    pub unread_metrics: BTreeSet<String>,
}

impl Precedents {
    pub fn learn(state: &State) -> Precedents {
        let objects = &state.objects;
        let mut precedents =
            Precedents { objects: objects.clone(), pods: state.samples(), ..Precedents::default() };

        for (workload, pod) in &precedents.pods {
            if let Some(injection) = Injection::of(pod, objects) {
                precedents.injections.insert(workload.clone(), injection);
            }
            if condition(pod, "Ready")["status"] == "True" {
                precedents.gate_domains.extend(readiness_gates(pod).map(|gate| domain_of(gate).to_owned()));
            }
        }
        precedents.webhooks = webhooks::learn(objects, &precedents.pods, &precedents.injections);

        for driver in objects.list("csidrivers.storage.k8s.io") {
            precedents.provisioners.insert(meta::name(&driver).to_owned());
        }
        for volume in objects.list("persistentvolumes") {
            precedents.provisioners.extend(meta::annotation(&volume, PROVISIONED_BY).map(str::to_owned));
        }
        precedents
    }

    /// Whether the controller of a readiness gate lets pods pass today. That of AWS has a gate for each target group.
    pub fn opens_gate(&self, gate: &str) -> bool {
        self.gate_domains.contains(domain_of(gate))
    }

    /// The sockets on which a pod would listen, if those of its workload are known. `objects` has its ConfigMaps.
    pub fn sockets_of(&self, workload: &Subject, pod: &Value, objects: &Objects) -> Option<Vec<Value>> {
        self.predict_sockets(self.sockets.get(workload)?.array_or_empty(), workload, pod, objects)
    }

    /// The same, if today's pod had these sockets.
    pub fn predict_sockets(
        &self,
        sockets: &[Value],
        workload: &Subject,
        pod: &Value,
        objects: &Objects,
    ) -> Option<Vec<Value>> {
        let today = ports::Settings { pod: self.pods.get(workload)?, objects: &self.objects };
        Some(ports::predict(sockets, &today, &ports::Settings { pod, objects }))
    }
}

pub fn readiness_gates(pod: &Value) -> impl Iterator<Item = &str> {
    pod.array_at("/spec/readinessGates").iter().map(|gate| gate.str_field("conditionType"))
}

fn domain_of(gate: &str) -> &str {
    gate.split_once('/').map_or(gate, |(domain, _)| domain)
}
