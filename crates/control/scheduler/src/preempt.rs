//! The DefaultPreemption plugin: chooses a node and a minimal set of lower-priority victims, by removing pods from the
//! cache, running the filters and restoring them. Deleting the victims is up to the caller.
//!
//! As upstream, a victim whose eviction violates a PodDisruptionBudget is chosen last, but may be chosen.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use api_client::ObjectKey;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use pod_rules::labels;
use small_code::StableSort;

use crate::cache::SchedulerCache;
use crate::filter::first_reject;
use crate::fit::Shortage;
use crate::inter_pod::InterPodState;
use crate::nominations::Nominations;
use crate::pod_info::{PendingPod, PodInfo};
use crate::reject::Reject;
use crate::scatter::scattered;

/// The state of a PodDisruptionBudget.
#[derive(Clone, Debug)]
pub struct Budget {
    /// The pods of its namespace that it protects.
    pub selector: LabelSelector,
    /// `status.disruptionsAllowed`.
    pub allowed: i32,
    /// The names in `status.disruptedPods`, which are already counted.
    pub disrupted_pods: Vec<String>,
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
    /// Preemption makes a node feasible.
    Victims {
        /// The chosen node.
        slot: usize,
        /// The pods to preempt there.
        victims: Vec<Victim>,
    },
}

/// A lower-priority pod that could be preempted.
struct PotentialVictim {
    victim: Victim,
    info: PodInfo,
    assumed: bool,
}

impl PotentialVictim {
    /// A pod that has not started counts as the youngest.
    fn start_time(&self) -> Timestamp {
        self.info.started.unwrap_or(Timestamp::MAX)
    }

    /// Sorts the highest priority first, then the pod that has run longest.
    fn importance(&self) -> impl Ord + use<> {
        (Reverse(self.info.priority), self.start_time(), self.info.created)
    }

    fn restore(&self, cache: &mut SchedulerCache, node: &str) {
        cache.set_pod(&self.victim.key, &self.victim.uid, node, self.info.clone(), self.assumed);
    }
}

/// A node, its victims, and the cost of preempting them.
struct Candidate {
    slot: usize,
    cost: Cost,
    victims: Vec<Victim>,
}

/// Lower is better. The fields are the criteria of upstream's `pickOneNodeForPreemption`, in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    budget_violations: usize,
    highest_priority: i32,
    priority_sum: i64,
    victims: usize,
    /// When the first of the victims with the highest priority started: the later, the less work is lost.
    earliest_start: Reverse<Timestamp>,
}

/// Looks for victims.
pub fn find_victims(
    cache: &mut SchedulerCache,
    pending: &PendingPod,
    rejections: &[(usize, Reject)],
    budgets: &Budgets,
    nominations: &Nominations,
) -> Preemption {
    if !pending.profile.preempts {
        return Preemption::Off;
    }
    if never_preempts(pending) {
        return Preemption::NotEligible("not eligible due to preemptionPolicy=Never.");
    }

    let potential: Vec<&(usize, Reject)> =
        rejections.iter().filter(|(_, reject)| reject.depends_on_pods()).collect();
    // A nominated node that was deleted, or that the victims' end cannot make feasible, is not worth waiting for.
    // Otherwise the pod waits, as in upstream's `PodEligibleToPreemptOthers`.
    if let Some(nominated) = nominations.own_slot(cache, pending)
        && potential.iter().any(|(slot, _)| *slot == nominated)
        && has_terminating_victims(cache, nominated, pending)
    {
        return Preemption::NotEligible("not eligible due to a terminating pod on the nominated node.");
    }

    // Dry runs are expensive, so a large cluster is only sampled (upstream's `GetOffsetAndNumCandidates`).
    let profile = &pending.profile;
    let enough = (potential.len() * profile.min_candidate_percentage / 100).max(profile.min_candidates);
    let start = if enough < potential.len() { cache.cycle().wrapping_mul(enough) } else { 0 };

    let unhelpful = rejections.len() - potential.len();
    let mut failures = vec!["Preemption is not helpful for scheduling".to_owned(); unhelpful];
    let mut best: Option<Candidate> = None;
    let mut candidates = 0;
    for (slot, reject) in scattered(potential.len(), start).map(|position| potential[position]) {
        if !has_lower_priority_pods(cache, *slot, pending) {
            failures.push("No preemption victims found for incoming pod".to_owned());
            continue;
        }

        let dry_run = DryRun { cache: &mut *cache, slot: *slot, pending, nominations };
        match dry_run.select_victims(reject, budgets) {
            Ok(candidate) => {
                candidates += 1;
                if best.as_ref().is_none_or(|best| candidate.cost < best.cost) {
                    best = Some(candidate);
                }
            }
            Err(reject) => failures.extend(reject.reasons(pending).into_iter().map(Cow::into_owned)),
        }

        // Only nodes where preemption works count, and the search goes on until one of them violates no budget.
        if candidates >= enough && best.as_ref().is_some_and(|best| best.cost.budget_violations == 0) {
            break;
        }
    }

    match best {
        Some(best) => Preemption::Victims { slot: best.slot, victims: best.victims },
        None => Preemption::Hopeless(failures),
    }
}

/// Whether preemption may make a rejected node feasible. It costs no more than a filter, and may err towards yes.
pub(crate) fn may_help(
    cache: &SchedulerCache,
    nominations: &Nominations,
    slot: usize,
    pending: &PendingPod,
    reject: &Reject,
) -> bool {
    reject.depends_on_pods()
        && has_lower_priority_pods(cache, slot, pending)
        && pending.profile.preempts
        && !never_preempts(pending)
        && remaining_shortage(cache, nominations, slot, pending).is_none()
}

fn never_preempts(pending: &PendingPod) -> bool {
    pending.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never")
}

fn has_lower_priority_pods(cache: &SchedulerCache, slot: usize, pending: &PendingPod) -> bool {
    cache.lowest_priority(slot).is_some_and(|lowest| lowest < pending.info.priority)
}

/// Pods that terminate for another reason do not count: they may never finish, and may not free enough.
fn has_terminating_victims(cache: &SchedulerCache, slot: usize, pending: &PendingPod) -> bool {
    cache.pods_on(slot).any(|(_, pod)| pod.info.is_preempted && pod.info.priority < pending.info.priority)
}

/// The resources that the pod lacks on a node even without any lower-priority pod.
fn remaining_shortage(
    cache: &SchedulerCache,
    nominations: &Nominations,
    slot: usize,
    pending: &PendingPod,
) -> Option<Shortage> {
    let lower = cache.pods_below(slot, pending.info.priority);
    let reserved = nominations.reserved_from(pending, cache.node_name(slot));
    cache.shortage_after(slot, pending, lower, &reserved)
}

/// A trial of preemption on one node, which leaves the cache as it was.
struct DryRun<'a> {
    cache: &'a mut SchedulerCache,
    slot: usize,
    pending: &'a PendingPod,
    nominations: &'a Nominations,
}

impl DryRun<'_> {
    /// The minimal victims, or the filter that rejects the node even without any lower-priority pod.
    /// It follows upstream's `SelectVictimsOnNode`.
    fn select_victims(mut self, reject: &Reject, budgets: &Budgets) -> Result<Candidate, Reject> {
        // The usual failure is found without moving pods, since a hopeless pod tries every node.
        if matches!(reject, Reject::Resources(_))
            && let Some(shortage) = remaining_shortage(self.cache, self.nominations, self.slot, self.pending)
        {
            return Err(Reject::Resources(shortage));
        }

        let mut lower: Vec<PotentialVictim> = self
            .cache
            .pods_on(self.slot)
            .filter(|(_, pod)| pod.info.priority < self.pending.info.priority)
            .map(|(key, pod)| PotentialVictim {
                victim: Victim { key: key.clone(), uid: pod.uid.clone() },
                info: pod.info.clone(),
                assumed: pod.assumed,
            })
            .collect();
        lower.stable_sort_by_key(PotentialVictim::importance);

        let node = self.cache.node_name(self.slot).to_owned();
        for pod in &lower {
            self.cache.remove_pod(&pod.victim.key);
        }
        let outcome = match self.reject() {
            Some(reject) => Err(reject),
            None => Ok(self.reprieve(&node, &lower, budgets)),
        };

        for pod in &lower {
            pod.restore(self.cache, &node);
        }
        outcome
    }

    /// The node must be feasible both with and without its nominees, since they may never arrive (upstream's
    /// `RunFilterPluginsWithNominatedPods`).
    fn reject(&mut self) -> Option<Reject> {
        if let Some(reject) = self.nominations.reject_with_nominees(self.cache, self.slot, self.pending) {
            return Some(reject);
        }

        let inter_pod = InterPodState::for_filters(self.cache, self.pending);
        first_reject(self.cache, self.slot, self.pending, &inter_pod)
    }

    /// Restores as many removed pods as leave the node feasible, first those whose eviction would violate a budget.
    fn reprieve(&mut self, node: &str, lower: &[PotentialVictim], budgets: &Budgets) -> Candidate {
        let mut charged = BTreeMap::new();
        let (violating, others): (Vec<&PotentialVictim>, Vec<&PotentialVictim>) =
            lower.iter().partition(|pod| charge_budgets(budgets, &mut charged, pod));

        let mut victims: Vec<&PotentialVictim> = Vec::new();
        let mut budget_violations = 0;
        for (position, pod) in violating.iter().chain(&others).enumerate() {
            pod.restore(self.cache, node);
            if self.reject().is_some() {
                self.cache.remove_pod(&pod.victim.key);
                victims.push(pod);
                budget_violations += usize::from(position < violating.len());
            }
        }

        victims.stable_sort_by_key(|pod| pod.importance());
        let most_important = victims.first();
        let cost = Cost {
            budget_violations,
            highest_priority: most_important.map_or(i32::MIN, |pod| pod.info.priority),
            // Offset by the lowest possible priority, so that negative priorities do not make more victims cheaper.
            priority_sum: victims.iter().map(|pod| i64::from(pod.info.priority) - i64::from(i32::MIN)).sum(),
            victims: victims.len(),
            earliest_start: Reverse(most_important.map_or(Timestamp::MAX, |pod| pod.start_time())),
        };
        Candidate {
            slot: self.slot,
            cost,
            victims: victims.into_iter().map(|pod| pod.victim.clone()).collect(),
        }
    }
}

/// Counts a pod's eviction against its budgets in `charged`, and returns whether one is exceeded.
/// Upstream does this in `filterPodsWithPDBViolation`.
fn charge_budgets<'a>(
    budgets: &'a Budgets,
    charged: &mut BTreeMap<&'a ObjectKey, i32>,
    pod: &PotentialVictim,
) -> bool {
    let ObjectKey { namespace, name } = &pod.victim.key;
    let pod_labels = &pod.info.identity.labels;
    let in_namespace =
        budgets.range(ObjectKey::new(namespace, "")..).take_while(|(key, _)| key.namespace == *namespace);

    let mut is_exceeded = false;
    for (key, budget) in in_namespace {
        // Unlike for the Eviction API, an empty selector protects no pod, and a pod without labels is never protected.
        let protects = !budget.selector.requirements().is_empty()
            && !pod_labels.is_empty()
            && labels::matches(&budget.selector, Some(pod_labels));
        if protects && !budget.disrupted_pods.contains(name) {
            let evictions = charged.entry(key).or_default();
            *evictions += 1;
            is_exceeded |= *evictions > budget.allowed;
        }
    }
    is_exceeded
}
