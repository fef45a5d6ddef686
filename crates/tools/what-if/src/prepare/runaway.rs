//! Keeps the workloads of one namespace from filling the copy with pods.
//!
//! Whoever may write a Deployment may give it two billion replicas. The copy first finishes what the cluster is doing, so it
//! would never get to the change. Such a namespace gets a ResourceQuota in the copy, which holds back every kind of
//! controller alike.

use std::collections::BTreeMap;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};
use why::{Text, text};

use crate::change::abbreviate;
use crate::state::WORKLOADS;

/// The name of the quota.
pub const QUOTA: &str = "limit.what-if.skiff.dev";
/// A namespace whose workloads want more new pods than this is held back.
const MAX_WANTED_PODS: u64 = 1000;
/// The further pods that such a namespace gets, so that its pods can be replaced.
const SPARE_PODS: u64 = 100;
/// A pod counts once for each so many bytes of its workload.
const POD_BYTES: u64 = 16 << 10;

#[derive(Default)]
struct Demand {
    /// The pods that its workloads want and do not have, weighted by their size.
    wanted: u64,
    /// The weight of its largest pod.
    heaviest: u64,
}

/// Adds the quotas. Returns that as an assumption, if there are any.
pub fn hold_back(objects: &mut Objects) -> Result<Option<Text>> {
    let mut demands = demands(objects);
    demands.retain(|_, demand| demand.wanted > MAX_WANTED_PODS);
    if demands.is_empty() {
        return Ok(None);
    }

    let mut pods = BTreeMap::<String, u64>::new();
    for pod in objects.list("pods") {
        *pods.entry(meta::namespace(&pod).to_owned()).or_default() += 1;
    }
    for (namespace, demand) in &demands {
        let existing = pods.get(namespace).copied().unwrap_or(0);
        objects.insert("resourcequotas", &quota(namespace, existing, SPARE_PODS / demand.heaviest))?;
    }

    Ok(Some(text!(
        "Namespaces that want over {} further pods get at most {} of them: {}.",
        MAX_WANTED_PODS,
        SPARE_PODS,
        abbreviate(&Vec::from_iter(demands.keys()))
    )))
}

fn demands(objects: &Objects) -> BTreeMap<String, Demand> {
    let mut minimums = BTreeMap::<_, u64>::new();
    for autoscaler in objects.list("horizontalpodautoscalers.autoscaling") {
        let target = (
            meta::namespace(&autoscaler).to_owned(),
            autoscaler.str_at("/spec/scaleTargetRef/name").to_owned(),
        );
        let minimum = minimums.entry(target).or_default();
        *minimum = number(&autoscaler["spec"]["minReplicas"]).max(*minimum);
    }

    let nodes = objects.entries("nodes").count() as u64;
    let mut demands = BTreeMap::<String, Demand>::new();
    for (_, stored) in WORKLOADS.iter().flat_map(|(resource, _)| objects.entries(resource)) {
        let workload = Objects::decode(stored);
        let key = (meta::namespace(&workload).to_owned(), meta::name(&workload).to_owned());
        let weight = (stored.len() as u64).div_ceil(POD_BYTES);
        let missing = missing_pods(&workload, minimums.get(&key).copied().unwrap_or(0), nodes);

        let (namespace, _) = key;
        let demand = demands.entry(namespace).or_default();
        demand.wanted = demand.wanted.saturating_add(missing.saturating_mul(weight));
        demand.heaviest = demand.heaviest.max(weight);
    }
    demands
}

/// `minimum` is that of its autoscaler.
fn missing_pods(workload: &Value, minimum: u64, nodes: u64) -> u64 {
    let spec = &workload["spec"];
    let status = &workload["status"];
    let (wanted, existing) = match meta::kind(workload) {
        "Job" if status["completionTime"].is_string() || spec["suspend"] == true => return 0,
        "Job" => (
            number(&spec["parallelism"]).min(spec["completions"].as_u64().unwrap_or(u64::MAX)),
            &status["active"],
        ),
        "DaemonSet" => {
            (status["desiredNumberScheduled"].as_u64().unwrap_or(nodes), &status["currentNumberScheduled"])
        }
        _ => (number(&spec["replicas"]).max(minimum), &status["replicas"]),
    };
    wanted.saturating_sub(number(existing))
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn quota(namespace: &str, existing: u64, spare: u64) -> Value {
    let hard = json!({"count/pods": (existing + spare).to_string()});
    json!({
        "apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"name": QUOTA, "namespace": namespace, "uid": format!("quota:{namespace}")},
        "spec": {"hard": hard}, "status": {"hard": hard, "used": {"count/pods": existing.to_string()}},
    })
}
