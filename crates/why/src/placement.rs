//! Why a pod has no node: what each node says to it. The scheduler's own filters are asked, over what the asker sees.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::quantity::{Notation, Quantity};
use component::ObjectKey;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::partial::PartialPod;
use pod_rules::{status, taints};
use scheduler::cache::SchedulerCache;
use scheduler::decide;
use scheduler::pod_info::{PendingPod, PodInfo};
use scheduler::profile::{NAME, Profile};
use scheduler::reject::{PodConflict, Reject};

use crate::{Cause, World, resource_claims};

/// Why a pod has no node.
pub fn causes(world: &World, pod: &Pod) -> Vec<Cause> {
    let spec = pod.spec.as_ref();
    let gates = spec.iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
    let gates: Vec<&str> = gates.map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        return vec![
            Cause::new(format!("its scheduling gates are closed: {}", gates.join(", ")))
                .fix("Whoever put them there has to remove them from spec.schedulingGates."),
        ];
    }
    let missing = resource_claims::missing(world, pod);
    if !missing.is_empty() {
        return missing;
    }
    let said = status::condition(pod, "PodScheduled").and_then(|condition| condition.message.clone());
    let scheduler = spec.and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(NAME);
    if scheduler != NAME && said.is_none() {
        return vec![
            Cause::new(format!("it asks for the scheduler {scheduler}, which has not answered"))
                .fix("See whether that scheduler runs, or take schedulerName away."),
        ];
    }
    if world.nodes.is_empty() {
        let said = said.unwrap_or_else(|| "there is no node".to_owned());
        return vec![Cause::new(said).fix("Start a node and let it join.")];
    }
    let nominated = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref());
    if let Some(node) = nominated.filter(|node| !node.is_empty()) {
        return vec![Cause::new(format!(
            "less important pods on node {node} are ending to make room for it"
        ))];
    }
    let because = match verdicts(world, pod) {
        Ok(because) => because,
        Err(error) => {
            return vec![Cause::new(format!("failed to evaluate the scheduler's filters: {error}"))];
        }
    };
    if because.is_empty() {
        return vec![Cause::new(
            said.unwrap_or_else(|| "a node can run it, and it will get one soon".to_owned()),
        )];
    }
    let nodes = world.nodes.len();
    vec![Cause::new(format!("no node can run it, of {nodes}")).because(because)]
}

/// What nodes say no for, nodes that say the same together. Nothing if one of them can run the pod.
fn verdicts(world: &World, pod: &Pod) -> serde_json::Result<Vec<Cause>> {
    let mut cache = cache(world)?;
    let pending = PendingPod::of(Arc::new(pod.try_into()?), Arc::new(Profile::new(NAME)));
    if pending.claims_devices && world.dra.is_partial {
        // The scheduler's own message is more reliable.
        return Ok(Vec::new());
    }
    cache.learn(&pending);
    let refused = decide::refusals(&cache, &pending);
    if refused.len() < world.nodes.len() {
        return Ok(Vec::new());
    }
    let mut groups: BTreeMap<String, (Vec<usize>, Reject)> = BTreeMap::new();
    for (slot, reject) in refused {
        groups
            .entry(group(&cache, slot, &pending, &reject))
            .or_insert_with(|| (Vec::new(), reject))
            .0
            .push(slot);
    }
    let told = groups.into_values().map(|(slots, reject)| {
        let mut cause = explained(&cache, &slots, &pending, &reject);
        cause.objects = slots.iter().map(|slot| format!("Node {}", cache.name(*slot))).collect();
        cause
    });
    Ok(told.collect())
}

fn cache(world: &World) -> serde_json::Result<SchedulerCache> {
    let mut cache = SchedulerCache::default();
    for node in &world.nodes {
        cache.set_node(node.metadata.name.as_deref().unwrap_or_default(), node.clone());
    }
    for namespace in &world.namespaces {
        let labels = namespace.metadata.labels.clone().unwrap_or_default();
        cache
            .pod_index_mut()
            .set_namespace(namespace.metadata.name.as_deref().unwrap_or_default(), Some(labels));
    }
    world.dra.load(&mut cache.dra);
    let volumes = cache.volumes_mut();
    for claim in &world.claims {
        volumes.set_claim(&ObjectKey::of(&**claim), Some(claim.clone()));
    }
    for volume in &world.volumes {
        volumes.set_volume(volume.metadata.name.as_deref().unwrap_or_default(), Some(volume.clone()));
    }
    for class in &world.classes {
        volumes.set_class(class.metadata.name.as_deref().unwrap_or_default(), Some(class.clone()));
    }
    for pod in world.pods.iter().chain(&world.others) {
        if !status::node_name(pod).is_empty() && !status::is_terminal(pod) {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            cache.place(
                &ObjectKey::of(&**pod),
                uid,
                status::node_name(pod),
                PodInfo::of(&PartialPod::try_from(&**pod)?),
                false,
            );
        }
    }
    Ok(cache)
}

/// The taint that a pod does not tolerate.
fn taint(cache: &SchedulerCache, slot: usize, pending: &PendingPod) -> String {
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    let found = taints::untolerated(&pending.pod, cache.taints(slot), &hard);
    found.map_or_else(String::new, |taint| {
        let value = taint.value.as_deref().filter(|value| !value.is_empty());
        format!(
            "{}{}:{}",
            taint.key,
            value.map(|value| format!("={value}")).unwrap_or_default(),
            taint.effect
        )
    })
}

/// Nodes with the same text are told of together.
fn group(cache: &SchedulerCache, slot: usize, pending: &PendingPod, reject: &Reject) -> String {
    match reject {
        Reject::Taint => format!("taint {}", taint(cache, slot, pending)),
        Reject::Devices(shortfall) => format!("{shortfall:?}"),
        reject => reject.reasons(pending).join(", "),
    }
}

fn explained(cache: &SchedulerCache, slots: &[usize], pending: &PendingPod, reject: &Reject) -> Cause {
    let slot = slots[0];
    match reject {
        Reject::Claims(why) => Cause::new(why.clone()),
        Reject::Unschedulable => Cause::new("was told to take no new pods (cordoned)")
            .fix(format!("kubectl uncordon {}", cache.name(slot))),
        Reject::Taint => tainted(&taint(cache, slot, pending)),
        Reject::NotNamed | Reject::Affinity | Reject::Enforced => {
            let wanted = pending.pod.spec.as_ref().and_then(|spec| spec.node_selector.as_ref());
            let wanted: Vec<String> =
                wanted.into_iter().flatten().map(|(key, value)| format!("{key}={value}")).collect();
            let wanted = if wanted.is_empty() { "its node affinity".to_owned() } else { wanted.join(", ") };
            Cause::new(format!("has not the labels that the pod wants: {wanted}")).fix(
                "Label a node that way (kubectl label node NAME KEY=VALUE), or change what the pod wants.",
            )
        }
        Reject::Ports => Cause::new("has another pod with the same hostPort")
            .fix("Take a Service instead of hostPort, or another port."),
        Reject::Resources(shortage) => {
            let short: Vec<String> = short(cache, slots, pending).into_iter().collect();
            let short = if short.is_empty() { reject.reasons(pending).join(", ") } else { short.join("; ") };
            let fix = if shortage.hopeless {
                "Ask for less, or add a larger node."
            } else {
                "Ask for less, end something else there, or add a node."
            };
            Cause::new(short).fix(fix)
        }
        Reject::Volumes(conflict) => Cause::new(conflict.reason()),
        Reject::Pods(against) => Cause::new(match against {
            PodConflict::SpreadLabel => "lacks the label by which the pod is to be spread",
            PodConflict::Spread => {
                "would have too many pods of this kind by the pod's topologySpreadConstraints"
            }
            PodConflict::Affinity => "has none of the pods that this one must be near to",
            PodConflict::AntiAffinity => "has pods that this one must not be near to",
            PodConflict::ExistingAntiAffinity => "has pods that must not be near to this one",
        }),
        Reject::Devices(shortfall) => resource_claims::shortfall(shortfall),
    }
}

fn tainted(taint: &str) -> Cause {
    let cause = Cause::new(format!("keeps pods away that do not tolerate its taint {taint}"));
    match taint.split([':', '=']).next() {
        Some("node.kubernetes.io/not-ready" | "node.kubernetes.io/unreachable") => {
            cause.fix("It is not ready: skiff why node/NAME says more.")
        }
        Some(key) if key.starts_with("node.kubernetes.io/") => {
            cause.fix("It runs short of that, and takes pods again later.")
        }
        _ => {
            cause.fix("Give the pod a toleration for it, or take the taint off: kubectl taint node NAME KEY-")
        }
    }
}

/// How an amount is written.
type Said<'a> = &'a dyn Fn(i64) -> String;

/// What runs short on all of these nodes: what is asked for, and the most that any has left.
fn short(cache: &SchedulerCache, slots: &[usize], pending: &PendingPod) -> Vec<String> {
    let requests = &pending.usage.requests;
    let most = |free: &dyn Fn(usize) -> i64| slots.iter().map(|slot| free(*slot)).max().unwrap_or(0);
    let bytes = |amount: i64| Quantity::from_units(amount.max(0), Notation::BinarySi).to_string();
    let milli = |amount: i64| format!("{}m", amount.max(0));
    let plain = |amount: i64| amount.max(0).to_string();
    let mut all: Vec<(String, i64, i64, Said<'_>)> = vec![
        ("cpu".to_owned(), requests.milli_cpu, most(&|slot| cache.resources.cpu.free(slot)), &milli),
        ("memory".to_owned(), requests.memory, most(&|slot| cache.resources.memory.free(slot)), &bytes),
        (
            "ephemeral-storage".to_owned(),
            requests.ephemeral_storage,
            most(&|slot| cache.resources.ephemeral.free(slot)),
            &bytes,
        ),
        ("pods".to_owned(), 1, most(&|slot| cache.resources.pod_count.free(slot)), &plain),
    ];
    for (name, amount) in &requests.extended {
        let free = |slot| cache.resources.extended.get(name).map_or(0, |column| column.free(slot));
        all.push((name.clone(), *amount, most(&free), &plain));
    }
    let short = all.into_iter().filter(|(_, asked, free, _)| *asked > 0 && asked > free);
    short
        .map(|(name, asked, free, text)| {
            format!("too little {name}: {} asked, {} free", text(asked), text(free))
        })
        .collect()
}
