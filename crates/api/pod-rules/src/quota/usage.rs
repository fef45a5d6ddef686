//! The quota usage of one object.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use api_machinery::quantity::{Notation, Quantity};
use api_machinery::value_ext::ValueExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use small_code::CollectBTree;

use crate::amounts::{self, Amounts, Side};
use crate::resource_claims::{MAX_DEVICES, may_be_device};

const STANDARD: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGE_PAGES: &str = "hugepages-";
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
pub(super) const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
const RESOURCE_CLAIMS: &str = "count/resourceclaims.resource.k8s.io";
pub(super) const SERVICES: [&str; 4] =
    ["services", "services.nodeports", "services.loadbalancers", "count/services"];

pub(super) fn count_quantity(count: i64) -> Quantity {
    Quantity::from_units(count, Notation::DecimalSi)
}

pub(super) fn is_pod_resource(name: &str) -> bool {
    if matches!(name, "pods" | "count/pods") || STANDARD.contains(&name) || name.starts_with(HUGE_PAGES) {
        return true;
    }

    if let Some(requested) = name.strip_prefix("requests.") {
        return STANDARD.contains(&requested)
            || requested.starts_with(HUGE_PAGES)
            || may_be_device(requested);
    }
    name.strip_prefix("limits.").is_some_and(|limited| STANDARD.contains(&limited))
}

pub(super) fn is_pvc_resource(name: &str) -> bool {
    match name.split_once(OF_CLASS) {
        Some((_, resource)) => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
        None => {
            matches!(name, "persistentvolumeclaims" | "requests.storage" | "count/persistentvolumeclaims")
        }
    }
}

pub(super) fn is_of_resource_claims(name: &str) -> bool {
    name == RESOURCE_CLAIMS
        || name.ends_with(OF_DEVICE_CLASS)
        || name.strip_prefix("requests.").is_some_and(may_be_device)
}

/// A ResourceClaim is charged the most devices of each class that it could be allocated.
pub(super) fn of_resource_claim(claim: &Value) -> Amounts {
    let mut all = Amounts::from([(RESOURCE_CLAIMS.to_owned(), count_quantity(1))]);
    for request in claim.array_at("/spec/devices/requests") {
        let mut most = Amounts::new();
        let exactly = request.get("exactly").filter(|exactly| exactly.is_object());
        for alternative in exactly.into_iter().chain(request.array_field("firstAvailable")) {
            let count = count_quantity(match alternative.str_field("allocationMode") {
                "All" => MAX_DEVICES as i64,
                _ => alternative["count"].as_i64().unwrap_or(1),
            });
            let name = format!("{}{OF_DEVICE_CLASS}", alternative.str_field("deviceClassName"));
            most.entry(name).and_modify(|known| *known = count.max(*known)).or_insert(count);
        }

        amounts::add(&mut all, &most);
    }
    all
}

/// Requests and limits under their quota resource names.
fn compute_usage(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut all = Amounts::new();
    for (name, amount) in requests {
        let standard = STANDARD.contains(&name.as_str()) || name.starts_with(HUGE_PAGES);
        if standard {
            all.insert(name.clone(), *amount);
        }
        if standard || may_be_device(name) {
            all.insert(format!("requests.{name}"), *amount);
        }
    }

    let limited = limits.iter().filter(|(name, _)| STANDARD.contains(&name.as_str()));
    all.extend(limited.map(|(name, amount)| (format!("limits.{name}"), *amount)));
    all
}

/// A terminal pod, or one past its deletion grace period, counts only for `count/pods`. Upstream's `QuotaV1Pod` exempts the
/// latter so that pods on a lost node do not block their replacements.
pub(super) fn of_pod(pod: &Value, now: Timestamp) -> Amounts {
    let mut all = Amounts::new();
    if !has_stopped_counting(pod, now) {
        all = compute_usage(&amounts::of_pod(pod, Side::Requests), &amounts::of_pod(pod, Side::Limits));
        all.insert("pods".to_owned(), count_quantity(1));
    }
    all.insert("count/pods".to_owned(), count_quantity(1));
    all
}

/// When a terminating pod stops counting, even if it still exists.
pub fn stops_counting_at(pod: &Value) -> Option<Timestamp> {
    let grace = SignedDuration::from_secs(meta::deletion_grace_period_seconds(pod)?);
    meta::deletion_timestamp(pod)?.checked_add(grace).ok()
}

fn has_stopped_counting(pod: &Value, now: Timestamp) -> bool {
    matches!(pod.str_at("/status/phase"), "Succeeded" | "Failed")
        || stops_counting_at(pod).is_some_and(|at| now > at)
}

fn has_pod_level_resources(pod: &Value, side: &str) -> bool {
    let Some(list) = pod["spec"]["resources"][side].as_object() else { return false };
    list.keys().any(|name| crate::resources::is_pod_level(name))
}

/// Lists the containers that lack a CPU or memory request or limit that the quota requires of each.
pub fn missing_requests<'a>(pod: &Value, required: impl Iterator<Item = &'a str>) -> Option<String> {
    if has_pod_level_resources(pod, "requests") || has_pod_level_resources(pod, "limits") {
        return None;
    }

    // Upstream's `validationSet`.
    let mandatory = ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
    let required: BTreeSet<&str> = required.filter(|name| mandatory.contains(name)).collect_btree();

    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let containers = pod.array_at("/spec/containers").iter().chain(pod.array_at("/spec/initContainers"));
    for container in containers {
        let computed_amounts = compute_usage(&Side::Requests.of(container), &Side::Limits.of(container));
        for name in required.iter().filter(|name| !computed_amounts.contains_key(**name)) {
            missing.entry(*name).or_default().insert(container.str_field("name"));
        }
    }
    if missing.is_empty() {
        return None;
    }

    let mut descriptions = Vec::new();
    for (name, containers) in missing {
        descriptions.push(format!("{name} for: {}", Vec::from_iter(containers).join(",")));
    }
    Some(format!("must specify {}", descriptions.join("; ")))
}

pub(super) fn of_service(service: &Value) -> Amounts {
    let service_type = service.str_at("/spec/type");
    let ports = service.array_at("/spec/ports");
    let allocates = service.pointer("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false));

    // Node ports may not be allocated yet, so count those that the spec implies.
    let node_port_count = match service_type {
        "LoadBalancer" if !allocates => {
            ports.iter().filter(|port| port["nodePort"].as_i64().unwrap_or(0) != 0).count()
        }
        "LoadBalancer" | "NodePort" => ports.len(),
        _ => 0,
    };
    let node_ports = i64::try_from(node_port_count).unwrap_or(i64::MAX);
    let balancers = i64::from(service_type == "LoadBalancer");

    let amounts = [1, node_ports, balancers, 1].map(count_quantity);
    SERVICES.iter().zip(amounts).map(|(name, amount)| ((*name).to_owned(), amount)).collect_btree()
}

pub(super) fn of_pvc(claim: &Value) -> Amounts {
    let legacy_class = meta::annotation(claim, "volume.beta.kubernetes.io/storage-class");
    let class = legacy_class.unwrap_or_else(|| claim.str_at("/spec/storageClassName"));

    // Storage is charged in whole bytes, so a size such as `1.1Gi` is rounded up.

    let storage = |pointer: &str| {
        let size = claim.pointer(pointer).and_then(Quantity::from_json)?;
        Some(Quantity::from_units(size.units(), size.notation()))
    };
    let requested =
        storage("/spec/resources/requests/storage").max(storage("/status/allocatedResources/storage"));

    let mut all = Amounts::from([("count/persistentvolumeclaims".to_owned(), count_quantity(1))]);
    let counted = [("persistentvolumeclaims", Some(count_quantity(1))), ("requests.storage", requested)];
    for (name, amount) in counted {
        let Some(amount) = amount else { continue };
        all.insert(name.to_owned(), amount);
        if !class.is_empty() {
            all.insert(format!("{class}{OF_CLASS}{name}"), amount);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_usage() {
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": {
            "requests": {"cpu": "100m", "ephemeral-storage": "1Gi", "hugepages-2Mi": "4Mi", "example.com/gpu": "2"},
            "limits": {"cpu": "1", "memory": "64Mi"},
        }}]}});
        let want = json!({
            "pods": "1", "count/pods": "1", "cpu": "100m", "requests.cpu": "100m", "limits.cpu": "1", "limits.memory": "64Mi",
            "ephemeral-storage": "1Gi", "requests.ephemeral-storage": "1Gi", "hugepages-2Mi": "4Mi",
            "requests.hugepages-2Mi": "4Mi", "requests.example.com/gpu": "2",
        });
        assert_eq!(amounts::write(&of_pod(&pod, Timestamp::UNIX_EPOCH)), want);
        let late: Timestamp = "2026-01-01T00:01:00Z".parse().expect("a time");
        let stuck = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30},
            "spec": pod["spec"]});
        assert_eq!(amounts::write(&of_pod(&stuck, late)), json!({"count/pods": "1"}));
        let soon: Timestamp = "2026-01-01T00:00:30Z".parse().expect("a time");
        assert!(of_pod(&stuck, soon).contains_key("pods"));
    }

    #[test]
    fn missing_requests_are_listed() {
        let container = |name: &str, resources: Value| json!({"name": name, "resources": resources});
        let pod = json!({"spec": {
            "containers": [container("a", json!({"requests": {"cpu": "1"}})), container("b", json!({}))],
            "initContainers": [container("i", json!({"limits": {"cpu": "1"}}))],
        }});
        let required = ["requests.cpu", "limits.cpu", "pods", "requests.ephemeral-storage"];
        let error = missing_requests(&pod, required.into_iter());
        assert_eq!(error.as_deref(), Some("must specify limits.cpu for: a,b; requests.cpu for: b,i"));
        assert_eq!(missing_requests(&pod, ["pods"].into_iter()), None);
        let whole = json!({"spec": {"resources": {"limits": {"cpu": "1"}}, "containers": [{"name": "c"}]}});
        assert_eq!(missing_requests(&whole, ["cpu"].into_iter()), None);
    }

    #[test]
    fn service_and_pvc_usage() {
        let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30000}]);
        let table = [
            (json!({"type": "ClusterIP", "ports": ports}), ["0", "0"]),
            (json!({"type": "NodePort", "ports": ports}), ["2", "0"]),
            (json!({"type": "LoadBalancer", "ports": ports}), ["2", "1"]),
            (
                json!({"type": "LoadBalancer", "ports": ports, "allocateLoadBalancerNodePorts": false}),
                ["1", "1"],
            ),
        ];
        for (spec, want) in table {
            let usage = of_service(&json!({"spec": spec}));
            let found = ["services.nodeports", "services.loadbalancers"].map(|name| usage[name].to_string());
            assert_eq!(found, want, "{spec}");
        }
        let claim = json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}},
            "status": {"allocatedResources": {"storage": "2Gi"}}});
        let want = json!({
            "count/persistentvolumeclaims": "1", "persistentvolumeclaims": "1", "requests.storage": "2Gi",
            "gold.storageclass.storage.k8s.io/persistentvolumeclaims": "1",
            "gold.storageclass.storage.k8s.io/requests.storage": "2Gi",
        });
        assert_eq!(amounts::write(&of_pvc(&claim)), want);
    }

    #[test]
    fn an_extended_resource_is_never_mandatory() {
        let pod = json!({"spec": {"containers": [{"name": "c"}]}});
        let limited = ["requests.example.com/gpu.memory", "requests.memory"];
        assert_eq!(
            missing_requests(&pod, limited.into_iter()).as_deref(),
            Some("must specify requests.memory for: c")
        );
    }
}
