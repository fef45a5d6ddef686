//! Evaluates eviction thresholds against observed signals. Pure.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use pod_rules::eviction::{Condition, EvictionSettings, Signal, Threshold};
use small_code::CollectBTree;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Observation {
    pub available: u64,
    pub capacity: u64,
}

/// Observations by signal. Thresholds of missing signals are not evaluated.
pub(crate) type Observations = BTreeMap<Signal, Observation>;

/// Identifies a threshold. The most urgent one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ThresholdKey {
    signal: Signal,
    is_soft: bool,
}

/// The state kept between evaluations.
#[derive(Debug, Clone, Default)]
pub(crate) struct ThresholdHistory {
    /// Since when each threshold has been met.
    met_since: BTreeMap<ThresholdKey, Timestamp>,
    /// Thresholds that cause evictions until their minimum reclaim is reached.
    reclaiming: BTreeSet<ThresholdKey>,
    /// When each condition was last true.
    last_true_at: BTreeMap<Condition, Timestamp>,
    /// The signals whose threshold was met since their condition became true.
    pub met_signals: Vec<Signal>,
}

/// A threshold that requires an eviction now.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct MetThreshold {
    pub threshold: Threshold,
    pub observation: Observation,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Verdict {
    pub conditions: BTreeSet<Condition>,
    /// The most urgent threshold that is met.
    pub shortage: Option<MetThreshold>,
}

pub(crate) fn evaluate_thresholds(
    settings: &EvictionSettings,
    observations: &Observations,
    history: &mut ThresholdHistory,
    now: Timestamp,
) -> Verdict {
    let mut met = BTreeMap::new();
    for threshold in &settings.thresholds {
        let Some(observation) = observations.get(&threshold.signal) else { continue };
        let key = ThresholdKey { signal: threshold.signal, is_soft: threshold.grace.is_some() };

        let mut required = threshold.amount.resolve(observation.capacity);
        if history.reclaiming.contains(&key) {
            required = required.saturating_add(threshold.reclaim.resolve(observation.capacity));
        }
        if observation.available < required {
            met.insert(key, MetThreshold { threshold: *threshold, observation: *observation });
        }
    }

    history.met_since.retain(|key, _| met.contains_key(key));
    for (key, shortage) in &met {
        history.met_since.entry(*key).or_insert(now);
        history.last_true_at.insert(shortage.threshold.signal.condition(), now);
        if !history.met_signals.contains(&key.signal) {
            history.met_signals.push(key.signal);
        }
    }

    // A condition outlasts its threshold by the transition period, so that it does not flap.
    history.last_true_at.retain(|_, at| *at == now || *at + settings.transition > now);
    history.met_signals.retain(|signal| history.last_true_at.contains_key(&signal.condition()));

    // A soft threshold sets its condition at once, but evicts only after its grace period; see upstream's `thresholdsMetGracePeriod`.
    met.retain(|key, shortage| match shortage.threshold.grace {
        Some(grace) => history.met_since.get(key).is_some_and(|since| *since + grace <= now),
        None => true,
    });

    history.reclaiming = met.keys().copied().collect_btree();

    Verdict {
        conditions: history.last_true_at.keys().copied().collect_btree(),
        shortage: met.into_values().next(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pod_rules::eviction::EvictionFields;

    use super::*;

    fn settings(hard: &str, soft: &str, reclaim: &str) -> EvictionSettings {
        let list = |text: &str| -> BTreeMap<String, String> {
            let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let soft = list(soft);
        let reported = EvictionFields {
            allocatable_unenforced: false,
            hard: Some(list(hard)),
            soft_grace: soft.keys().map(|name| (name.clone(), Duration::from_secs(30))).collect(),
            soft,
            minimum_reclaim: list(reclaim),
            merge_defaults: false,
            is_in_agent: false,
        };
        EvictionSettings {
            transition: Duration::from_secs(60),
            ..EvictionSettings::new(&reported).expect("sound")
        }
    }

    /// Each step: the second, the available amounts out of 1000, the conditions, and the signal that causes an
    /// eviction.
    type Step<'a> = (i64, &'a [(Signal, u64)], &'a [Condition], Option<Signal>);

    fn play(settings: &EvictionSettings, steps: &[Step<'_>]) {
        let mut memory = ThresholdHistory::default();
        for (second, seen, conditions, shortage) in steps {
            let observation =
                |&(signal, available): &(Signal, u64)| (signal, Observation { available, capacity: 1000 });
            let seen = seen.iter().map(observation).collect();
            let now = Timestamp::from_second(*second).expect("a time");
            let verdict = evaluate_thresholds(settings, &seen, &mut memory, now);
            let found: Vec<_> = verdict.conditions.into_iter().collect();
            assert_eq!(found, *conditions, "at {second}");
            assert_eq!(verdict.shortage.map(|found| found.threshold.signal), *shortage, "at {second}");
        }
    }

    use Condition::{DiskPressure, MemoryPressure, PidPressure};
    use Signal::{ImageFsInodesFree, MemoryAvailable, NodeFsAvailable, PidAvailable};

    #[test]
    fn a_hard_threshold_acts_at_once_and_its_condition_stays_for_a_while() {
        let settings = settings("memory.available=100", "", "");
        play(
            &settings,
            &[
                (0, &[(MemoryAvailable, 100)], &[], None),
                (10, &[(MemoryAvailable, 99)], &[MemoryPressure], Some(MemoryAvailable)),
                (20, &[(MemoryAvailable, 100)], &[MemoryPressure], None),
                (69, &[(MemoryAvailable, 100)], &[MemoryPressure], None),
                (70, &[(MemoryAvailable, 100)], &[], None),
                (80, &[], &[], None),
            ],
        );
    }

    #[test]
    fn a_soft_threshold_waits_and_starts_over_when_it_was_met_again() {
        let settings = settings("", "nodefs.available=20%", "");
        play(
            &settings,
            &[
                (0, &[(NodeFsAvailable, 199)], &[DiskPressure], None),
                (20, &[(NodeFsAvailable, 200)], &[DiskPressure], None),
                (25, &[(NodeFsAvailable, 150)], &[DiskPressure], None),
                (54, &[(NodeFsAvailable, 150)], &[DiskPressure], None),
                (55, &[(NodeFsAvailable, 150)], &[DiskPressure], Some(NodeFsAvailable)),
            ],
        );
    }

    #[test]
    fn eviction_continues_until_the_minimum_reclaim() {
        let settings = settings("nodefs.available=100", "", "nodefs.available=50");
        play(
            &settings,
            &[
                (0, &[(NodeFsAvailable, 120)], &[], None),
                (10, &[(NodeFsAvailable, 90)], &[DiskPressure], Some(NodeFsAvailable)),
                (20, &[(NodeFsAvailable, 149)], &[DiskPressure], Some(NodeFsAvailable)),
                (30, &[(NodeFsAvailable, 150)], &[DiskPressure], None),
                (40, &[(NodeFsAvailable, 120)], &[DiskPressure], None),
            ],
        );
    }

    #[test]
    fn memory_comes_first() {
        let settings = settings("imagefs.inodesFree=5% memory.available=100 pid.available=10", "", "");
        play(
            &settings,
            &[(
                0,
                &[(PidAvailable, 9), (ImageFsInodesFree, 49), (MemoryAvailable, 1)],
                &[DiskPressure, MemoryPressure, PidPressure],
                Some(MemoryAvailable),
            )],
        );
    }
}
