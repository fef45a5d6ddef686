//! Matches tolerations against taints. Tainting and eviction are in the controllers.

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

/// Whether one toleration covers one taint. An empty key or effect covers all of them.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers = |wanted: &Option<String>, found: &str| {
        wanted.as_deref().is_none_or(|wanted| wanted.is_empty() || wanted == found)
    };
    if !covers(&toleration.effect, &taint.effect) || !covers(&toleration.key, &taint.key) {
        return false;
    }
    let wanted = toleration.value.as_deref().unwrap_or("");
    let found = taint.value.as_deref().unwrap_or("");
    let numbers = || Some((found.parse::<i64>().ok()?, wanted.parse::<i64>().ok()?));
    match toleration.operator.as_deref().unwrap_or("") {
        "" | "Equal" => wanted == found,
        "Exists" => true,
        "Gt" => numbers().is_some_and(|(found, wanted)| found > wanted),
        "Lt" => numbers().is_some_and(|(found, wanted)| found < wanted),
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
