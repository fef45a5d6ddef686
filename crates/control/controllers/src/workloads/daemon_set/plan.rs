//! Plans a DaemonSet: the pods to create and delete, and the status. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::{CollectBTree, StableSort};

use super::pod::{self, Eligibility, NodeConstraints};

/// The most creations, and the most deletions, in one reconcile.
const BURST: usize = 250;

/// The writes of one reconcile.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub create: Vec<String>,
    pub delete: Vec<Arc<PartialPod>>,
    /// The terminal pods among those to delete, which get an event.
    pub terminal: Vec<Arc<PartialPod>>,
}

/// The pods of a node that are not terminating, by template.
enum NodePods<'a> {
    None,
    New(&'a Arc<PartialPod>),
    Old(&'a Arc<PartialPod>),
    Both {
        new: &'a Arc<PartialPod>,
        old: &'a Arc<PartialPod>,
    },
    /// Several of one template, of which all but one are about to be deleted.
    Surplus,
}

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
        let constraints = NodeConstraints::of(set);
        let named = |node: &'a Arc<Node>| {
            (node.metadata.name.as_deref().unwrap_or_default(), constraints.eligibility(node))
        };
        let nodes = nodes.iter().map(named).collect_btree();

        let mut by_node: BTreeMap<&str, Vec<&Arc<PartialPod>>> = BTreeMap::new();
        for pod in pods {
            // A pod that has stopped and only waits for a finalizer must not keep its node without a daemon.
            let is_gone = status::is_terminal(pod) && status::is_deleting(pod);
            let node = pod::node_of(pod);
            if !is_gone && !node.is_empty() {
                by_node.entry(node).or_default().push(pod);
            }
        }

        // The first pod of a node is the one that stays, so bound pods come before those that still wait for the
        // scheduler.
        for pods in by_node.values_mut() {
            pods.stable_sort_by_key(|pod| {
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
        let mut plan = self.plan_pods(backing_off);
        if plan.create.is_empty() && plan.delete.is_empty() && self.is_rolling() {
            plan = if self.max_surge(self.desired_count()) > 0 {
                self.update_with_surge()
            } else {
                self.plan_rolling_update()
            };
        }

        plan.create.truncate(BURST);
        plan.delete.truncate(BURST);
        plan
    }

    fn pods_on(&self, node: &str) -> &[&'a Arc<PartialPod>] {
        self.pods.get(node).map(Vec::as_slice).unwrap_or_default()
    }

    /// Gives every node the pods that it should have, of whatever template (upstream's `podsShouldBeOnNode`).
    fn plan_pods(&self, backing_off: impl Fn(&str) -> bool) -> Plan {
        let mut plan = Plan::default();
        for (node, eligibility) in &self.nodes {
            let pods = self.pods_on(node);
            match eligibility {
                Eligibility::Wanted if pods.is_empty() => plan.create.push((*node).to_owned()),
                Eligibility::Wanted | Eligibility::Tolerated => {
                    let mut is_held_back = false;
                    for pod in pods.iter().filter(status::is_terminal) {
                        // A kubelet that rejects the pod would otherwise be sent new ones in a tight loop.
                        if status::phase(pod) == "Failed" && backing_off(node) {
                            is_held_back = true;
                            continue;
                        }
                        plan.terminal.push((*pod).clone());
                        plan.delete.push((*pod).clone());
                    }
                    plan.delete.extend(self.surplus_pods(pods).into_iter().cloned());

                    // With surge, two pods may share a node, so a new one need not wait for the old one to go.
                    let needs_pod =
                        *eligibility == Eligibility::Wanted && !pods.iter().any(status::is_active);
                    if needs_pod && self.allows_surge() && !is_held_back {
                        plan.create.push((*node).to_owned());
                    }
                }
                Eligibility::Unwanted => {
                    plan.delete.extend(pods.iter().filter(|pod| !status::is_deleting(pod)).copied().cloned());
                }
            }
        }

        // Pod GC deletes pods bound to a deleted node, but not those that still wait for it.
        let of_deleted_nodes = self.pods.iter().filter(|(node, _)| !self.nodes.contains_key(*node));
        let waiting = of_deleted_nodes
            .flat_map(|(_, pods)| pods)
            .filter(|pod| status::node_name(pod).is_empty() && !status::is_deleting(pod));
        plan.delete.extend(waiting.copied().cloned());
        plan
    }

    /// The surplus pods of a node. During a surge it may keep an old pod until the new one is available.
    fn surplus_pods(&self, pods: &[&'a Arc<PartialPod>]) -> Vec<&'a Arc<PartialPod>> {
        let running: Vec<_> = pods.iter().copied().filter(status::is_active).collect();
        if !self.allows_surge() || running.len() < 2 {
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

    /// Deletes old pods within `maxUnavailable`. Unavailable ones are replaced at once, and count against it, so that
    /// a broken template does not take the healthy pods too.
    fn plan_rolling_update(&self) -> Plan {
        let mut plan = Plan::default();
        let mut unavailable = 0;
        let mut available_old = Vec::new();
        for pods in self.pods.values() {
            match self.by_template(pods) {
                NodePods::New(new) if self.is_available(new) => {}
                NodePods::Old(old) if self.is_available(old) => available_old.push(old.clone()),
                NodePods::Old(old) => {
                    plan.delete.push(old.clone());
                    unavailable += 1;
                }
                NodePods::None | NodePods::New(_) | NodePods::Both { .. } | NodePods::Surplus => {
                    unavailable += 1
                }
            }
        }

        available_old.truncate(self.max_unavailable().saturating_sub(unavailable));
        plan.delete.extend(available_old);
        plan
    }

    /// Creates new pods beside old ones within `maxSurge`, and deletes an old one when the new one is available.
    fn update_with_surge(&self) -> Plan {
        let mut plan = Plan::default();
        let mut surging = 0;
        let mut available: usize = 0;
        let mut nodes_to_surge = Vec::new();
        // Old pods on nodes that a taint closes to new ones.
        let mut irreplaceable = Vec::new();
        for (&node, eligibility) in &self.nodes {
            let pods = self.by_template(self.pods_on(node));
            if let NodePods::New(pod) | NodePods::Old(pod) | NodePods::Both { old: pod, .. } = pods {
                available += usize::from(self.is_available(pod));
            }

            let is_wanted = *eligibility == Eligibility::Wanted;
            match pods {
                NodePods::None | NodePods::New(_) => {}
                NodePods::Both { new, old } if self.is_available(new) => plan.delete.push(old.clone()),
                NodePods::Both { .. } | NodePods::Surplus => surging += 1,
                NodePods::Old(old) if self.is_available(old) && is_wanted => {
                    nodes_to_surge.push(node.to_owned())
                }
                NodePods::Old(old) if self.is_available(old) => irreplaceable.push(old.clone()),
                NodePods::Old(_) if is_wanted => plan.create.push(node.to_owned()),
                NodePods::Old(old) => plan.delete.push(old.clone()),
            }
        }

        // Pods that cannot be replaced are deleted only while more pods are available than wanted.
        let wanted = self.desired_count();
        irreplaceable.truncate(available.saturating_sub(wanted));
        plan.delete.extend(irreplaceable);

        nodes_to_surge.truncate(self.max_surge(wanted).saturating_sub(surging));
        plan.create.extend(nodes_to_surge);
        plan
    }

    fn by_template(&self, pods: &[&'a Arc<PartialPod>]) -> NodePods<'a> {
        let staying = pods.iter().copied().filter(|pod| !status::is_deleting(pod));
        let (new, old): (Vec<_>, Vec<_>) = staying.partition(|pod| self.is_new(pod));
        match (new.as_slice(), old.as_slice()) {
            ([], []) => NodePods::None,
            (&[new], []) => NodePods::New(new),
            ([], &[old]) => NodePods::Old(old),
            (&[new], &[old]) => NodePods::Both { new, old },
            _ => NodePods::Surplus,
        }
    }

    fn is_new(&self, pod: &PartialPod) -> bool {
        pod::is_updated(self.set, pod, self.hash)
    }

    fn is_available(&self, pod: &PartialPod) -> bool {
        status::is_available(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn is_rolling(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    fn desired_count(&self) -> usize {
        self.nodes.values().filter(|eligibility| **eligibility == Eligibility::Wanted).count()
    }

    fn rolling_update(&self) -> Option<&RollingUpdateDaemonSet> {
        if !self.is_rolling() {
            return None;
        }
        self.set.spec.update_strategy.as_ref()?.rolling_update.as_ref()
    }

    /// `maxSurge` for this many wanted pods.
    fn max_surge(&self, wanted: usize) -> usize {
        let surge = self.rolling_update().and_then(|rolling| rolling.max_surge.as_ref());
        surge.map_or(0, |surge| resolve_rounding_up(surge, wanted))
    }

    fn allows_surge(&self) -> bool {
        self.max_surge(1) > 0
    }

    /// `maxUnavailable` without surge: at least one if any pod is wanted, or the rollout could not progress.
    fn max_unavailable(&self) -> usize {
        let wanted = self.desired_count();
        let most = self.rolling_update().and_then(|rolling| rolling.max_unavailable.as_ref());
        most.map_or(1, |most| resolve_rounding_up(most, wanted)).max(wanted.min(1))
    }

    /// The status. Of several pods on a node the oldest counts.
    pub(crate) fn status(&self, collisions: i32) -> DaemonSetStatus {
        let [mut wanted, mut scheduled, mut misscheduled, mut ready, mut available, mut updated] = [0; 6];
        for (node, eligibility) in &self.nodes {
            let first = self.pods_on(node).first();
            if *eligibility != Eligibility::Wanted {
                misscheduled += i32::from(first.is_some());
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
            number_misscheduled: misscheduled,
            number_ready: ready,
            number_unavailable: Some(wanted - available).filter(|count| *count > 0),
            observed_generation: self.set.metadata.generation,
            updated_number_scheduled: Some(updated).filter(|count| *count > 0),
        }
    }

    pub(crate) fn next_available(&self) -> Option<Timestamp> {
        let wait = self.set.spec.min_ready_seconds.unwrap_or(0);
        let times = self.pods.values().flatten().filter_map(|pod| status::available_at(pod, wait));
        times.filter(|at| *at > self.now).min()
    }
}

/// A number, or a percentage of `total`.
fn resolve_rounding_up(value: &IntOrString, total: usize) -> usize {
    match value {
        IntOrString::Int(number) => usize::try_from(*number).unwrap_or(0),
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%').and_then(|number| number.parse::<usize>().ok());
            percent.unwrap_or(0).saturating_mul(total).div_ceil(100)
        }
    }
}

/// Whether the status write may be delayed: only counts change, and some pods are still unavailable.
pub(crate) fn can_wait(set: &DaemonSet, new: &DaemonSetStatus) -> bool {
    let Some(old) = &set.status else { return false };
    old != new && old.observed_generation == new.observed_generation && new.number_unavailable.is_some()
}
