//! Taints on DRA devices: which allocations they prevent, and when they evict.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, DeviceToleration};

use crate::taints::{NO_EXECUTE, NO_SCHEDULE, is_unset_or};

/// Whether the rule adds its taint to a device. A rule without a selector selects none.
pub fn selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    let Some(selector) = &rule.spec.device_selector else { return false };
    let fields = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
    fields.into_iter().all(|(wanted, name)| wanted.as_deref().is_none_or(|wanted| wanted == name))
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let value_matches = toleration.operator.as_deref() == Some("Exists")
        || toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    is_unset_or(toleration.effect.as_deref(), &taint.effect)
        && is_unset_or(toleration.key.as_deref(), &taint.key)
        && value_matches
}

/// Whether the taint keeps its device from a request with these tolerations. Unknown effects do not.
pub fn prevents_allocation(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> bool {
    [NO_SCHEDULE, NO_EXECUTE].contains(&taint.effect.as_str())
        && !tolerations.iter().any(|toleration| tolerates(toleration, taint))
}

/// When the taint evicts the pods of an allocation with these tolerations; `None` if never.
pub fn eviction_time(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    if taint.effect != NO_EXECUTE {
        return None;
    }

    let mut limits = Vec::new();
    for toleration in tolerations.iter().filter(|toleration| tolerates(toleration, taint)) {
        // A toleration without a time limit prevents the eviction.
        limits.push(toleration.toleration_seconds?.max(0));
    }

    // An untolerated taint evicts at once.
    let Some(seconds) = limits.into_iter().min() else { return Some(Timestamp::MIN) };
    let added = taint.time_added.as_ref().map_or(Timestamp::MIN, |time| time.0);
    added.checked_add(SignedDuration::from_secs(seconds)).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn tolerations_delay_or_prevent_eviction() {
        let added: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let after = |seconds| Some(added + SignedDuration::from_secs(seconds));
        let limited =
            |seconds: i64| json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let cases = [
            ("NoSchedule", json!([]), None),
            ("NoExecute", json!([]), Some(Timestamp::MIN)),
            ("NoExecute", json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(Timestamp::MIN)),
            ("NoExecute", json!([{"operator": "Exists"}]), None),
            ("NoExecute", json!([limited(60), limited(30)]), after(30)),
            ("NoExecute", json!([limited(-5)]), after(0)),
            ("NoExecute", json!([limited(i64::MAX)]), None),
        ];
        for (effect, tolerations, expected) in cases {
            let taint =
                from_value(json!({"key": "k", "effect": effect, "timeAdded": added.to_string()})).unwrap();
            let parsed: Vec<DeviceToleration> = from_value(tolerations.clone()).unwrap();
            assert_eq!(eviction_time(&taint, &parsed), expected, "{effect} {tolerations}");
        }
    }
}
