//! Responds for the cluster's admission webhooks, as today's objects show that they do.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use apiserver::types::webhook_stand_in::{NoEndpoints, WebhookCall, WebhookStandIn};
use parking_lot::Mutex;
use serde_json::{Value, json};
use why::{Text, text};

use super::outages::{Outages, SLICES};
use crate::finding::Subject;
use crate::objects::{has_any, resource_name, template_of};
use crate::pods::workload_of_new_pod;
use crate::precedents::WebhookPrecedent;
use crate::prepare::PreparedCluster;
use crate::prepare::stand_ins::UNREAD_WEBHOOKS;
use crate::state::State;

/// Who makes the change in the copy.
pub const USER: &str = "what-if";
/// As whom the parts of the sandbox itself act, such as the simulated nodes.
pub const SANDBOX_USER: &str = "what-if:sandbox";

#[derive(Debug)]
pub struct Webhooks {
    cluster: Arc<PreparedCluster>,
    /// Tells whether a webhook's Service has a ready endpoint.
    pub outages: Mutex<Outages>,
    calls: Mutex<WebhookCalls>,
}

/// The calls that the real cluster would have made.
#[derive(Debug, Default)]
pub struct WebhookCalls {
    /// The names of the webhooks that got a request like today's.
    pub familiar: BTreeSet<String>,
    /// The names of those that could have changed a new pod.
    pub mutating: BTreeSet<String>,
    /// The requests for which today's cluster is no evidence.
    pub unknowns: BTreeSet<Text>,
}

impl Webhooks {
    pub fn new(cluster: Arc<PreparedCluster>) -> Webhooks {
        Webhooks { cluster, outages: Mutex::default(), calls: Mutex::default() }
    }

    /// Returns the calls since the last time, and forgets them.
    pub fn take_calls(&self) -> WebhookCalls {
        std::mem::take(&mut self.calls.lock())
    }

    /// A replacement is created sooner than the EndpointSlice changes, and must not rely on a webhook's pod that is shutting down.
    pub fn observe_termination(&self, namespace: &str, state: &State) {
        if self.cluster.precedents.webhooks.iter().any(|webhook| webhook.namespace == namespace) {
            for slice in state.objects.list_in(SLICES, namespace) {
                self.outages.lock().observe(&slice, state);
            }
        }
    }

    fn is_down(&self, namespace: &str, name: &str) -> bool {
        let service = self.cluster.state.objects.get("services", namespace, name).unwrap_or_default();
        // Neither an ExternalName nor the `kubernetes` Service has endpoints in the copy.
        service["spec"]["type"] != "ExternalName"
            && (namespace, name) != ("default", "kubernetes")
            && self.cluster.has_read(SLICES, namespace)
            && !self.outages.lock().is_serving(&Subject::new("Service", namespace, name))
    }

    /// What the webhook is not known to admit.
    fn novelty(&self, call: &WebhookCall<'_>, precedent: Option<&WebhookPrecedent>) -> Option<Text> {
        let resource = field(call, "resource");
        let resource = resource_name(resource.str_field("group"), resource.str_field("resource"));
        let Some(precedent) = precedent else { return Some(text!("{}, since it is new", resource)) };
        if call.is_mutating {
            return None;
        }

        if *field(call, "subResource") == "eviction" {
            return Some("an eviction".into());
        }
        let Some(object) = call.object else { return Some(text!("a deletion of {}", resource)) };
        if let Some(template) = template_of(object) {
            return Some(text!(
                "a pod with {}, unlike those that it has admitted",
                precedent.novelty(template)?
            ));
        }
        if has_any(&self.cluster.state.objects, &resource) {
            None
        } else {
            Some(text!("the first of all {}", resource))
        }
    }

    fn record(&self, call: &WebhookCall<'_>, precedent: Option<&WebhookPrecedent>) {
        if self.cluster.options.trusts(call.configuration, call.webhook) {
            return;
        }

        let mut calls = self.calls.lock();
        match (self.novelty(call, precedent), call.webhook) {
            (None, UNREAD_WEBHOOKS) => {}
            (None, webhook) => calls.familiar.extend([webhook.to_owned()]),
            (Some(novelty), UNREAD_WEBHOOKS) => {
                calls
                    .unknowns
                    .insert(text!("An admission rule that you may not read may refuse {}.", novelty));
            }
            (Some(novelty), webhook) => {
                calls.unknowns.insert(text!(
                    "The webhook {} may refuse {}; --trust-webhook assumes that it does not.",
                    webhook,
                    novelty
                ));
            }
        }
    }

    /// The JSON patch that makes a new pod like today's.
    fn mutate(&self, workload: &Subject, pod: &Value, precedent: Option<&WebhookPrecedent>) -> Vec<u8> {
        let mut mutated = pod.clone();
        let own = self.cluster.precedents.injections.get(workload);
        for injection in own.into_iter().chain(precedent.and_then(|precedent| precedent.sidecars.as_ref())) {
            injection.apply(&mut mutated);
        }
        if mutated == *pod {
            return Vec::new();
        }

        let patch = ["metadata", "spec"]
            .map(|part| json!({"op": "replace", "path": format!("/{part}"), "value": mutated[part]}));
        json!(patch).to_string().into_bytes()
    }
}

impl WebhookStandIn for Webhooks {
    fn review(&self, call: &WebhookCall<'_>) -> Result<Vec<u8>, NoEndpoints> {
        // The copy's API server writes its own objects at its start, which the real one has long done.
        let user = field(call, "userInfo").str_field("username");
        if user == apiserver::loopback::identity().name {
            return Ok(Vec::new());
        }

        // A real node's heartbeats do not wait for a webhook either.
        if user == SANDBOX_USER && matches!(field(call, "resource").str_field("resource"), "leases" | "nodes")
        {
            return Ok(Vec::new());
        }

        let precedents = &self.cluster.precedents;
        let precedent = precedents.webhooks.iter().find(|known| {
            known.name == call.webhook
                && known.configuration == call.configuration
                && known.is_mutating == call.is_mutating
        });
        let creates_pod = field(call, "kind")["kind"] == "Pod" && *field(call, "operation") == "CREATE";

        if let Some((namespace, name)) = call.service
            && self.is_down(namespace, name)
        {
            if creates_pod
                && call.ignores_failure
                && precedent.is_some_and(|precedent| precedent.sidecars.is_some())
            {
                self.calls.lock().unknowns.insert(text!(
                    "Pods would start without their sidecars while the webhook {} is down.",
                    call.webhook
                ));
            }
            return Err(NoEndpoints { service: name.to_owned() });
        }

        // Apart from new pods, controllers write only what they write every day.
        if creates_pod || user == USER {
            self.record(call, precedent);
        }

        match call.object {
            Some(pod) if creates_pod && call.is_mutating => {
                self.calls.lock().mutating.insert(call.webhook.to_owned());
                let workload = workload_of_new_pod(pod, field(call, "namespace").str_or_empty());
                Ok(self.mutate(&workload, pod, precedent))
            }
            _ => Ok(Vec::new()),
        }
    }
}

fn field<'a>(call: &WebhookCall<'a>, name: &str) -> &'a Value {
    call.request.get(name).unwrap_or(&Value::Null)
}
