//! A pod as the control plane keeps it: where it may run, what it takes, and how it is. What it runs (commands, environment,
//! probes, mounts, security, volumes without a claim) is most of a pod, concerns its kubelet alone, and is not even decoded.
//!
//! Who begins to read another field of a cached pod in the scheduler or a controller names it below. An outline is never
//! written back.

use std::fmt;

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, ContainerStatus, Pod, PodCondition, PodIP, PodSpec, PodStatus, Toleration,
    TopologySpreadConstraint, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::pool;
use crate::shelf::Packing;

/// Outlines at rest. Informers of one process share the text, as they do the pod.
pub(crate) const PACKING: Packing<Pod> = Packing {
    pack: |outline| {
        // Not all that can be read is written so that it can be read again: a time before the year 0 is not.
        let readable = |text: &str| pod(text).map(|_| text.to_owned());
        pool::shared(&serde_json::to_string(outline).ok()?, readable).ok()
    },
    unpack: |text| pod(text).expect("it was read when it was written"),
};

/// Decodes the outline of a pod.
pub(crate) fn pod(json: &str) -> serde_json::Result<Pod> {
    let (mut pod, mut reader) = (Pod::default(), serde_json::Deserializer::from_str(json));
    pod.read(&mut reader)?;
    reader.end()?;
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
        volumes.shrink_to_fit();
    }
    Ok(pod)
}

/// Decodes the metadata of any object, without `managedFields`, which may be nested too deeply to decode.
pub(crate) fn metadata(json: &str) -> serde_json::Result<ObjectMeta> {
    let (mut object, mut reader) = (AnyObject::default(), serde_json::Deserializer::from_str(json));
    object.read(&mut reader)?;
    reader.end()?;
    Ok(object.metadata)
}

#[derive(Default)]
struct AnyObject {
    metadata: ObjectMeta,
}

/// What is read in part, and in its place: these types are too large to be moved about.
trait Outline: Default {
    fn read<'de, D: Deserializer<'de>>(&mut self, reader: D) -> Result<(), D::Error>;
}

/// Where an outline is read to.
struct Place<'a, T>(&'a mut T);

impl<'de, T: Outline> DeserializeSeed<'de> for Place<'_, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        self.0.read(reader)
    }
}

/// For each type the fields that are kept whole, and those of which an outline is.
macro_rules! outlines {
    ($($type:ident { $($key:literal $field:ident),* ; $($inner_key:literal $inner:ident),* })*) => {$(
        impl Outline for $type {
            fn read<'de, D: Deserializer<'de>>(&mut self, reader: D) -> Result<(), D::Error> {
                reader.deserialize_map(Place(self))
            }
        }

        impl<'de> Visitor<'de> for Place<'_, $type> {
            type Value = ();

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str(stringify!($type))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
                while let Some(key) = fields.next_key::<&str>()? {
                    match key {
                        $($key => self.0.$field = fields.next_value()?,)*
                        $($inner_key => fields.next_value_seed(Place(&mut self.0.$inner))?,)*
                        _ => drop(fields.next_value::<IgnoredAny>()?),
                    }
                }
                Ok(())
            }
        }
    )*};
}

outlines! {
    AnyObject { ; "metadata" metadata }
    Pod { ; "metadata" metadata, "spec" spec, "status" status }
    ObjectMeta {
        "annotations" annotations, "creationTimestamp" creation_timestamp,
        "deletionGracePeriodSeconds" deletion_grace_period_seconds, "deletionTimestamp" deletion_timestamp,
        "finalizers" finalizers, "generateName" generate_name, "generation" generation, "labels" labels, "name" name,
        "namespace" namespace, "resourceVersion" resource_version, "uid" uid;
        "ownerReferences" owner_references
    }
    PodSpec {
        "activeDeadlineSeconds" active_deadline_seconds, "affinity" affinity, "hostNetwork" host_network,
        "hostname" hostname, "nodeName" node_name, "nodeSelector" node_selector, "overhead" overhead,
        "preemptionPolicy" preemption_policy, "priority" priority, "priorityClassName" priority_class_name,
        "resourceClaims" resource_claims, "resources" resources, "restartPolicy" restart_policy,
        "schedulerName" scheduler_name, "schedulingGates" scheduling_gates, "subdomain" subdomain;
        "containers" containers, "initContainers" init_containers, "tolerations" tolerations,
        "topologySpreadConstraints" topology_spread_constraints, "volumes" volumes
    }
    Container { "image" image, "name" name, "resources" resources, "restartPolicy" restart_policy; "ports" ports }
    Volume { "ephemeral" ephemeral, "name" name, "persistentVolumeClaim" persistent_volume_claim; }
    PodStatus {
        "allocatedResources" allocated_resources, "message" message, "nominatedNodeName" nominated_node_name,
        "observedGeneration" observed_generation, "phase" phase, "podIP" pod_ip, "qosClass" qos_class, "reason" reason,
        "resourceClaimStatuses" resource_claim_statuses, "resources" resources, "startTime" start_time;
        "conditions" conditions, "containerStatuses" container_statuses,
        "initContainerStatuses" init_container_statuses, "podIPs" pod_ips
    }
    ContainerStatus {
        "allocatedResources" allocated_resources, "name" name, "ready" ready, "resources" resources,
        "restartCount" restart_count, "state" state;
    }
}

/// Items that are kept whole, in lists without spare room.
macro_rules! whole {
    ($($type:ident),*) => {$(
        impl Outline for $type {
            fn read<'de, D: Deserializer<'de>>(&mut self, reader: D) -> Result<(), D::Error> {
                Self::deserialize(reader).map(|item| *self = item)
            }
        }
    )*};
}

whole!(ContainerPort, OwnerReference, PodCondition, PodIP, Toleration, TopologySpreadConstraint);

impl<T: Outline> Outline for Option<T> {
    fn read<'de, D: Deserializer<'de>>(&mut self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_option(Place(self))
    }
}

impl<'de, T: Outline> Visitor<'de> for Place<'_, Option<T>> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("something or null")
    }

    fn visit_none<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        self.0.get_or_insert_default().read(reader)
    }
}

impl<T: Outline> Outline for Vec<T> {
    fn read<'de, D: Deserializer<'de>>(&mut self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_seq(Place(self))
    }
}

impl<'de, T: Outline> Visitor<'de> for Place<'_, Vec<T>> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Last(self.0))?.is_some() {}
        Ok(())
    }
}

/// A list that gets one more item.
struct Last<'a, T>(&'a mut Vec<T>);

impl<'de, T: Outline> DeserializeSeed<'de> for Last<'_, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        // Nearly all lists are short, and stay for as long as their pod.
        const SHORT: usize = 8;
        if self.0.len() < SHORT {
            self.0.reserve_exact(1);
        }
        self.0.push_mut(T::default()).read(reader)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Every field that is kept.
    fn kept() -> Value {
        let (time, cpu) = ("2026-01-01T00:00:00Z", json!({"cpu": "1"}));
        let resources = json!({"requests": cpu});
        let containers = json!([{"name": "c", "image": "i", "resources": resources, "restartPolicy": "Always", "ports": [{"containerPort": 1}]}]);
        let states = json!([{
            "name": "c", "allocatedResources": cpu, "ready": true, "resources": resources, "restartCount": 2, "state": {"running": {}},
        }]);
        let metadata = json!({
            "annotations": {"a": "b"}, "creationTimestamp": time, "deletionGracePeriodSeconds": 1, "deletionTimestamp": time,
            "finalizers": ["f"], "generateName": "g", "generation": 2, "labels": {"c": "d"}, "name": "p", "namespace": "n",
            "resourceVersion": "3", "uid": "u", "ownerReferences": [{"uid": "o"}],
        });
        let spec = json!({
            "activeDeadlineSeconds": 1, "affinity": {"podAffinity": {}}, "hostNetwork": true, "hostname": "h", "nodeName": "n",
            "nodeSelector": {"a": "b"}, "overhead": cpu, "preemptionPolicy": "Never", "priority": 2, "priorityClassName": "c",
            "resourceClaims": [{"name": "r"}], "resources": resources, "restartPolicy": "Always", "schedulerName": "s",
            "schedulingGates": [{"name": "g"}], "subdomain": "d", "containers": containers, "initContainers": containers,
            "tolerations": [{"key": "a"}, {"key": "b"}], "topologySpreadConstraints": [{"maxSkew": 1}],
            "volumes": [{"name": "a", "ephemeral": {}}, {"name": "b", "persistentVolumeClaim": {"claimName": "c"}}],
        });
        let status = json!({
            "allocatedResources": cpu, "message": "m", "nominatedNodeName": "n", "observedGeneration": 2, "phase": "Running",
            "podIP": "10.0.0.1", "qosClass": "Burstable", "reason": "r", "resources": resources, "startTime": time,
            "conditions": [{"type": "Ready"}], "containerStatuses": states, "initContainerStatuses": states,
            "podIPs": [{"ip": "10.0.0.1"}], "resourceClaimStatuses": [{"name": "r", "resourceClaimName": "p-r"}],
        });
        json!({"metadata": metadata, "spec": spec, "status": status})
    }

    #[test]
    fn an_outline_is_the_pod_without_what_it_runs() {
        let mut whole = kept();
        whole["metadata"]["managedFields"] = json!([{"manager": "m"}]);
        whole["spec"]["containers"][0]["env"] = json!([{"name": "A"}]);
        whole["spec"]["volumes"].as_array_mut().expect("volumes").push(json!({"name": "c", "emptyDir": {}}));
        assert_eq!(pod(&whole.to_string()).expect("a pod"), serde_json::from_value(kept()).expect("a pod"));
    }

    #[test]
    fn null_is_nothing_and_other_things_are_no_pods() {
        assert_eq!(
            pod(r#"{"metadata":{"creationTimestamp":null},"status":null}"#).expect("a pod"),
            Pod::default()
        );
        for text in ["7", r#"{"spec":{"containers":{}}}"#, r#"{},"more":1"#] {
            assert!(pod(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_outline_is_the_same_after_a_rest() {
        for value in
            [kept(), json!({}), json!({"spec": {"volumes": [{}]}, "status": {"containerStatuses": [{}]}})]
        {
            let outline = pod(&value.to_string()).expect("a pod");
            assert_eq!((PACKING.unpack)(&(PACKING.pack)(&outline).expect("a text")), outline);
        }
    }

    #[test]
    fn what_could_not_be_read_again_is_not_put_away() {
        let ancient = pod(r#"{"status":{"startTime":"0000-01-01T00:00:00+01:00"}}"#).expect("a pod");
        assert_eq!((PACKING.pack)(&ancient), None);
    }
}
