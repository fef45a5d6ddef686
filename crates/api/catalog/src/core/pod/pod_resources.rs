//! Pod-level resources (`spec.resources`): their defaults, and their consistency with the containers' resources.

use std::collections::BTreeMap;

use api_machinery::field::Errors;
use api_machinery::quantity::Quantity;
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::check::resources::{self, is_pod_level};
use crate::fill::{get, items, object_at, set_if_absent};

const HUGE_PAGES: &str = "hugepages-";

type Amounts = BTreeMap<String, Quantity>;

fn amounts(holder: &Value, side: &str) -> Amounts {
    let entries = holder["resources"][side].as_object().into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.clone(), Quantity::from_json(value)?))).collect_btree()
}

fn sum(mut total: Amounts, more: &Amounts) -> Amounts {
    for (name, amount) in more {
        total.entry(name.clone()).and_modify(|known| *known = known.plus(*amount)).or_insert(*amount);
    }
    total
}

/// The most that the containers request, or are limited to, at any one time.
fn aggregate(spec: &Value, side: &str) -> Amounts {
    let mut sidecars = Amounts::new();
    let mut phases = Vec::new();
    for container in items(spec, "initContainers") {
        // An init container runs beside the sidecars that are listed before it.
        let running = sum(amounts(container, side), &sidecars);
        if container["restartPolicy"] == "Always" {
            sidecars.clone_from(&running);
        }
        phases.push(running);
    }

    let mut max = sidecars;
    for container in items(spec, "containers") {
        max = sum(max, &amounts(container, side));
    }
    for (name, amount) in phases.into_iter().flatten() {
        max.entry(name).and_modify(|known| *known = amount.max(*known)).or_insert(amount);
    }
    max
}

fn fill_missing(spec: &mut Value, side: &str, defaults: Amounts) {
    for (name, amount) in defaults {
        if is_pod_level(&name)
            && let Some(list) = object_at(spec, &["resources", side])
        {
            set_if_absent(list, &name, amount.to_string());
        }
    }
}

/// Completes the `spec.resources` of a pod that has any. It runs after admission, which may add containers and their resources.
pub fn default_pod_level_resources(pod: &mut Value) {
    let Some(spec) = pod.get_mut("spec") else { return };
    let requests = amounts(spec, "requests");
    if requests.is_empty() && amounts(spec, "limits").is_empty() {
        return;
    }

    let mut huge_pages = aggregate(spec, "limits");
    huge_pages.retain(|name, _| name.starts_with(HUGE_PAGES) && !requests.contains_key(name));
    fill_missing(spec, "limits", huge_pages);

    // A missing request is what the containers request together, or else the limit.
    let mut container_requests = aggregate(spec, "requests");
    container_requests.retain(|name, _| !name.starts_with(HUGE_PAGES));
    fill_missing(spec, "requests", container_requests);
    fill_missing(spec, "requests", amounts(spec, "limits"));

    fill_missing(spec, "limits", limits_from_containers(spec));
}

/// For each resource that the pod requests and every container limits: the containers' total, but at least the request.
fn limits_from_containers(spec: &Value) -> Amounts {
    let requests = amounts(spec, "requests");
    let mut limits = Amounts::new();
    for (name, total) in aggregate(spec, "limits") {
        let Some(request) = requests.get(&name) else { continue };
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        let mut containers = lists.into_iter().flat_map(|list| items(spec, list));
        if containers.all(|container| !container["resources"]["limits"][&name].is_null()) {
            limits.insert(name, total.max(*request));
        }
    }
    limits
}

/// A client that does not know `spec.resources` drops it from its updates.
pub(super) fn keep_if_omitted(new: &mut Value, old: &Value) {
    if let Some(resources) = get(&old["spec"], "resources")
        && let Some(spec) = new.get_mut("spec")
    {
        set_if_absent(spec, "resources", resources.clone());
    }
}

/// Follows upstream's `validatePodResources` and `validatePodResourceConsistency`.
pub(super) fn validate(spec: &At, errors: &mut Errors) {
    let pod_level = spec.get("resources");
    if !pod_level.is_set() {
        return;
    }
    let Some(value) = spec.value() else { return };
    if spec.get("os").get("name").text() == "windows" {
        return pod_level.forbidden(errors, "may not be set for a windows pod");
    }

    if pod_level.get("claims").is_set() {
        pod_level.get("claims").forbidden(errors, "claims may not be set for Resources at pod-level");
    }
    resources::validate_requirements(&pod_level, true, errors);
    resources::validate_claim_references(&pod_level, &spec.get("resourceClaims"), errors);
    validate_covers_containers(&pod_level, value, errors);
    validate_container_limits(&pod_level, value, errors);
}

/// The pod's requests, and its limits for huge pages, must be at least those of all containers together.
fn validate_covers_containers(pod_level: &At, spec: &Value, errors: &mut Errors) {
    for side in ["requests", "limits"] {
        let pod_amounts = amounts(spec, side);
        for (name, containers_total) in aggregate(spec, side) {
            let bounds_the_sum = side == "requests" || name.starts_with(HUGE_PAGES);
            if bounds_the_sum
                && let Some(amount) = pod_amounts.get(&name)
                && containers_total > *amount
            {
                let detail = format!(
                    "must be greater than or equal to aggregate container {side} of {containers_total}"
                );
                pod_level.get(side).key(&name).invalid_as(errors, amount.to_string(), detail);
            }
        }
    }
}

fn validate_container_limits(pod_level: &At, spec: &Value, errors: &mut Errors) {
    let pod_limits = amounts(spec, "limits");
    // Upstream reports these errors below `spec.resources`, at a path that does not exist.
    let error_path = pod_level.get("containers");

    for (index, container) in items(spec, "containers").enumerate() {
        for (name, limit) in amounts(container, "limits") {
            if let Some(max) = pod_limits.get(&name)
                && limit > *max
            {
                let detail = format!("must be less than or equal to pod limits of {max}");
                error_path.index(index).key(&name).get("limits").invalid_as(
                    errors,
                    limit.to_string(),
                    detail,
                );
            }
        }
    }
}
