//! `maxSurge` and `maxUnavailable`, and proportional scaling during a rolling update. Pure integer arithmetic.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The replica bounds of a Deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// `spec.replicas`.
    pub replicas: i32,
    /// `maxSurge`.
    pub surge: i32,
    /// `maxUnavailable`.
    pub unavailable: i32,
    /// Whether the strategy is `RollingUpdate`.
    pub rolling: bool,
}

impl Bounds {
    /// Surge is rounded up and unavailability down, to be safe for few replicas. If both are zero, one pod may be
    /// unavailable so that the rollout can progress (upstream's `ResolveFenceposts`).
    pub(crate) fn of(deployment: &Deployment) -> Self {
        let replicas = deployment.spec.replicas.unwrap_or(1).max(0);
        let strategy = deployment.spec.strategy.as_ref();
        let kind = strategy.and_then(|strategy| strategy.type_.as_deref()).unwrap_or("RollingUpdate");
        if kind != "RollingUpdate" {
            return Self { replicas, surge: 0, unavailable: 0, rolling: false };
        }

        let update = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let max_surge = update.and_then(|update| update.max_surge.as_ref());
        let max_unavailable = update.and_then(|update| update.max_unavailable.as_ref());
        let surge = resolve_int_or_percent(max_surge, replicas, Rounding::Up);
        let mut unavailable = resolve_int_or_percent(max_unavailable, replicas, Rounding::Down);
        if surge == 0 && unavailable == 0 {
            unavailable = 1;
        }

        Self { replicas, surge, unavailable: unavailable.min(replicas), rolling: true }
    }

    pub(crate) fn max_pods(self) -> i32 {
        self.replicas.saturating_add(self.surge)
    }

    pub(crate) fn min_available(self) -> i32 {
        self.replicas - self.unavailable
    }
}

enum Rounding {
    Up,
    Down,
}

/// A number, or a percentage of `replicas`. Invalid values, which the API server rejects, count as zero.
fn resolve_int_or_percent(value: Option<&IntOrString>, replicas: i32, rounding: Rounding) -> i32 {
    let quarter = IntOrString::String("25%".to_owned());
    match value.unwrap_or(&quarter) {
        IntOrString::Int(number) => (*number).max(0),
        IntOrString::String(text) => {
            let percent =
                text.strip_suffix('%').and_then(|number| number.parse::<i64>().ok()).unwrap_or(0).max(0);
            let hundredths = percent.saturating_mul(i64::from(replicas));
            let rounded = match rounding {
                Rounding::Up => hundredths.saturating_add(99) / 100,
                Rounding::Down => hundredths / 100,
            };
            i32::try_from(rounded).unwrap_or(i32::MAX)
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub size: i32,
    /// The most pods that the Deployment allowed when the set was last scaled.
    pub previous_max_replicas: i32,
}

/// New sizes of sets that share a Deployment which is scaled in the middle of a rolling update: each changes in proportion
/// to its size. `shares` are sorted largest first; the first also gets what rounding left over.
pub(crate) fn proportional_sizes(bounds: Bounds, shares: &[Share]) -> Vec<i32> {
    let total: i32 = shares.iter().map(|share| share.size).sum();
    let allowed = if bounds.replicas > 0 { bounds.max_pods() } else { 0 };
    let to_add = allowed - total;

    let mut added = 0;
    let mut sizes = Vec::with_capacity(shares.len());
    for share in shares {
        let change = proportional_change(bounds, *share, to_add - added, to_add);
        added += change;
        sizes.push(share.size + change);
    }

    if let Some(largest) = sizes.first_mut() {
        *largest = (*largest + to_add - added).max(0);
    }
    sizes
}

/// By how much one set changes, when `left` of `to_add` are still to be distributed (upstream's `GetReplicaSetProportion`).
fn proportional_change(bounds: Bounds, share: Share, left: i32, to_add: i32) -> i32 {
    if share.size == 0 || left == 0 {
        return 0;
    }

    let fair = if bounds.replicas == 0 {
        -share.size
    } else if share.previous_max_replicas <= 0 {
        0
    } else {
        let size = i64::from(share.size);
        let now = i64::from(bounds.max_pods());
        let before = i64::from(share.previous_max_replicas);
        let rounded = (2 * size * now + before) / (2 * before);
        i32::try_from(rounded).unwrap_or(i32::MAX) - share.size
    };

    // A set that had more than its share may shrink while the total grows, and the reverse.
    if to_add > 0 { fair.min(left) } else { fair.max(left) }
}
