//! HPA stabilization windows and scaling policies, applied to the recent recommendations and scale events. Pure. A
//! [`History`] is in memory only: as upstream, a restarted controller starts from the current size.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// The longest stabilization window that the API accepts.
const MAX_WINDOW: SignedDuration = SignedDuration::from_secs(3600);
/// The most entries of each kind: many times what an hour of reconciles produces.
const MAX_ENTRIES: usize = 4096;

/// The recent recommendations and scale events of one target.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct History {
    recommended: Vec<(Timestamp, i32)>,
    added: Vec<(Timestamp, i32)>,
    removed: Vec<(Timestamp, i32)>,
}

fn record_entry(entries: &mut Vec<(Timestamp, i32)>, now: Timestamp, number: i32) {
    entries.retain(|(at, _)| now.duration_since(*at) < MAX_WINDOW);
    if entries.len() == MAX_ENTRIES {
        entries.remove(0);
    }
    entries.push((now, number));
}

fn entries_within(
    entries: &[(Timestamp, i32)],
    seconds: i64,
    now: Timestamp,
) -> impl Iterator<Item = i32> + use<'_> {
    let window = SignedDuration::from_secs(seconds);
    entries.iter().filter(move |(at, _)| now.duration_since(*at) < window).map(|(_, number)| *number)
}

/// A replica count, with the reason and message of its condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LimitedReplicas {
    pub replicas: i32,
    pub reason: &'static str,
    pub message: &'static str,
}

const fn limited(replicas: i32, reason: &'static str, message: &'static str) -> LimitedReplicas {
    LimitedReplicas { replicas, reason, message }
}

/// `minReplicas` and `maxReplicas`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub min_replicas: i32,
    pub max_replicas: i32,
}

impl History {
    /// Counts the current size as the first recommendation, so that a restart does not scale down at once (upstream's
    /// `recordInitialRecommendation`).
    pub(crate) fn begin(&mut self, current: i32, now: Timestamp) {
        if self.recommended.is_empty() {
            record_entry(&mut self.recommended, now, current);
        }
    }

    pub(crate) fn record_resize(&mut self, from: i32, to: i32, now: Timestamp) {
        if to > from {
            record_entry(&mut self.added, now, to - from);
        } else {
            record_entry(&mut self.removed, now, from - to);
        }
    }

    /// Stabilizes a recommendation: the highest of the window when scaling down and, if configured, the lowest when
    /// scaling up.
    pub(crate) fn stabilize(
        &mut self,
        rules: Option<&HorizontalPodAutoscalerBehavior>,
        current: i32,
        wanted: i32,
        default_down_window: i64,
        now: Timestamp,
    ) -> LimitedReplicas {
        let down_window = rules.and_then(|rules| rules.scale_down.as_ref()?.stabilization_window_seconds);
        let up_window = rules.and_then(|rules| rules.scale_up.as_ref()?.stabilization_window_seconds);
        let down_seconds = down_window.map_or(default_down_window, i64::from);
        let up_seconds = up_window.map_or(0, i64::from);

        let highest = entries_within(&self.recommended, down_seconds, now).fold(wanted, i32::max);
        let lowest = entries_within(&self.recommended, up_seconds, now).fold(wanted, i32::min);
        record_entry(&mut self.recommended, now, wanted);

        let replicas = if rules.is_some() { current.clamp(lowest, highest) } else { highest };
        if replicas == wanted {
            return limited(replicas, "ReadyForNewScale", "recommended size matches current size");
        }
        if rules.is_some() && wanted >= current {
            let message = "recent recommendations were lower than current one, applying the lowest recent recommendation";
            return limited(replicas, "ScaleUpStabilized", message);
        }
        let message =
            "recent recommendations were higher than current one, applying the highest recent recommendation";
        limited(replicas, "ScaleDownStabilized", message)
    }

    /// Applies the replica bounds and the scaling policies.
    pub(crate) fn limit(
        &self,
        rules: Option<&HorizontalPodAutoscalerBehavior>,
        current: i32,
        wanted: i32,
        bounds: Bounds,
        now: Timestamp,
    ) -> LimitedReplicas {
        let lowest = match rules.and_then(|rules| rules.scale_down.as_ref()) {
            Some(down) => self.scale_down_limit(down, current, now).min(current),
            None => i32::MIN,
        };
        let highest = match rules.and_then(|rules| rules.scale_up.as_ref()) {
            Some(up) => self.scale_up_limit(up, current, now).max(current),
            None if rules.is_some() => i32::MAX,
            // Without `behavior`, one step may double the size or reach four replicas (upstream's `calculateScaleUpLimit`).
            None => current.saturating_mul(2).max(4),
        };

        let grows = rules.is_none() || wanted > current;
        let shrinks = rules.is_none() || wanted < current;
        if shrinks && wanted < bounds.min_replicas.max(lowest) {
            return if lowest > bounds.min_replicas {
                limited(lowest, "ScaleDownLimit", TOO_FAST_DOWN)
            } else {
                limited(bounds.min_replicas, "TooFewReplicas", TOO_FEW)
            };
        }
        if grows && wanted > bounds.max_replicas.min(highest) {
            return if highest < bounds.max_replicas {
                limited(highest, "ScaleUpLimit", TOO_FAST_UP)
            } else {
                limited(bounds.max_replicas, "TooManyReplicas", TOO_MANY)
            };
        }

        limited(wanted, "DesiredWithinRange", "the desired count is within the acceptable range")
    }

    /// The size when the period of a policy began.
    fn replicas_at_period_start(&self, period: i32, current: i32, now: Timestamp) -> i32 {
        let sum = |entries| entries_within(entries, i64::from(period), now).sum::<i32>();
        current - sum(&self.added) + sum(&self.removed)
    }

    fn scale_up_limit(&self, rules: &HPAScalingRules, current: i32, now: Timestamp) -> i32 {
        let proposals = rules.policies.iter().flatten().map(|policy| {
            let before = self.replicas_at_period_start(policy.period_seconds, current, now);
            match policy.type_.as_str() {
                "Pods" => before.saturating_add(policy.value),
                _ => (f64::from(before) * (1.0 + f64::from(policy.value) / 100.0)).ceil() as i32,
            }
        });

        match rules.select_policy.as_deref() {
            Some("Disabled") => current,
            Some("Min") => proposals.min().unwrap_or(current),
            _ => proposals.max().unwrap_or(current),
        }
    }

    fn scale_down_limit(&self, rules: &HPAScalingRules, current: i32, now: Timestamp) -> i32 {
        let proposals = rules.policies.iter().flatten().map(|policy| {
            let before = self.replicas_at_period_start(policy.period_seconds, current, now);
            match policy.type_.as_str() {
                "Pods" => before.saturating_sub(policy.value),
                _ => (f64::from(before) * (1.0 - f64::from(policy.value) / 100.0)) as i32,
            }
        });

        // `Min` selects the smallest change, which leaves the most replicas.
        match rules.select_policy.as_deref() {
            Some("Disabled") => current,
            Some("Min") => proposals.max().unwrap_or(current),
            _ => proposals.min().unwrap_or(current),
        }
    }
}

const TOO_FAST_UP: &str = "the desired replica count is increasing faster than the maximum scale rate";
const TOO_FAST_DOWN: &str = "the desired replica count is decreasing faster than the maximum scale rate";
const TOO_MANY: &str = "the desired replica count is more than the maximum replica count";
const TOO_FEW: &str = "the desired replica count is less than the minimum replica count";
