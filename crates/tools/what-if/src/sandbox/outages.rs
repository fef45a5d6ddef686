//! Measures how long each Service has no ready endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::resource_key;
use serde_json::Value;
use tokio::time::Instant;

use crate::finding::Subject;
use crate::state::State;

pub const SLICES: &str = "endpointslices.discovery.k8s.io";

/// The Services that have had a ready endpoint since the measurement began.
#[derive(Clone, Debug, Default)]
pub struct Outages(pub BTreeMap<Subject, Availability>);

#[derive(Clone, Debug, Default)]
pub struct Availability {
    /// The names of the EndpointSlices with a ready endpoint.
    ready_slices: BTreeSet<String>,
    /// The start of the current outage.
    pub down_since: Option<Instant>,
    /// The sum of those that have ended.
    pub downtime: Duration,
}

impl Outages {
    /// Reads all EndpointSlices: at the start, and when nodes have gone down.
    pub fn refresh(&mut self, state: &State) {
        for slice in state.objects.list(SLICES) {
            self.observe(&slice, state);
        }
    }

    pub fn is_serving(&self, service: &Subject) -> bool {
        self.0.get(service).is_some_and(|availability| !availability.ready_slices.is_empty())
    }

    pub fn observe(&mut self, slice: &Value, state: &State) {
        // An endpoint on a lost node stays ready until the control plane notices, but serves nobody. `serving` is the pod's own
        // readiness, also with `publishNotReadyAddresses`.
        let is_ready = slice.array_field("endpoints").iter().any(|endpoint| {
            let conditions = &endpoint["conditions"];
            conditions["ready"] != false
                && conditions["serving"] != false
                && conditions["terminating"] != true
                && !is_terminating(&endpoint["targetRef"], state)
                && !state.down_nodes.contains(endpoint.str_field("nodeName"))
        });
        if !is_ready {
            return self.remove(slice);
        }

        let service = self.0.entry(service_of(slice)).or_default();
        service.ready_slices.insert(meta::name(slice).to_owned());
        if let Some(since) = service.down_since.take() {
            service.downtime += since.elapsed();
        }
    }

    pub fn remove(&mut self, slice: &Value) {
        let Some(service) = self.0.get_mut(&service_of(slice)) else { return };
        if service.ready_slices.remove(meta::name(slice)) && service.ready_slices.is_empty() {
            service.down_since = Some(Instant::now());
        }
    }
}

fn is_terminating(pod: &Value, state: &State) -> bool {
    let key = resource_key("pods", pod.str_field("namespace"), pod.str_field("name"));
    state.pods.get(key.as_str()).is_some_and(|facts| !facts.is_active)
}

fn service_of(slice: &Value) -> Subject {
    Subject::new(
        "Service",
        meta::namespace(slice),
        meta::label(slice, "kubernetes.io/service-name").unwrap_or_default(),
    )
}
