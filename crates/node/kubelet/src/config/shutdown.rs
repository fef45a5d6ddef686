//! Grace periods by pod priority for graceful node shutdown. Pure.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pod_rules::eviction::InvalidField;
use small_code::StableSort;

use crate::rules::pod::{CRITICAL_PRIORITY, spec};

/// The grace period of pods at or above a priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PriorityGracePeriod {
    /// The lowest priority that it covers.
    pub priority: i32,
    /// The grace period. It is skipped if it covers no pod.
    pub grace: Duration,
}

/// The shutdown fields of KubeletConfiguration.
#[derive(Clone, Debug, Default)]
pub struct ShutdownFields {
    /// `shutdownGracePeriod`: for all pods together.
    pub grace: Duration,
    /// `shutdownGracePeriodCriticalPods`: the part of it that is reserved for critical pods.
    pub critical: Duration,
    /// `shutdownGracePeriodByPodPriority`: instead of the two above.
    pub by_priority: Vec<PriorityGracePeriod>,
}

/// The periods, lowest priority first. Without any, shutdown is not delayed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShutdownSettings(Vec<PriorityGracePeriod>);

impl ShutdownSettings {
    /// Validates the fields.
    pub fn new(configured: &ShutdownFields) -> Result<Self, InvalidField> {
        const GRACE: &str = "shutdownGracePeriod";
        const CRITICAL_PODS: &str = "shutdownGracePeriodCriticalPods";

        let second = Duration::from_secs(1);
        for (field, grace) in [(GRACE, configured.grace), (CRITICAL_PODS, configured.critical)] {
            if !grace.is_zero() && grace < second {
                return Err(InvalidField {
                    field,
                    message: format!("{grace:?} must be either zero or otherwise >= 1 sec"),
                });
            }
        }
        if configured.critical > configured.grace {
            let message = format!("{:?} must be <= {GRACE} {:?}", configured.critical, configured.grace);
            return Err(InvalidField { field: CRITICAL_PODS, message });
        }

        if !configured.by_priority.is_empty() {
            if !configured.grace.is_zero() {
                let field = "shutdownGracePeriodByPodPriority";
                return Err(InvalidField {
                    field,
                    message: format!("cannot be specified together with {GRACE}"),
                });
            }
            let mut periods = configured.by_priority.clone();
            periods.stable_sort_by_key(|period| period.priority);
            return Ok(Self(periods));
        }

        if configured.grace.is_zero() {
            return Ok(Self::default());
        }

        // Upstream's `migrateConfig` turns the two fields into the same two periods.
        let regular =
            PriorityGracePeriod { priority: 0, grace: configured.grace.saturating_sub(configured.critical) };
        let critical = PriorityGracePeriod { priority: CRITICAL_PRIORITY, grace: configured.critical };
        Ok(Self(vec![regular, critical]))
    }

    /// Whether graceful node shutdown is disabled.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The periods in the form of `shutdownGracePeriodByPodPriority`.
    pub(crate) fn to_configz(&self) -> serde_json::Value {
        let period = |period: &PriorityGracePeriod| {
            serde_json::json!({
                "priority": period.priority, "shutdownGracePeriodSeconds": period.grace.as_secs(),
            })
        };
        self.0.iter().map(period).collect()
    }

    /// The longest delay of a shutdown.
    pub(crate) fn total_grace_period(&self) -> Duration {
        self.0.iter().map(|period| period.grace).sum()
    }

    /// Groups pods by period, in the order in which the groups terminate.
    pub(crate) fn group_by_priority(&self, pods: Vec<Arc<Pod>>) -> Vec<(Duration, Vec<Arc<Pod>>)> {
        let mut groups: Vec<_> = self.0.iter().map(|period| (period.grace, Vec::new())).collect();
        for pod in pods {
            let priority = spec(&pod).priority.unwrap_or(0);
            let above = self.0.partition_point(|period| period.priority <= priority);
            // A pod below every period joins the lowest, as in upstream's `groupByPriority`.
            if let Some((_, group)) = groups.get_mut(above.saturating_sub(1)) {
                group.push(pod);
            }
        }

        groups.retain(|(_, group)| !group.is_empty());
        groups
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_lowest_priority_terminates_first() {
        let pod = |priority: Option<i32>| -> Arc<Pod> {
            Arc::new(
                serde_json::from_value(json!({"spec": {"containers": [], "priority": priority}}))
                    .expect("a pod"),
            )
        };
        let of = |configured: &ShutdownFields, priorities: &[Option<i32>]| -> Vec<(u64, Vec<i32>)> {
            let groups = ShutdownSettings::new(configured)
                .expect("sound")
                .group_by_priority(priorities.iter().copied().map(pod).collect());
            let priority = |pod: &Arc<Pod>| spec(pod).priority.unwrap_or(0);
            groups
                .into_iter()
                .map(|(grace, pods)| (grace.as_secs(), pods.iter().map(priority).collect()))
                .collect()
        };
        let configured =
            ShutdownFields { grace: seconds(30), critical: seconds(10), ..ShutdownFields::default() };
        let found = of(
            &configured,
            &[Some(CRITICAL_PRIORITY + 1000), None, Some(-5), Some(1000), Some(CRITICAL_PRIORITY)],
        );
        assert_eq!(found, [(20, vec![0, -5, 1000]), (10, vec![CRITICAL_PRIORITY + 1000, CRITICAL_PRIORITY])]);
        let period = |priority, grace| PriorityGracePeriod { priority, grace: seconds(grace) };
        let by_priority = vec![period(1000, 3), period(10, 1), period(100, 2)];
        let configured = ShutdownFields { by_priority, ..ShutdownFields::default() };
        let found = of(&configured, &[Some(5), Some(99), Some(1000), Some(999), Some(5000)]);
        assert_eq!(found, [(1, vec![5, 99]), (2, vec![999]), (3, vec![1000, 5000])]);
        assert_eq!(ShutdownSettings::new(&configured).expect("sound").total_grace_period(), seconds(6));
        assert!(ShutdownSettings::new(&ShutdownFields::default()).expect("sound").is_empty());
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let period = PriorityGracePeriod { priority: 0, grace: seconds(1) };
        let cases = [
            (
                ShutdownFields { grace: Duration::from_millis(5), ..ShutdownFields::default() },
                "shutdownGracePeriod: 5ms must be either",
            ),
            (
                ShutdownFields {
                    grace: seconds(9),
                    critical: Duration::from_millis(5),
                    ..ShutdownFields::default()
                },
                "shutdownGracePeriodCriticalPods: 5ms must be either",
            ),
            (
                ShutdownFields { grace: seconds(9), critical: seconds(10), ..ShutdownFields::default() },
                "shutdownGracePeriodCriticalPods: 10s must be <= shutdownGracePeriod 9s",
            ),
            (
                ShutdownFields { grace: seconds(9), by_priority: vec![period], ..ShutdownFields::default() },
                "shutdownGracePeriodByPodPriority: cannot be specified together",
            ),
        ];
        for (reported, message) in cases {
            let error = ShutdownSettings::new(&reported).expect_err(message).to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
