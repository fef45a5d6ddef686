//! Explains why a pod is not scheduled, by running the scheduler's own filters on the snapshot.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::{status, taints};
use scheduler::cache::SchedulerCache;
use scheduler::decide;
use scheduler::pod_info::PendingPod;
use scheduler::profile::{NAME, Profile};
use scheduler::reject::{PodConflict, Reject};

use crate::explanation::remedy::{self, Effect, Verb};
use crate::explanation::{Cause, merge_causes};
use crate::general::subject::PodSubject;
use crate::pods::{nodes, resource_claims};
use crate::snapshot::scheduler_cache;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, format_bytes};
use crate::text::{Quoted, Text};
use crate::volumes::local_volumes::stranded;
use crate::volumes::pod_volumes;

/// A queue may hold a pod back for a good while.
const MAX_GATED_SECONDS: i64 = 3600;

pub fn causes(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let spec = pod.spec.as_ref();
    let gates = spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
    let gates: Vec<&str> = gates.map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        let cause = Cause::new(text!("it has scheduling gates: {}", Text::join(&gates, ", ")))
            .fix("The controller that added them must remove them from spec.schedulingGates.");
        let created = &PodSubject::new(snapshot, pod).object["metadata"]["creationTimestamp"];
        return vec![if snapshot.seconds_since(created) > MAX_GATED_SECONDS { cause } else { cause.note() }];
    }

    let mut missing = resource_claims::missing(snapshot, pod);
    missing.extend(pod_volumes::blocking_pvcs(snapshot, pod));
    if !missing.is_empty() {
        return missing;
    }

    let message = status::condition(pod, "PodScheduled")
        .and_then(|condition| condition.message.as_deref())
        .map(Quoted::new);
    let scheduler = spec.and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(NAME);
    if scheduler != NAME && message.is_none() {
        return vec![
            Cause::new(text!("its scheduler {} has not processed it", scheduler))
                .fix("Check that this scheduler is running, or remove schedulerName."),
        ];
    }

    if !snapshot.has_listed("nodes") {
        return vec![not_bound(snapshot, pod, message)];
    }
    if snapshot.nodes.is_empty() {
        let message = message.map_or("the cluster has no nodes".into(), Text::from);
        return vec![Cause::new(message).fix("Join a node to the cluster.")];
    }

    let nominated = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    if let Some(node) = nominated.filter(|node| !node.is_empty()) {
        return vec![Cause::new(text!("it is preempting lower-priority pods on node {}", node)).note()];
    }

    let cause = match rejections(snapshot, pod) {
        Ok(because) if because.is_empty() => not_bound(snapshot, pod, message),
        Ok(because) => Cause::new(text!("0/{} nodes are available", snapshot.nodes.len())).because(because),
        Err(error) => Cause::new(text!("failed to evaluate the scheduler's filters: {}", error.to_string())),
    };
    [vec![cause], stranded::pod_causes(snapshot, pod)].concat()
}

/// The scheduler's own message, or else that it has not acted yet.
fn not_bound(snapshot: &ClusterSnapshot, pod: &Pod, message: Option<Quoted>) -> Cause {
    let waiting = Cause::new("the scheduler has not bound it yet");
    match message {
        Some(message) => Cause::new(message),
        None if snapshot.is_new(&PodSubject::new(snapshot, pod).object) => waiting.note(),
        None => waiting.fix("Check that the scheduler is running."),
    }
}

/// The required terms of a kind of affinity, such as `podAffinity`.
fn required_terms(pod: &PodSubject<'_>, kind: &str) -> Vec<Cause> {
    let terms = pod.spec()["affinity"][kind].get("requiredDuringSchedulingIgnoredDuringExecution");
    Vec::from_iter(terms.map(|terms| Cause::new(text!("its {} requires {}", kind, terms))))
}

/// Why each node rejects the pod, grouped by reason. Empty if any node is feasible.
fn rejections(snapshot: &ClusterSnapshot, pod: &Pod) -> serde_json::Result<Vec<Cause>> {
    let pending = PendingPod::of(Arc::new(pod.try_into()?), Arc::new(Profile::new(NAME)));
    if resource_claims::may_need_devices(pod) && snapshot.dra.is_partial {
        // The scheduler's own message is more reliable.
        return Ok(Vec::new());
    }

    let mut cache = scheduler_cache::take(snapshot)?;
    cache.begin_cycle(&pending);
    let causes = explain_rejections(snapshot, pod, &cache, &pending);
    scheduler_cache::put_back(snapshot, cache);
    Ok(causes)
}

fn explain_rejections(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    cache: &SchedulerCache,
    pending: &PendingPod,
) -> Vec<Cause> {
    let refused = decide::rejected_nodes(cache, pending);
    if refused.len() < snapshot.nodes.len() {
        return Vec::new();
    }

    let mut groups: BTreeMap<String, (Vec<usize>, Reject)> = BTreeMap::new();
    for (slot, reject) in refused {
        let reason = grouping_key(cache, slot, pending, &reject);
        let (slots, _) = groups.entry(reason).or_insert_with(|| (Vec::new(), reject));
        slots.push(slot);
    }

    let mut causes = Vec::new();
    for (slots, reject) in groups.into_values() {
        let names: Vec<&str> = slots.iter().map(|slot| cache.node_name(*slot)).collect();
        let taint = untolerated_taint(cache, slots[0], pending);

        let mut cause = explain_rejection(cache, &slots, pending, &reject);
        cause.because.extend(underlying_causes(snapshot, pod, &names, &reject, &taint));
        cause.objects = names.iter().map(|name| text!("Node {}", name)).collect();
        causes.push(cause);
    }
    causes
}

/// The objects behind the rejection of these nodes.
fn underlying_causes(
    snapshot: &ClusterSnapshot,
    pod: &Pod,
    names: &[&str],
    reject: &Reject,
    taint: &str,
) -> Vec<Cause> {
    match reject {
        Reject::Taint if taint.starts_with("node.kubernetes.io/") => problems_of_nodes(snapshot, names),
        Reject::Affinity | Reject::NotNamed => {
            let pod = PodSubject::new(snapshot, pod);
            let mut causes = nodes::missing_labels(snapshot, &pod.spec()["nodeSelector"]);
            causes.extend(required_terms(&pod, "nodeAffinity"));
            causes
        }
        Reject::Pods(PodConflict::Affinity) => required_terms(&PodSubject::new(snapshot, pod), "podAffinity"),
        Reject::Pods(PodConflict::AntiAffinity) => {
            required_terms(&PodSubject::new(snapshot, pod), "podAntiAffinity")
        }
        Reject::Pods(PodConflict::SpreadLabel | PodConflict::Spread) => {
            let constraints =
                pod.spec.iter().flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
            constraints
                .map(|constraint| Cause::new(text!("it spreads by the label {}", constraint.topology_key)))
                .collect()
        }
        Reject::Volumes(conflict) => pod_volumes::conflicts(snapshot, pod, conflict),
        Reject::Ports => host_port_holders(snapshot, pod, names),
        _ => Vec::new(),
    }
}

fn problems_of_nodes(snapshot: &ClusterSnapshot, names: &[&str]) -> Vec<Cause> {
    let mut causes = Vec::new();
    for node in &snapshot.nodes {
        if let Some(name) = node.metadata.name.as_deref()
            && names.contains(&name)
        {
            causes.extend(
                nodes::problems(snapshot, node).into_iter().map(|cause| cause.about(text!("Node {}", name))),
            );
        }
    }
    merge_causes(causes)
}

/// The pods on these nodes that have one of the pod's host ports.
fn host_port_holders(snapshot: &ClusterSnapshot, pod: &Pod, nodes: &[&str]) -> Vec<Cause> {
    let wanted = host_ports(pod);
    let mut holders = Vec::new();
    for other in snapshot.pods.iter().chain(&snapshot.others) {
        if !nodes.contains(&status::node_name(other)) || status::is_terminal(other) {
            continue;
        }

        if let Some((port, protocol)) = host_ports(other).into_iter().find(|port| wanted.contains(port)) {
            let key = ObjectKey::of(&**other);
            let cause = Cause::new(text!("uses host port {}/{}", port, protocol));
            holders.push(cause.about(text!("Pod {}/{}", key.namespace, key.name)));
        }
    }
    merge_causes(holders)
}

fn host_ports(pod: &Pod) -> Vec<(i32, &str)> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports
        .take(MAX_PARTS)
        .filter_map(|port| {
            Some((port.host_port.filter(|port| *port > 0)?, port.protocol.as_deref().unwrap_or("TCP")))
        })
        .collect()
}

fn untolerated_taint(cache: &SchedulerCache, slot: usize, pending: &PendingPod) -> String {
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    let Some(taint) = taints::untolerated(&pending.pod, cache.taints(slot), &hard) else {
        return String::new();
    };

    match taint.value.as_deref() {
        None | Some("") => format!("{}:{}", taint.key, taint.effect),
        Some(value) => format!("{}={value}:{}", taint.key, taint.effect),
    }
}

/// The key by which nodes with the same reason are grouped.
fn grouping_key(cache: &SchedulerCache, slot: usize, pending: &PendingPod, reject: &Reject) -> String {
    match reject {
        Reject::Taint => format!("taint {}", untolerated_taint(cache, slot, pending)),
        Reject::Devices(shortfall) => format!("{shortfall:?}"),
        reject => reject.reasons(pending).join(", "),
    }
}

fn explain_rejection(
    cache: &SchedulerCache,
    slots: &[usize],
    pending: &PendingPod,
    reject: &Reject,
) -> Cause {
    let slot = slots[0];
    match reject {
        Reject::PreFilter(why) => Cause::new(Quoted::new(why)),
        Reject::Unschedulable => {
            let node = serde_json::json!({"kind": "Node", "metadata": {"name": cache.node_name(slot)}});
            let uncordon = remedy::suggest(Verb::Uncordon, &node);
            Cause::new("is cordoned").fix("Unless it is under maintenance").command(Effect::MayFix, uncordon)
        }
        Reject::Taint => taint_cause(&untolerated_taint(cache, slot, pending)),
        Reject::NotNamed | Reject::Affinity | Reject::Enforced => {
            let selector = pending.pod.spec.as_ref().and_then(|spec| spec.node_selector.as_ref());
            let labels: Vec<String> =
                selector.into_iter().flatten().map(|(key, value)| format!("{key}={value}")).collect();
            let wanted = if labels.is_empty() { "node affinity".into() } else { Text::join(&labels, ", ") };
            Cause::new(text!("does not match the pod's node selection: {}", wanted))
                .fix("Label a node, or change the pod's nodeSelector or affinity.")
        }
        Reject::Ports => Cause::new("has another pod with the same hostPort")
            .fix("Use a Service instead of hostPort, or another port."),
        Reject::Resources(shortage) => {
            let short = insufficient_resources(cache, slots, pending);
            let short = if short.is_empty() {
                text!("{}", reject.reasons(pending).join(", "))
            } else {
                Text::join(&short, "; ")
            };
            let fix = if shortage.exceeds_allocatable && pending.info.requests.milli_cpu >= 100_000 {
                "A CPU request without a unit counts whole cores. If millicores were meant, add the unit m."
            } else if shortage.exceeds_allocatable && short.contains("/") {
                "Check that a node has this device, and runs its device plugin."
            } else if shortage.exceeds_allocatable {
                "Lower the requests, or add a larger node."
            } else {
                "Lower the requests, scale down what is not needed, or add a node."
            };
            Cause::new(short).fix(fix)
        }
        Reject::Volumes(conflict) => Cause::new(scheduler_reason(conflict.reason())),
        Reject::Pods(conflict) => Cause::new(match conflict {
            PodConflict::SpreadLabel => "lacks a topologyKey label of the pod's topologySpreadConstraints",
            PodConflict::Spread => "would exceed a maxSkew of the pod's topologySpreadConstraints",
            PodConflict::Affinity => "does not satisfy the pod's affinity rules",
            PodConflict::AntiAffinity => "does not satisfy the pod's anti-affinity rules",
            PodConflict::ExistingAntiAffinity => "does not satisfy the anti-affinity rules of existing pods",
        })
        .fix("Add or label a node, or make the rule a preference."),
        Reject::Features => {
            Cause::new(text!("does not declare the feature {}", Text::join(&pending.required_features, ", ")))
                .fix("Upgrade the node.")
        }
        Reject::Devices(shortfall) => resource_claims::shortfall(shortfall),
    }
}

/// A formatted reason is quoted, since it has names that the pod's author chose.
fn scheduler_reason(reason: Cow<'static, str>) -> Text {
    match reason {
        Cow::Borrowed(literal) => literal.into(),
        Cow::Owned(built) => Quoted::new(&built).into(),
    }
}

fn taint_cause(taint: &str) -> Cause {
    let cause = Cause::new(text!("has the untolerated taint {}", taint));
    match taint.split([':', '=']).next() {
        Some("node.kubernetes.io/not-ready" | "node.kubernetes.io/unreachable") => {
            cause.fix("The taint is removed when the node is ready.")
        }
        Some("node.cloudprovider.kubernetes.io/uninitialized") => {
            cause.fix("Check that the cloud controller manager is running: it removes this taint.")
        }
        Some(key) if key.starts_with("node.kubernetes.io/") => {
            cause.fix("The taint is removed when the node's condition clears.")
        }
        _ => cause.fix("If the pod is meant to run there, give it a toleration. Removing the taint opens the node to all pods."),
    }
}

/// Formats an amount of a resource.
type FormatAmount<'a> = &'a dyn Fn(i64) -> Text;

/// A pod's request of one resource, beside the most that any of some nodes has free.
struct ResourceFit<'a> {
    name: &'a str,
    requested: i64,
    free: i64,
    format: FormatAmount<'a>,
}

/// The resources that all these nodes lack, each with the request and the largest free amount.
fn insufficient_resources(cache: &SchedulerCache, slots: &[usize], pending: &PendingPod) -> Vec<Text> {
    let requests = &pending.info.requests;
    let most_free = |free: &dyn Fn(usize) -> i64| slots.iter().map(|slot| free(*slot)).max().unwrap_or(0);
    let milli = |amount: i64| text!("{}m", amount.max(0));
    let plain = |amount: i64| text!("{}", amount.max(0));

    let mut all = vec![
        ResourceFit {
            name: "cpu",
            requested: requests.milli_cpu,
            free: most_free(&|slot| cache.resources.cpu.free(slot)),
            format: &milli,
        },
        ResourceFit {
            name: "memory",
            requested: requests.memory,
            free: most_free(&|slot| cache.resources.memory.free(slot)),
            format: &format_bytes,
        },
        ResourceFit {
            name: "ephemeral-storage",
            requested: requests.ephemeral_storage,
            free: most_free(&|slot| cache.resources.ephemeral.free(slot)),
            format: &format_bytes,
        },
        ResourceFit {
            name: "pods",
            requested: 1,
            free: most_free(&|slot| cache.resources.pod_count.free(slot)),
            format: &plain,
        },
    ];
    for (name, amount) in &requests.extended {
        let free = |slot| cache.resources.extended.get(name).map_or(0, |column| column.free(slot));
        let format: FormatAmount<'_> = if name.starts_with("hugepages-") { &format_bytes } else { &plain };
        all.push(ResourceFit { name, requested: *amount, free: most_free(&free), format });
    }

    let short = all.into_iter().filter(|fit| fit.requested > 0 && fit.requested > fit.free);
    short
        .map(|ResourceFit { name, requested, free, format }| {
            text!("insufficient {}: {} requested, {} free", name, format(requested), format(free))
        })
        .collect()
}
