//! Quota evaluators: which objects a ResourceQuota covers and the usage of each. Admission and the quota controller
//! share them, so they always agree. Only the API server enforces the limits.

mod extended;
mod limited;
mod scope;
mod usage;

use api_machinery::meta;
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use serde_json::Value;
use small_code::CollectBTree;

pub use self::extended::{ExtendedResources, pod_of_claim};
pub use self::limited::LimitedResource;
pub use self::scope::Scope;
pub use self::usage::{missing_requests, stops_counting_at};
use crate::amounts::{self, Amounts};

/// How objects of a resource are counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Evaluator {
    /// By requests and limits.
    Pod,
    /// By node ports and load balancers.
    Service,
    /// PVCs, by size.
    Claim,
    /// By the devices that they request of each DeviceClass. [`ExtendedResources`] adds the usage that depends on other objects.
    ResourceClaim,
    /// By object count, under this name and, for some core resources, a second one.
    Other(String, Option<&'static str>),
}

/// Resources that are never counted: there are too many events.
const IGNORED: [(&str, &str); 3] = [("", "events"), ("events.k8s.io", "events"), ("", "bindings")];
/// Core resources that are also counted without the `count/` prefix.
const PLAIN_NAMES: [&str; 4] = ["configmaps", "resourcequotas", "replicationcontrollers", "secrets"];

impl Evaluator {
    /// How a resource is counted; `None` if it is not.
    pub fn of(group: &str, plural: &str) -> Option<Evaluator> {
        if IGNORED.contains(&(group, plural)) {
            return None;
        }

        Some(match (group, plural) {
            ("", "pods") => Evaluator::Pod,
            ("", "services") => Evaluator::Service,
            ("", "persistentvolumeclaims") => Evaluator::Claim,
            ("resource.k8s.io", "resourceclaims") => Evaluator::ResourceClaim,
            ("", plural) => Evaluator::Other(
                format!("count/{plural}"),
                PLAIN_NAMES.iter().find(|name| **name == plural).copied(),
            ),
            (group, plural) => Evaluator::Other(format!("count/{plural}.{group}"), None),
        })
    }

    /// Whether objects of this kind contribute to a quota resource name.
    pub fn counts_toward(&self, name: &str) -> bool {
        match self {
            Evaluator::Pod => usage::is_pod_resource(name),
            Evaluator::Service => usage::SERVICES.contains(&name),
            Evaluator::Claim => usage::is_pvc_resource(name),
            Evaluator::ResourceClaim => usage::is_of_resource_claims(name),
            Evaluator::Other(count, plain) => name == count || *plain == Some(name),
        }
    }

    /// An object's usage.
    pub fn usage(&self, object: &Value, now: Timestamp) -> Amounts {
        match self {
            Evaluator::Pod => usage::of_pod(object, now),
            Evaluator::Service => usage::of_service(object),
            Evaluator::Claim => usage::of_pvc(object),
            Evaluator::ResourceClaim => usage::of_resource_claim(object),
            Evaluator::Other(count, plain) => {
                let names = [Some(count.as_str()), *plain].into_iter().flatten();
                names.map(|name| (name.to_owned(), usage::count_quantity(1))).collect_btree()
            }
        }
    }

    fn matches_scope(&self, scope: &Scope, object: &Value) -> bool {
        match self {
            Evaluator::Pod => scope.matches_pod(object),
            Evaluator::Claim => scope.matches_pvc(object),
            Evaluator::Service | Evaluator::ResourceClaim | Evaluator::Other(..) => false,
        }
    }
}

/// A parsed ResourceQuota.
#[derive(Clone, Debug, Default)]
pub struct Quota {
    /// Its name.
    pub name: String,
    /// `status.hard`.
    pub hard: Amounts,
    /// `status.used`.
    pub used: Amounts,
    /// `spec.hard`.
    pub wanted: Amounts,
    scopes: Vec<Scope>,
}

impl Quota {
    /// Reads a ResourceQuota.
    pub fn of(quota: &Value) -> Quota {
        let list = |pointer: &str| amounts::read(quota.pointer(pointer));
        Quota {
            name: meta::name(quota).to_owned(),
            hard: list("/status/hard"),
            used: list("/status/used"),
            wanted: list("/spec/hard"),
            scopes: Scope::of(quota),
        }
    }

    /// Whether an object is in all scopes.
    pub fn matches_scopes(&self, kind: &Evaluator, object: &Value) -> bool {
        self.scopes.iter().all(|scope| kind.matches_scope(scope, object))
    }

    /// The total usage of these objects, for the names in `spec.hard`.
    pub fn total_usage<'a>(
        &self,
        kind: &Evaluator,
        objects: impl Iterator<Item = &'a Value>,
        now: Timestamp,
    ) -> Amounts {
        let names = self.wanted.keys().filter(|name| kind.counts_toward(name));
        let mut sum: Amounts = names.map(|name| (name.clone(), Quantity::ZERO)).collect_btree();

        for object in objects.filter(|object| self.matches_scopes(kind, object)) {
            let mut usage = kind.usage(object, now);
            usage.retain(|name, _| sum.contains_key(name));
            amounts::add(&mut sum, &usage);
        }
        sum
    }

    /// Whether the scopes exclude every object of this kind.
    pub fn excludes(&self, kind: &Evaluator) -> bool {
        !self.scopes.is_empty()
            && matches!(kind, Evaluator::Service | Evaluator::ResourceClaim | Evaluator::Other(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_that_kinds_have_a_part_in() {
        let kinds = [
            ("", "pods"),
            ("", "services"),
            ("", "persistentvolumeclaims"),
            ("", "secrets"),
            ("apps", "deployments"),
        ];
        let table = [
            ("pods", "pods"),
            ("count/pods", "pods"),
            ("cpu", "pods"),
            ("limits.memory", "pods"),
            ("requests.ephemeral-storage", "pods"),
            ("hugepages-2Mi", "pods"),
            ("requests.hugepages-2Mi", "pods"),
            ("requests.example.com/gpu", "pods"),
            ("services", "services"),
            ("services.nodeports", "services"),
            ("count/services", "services"),
            ("persistentvolumeclaims", "persistentvolumeclaims"),
            ("requests.storage", "persistentvolumeclaims"),
            ("gold.storageclass.storage.k8s.io/requests.storage", "persistentvolumeclaims"),
            ("gold.storageclass.storage.k8s.io/persistentvolumeclaims", "persistentvolumeclaims"),
            ("secrets", "secrets"),
            ("count/secrets", "secrets"),
            ("count/deployments.apps", "deployments"),
            ("count/widgets.example.com", ""),
            ("example.com/gpu", ""),
        ];
        for (name, want) in table {
            let found = kinds.iter().find(|(group, plural)| {
                Evaluator::of(group, plural).is_some_and(|kind| kind.counts_toward(name))
            });
            assert_eq!(found.map_or("", |(_, plural)| plural), want, "{name}");
        }
        assert_eq!(Evaluator::of("", "events"), None);
    }

    #[test]
    fn resource_claims_count_their_devices_by_class() {
        let gpu = "gpu.deviceclass.resource.k8s.io/devices";
        let nic = "nic.deviceclass.resource.k8s.io/devices";
        let count = "count/resourceclaims.resource.k8s.io";
        let exact = |class: &str, count: u32| json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
        let requests = json!([
            {"exactly": exact("gpu", 2)},
            {"exactly": {"deviceClassName": "nic", "allocationMode": "All"}},
            {"firstAvailable": [exact("gpu", 3), exact("gpu", 4), exact("nic", 1)]},
        ]);
        let claims = [json!({"spec": {"devices": {"requests": requests}}}), json!({})];
        let quota = Quota::of(&json!({"spec": {"hard": {gpu: "9", nic: "99", count: "9", "pods": "1"}}}));
        let kind = Evaluator::of("resource.k8s.io", "resourceclaims").expect("they are counted");
        let sum = quota.total_usage(&kind, claims.iter(), Timestamp::UNIX_EPOCH);
        assert_eq!(amounts::write(&sum), json!({gpu: "6", nic: "33", count: "2"}));
    }

    #[test]
    fn a_claim_is_charged_whole_bytes_in_the_scope_of_each_of_its_classes() {
        let scope = json!({"scopeName": "VolumeAttributesClass", "operator": "NotIn", "values": ["gold"]});
        let spec =
            json!({"hard": {"requests.storage": "5Gi"}, "scopeSelector": {"matchExpressions": [scope]}});
        let claims = ["gold", "silver"].map(|current| {
            let spec =
                json!({"volumeAttributesClassName": "gold", "resources": {"requests": {"storage": "1.1Gi"}}});
            json!({"spec": spec, "status": {"currentVolumeAttributesClassName": current}})
        });
        let sum = Quota::of(&json!({"spec": spec})).total_usage(
            &Evaluator::Claim,
            claims.iter(),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(amounts::write(&sum), json!({"requests.storage": "1181116007"}));
    }

    #[test]
    fn usage_starts_at_zero_for_each_resource() {
        let quota = Quota::of(&json!({"spec": {"hard": {"pods": "5", "cpu": "1", "secrets": "3"}}}));
        let now = Timestamp::UNIX_EPOCH;
        let pod =
            json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "300m"}}}]}});
        let ended = json!({"spec": pod["spec"], "status": {"phase": "Failed"}});
        let pods = [pod.clone(), pod, ended];
        let sum = quota.total_usage(&Evaluator::Pod, pods.iter(), now);
        assert_eq!(amounts::write(&sum), json!({"pods": "2", "cpu": "600m"}));
        assert_eq!(
            amounts::write(&quota.total_usage(&Evaluator::Pod, [].iter(), now)),
            json!({"pods": "0", "cpu": "0"})
        );
    }
}
