//! LimitRanger: applies the default requests and limits of a namespace's LimitRanges and enforces their bounds.

use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::amounts::{self, Amounts, Side};
use serde_json::{Value, json};

use super::{forbidden, is_core_resource};
use crate::types::references::spec;
use crate::types::{AdmissionRequest, Lookup, Operation};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The container fields, with their names in messages. Ephemeral containers have no resources of their own.
const CONTAINERS: [(&str, &str); 2] = [("containers", "container"), ("initContainers", "init container")];
/// Larger values overflow when expressed in thousandths.
const MAX_MILLI: i64 = i64::MAX / 1000;

pub async fn admit(lookup: &dyn Lookup, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    if !sets_pod_resources(request) {
        return Ok(());
    }

    let ranges = lookup.list("", "limitranges", Some(&request.info.namespace)).await?;
    let Some(pod) = request.object.as_deref_mut() else { return Ok(()) };
    for range in ranges {
        apply_pod_defaults(pod, &range);
    }
    Ok(())
}

/// Whether the request creates a pod, or resizes one that is not terminating.
fn sets_pod_resources(request: &AdmissionRequest<'_>) -> bool {
    match request.operation {
        Operation::Create => is_core_resource(request, "pods", ""),
        Operation::Update => {
            is_core_resource(request, "pods", "resize") && !request.old.is_some_and(meta::is_deleting)
        }
        Operation::Delete | Operation::Connect => false,
    }
}

/// Like upstream's `mergePodResourceRequirements`, records in an annotation which values the user did not choose.
fn apply_pod_defaults(pod: &mut Value, range: &Value) {
    let mut requests = Amounts::new();
    let mut limits = Amounts::new();
    for limit in limits_of(range, "Container") {
        requests.extend(amounts::read(limit.get("defaultRequest")));
        limits.extend(amounts::read(limit.get("default")));
    }

    let mut reported = Vec::new();
    for (list, container_kind) in CONTAINERS {
        let containers =
            pod.get_mut("spec").and_then(|spec| spec.get_mut(list)).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let name = container.str_field("name").to_owned();
            for (side, defaults, side_name) in
                [("requests", &requests, "request"), ("limits", &limits, "limit")]
            {
                let set = apply_container_defaults(container, side, defaults);
                if !set.is_empty() {
                    reported.push(format!("{} {side_name} for {container_kind} {name}", set.join(", ")));
                }
            }
        }
    }

    if !reported.is_empty() {
        meta::set_annotation(pod, ANNOTATION, &format!("LimitRanger plugin set: {}", reported.join("; ")));
    }
}

/// Applies defaults to a container and returns what was set.
fn apply_container_defaults(container: &mut Value, side: &str, defaults: &Amounts) -> Vec<String> {
    if !container["resources"].is_object() {
        container["resources"] = json!({});
    }
    let list = &mut container["resources"][side];
    if !list.is_object() {
        if defaults.is_empty() {
            return Vec::new();
        }
        *list = json!({});
    }

    let missing: Vec<String> = defaults.keys().filter(|name| list.get(name).is_none()).cloned().collect();
    for name in &missing {
        list[name] = defaults[name].to_string().into();
    }
    missing
}

fn limits_of<'a>(range: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    range.array_at("/spec/limits").iter().filter(move |limit| limit.str_field("type") == kind)
}

pub async fn validate(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let creates = request.operation == Operation::Create;
    let updates = request.operation == Operation::Update;
    let is_pod = sets_pod_resources(request);
    let is_pvc = (creates || updates) && is_core_resource(request, "persistentvolumeclaims", "");
    if !is_pod && !is_pvc {
        return Ok(());
    }
    let Some(object) = request.object.as_deref() else { return Ok(()) };
    if updates && meta::is_deleting(object) {
        return Ok(());
    }

    for range in lookup.list("", "limitranges", Some(&request.info.namespace)).await? {
        let mut violations =
            if is_pod { pod_violations(object, &range) } else { pvc_violations(object, &range) };
        let mut seen = std::collections::BTreeSet::new();
        violations.retain(|violation| seen.insert(violation.clone()));

        match violations.as_slice() {
            [] => {}
            [violation] => return Err(forbidden(request, violation)),
            several => return Err(forbidden(request, format_args!("[{}]", several.join(", ")))),
        }
    }
    Ok(())
}

fn pod_violations(pod: &Value, range: &Value) -> Vec<String> {
    let mut violations = Vec::new();
    for limit in range.array_at("/spec/limits") {
        match limit.str_field("type") {
            "Container" => {
                for container in CONTAINERS.iter().flat_map(|(list, _)| spec(pod).array_field(list).iter()) {
                    let requests = Side::Requests.of(container);
                    let limits = Side::Limits.of(container);
                    check_constraints("Container", limit, &requests, &limits, &mut violations);
                }
            }
            "Pod" => {
                // Unlike for quotas, neither the overhead nor the resources before a resize count.
                let mut declared = json!({"spec": spec(pod)});
                declared["spec"]["overhead"] = Value::Null;
                let sum = |side| amounts::of_pod(&declared, side);
                check_constraints("Pod", limit, &sum(Side::Requests), &sum(Side::Limits), &mut violations);
            }
            _ => {}
        }
    }
    violations
}

fn pvc_violations(pvc: &Value, range: &Value) -> Vec<String> {
    let requests = Side::Requests.of(spec(pvc));
    let kind = "PersistentVolumeClaim";
    let mut violations = Vec::new();

    for limit in limits_of(range, kind) {
        for (name, min) in amounts::read(limit.get("min")) {
            violations.extend(min_violation(kind, &name, min, requests.get(&name), None));
        }

        for (name, max) in amounts::read(limit.get("max")) {
            let usage = format!("maximum {name} usage per {kind} is {max}");
            match requests.get(&name) {
                None => violations.push(format!("{usage}.  No request is specified")),
                Some(requested) if *requested > max => {
                    violations.push(format!("{usage}, but request is {requested}"))
                }
                Some(_) => {}
            }
        }
    }
    violations
}

fn check_constraints(
    kind: &str,
    limit: &Value,
    requests: &Amounts,
    limits: &Amounts,
    violations: &mut Vec<String>,
) {
    for (name, min) in amounts::read(limit.get("min")) {
        violations.extend(min_violation(kind, &name, min, requests.get(&name), limits.get(&name)));
    }
    for (name, max) in amounts::read(limit.get("max")) {
        violations.extend(max_violation(kind, &name, max, requests.get(&name), limits.get(&name)));
    }
    for (name, ratio) in amounts::read(limit.get("maxLimitRequestRatio")) {
        violations.extend(ratio_violation(kind, &name, ratio, requests.get(&name), limits.get(&name)));
    }
}

type OptionalQuantity<'a> = Option<&'a Quantity>;

fn min_violation(
    kind: &str,
    name: &str,
    min: Quantity,
    request: OptionalQuantity,
    limit: OptionalQuantity,
) -> Option<String> {
    let usage = format!("minimum {name} usage per {kind} is {min}");
    match (request, limit) {
        (None, _) => Some(format!("{usage}.  No request is specified")),
        (Some(request), _) if *request < min => Some(format!("{usage}, but request is {request}")),
        (_, Some(limit)) if *limit < min => Some(format!("{usage}, but limit is {limit}")),
        _ => None,
    }
}

fn max_violation(
    kind: &str,
    name: &str,
    max: Quantity,
    request: OptionalQuantity,
    limit: OptionalQuantity,
) -> Option<String> {
    let usage = format!("maximum {name} usage per {kind} is {max}");
    match (request, limit) {
        (_, None) => Some(format!("{usage}.  No limit is specified")),
        (_, Some(limit)) if *limit > max => Some(format!("{usage}, but limit is {limit}")),
        (Some(request), _) if *request > max => Some(format!("{usage}, but request is {request}")),
        _ => None,
    }
}

/// Checks `maxLimitRequestRatio`.
fn ratio_violation(
    kind: &str,
    name: &str,
    max: Quantity,
    request: OptionalQuantity,
    limit: OptionalQuantity,
) -> Option<String> {
    let usage = format!("{name} max limit to request ratio per {kind} is {max}");
    let non_zero = |amount: OptionalQuantity| amount.copied().filter(|amount| !amount.is_zero());
    let Some(request) = non_zero(request) else {
        return Some(format!("{usage}, but no request is specified or request is 0"));
    };
    let Some(limit) = non_zero(limit) else {
        return Some(format!("{usage}, but no limit is specified or limit is 0"));
    };

    let fits_in_millis = [request, limit, max].iter().all(|amount| amount.units() < MAX_MILLI);
    let number =
        |amount: Quantity| if fits_in_millis { amount.millis() as f64 } else { amount.units() as f64 };
    let ratio = number(limit) / number(request);
    let allowed = if max.units() <= MAX_MILLI { max.millis() as f64 / 1000.0 } else { max.units() as f64 };
    (ratio > allowed).then(|| format!("{usage}, but provided ratio is {ratio:.6}"))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use std::sync::Arc;

    fn ranges(limits: Value) -> Arc<Objects> {
        let range = json!({"metadata": {"name": "r", "namespace": "a"}, "spec": {"limits": limits}});
        Objects::of(&[("", "limitranges", range)])
    }

    fn pods(operation: Operation, spec: Value) -> Write {
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        Write::new(operation, resource("", "Pod", "pods", Scope::Namespaced), "a", Some(pod), None)
    }

    #[tokio::test]
    async fn defaults() {
        let lookup = ranges(
            json!([{"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}]),
        );
        let spec = json!({
            "containers": [{"name": "c"}, {"name": "d", "resources": {"limits": {"cpu": "2", "memory": "5Mi"}}}],
            "initContainers": [{"name": "i", "resources": {"requests": {"cpu": "1m"}}}],
        });
        let mut write = pods(Operation::Create, spec);
        admit(&*lookup, &mut write.request()).await.expect("admitted");
        let pod = write.object.expect("still there");
        assert_eq!(
            pod["spec"]["containers"][0]["resources"],
            json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "1", "memory": "1Gi"}})
        );
        assert_eq!(
            pod["spec"]["containers"][1]["resources"],
            json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "2", "memory": "5Mi"}})
        );
        assert_eq!(
            pod["spec"]["initContainers"][0]["resources"],
            json!({"requests": {"cpu": "1m"}, "limits": {"cpu": "1", "memory": "1Gi"}})
        );
        let want = "LimitRanger plugin set: cpu request for container c; cpu, memory limit for container c; \
                    cpu request for container d; cpu, memory limit for init container i";
        assert_eq!(meta::annotation(&pod, ANNOTATION), Some(want));
        let mut update = pods(Operation::Update, json!({"containers": [{"name": "c"}]}));
        admit(&*lookup, &mut update.request()).await.expect("admitted");
        assert_eq!(update.object.expect("still there")["spec"], json!({"containers": [{"name": "c"}]}));
    }

    #[tokio::test]
    async fn a_resize_gets_defaults_even_from_a_terminating_range() {
        let metadata = json!({"name": "r", "namespace": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let limits = json!([{"type": "Container", "default": {"cpu": "1"}}]);
        let lookup =
            Objects::of(&[("", "limitranges", json!({"metadata": metadata, "spec": {"limits": limits}}))]);
        let mut resize = pods(Operation::Update, json!({"containers": [{"name": "c"}]})).to("resize", "p");
        admit(&*lookup, &mut resize.request()).await.expect("admitted");
        assert_eq!(resize.object.expect("a pod")["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");
    }

    #[tokio::test]
    async fn overhead_does_not_count_towards_a_pods_maximum() {
        let lookup = ranges(json!([{"type": "Pod", "max": {"cpu": "1"}}]));
        let mut spec = cpu("1", "1");
        spec["overhead"] = json!({"cpu": "100m"});
        validate(&*lookup, &pods(Operation::Create, spec).request()).await.expect("within the maximum");
    }

    fn cpu(request: &str, limit: &str) -> Value {
        let side = |amount: &str| if amount.is_empty() { json!({}) } else { json!({"cpu": amount}) };
        json!({"containers": [{"name": "c", "resources": {"requests": side(request), "limits": side(limit)}}]})
    }

    #[tokio::test]
    async fn minimum_and_maximum_are_enforced() {
        let two = json!({"containers": [cpu("1", "1")["containers"][0], cpu("2", "2")["containers"][0]]});
        let of = |kind: &str, rule: &str, amount: &str| json!([{"type": kind, rule: {"cpu": amount}}]);
        let table = [
            (of("Container", "min", "1"), cpu("1", "1"), ""),
            (
                of("Container", "min", "1"),
                cpu("", ""),
                "minimum cpu usage per Container is 1.  No request is specified",
            ),
            (
                of("Container", "min", "1"),
                cpu("500m", "2"),
                "minimum cpu usage per Container is 1, but request is 500m",
            ),
            (
                of("Container", "min", "1"),
                cpu("1", "900m"),
                "minimum cpu usage per Container is 1, but limit is 900m",
            ),
            (of("Container", "max", "1"), cpu("1", "1"), ""),
            (
                of("Container", "max", "1"),
                cpu("1", ""),
                "maximum cpu usage per Container is 1.  No limit is specified",
            ),
            (
                of("Container", "max", "1"),
                cpu("1", "2"),
                "maximum cpu usage per Container is 1, but limit is 2",
            ),
            (
                of("Container", "max", "1"),
                cpu("2", "1"),
                "maximum cpu usage per Container is 1, but request is 2",
            ),
            (of("Container", "maxLimitRequestRatio", "2"), cpu("1", "2"), ""),
            (
                of("Container", "maxLimitRequestRatio", "1500m"),
                cpu("1", "2"),
                "cpu max limit to request ratio per Container is 1500m, but provided ratio is 2.000000",
            ),
            (
                of("Container", "maxLimitRequestRatio", "2"),
                cpu("0", "2"),
                "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
            ),
            (
                of("Container", "maxLimitRequestRatio", "2"),
                cpu("1", ""),
                "cpu max limit to request ratio per Container is 2, but no limit is specified or limit is 0",
            ),
            (of("Pod", "max", "3"), two.clone(), ""),
            (of("Pod", "max", "2"), two.clone(), "maximum cpu usage per Pod is 2, but limit is 3"),
            (of("Pod", "min", "4"), two, "minimum cpu usage per Pod is 4, but request is 3"),
            (
                json!([{"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "1"}}]),
                cpu("", ""),
                "[minimum cpu usage per Container is 1.  No request is specified, maximum cpu usage per Container is 1.  No limit is specified]",
            ),
        ];
        for (limits, spec, want) in table {
            let mut write = pods(Operation::Create, spec.clone());
            let found = validate(&*ranges(limits.clone()), &write.request()).await.err();
            let found = found.map(|error| error.message().replace("pods \"p\" is forbidden: ", ""));
            assert_eq!(found.unwrap_or_default(), want, "{limits} {spec}");
        }
    }

    #[tokio::test]
    async fn claims() {
        let lookup = ranges(
            json!([{"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}]),
        );
        for (storage, want) in [
            ("1Gi", ""),
            ("500Mi", "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 500Mi"),
            ("3Gi", "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"),
        ] {
            for operation in [Operation::Create, Operation::Update] {
                let claim = json!({"metadata": {"name": "p"}, "spec": {"resources": {"requests": {"storage": storage}}}});
                let kind = resource("", "PersistentVolumeClaim", "persistentvolumeclaims", Scope::Namespaced);
                let mut write = Write::new(operation, kind, "a", Some(claim), None);
                let found = validate(&*lookup, &write.request()).await.err();
                let found = found
                    .map(|error| error.message().split("forbidden: ").nth(1).unwrap_or_default().to_owned());
                assert_eq!(found.unwrap_or_default(), want, "{storage}");
            }
        }
    }
}
