//! The DefaultPreemption plugin: chooses a node and a minimal set of lower-priority victims, by removing pods from the
//! cache, running the filters and restoring them. Deleting the victims is up to the caller.
//!
//! As upstream, a victim whose eviction violates a PodDisruptionBudget is chosen last, but may be chosen.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use component::ObjectKey;
use jiff::Timestamp;
use pod_rules::labels::{self, Labels};

use api_machinery::selector::LabelSelector;

use crate::cache::SchedulerCache;
use crate::filter::first_reject;
use crate::inter_pod::InterPodState;
use crate::pod_info::{PendingPod, PodInfo};
use crate::reject::Reject;

/// The state of a PodDisruptionBudget.
#[derive(Clone, Debug)]
pub struct Budget {
    /// The pods of its namespace that it protects.
    pub selector: LabelSelector,
    /// `status.disruptionsAllowed`.
    pub allowed: i32,
    /// The names in `status.disruptedPods`, which are already counted.
    pub leaving: Vec<String>,
}

/// All budgets, by their namespace and name.
pub type Budgets = BTreeMap<ObjectKey, Budget>;

/// A pod to preempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The pod.
    pub key: ObjectKey,
    /// Its UID.
    pub uid: String,
}

/// The result of a preemption attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Preemption {
    /// The pod's profile disables preemption.
    Off,
    /// The pod may not preempt, and why.
    NotEligible(&'static str),
    /// Preemption helps on no node; upstream's message for each.
    Hopeless(Vec<String>),
    /// The slot of the chosen node, and the pods to preempt there.
    Victims(usize, Vec<Victim>),
}

/// A lower-priority pod that could be preempted.
struct VictimCandidate {
    victim: Victim,
    usage: PodInfo,
    assumed: bool,
    created: Option<Timestamp>,
}

/// A node, its victims, and the cost of preempting them.
struct Candidate {
    slot: usize,
    cost: Cost,
    victims: Vec<Victim>,
}

/// Lower is better: violated budgets, highest priority, sum of priorities, number of victims, age of the
/// highest-priority ones.
type Cost = (usize, i32, i64, usize, Reverse<Option<Timestamp>>);

/// Looks for victims. `nominated` is the pod's currently nominated node.
pub fn attempt(
    cache: &mut SchedulerCache,
    pending: &PendingPod,
    rejections: &[(usize, Reject)],
    budgets: &Budgets,
    nominated: Option<usize>,
) -> Preemption {
    if !pending.profile.preempts {
        return Preemption::Off;
    }
    let (part, least) = pending.profile.candidates;
    let most = (cache.present() * part / 100).max(least);
    let policy = pending.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref());
    if policy == Some("Never") {
        return Preemption::NotEligible("not eligible due to preemptionPolicy=Never.");
    }
    let priority = pending.usage.priority;
    let is_freeing = |slot| {
        cache.pods_on(slot).any(|(_, pod)| pod.usage.identity.deleting && pod.usage.priority < priority)
    };
    if nominated.is_some_and(is_freeing) {
        return Preemption::NotEligible("not eligible due to a terminating pod on the nominated node.");
    }
    let (mut outcomes, mut best, mut tried): (Vec<String>, Option<Candidate>, usize) = (Vec::new(), None, 0);
    for (slot, reject) in rejections {
        if !reject.depends_on_pods() {
            outcomes.push("Preemption is not helpful for scheduling".to_owned());
        } else if cache.lowest_priority(*slot).is_none_or(|lowest| lowest >= priority) {
            outcomes.push("No preemption victims found for incoming pod".to_owned());
        } else if tried < most {
            tried += 1;
            match on_node(cache, *slot, pending, budgets) {
                Ok(found) if best.as_ref().is_none_or(|best| found.cost < best.cost) => best = Some(found),
                Ok(_) => {}
                Err(reject) => {
                    outcomes.extend(reject.reasons(pending).into_iter().map(|reason| reason.into_owned()));
                }
            }
        }
    }
    match best {
        Some(best) => Preemption::Victims(best.slot, best.victims),
        None => Preemption::Hopeless(outcomes),
    }
}

/// The minimal victims on a node, or the filter that rejects it even without any lower-priority pod.
fn on_node(
    cache: &mut SchedulerCache,
    slot: usize,
    pending: &PendingPod,
    budgets: &Budgets,
) -> Result<Candidate, Reject> {
    let mut lower: Vec<VictimCandidate> = cache
        .pods_on(slot)
        .filter(|(_, pod)| pod.usage.priority < pending.usage.priority)
        .map(|(key, pod)| VictimCandidate {
            victim: Victim { key: key.clone(), uid: pod.uid.clone() },
            usage: pod.usage.clone(),
            assumed: pod.assumed,
            created: pod.usage.created,
        })
        .collect();
    // Highest priority first, then the oldest.
    lower.sort_by(|a, b| {
        let rank = |one: &VictimCandidate| (Reverse(one.usage.priority), one.created, one.victim.key.clone());
        rank(a).cmp(&rank(b))
    });
    let node = cache.name(slot).to_owned();
    for one in &lower {
        cache.remove_pod(&one.victim.key);
    }
    let outcome = match rejected(cache, slot, pending) {
        Some(reject) => Err(reject),
        None => Ok(reprieve(cache, slot, pending, &lower, budgets)),
    };
    for one in &lower {
        cache.place(&one.victim.key, &one.victim.uid, &node, one.usage.clone(), one.assumed);
    }
    outcome
}

fn rejected(cache: &SchedulerCache, slot: usize, pending: &PendingPod) -> Option<Reject> {
    first_reject(cache, slot, pending, &InterPodState::of(cache, pending))
}

/// Reprieves as many removed pods as still leave the node feasible, first those whose eviction would violate a budget.
fn reprieve(
    cache: &mut SchedulerCache,
    slot: usize,
    pending: &PendingPod,
    lower: &[VictimCandidate],
    budgets: &Budgets,
) -> Candidate {
    let mut left = Budgets::new();
    for one in lower {
        let (namespace, own) = (&one.victim.key.namespace, Some(&one.usage.identity.labels));
        let here =
            budgets.range(ObjectKey::new(namespace, "")..).take_while(|(key, _)| key.namespace == *namespace);
        let protecting = here.filter(|(_, budget)| labels::matches(&budget.selector, own));
        left.extend(protecting.map(|(key, budget)| (key.clone(), budget.clone())));
    }
    let (violating, others): (Vec<&VictimCandidate>, Vec<&VictimCandidate>) =
        lower.iter().partition(|one| breaks(&mut left, &one.victim.key, &one.usage.identity.labels));
    let node = cache.name(slot).to_owned();
    let mut gone: Vec<&VictimCandidate> = Vec::new();
    let mut broken = 0;
    for (one, violates) in
        violating.iter().map(|one| (one, true)).chain(others.iter().map(|one| (one, false)))
    {
        cache.place(&one.victim.key, &one.victim.uid, &node, one.usage.clone(), one.assumed);
        if rejected(cache, slot, pending).is_some() {
            cache.remove_pod(&one.victim.key);
            gone.push(one);
            broken += usize::from(violates);
        }
    }
    gone.sort_by_key(|one| (Reverse(one.usage.priority), one.created));
    let highest = gone.iter().map(|one| one.usage.priority).max().unwrap_or(i32::MIN);
    let oldest = gone.iter().filter(|one| one.usage.priority == highest).filter_map(|one| one.created).min();
    // Offset by the lowest possible priority, so that fewer victims are always cheaper.
    let sum = gone.iter().map(|one| i64::from(one.usage.priority) - i64::from(i32::MIN)).sum();
    Candidate {
        slot,
        cost: (broken, highest, sum, gone.len(), Reverse(oldest)),
        victims: gone.into_iter().map(|one| one.victim.clone()).collect(),
    }
}

/// Charges a pod's eviction to its budgets, and returns whether one is violated.
fn breaks(budgets: &mut Budgets, pod: &ObjectKey, labels: &Labels) -> bool {
    let mut broken = false;
    for (key, budget) in budgets.iter_mut() {
        let protects = key.namespace == pod.namespace && labels::matches(&budget.selector, Some(labels));
        if protects && !budget.leaving.contains(&pod.name) {
            budget.allowed -= 1;
            broken |= budget.allowed < 0;
        }
    }
    broken
}
