//! Evaluates a write against a ResourceQuota and computes the new usage. Pure.

use std::collections::BTreeSet;

use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use pod_rules::amounts::{self, Amounts};
use pod_rules::quota::{Evaluator, LimitedResource, Quota, missing_requests};
use serde_json::Value;
use small_code::CollectBTree;

/// The resources that a write consumes.
pub(super) struct Cost {
    pub(super) object: Value,
    kind: Evaluator,
    old: Option<Value>,
    /// All that the object costs.
    total: Amounts,
    /// The increase over the old object.
    increase: Amounts,
}

/// A write needs a quota that its namespace lacks.
#[derive(Debug, thiserror::Error)]
pub(super) enum Uncovered {
    #[error("insufficient quota to consume: {}", .0.join(","))]
    Resources(Vec<String>),
    #[error("insufficient quota to match these scopes: [{}]", .0.join(" "))]
    Scopes(Vec<String>),
}

/// Why a quota rejects a write.
#[derive(Debug, thiserror::Error)]
pub(super) enum QuotaError {
    #[error("failed quota: {quota}: {detail}")]
    MissingRequests { quota: String, detail: String },
    #[error("status unknown for quota: {quota}, resources: {resources}")]
    StatusUnknown { quota: String, resources: String },
    #[error("quota usage is negative for resource(s): {resources}")]
    NegativeUsage { resources: String },
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded { quota: String, requested: String, used: String, limited: String },
}

impl Cost {
    pub(super) fn of(kind: Evaluator, object: &Value, old: Option<&Value>, now: Timestamp) -> Cost {
        let total = kind.usage(object, now);
        let before = old.map(|old| kind.usage(old, now)).unwrap_or_default();

        let mut increase = Amounts::new();
        for (name, amount) in &total {
            let change = amount.minus(before.get(name).copied().unwrap_or(Quantity::ZERO));
            increase.insert(name.clone(), if change.is_negative() { Quantity::ZERO } else { change });
        }
        Cost { increase, object: object.clone(), kind, old: old.cloned(), total }
    }

    /// Adds usage of a new object that depends on other objects.
    pub(super) fn add(&mut self, usage: &Amounts) {
        amounts::add(&mut self.total, usage);
        amounts::add(&mut self.increase, usage);
    }

    /// Checks that the namespace's quotas cover what is limited. A write that consumes nothing more always passes.
    pub(super) fn check_coverage(
        &self,
        limited: &[LimitedResource],
        quotas: &[Quota],
    ) -> Result<(), Uncovered> {
        if self.increase.values().all(|amount| amount.is_zero()) {
            return Ok(());
        }

        let Cost { kind, object, total, .. } = self;
        let names: BTreeSet<&str> = limited
            .iter()
            .flat_map(|entry| entry.uncovered_names(kind, object, total, quotas))
            .collect_btree();
        if !names.is_empty() {
            return Err(Uncovered::Resources(names.into_iter().map(str::to_owned).collect()));
        }

        let scopes = limited.iter().flat_map(|entry| entry.uncovered_scopes(kind, object, quotas));
        let scopes: Vec<String> = scopes.map(ToString::to_string).collect();
        if scopes.is_empty() { Ok(()) } else { Err(Uncovered::Scopes(scopes)) }
    }

    /// The quota's usage after the write; `None` if the quota does not apply. Compare upstream's `CheckRequest`.
    pub(super) fn usage_after(&self, quota: &Quota) -> Result<Option<Amounts>, QuotaError> {
        let counted = || quota.hard.keys().map(String::as_str).filter(|name| self.kind.counts_toward(name));
        if counted().next().is_none() || !quota.matches_scopes(&self.kind, &self.object) {
            return Ok(None);
        }

        if self.kind == Evaluator::Pod
            && let Some(detail) = missing_requests(&self.object, counted())
        {
            return Err(QuotaError::MissingRequests { quota: quota.name.clone(), detail });
        }
        if !counted().all(|name| quota.used.contains_key(name)) {
            let names: Vec<&str> = counted().collect();
            return Err(QuotaError::StatusUnknown { quota: quota.name.clone(), resources: names.join(",") });
        }
        let negative: Vec<&str> = self
            .total
            .iter()
            .filter(|(_, amount)| amount.is_negative())
            .map(|(name, _)| name.as_str())
            .collect();
        if !negative.is_empty() {
            return Err(QuotaError::NegativeUsage { resources: negative.join(",") });
        }

        // An object that enters the quota's scope is charged in full; one that was in it only for its increase.
        let was_in_scope = self.old.as_ref().is_some_and(|old| quota.matches_scopes(&self.kind, old));
        let mut requested = if was_in_scope { self.increase.clone() } else { self.total.clone() };
        requested.retain(|name, amount| quota.hard.contains_key(name) && !amount.is_zero());
        if requested.is_empty() {
            return Ok(None);
        }

        let mut used = quota.used.clone();
        amounts::add(&mut used, &requested);
        let exceeded: Vec<&String> =
            requested.keys().filter(|name| used[*name] > quota.hard[*name]).collect();
        if exceeded.is_empty() {
            return Ok(Some(used));
        }

        Err(QuotaError::Exceeded {
            quota: quota.name.clone(),
            requested: describe_amounts(&requested, &exceeded),
            used: describe_amounts(&quota.used, &exceeded),
            limited: describe_amounts(&quota.hard, &exceeded),
        })
    }
}

/// Such as `cpu=1,pods=3`.
fn describe_amounts(amounts: &Amounts, names: &[&String]) -> String {
    let pairs = names.iter().map(|name| format!("{name}={}", amounts.get(*name).unwrap_or(&Quantity::ZERO)));
    pairs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn quota(spec: Value, hard: Value, used: Value) -> Quota {
        Quota::of(&json!({"metadata": {"name": "q"}, "spec": spec, "status": {"hard": hard, "used": used}}))
    }

    fn outcome(kind: (&str, &str), object: &Value, old: Option<&Value>, quota: &Quota) -> Value {
        let kind = Evaluator::of(kind.0, kind.1).expect("counted");
        match Cost::of(kind, object, old, Timestamp::UNIX_EPOCH).usage_after(quota) {
            Ok(used) => used.map_or(Value::Null, |used| amounts::write(&used)),
            Err(error) => error.to_string().into(),
        }
    }

    #[test]
    fn pods() {
        let pod = json!({"status": {"qosClass": "Burstable"}, "spec": {"containers": [
            {"name": "c", "resources": {"requests": {"cpu": "200m", "memory": "1Gi"}}}]}});
        let bare = json!({"status": {"qosClass": "BestEffort"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        let none = json!({});
        let best = json!({"scopes": ["BestEffort"]});
        let table = [
            (&pod, &none, json!({"pods": "2"}), json!({"pods": "1"}), json!({"pods": "2"})),
            (
                &pod,
                &none,
                json!({"pods": "1", "requests.cpu": "1"}),
                json!({"pods": "1", "requests.cpu": "900m"}),
                json!(
                    "exceeded quota: q, requested: pods=1,requests.cpu=200m, used: pods=1,requests.cpu=900m, limited: pods=1,requests.cpu=1"
                ),
            ),
            (
                &pod,
                &none,
                json!({"pods": "9", "memory": "1Gi"}),
                json!({"pods": "1", "memory": "512Mi"}),
                json!("exceeded quota: q, requested: memory=1Gi, used: memory=512Mi, limited: memory=1Gi"),
            ),
            (
                &bare,
                &none,
                json!({"requests.cpu": "1", "limits.memory": "1Gi"}),
                json!({"requests.cpu": "0", "limits.memory": "0"}),
                json!("failed quota: q: must specify limits.memory for: a,b; requests.cpu for: a,b"),
            ),
            (
                &pod,
                &none,
                json!({"pods": "2"}),
                json!({}),
                json!("status unknown for quota: q, resources: pods"),
            ),
            (&pod, &none, json!({"secrets": "0"}), json!({"secrets": "0"}), Value::Null),
            (&pod, &best, json!({"pods": "0"}), json!({"pods": "0"}), Value::Null),
            (
                &bare,
                &best,
                json!({"pods": "0"}),
                json!({"pods": "0"}),
                json!("exceeded quota: q, requested: pods=1, used: pods=0, limited: pods=0"),
            ),
            (&pod, &none, json!({}), json!({}), Value::Null),
        ];
        for (pod, spec, hard, used, want) in table {
            let quota = quota(spec.clone(), hard, used);
            assert_eq!(outcome(("", "pods"), pod, None, &quota), want, "{quota:?}");
        }
    }

    #[test]
    fn limited_resources_need_a_covering_quota() {
        let class_in =
            |class: &str| json!([{"scopeName": "PriorityClass", "operator": "In", "values": [class]}]);
        let limited =
            json!([{"resource": "pods", "matchContains": ["requests.cpu"], "matchScopes": class_in("high")}]);
        let limited: Vec<LimitedResource> = serde_json::from_value(limited).expect("valid");
        let pod = |class: &str, cpu: &str| json!({"spec": {"priorityClassName": class, "containers": [{"resources": {"requests": {"cpu": cpu}}}]}});
        let of_class = |class: &str| {
            let spec = json!({"scopeSelector": {"matchExpressions": class_in(class)}});
            quota(spec, json!({"requests.cpu": "9"}), json!({}))
        };
        let no_cpu = "insufficient quota to consume: requests.cpu";
        let no_scope = "insufficient quota to match these scopes: [{PriorityClass In [high]}]";
        for (new, old, quotas, expected) in [
            (pod("", "0"), None, vec![], ""),
            (pod("", "1"), None, vec![], no_cpu),
            (pod("", "1"), None, vec![of_class("high")], no_cpu),
            (pod("", "1"), Some(pod("", "2")), vec![], ""),
            (pod("", "2"), Some(pod("", "1")), vec![], no_cpu),
            (pod("high", "0"), None, vec![of_class("low")], no_scope),
            (pod("high", "1"), None, vec![of_class("high")], ""),
        ] {
            let cost = Cost::of(Evaluator::Pod, &new, old.as_ref(), Timestamp::UNIX_EPOCH);
            let error = cost.check_coverage(&limited, &quotas).err().map(|error| error.to_string());
            assert_eq!(error.unwrap_or_default(), expected, "{new} after {old:?}");
        }
    }

    #[test]
    fn changes_cost_what_they_add() {
        let service = |kind: &str| json!({"spec": {"type": kind, "ports": [{"port": 1}, {"port": 2}]}});
        let all = json!({"services": "1", "services.nodeports": "2"});
        let table = [
            ("NodePort", "ClusterIP", "0", json!({"services": "1", "services.nodeports": "2"})),
            (
                "NodePort",
                "ClusterIP",
                "1",
                json!(
                    "exceeded quota: q, requested: services.nodeports=2, used: services.nodeports=1, limited: services.nodeports=2"
                ),
            ),
            ("ClusterIP", "NodePort", "2", Value::Null),
            ("ClusterIP", "ClusterIP", "2", Value::Null),
        ];
        for (new, old, ports, want) in table {
            let quota = quota(json!({}), all.clone(), json!({"services": "1", "services.nodeports": ports}));
            let found = outcome(("", "services"), &service(new), Some(&service(old)), &quota);
            assert_eq!(found, want, "{old} becomes {new}");
        }
        // Coming into a scope costs everything.
        let claim = |class: Value| json!({"spec": {"volumeAttributesClassName": class}});
        let scoped = json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]}]}});
        let quota =
            quota(scoped, json!({"persistentvolumeclaims": "2"}), json!({"persistentvolumeclaims": "1"}));
        let claims = ("", "persistentvolumeclaims");
        let found = outcome(claims, &claim("gold".into()), Some(&claim(Value::Null)), &quota);
        assert_eq!(found, json!({"persistentvolumeclaims": "2"}));
        assert_eq!(outcome(claims, &claim("gold".into()), Some(&claim("gold".into())), &quota), Value::Null);
        assert_eq!(outcome(("apps", "deployments"), &json!({}), None, &quota), Value::Null);
    }
}
