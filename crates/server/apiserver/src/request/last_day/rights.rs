//! Who sees which records. Each part needs the permission that its present form needs, both now and when it was recorded.

use api_machinery::status::ApiError;
use pod_rules::helm::CHART_KEY;
use serde_json::json;

use super::nodes::Selector;
use super::records::LastDay;
use crate::admission::plugins::authority;
use crate::call::ResourceCall;
use crate::registry::{Moment, PastRead, Registry, evaluate_past_reads};
use crate::types::{Decision, RequestInfo};

const METRICS_GROUP: &str = "metrics.k8s.io";

/// The permissions that the user has now; `None` for one that is lacking or has no use.
pub(super) struct Rights<'a> {
    registry: &'a Registry,
    call: &'a ResourceCall,
    exits: Option<RequestInfo>,
    logs: Option<RequestInfo>,
    usage: Option<RequestInfo>,
    forbidden: Vec<&'static str>,
}

impl<'a> Rights<'a> {
    pub async fn of(
        registry: &'a Registry,
        call: &'a ResourceCall,
        selector: &Selector,
    ) -> Result<Rights<'a>, ApiError> {
        let mut rights =
            Rights { registry, call, exits: None, logs: None, usage: None, forbidden: Vec::new() };
        let name = if matches!(selector.kind, "Pod" | "Node") { selector.name.as_str() } else { "" };
        let reading = |group: &str, resource: &str| permission(group, resource, &selector.namespace, name);

        if selector.kind == "Node" {
            rights.usage = rights.check(reading(METRICS_GROUP, "nodes"), "nodes.metrics.k8s.io").await?;
            return Ok(rights);
        }

        let log =
            RequestInfo { verb: "get".to_owned(), subresource: "log".to_owned(), ..reading("", "pods") };
        rights.exits = rights.check(reading("", "pods"), "pods").await?;
        rights.logs = rights.check(log, "pods/log").await?;
        rights.usage = rights.check(reading(METRICS_GROUP, "pods"), "pods.metrics.k8s.io").await?;

        // Of several pods, a node sends the usage of those that have failed.
        if rights.exits.is_none() {
            rights.usage = None;
        }
        Ok(rights)
    }

    async fn check(
        &mut self,
        wanted: RequestInfo,
        label: &'static str,
    ) -> Result<Option<RequestInfo>, ApiError> {
        if self.is_allowed(&wanted).await? {
            return Ok(Some(wanted));
        }
        self.forbidden.push(label);
        Ok(None)
    }

    async fn is_allowed(&self, wanted: &RequestInfo) -> Result<bool, ApiError> {
        Ok(self.registry.gate.authorize(&self.call.user, wanted).await? == Decision::Allow)
    }

    pub fn allows_any(&self) -> bool {
        self.exits.is_some() || self.usage.is_some()
    }

    /// Removes what the user may not see.
    pub async fn apply(mut self, day: &mut LastDay) -> Result<(), ApiError> {
        let mut visible = self.evaluate(self.exits.as_ref(), &moments_of_exits(day), day).await?.into_iter();
        day.exits.retain(|_| visible.next() == Some(true));
        day.truncated &= !day.exits.is_empty();

        let visible = self.evaluate(self.logs.as_ref(), &moments_of_exits(day), day).await?;
        for (exit, is_visible) in day.exits.iter_mut().zip(visible) {
            exit.log.take_if(|_| !is_visible);
        }
        self.guard_logs_of_helm(day).await?;

        let mut moments = Vec::new();
        for usage in &day.usage {
            moments.extend(
                usage.samples.iter().map(|sample| Moment { object: usage.pod.revision, record: sample.1 }),
            );
        }
        let mut visible = self.evaluate(self.usage.as_ref(), &moments, day).await?.into_iter();
        for usage in &mut day.usage {
            usage.samples.retain(|_| visible.next() == Some(true));
        }
        day.usage.retain(|usage| !usage.samples.is_empty());

        if !day.missing.is_empty() && !self.is_allowed(&permission("", "nodes", "", "")).await? {
            day.missing.iter_mut().for_each(|missing| missing.node.clear());
        }
        day.forbidden = self.forbidden;
        Ok(())
    }

    async fn guard_logs_of_helm(&mut self, day: &mut LastDay) -> Result<(), ApiError> {
        let of_chart =
            json!({"metadata": {"namespace": self.call.info.namespace, "labels": {CHART_KEY: "any"}}});
        let Some(wanted) = authority::permission_for_log(&of_chart) else { return Ok(()) };
        if !day.exits.iter().any(|exit| exit.pod.may_run_helm && exit.log.is_some()) {
            return Ok(());
        }

        let held = self.check(wanted, "secrets").await?;
        let visible = self.evaluate(held.as_ref(), &moments_of_exits(day), day).await?;
        for (exit, is_visible) in day.exits.iter_mut().zip(visible) {
            if exit.pod.may_run_helm && !is_visible {
                exit.log = None;
            }
        }
        Ok(())
    }

    /// Whether the user has the permission, and had it at each of these moments.
    async fn evaluate(
        &self,
        held: Option<&RequestInfo>,
        moments: &[Moment],
        day: &mut LastDay,
    ) -> Result<Vec<bool>, ApiError> {
        let Some(permission) = held else { return Ok(vec![false; moments.len()]) };
        let reads = evaluate_past_reads(self.registry, self.call, permission, moments).await?;
        day.hidden |= reads.contains(&PastRead::BeforeAccess);
        Ok(reads.into_iter().map(|read| read == PastRead::Allowed).collect())
    }
}

fn moments_of_exits(day: &LastDay) -> Vec<Moment> {
    day.exits.iter().map(|exit| Moment { object: exit.pod.revision, record: exit.revision }).collect()
}

/// To get an object or, without a name, to list all.
fn permission(group: &str, resource: &str, namespace: &str, name: &str) -> RequestInfo {
    RequestInfo {
        verb: if name.is_empty() { "list" } else { "get" }.to_owned(),
        api_group: group.to_owned(),
        api_version: if group == METRICS_GROUP { "v1beta1" } else { "v1" }.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    }
}
