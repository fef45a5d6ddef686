//! Plans a DaemonSet: the pods to create and delete, and the status. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;

use super::pod::{self, Eligibility, NodeConstraints};

/// The most creations, and the most deletions, in one reconcile.
const BURST: usize = 250;

/// The writes of one reconcile.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub create: Vec<String>,
    pub delete: Vec<Arc<PartialPod>>,
    /// The terminal pods among those to delete, which get an event.
    pub ended: Vec<Arc<PartialPod>>,
}

type Generations<'a> = (Option<&'a Arc<PartialPod>>, Option<&'a Arc<PartialPod>>);

pub(crate) struct Snapshot<'a> {
    set: &'a DaemonSet,
    /// The eligibility of every node.
    nodes: BTreeMap<&'a str, Eligibility>,
    /// The pods by the name of their node, the oldest first.
    pods: BTreeMap<&'a str, Vec<&'a Arc<PartialPod>>>,
    hash: &'a str,
    now: Timestamp,
}

impl<'a> Snapshot<'a> {
    pub(crate) fn new(
        set: &'a DaemonSet,
        nodes: &'a [Arc<Node>],
        pods: &'a [Arc<PartialPod>],
        hash: &'a str,
        now: Timestamp,
    ) -> Self {
        let demand = NodeConstraints::of(set);
        let named = |node: &'a Arc<Node>| {
            (node.metadata.name.as_deref().unwrap_or_default(), demand.eligibility(node))
        };
        let nodes = nodes.iter().map(named).collect();
        let mut by_node: BTreeMap<&str, Vec<&Arc<PartialPod>>> = BTreeMap::new();
        for one in pods {
            by_node.entry(pod::node_of(one)).or_default().push(one);
        }
        for pods in by_node.values_mut() {
            pods.sort_by_key(|pod| {
                let meta = &pod.metadata;
                let created = meta.creation_timestamp.as_ref().map(|time| time.0);
                (status::node_name(pod).is_empty(), created, meta.name.clone())
            });
        }
        Self { set, nodes, pods: by_node, hash, now }
    }

    /// First creates and deletes pods until every node is right, then replaces pods of older templates. `backing_off` tells
    /// which nodes are in failed-pod backoff.
    pub(crate) fn plan(&self, backing_off: impl Fn(&str) -> bool) -> Plan {
        if self.set.metadata.deletion_timestamp.is_some() {
            return Plan::default();
        }
        let mut plan = self.manage(backing_off);
        if plan.create.is_empty() && plan.delete.is_empty() && self.is_rolling() {
            plan = if self.surge() > 0 { self.update_with_surge() } else { self.update() };
        }
        plan.create.truncate(BURST);
        plan.delete.truncate(BURST);
        plan
    }

    fn pods_on(&self, node: &str) -> &[&'a Arc<PartialPod>] {
        self.pods.get(node).map(Vec::as_slice).unwrap_or_default()
    }

    fn manage(&self, backing_off: impl Fn(&str) -> bool) -> Plan {
        let mut plan = Plan::default();
        for (node, eligibility) in &self.nodes {
            let pods = self.pods_on(node);
            match eligibility {
                Eligibility::Wanted if pods.is_empty() => plan.create.push((*node).to_owned()),
                Eligibility::Wanted | Eligibility::Tolerated => {
                    for pod in pods.iter().filter(|pod| status::is_terminal(pod) && !status::is_deleting(pod))
                    {
                        if status::phase(pod) == "Failed" && backing_off(node) {
                            continue;
                        }
                        plan.ended.push((*pod).clone());
                        plan.delete.push((*pod).clone());
                    }
                    plan.delete.extend(self.surplus(pods).into_iter().cloned());
                }
                Eligibility::Unwanted => {
                    plan.delete.extend(pods.iter().filter(|pod| !status::is_deleting(pod)).copied().cloned());
                }
            }
        }
        // Pod GC deletes pods bound to a deleted node, but not those that still wait for it.
        let unplaceable = self.pods.iter().filter(|(node, _)| !self.nodes.contains_key(*node));
        let waiting = unplaceable
            .flat_map(|(_, pods)| pods)
            .filter(|pod| status::node_name(pod).is_empty() && !status::is_deleting(pod));
        plan.delete.extend(waiting.copied().cloned());
        plan
    }

    /// The surplus pods of a node. During a surge it may keep an old pod until the new one is available.
    fn surplus(&self, pods: &[&'a Arc<PartialPod>]) -> Vec<&'a Arc<PartialPod>> {
        let running: Vec<_> = pods.iter().copied().filter(status::is_active).collect();
        if !self.is_rolling() || self.surge() == 0 || running.len() < 2 {
            return running.into_iter().skip(1).collect();
        }
        let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| self.is_new(pod));
        let replaced = match (new.first(), old.first()) {
            (Some(new), Some(old)) => !status::is_ready(old) || self.is_available(new),
            _ => false,
        };
        let old_stay = usize::from(!replaced);
        new.into_iter().skip(1).chain(old.into_iter().skip(old_stay)).collect()
    }

    /// Deletes old pods within `maxUnavailable`. Unavailable ones already count against it.
    fn update(&self) -> Plan {
        let most = self.unavailable();
        let (mut missing, mut idle, mut serving) = (0, Vec::new(), Vec::new());
        for (_, pods) in self.homes() {
            match self.generations(pods) {
                Some((Some(new), None)) => missing += usize::from(!self.is_available(new)),
                Some((None, Some(old))) if self.is_available(old) => serving.push(old.clone()),
                Some((None, Some(old))) => idle.push(old.clone()),
                // Not available yet.
                _ => missing += 1,
            }
        }
        serving.truncate(most.saturating_sub(missing));
        idle.extend(serving);
        Plan { delete: idle, ..Plan::default() }
    }

    /// Creates new pods beside old ones within `maxSurge`, and deletes an old one when the new one is available.
    fn update_with_surge(&self) -> Plan {
        let most = self.surge();
        let (mut plan, mut extra, mut serving) = (Plan::default(), 0, Vec::new());
        for (node, pods) in self.homes() {
            match self.generations(pods) {
                Some((_, None)) => {}
                Some((Some(new), Some(old))) if self.is_available(new) => plan.delete.push(old.clone()),
                Some((None, Some(_))) if self.nodes.get(node) != Some(&Eligibility::Wanted) => {}
                Some((None, Some(old))) if self.is_available(old) => serving.push(node.to_owned()),
                Some((None, Some(_))) => plan.create.push(node.to_owned()),
                Some((Some(_), Some(_))) | None => extra += 1,
            }
        }
        serving.truncate(most.saturating_sub(extra));
        plan.create.extend(serving);
        plan
    }

    /// The pods of each existing node.
    fn homes(&self) -> impl Iterator<Item = (&'a str, &[&'a Arc<PartialPod>])> {
        let there = self.pods.iter().filter(|(node, _)| self.nodes.contains_key(*node));
        there.map(|(node, pods)| (*node, pods.as_slice()))
    }

    /// The new and the old pod of a node; `None` if it has several of either, which the next reconcile fixes.
    fn generations(&self, pods: &[&'a Arc<PartialPod>]) -> Option<Generations<'a>> {
        let staying = pods.iter().copied().filter(|pod| !status::is_deleting(pod));
        let (new, old): (Vec<_>, Vec<_>) = staying.partition(|pod| self.is_new(pod));
        (new.len() < 2 && old.len() < 2).then(|| (new.first().copied(), old.first().copied()))
    }

    fn is_new(&self, pod: &PartialPod) -> bool {
        pod::hash(pod) == self.hash
    }

    fn is_available(&self, pod: &PartialPod) -> bool {
        status::is_available(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn is_rolling(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    fn wanted(&self) -> usize {
        self.nodes.values().filter(|eligibility| **eligibility == Eligibility::Wanted).count()
    }

    /// A number, or a percentage of the wanted pods, rounded up.
    fn share(&self, value: Option<&IntOrString>, otherwise: usize) -> usize {
        match value {
            None => otherwise,
            Some(IntOrString::Int(number)) => usize::try_from(*number).unwrap_or(0),
            Some(IntOrString::String(text)) => {
                let percent = text.strip_suffix('%').and_then(|number| number.parse::<usize>().ok());
                percent.unwrap_or(0).saturating_mul(self.wanted()).div_ceil(100)
            }
        }
    }

    fn surge(&self) -> usize {
        let rolling = self.set.spec.update_strategy.as_ref().and_then(|it| it.rolling_update.as_ref());
        self.share(rolling.and_then(|rolling| rolling.max_surge.as_ref()), 0)
    }

    /// `maxUnavailable`: at least one without surge, or the rollout could not progress.
    fn unavailable(&self) -> usize {
        let rolling = self.set.spec.update_strategy.as_ref().and_then(|it| it.rolling_update.as_ref());
        self.share(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()), 1).max(1)
    }

    /// The status. Of several pods on a node the oldest counts.
    pub(crate) fn status(&self, collisions: i32) -> DaemonSetStatus {
        let [mut wanted, mut scheduled, mut misplaced, mut ready, mut available, mut updated] = [0; 6];
        for (node, eligibility) in &self.nodes {
            let first = self.pods_on(node).first();
            if *eligibility != Eligibility::Wanted {
                misplaced += i32::from(first.is_some());
                continue;
            }
            wanted += 1;
            let Some(pod) = first else { continue };
            scheduled += 1;
            ready += i32::from(status::is_ready(pod));
            available += i32::from(status::is_ready(pod) && self.is_available(pod));
            updated += i32::from(self.is_new(pod));
        }
        let reported = self.set.status.as_ref();
        DaemonSetStatus {
            collision_count: Some(collisions).filter(|count| *count > 0),
            conditions: reported.and_then(|reported| reported.conditions.clone()),
            current_number_scheduled: scheduled,
            desired_number_scheduled: wanted,
            number_available: Some(available).filter(|count| *count > 0),
            number_misscheduled: misplaced,
            number_ready: ready,
            number_unavailable: Some(wanted - available).filter(|count| *count > 0),
            observed_generation: self.set.metadata.generation,
            updated_number_scheduled: Some(updated).filter(|count| *count > 0),
        }
    }

    pub(crate) fn wake(&self) -> Option<Timestamp> {
        let wait = self.set.spec.min_ready_seconds.unwrap_or(0);
        let times = self.pods.values().flatten().filter_map(|pod| status::available_at(pod, wait));
        times.filter(|at| *at > self.now).min()
    }
}

/// Whether a status changes only the counts of a set that is still on its way.
pub(crate) fn can_wait(set: &DaemonSet, new: &DaemonSetStatus) -> bool {
    let Some(old) = set.status.as_ref().filter(|old| *old != new) else { return false };
    old.observed_generation == new.observed_generation && new.number_unavailable.is_some()
}
