//! Matches tolerations against taints. Tainting and eviction are in the controllers.

use std::cmp::Ordering;

use k8s_openapi::api::core::v1::{Taint, Toleration};

use crate::view::PodView;

/// Prevents scheduling.
pub const NO_SCHEDULE: &str = "NoSchedule";
/// Avoids scheduling where possible.
pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";
/// Prevents scheduling and evicts running pods.
pub const NO_EXECUTE: &str = "NoExecute";

/// The pod's tolerations.
pub fn tolerations(pod: &impl PodView) -> &[Toleration] {
    pod.tolerations().unwrap_or_default()
}

/// An empty key or effect in a toleration matches every taint.
pub(crate) fn is_unset_or(field: Option<&str>, value: &str) -> bool {
    field.is_none_or(|field| field.is_empty() || field == value)
}

/// The comparison of the operators `Gt` and `Lt`; `None` unless both sides are integers.
pub(crate) fn compare_integers(left: &str, right: &str) -> Option<Ordering> {
    let left: i64 = left.parse().ok()?;
    let right: i64 = right.parse().ok()?;
    Some(left.cmp(&right))
}

/// Whether one toleration covers one taint, as in upstream's `ToleratesTaint`.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    if !is_unset_or(toleration.effect.as_deref(), &taint.effect)
        || !is_unset_or(toleration.key.as_deref(), &taint.key)
    {
        return false;
    }

    let wanted = toleration.value.as_deref().unwrap_or("");
    let found = taint.value.as_deref().unwrap_or("");
    match toleration.operator.as_deref().unwrap_or("") {
        "" | "Equal" => wanted == found,
        "Exists" => true,
        "Gt" => compare_integers(found, wanted) == Some(Ordering::Greater),
        "Lt" => compare_integers(found, wanted) == Some(Ordering::Less),
        _ => false,
    }
}

/// The first taint with one of these effects that the pod does not tolerate.
pub fn untolerated<'a>(pod: &impl PodView, taints: &'a [Taint], effects: &[&str]) -> Option<&'a Taint> {
    taints
        .iter()
        .filter(|taint| effects.contains(&taint.effect.as_str()))
        .find(|taint| !tolerations(pod).iter().any(|toleration| tolerates(toleration, taint)))
}

/// How many seconds the pod may stay on a node with these taints: the least that the first toleration of each `NoExecute`
/// taint allows. `None` is forever; `Some(0)` is at once, as for a taint that is not tolerated.
pub fn toleration_deadline(pod: &impl PodView, taints: &[Taint]) -> Option<u64> {
    let mut least: Option<u64> = None;
    for taint in taints.iter().filter(|taint| taint.effect == NO_EXECUTE) {
        let Some(toleration) = tolerations(pod).iter().find(|toleration| tolerates(toleration, taint)) else {
            return Some(0);
        };

        if let Some(seconds) = toleration.toleration_seconds {
            let seconds = u64::try_from(seconds).unwrap_or(0);
            least = Some(least.map_or(seconds, |least| least.min(seconds)));
        }
    }
    least
}
