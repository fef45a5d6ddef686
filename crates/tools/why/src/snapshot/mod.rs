//! The API objects that the rules read.
//!
//! This part also owns what is read on demand, the limits on reading, and the record of what could not be read. It explains
//! nothing.

pub(crate) mod edits;
pub(crate) mod event_log;
pub(crate) mod evidence;
pub(crate) mod metering;
pub(crate) mod node_state;
pub(crate) mod polarity;
pub(crate) mod requests;
pub(crate) mod scheduler_cache;
pub(crate) mod unseen;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::api::{Decode, to_json_value};
use api_machinery::quantity::{Notation, Quantity};
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use network_policy::pod::PolicyPod;
use network_policy::policy::Policy;
use parking_lot::Mutex;
use pod_rules::{status, volumes};
use scheduler::cache::SchedulerCache;
use serde_json::Value;

use self::event_log::EventLog;
use self::evidence::Evidence;
use self::unseen::Unseen;
use crate::text::{Quoted, Text};

/// The most containers, ports, paths or references of one object that are examined. Rules compare them with each other,
/// and also run in the API server.
pub const MAX_PARTS: usize = 64;
/// For so long after an object's creation, its controllers may not have got to it.
const NEW_SECONDS: i64 = 10;

/// The objects of one namespace, and the cluster-wide objects that affect its pods.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot {
    /// Pods of the namespace.
    pub pods: Vec<Arc<Pod>>,
    /// Pods of other namespaces. Read only if a pod is unscheduled.
    pub others: Vec<Arc<Pod>>,
    /// Deployments, StatefulSets and DaemonSets of the namespace.
    pub workloads: Vec<Value>,
    /// ReplicaSets of the namespace.
    pub replica_sets: Vec<ReplicaSet>,
    /// Its Jobs.
    pub jobs: Vec<Job>,
    /// Its Services.
    pub services: Vec<Service>,
    /// Its EndpointSlices.
    pub slices: Vec<EndpointSlice>,
    /// Its PVCs.
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    /// Its Events.
    pub events: EventLog,
    /// All nodes.
    pub nodes: Vec<Arc<Node>>,
    /// All namespaces.
    pub namespaces: Vec<Arc<Namespace>>,
    /// All PersistentVolumes. Read only if a pod is unscheduled or a PVC is not bound.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// All StorageClasses.
    pub classes: Vec<Arc<StorageClass>>,
    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub dra: DraView,
    /// NetworkPolicies and what they refer to.
    pub network: NetworkView,
    /// The scheduler's view, once it is needed. It takes every pod of the cluster, so all namespaces with waiting pods share it.
    pub scheduler: Arc<Mutex<Option<SchedulerCache>>>,
    /// What rules read on demand.
    pub evidence: Arc<Evidence>,
    /// When it was read.
    pub now: Timestamp,
    /// Whether it is of a copy, where no controller gives Ingresses and load balancers an address.
    pub is_copy: bool,
    /// The resources that could not be read.
    pub unseen: Vec<Unseen>,
}

/// The objects of Dynamic Resource Allocation. They are only read if a pod with ResourceClaims waits for a node.
#[derive(Clone, Debug, Default)]
pub struct DraView {
    /// ResourceClaims of all namespaces, as far as the user may list them.
    pub claims: Vec<Arc<ResourceClaim>>,
    /// All DeviceClasses.
    pub classes: Vec<Arc<DeviceClass>>,
    /// All ResourceSlices.
    pub slices: Vec<Arc<ResourceSlice>>,
    /// All DeviceTaintRules.
    pub taint_rules: Vec<Arc<DeviceTaintRule>>,
    /// Whether some of these could not be listed.
    pub is_partial: bool,
}

/// Policies and what they refer to, from all namespaces that the user may read. Empty unless one pod or Service is
/// explained: blocking is what policies are for, so lists of troubled objects leave it out.
#[derive(Clone, Debug, Default)]
pub struct NetworkView {
    /// NetworkPolicies.
    pub policies: Vec<Policy>,
    /// Pods.
    pub pods: Vec<PolicyPod>,
    /// Services.
    pub services: Vec<Service>,
    /// EndpointSlices.
    pub slices: Vec<EndpointSlice>,
    /// Namespaces.
    pub namespaces: Vec<Namespace>,
}

/// Decodes an object; `None` if it is not of this kind.
pub fn decode_as<K: Decode>(object: &Value) -> Option<K> {
    K::decode(&object.to_string()).ok()
}

/// An event's reason and message.
pub fn event_text(event: &Event) -> Text {
    let reason = event.reason.as_deref().unwrap_or_default();
    let message = event.message.as_deref().unwrap_or_default();
    Quoted::new(&[reason, ": ", message.trim()].concat()).into()
}

/// The time of an event's last repetition.
pub fn event_time(event: &Event) -> Option<Timestamp> {
    let observed = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
    let last = observed.map(|time| time.0).or(event.last_timestamp.as_ref().map(|time| time.0));
    last.or(event.event_time.as_ref().map(|time| time.0))
        .or(event.first_timestamp.as_ref().map(|time| time.0))
}

/// A rough length of time, such as `5 min`.
pub fn format_seconds(seconds: i64) -> Text {
    match seconds {
        ..120 => text!("{} s", seconds.max(0)),
        120..7200 => text!("{} min", seconds / 60),
        _ => text!("{} h", seconds / 3600),
    }
}

/// An amount of memory or storage. From 1Mi on it is rounded down to whole mebibytes.
pub fn format_bytes(amount: i64) -> Text {
    let unit = if amount >= 1 << 20 { 1 << 20 } else { 1 << 10 };
    match amount / unit * unit {
        ..=0 => text!("{} bytes", amount.max(0)),
        rounded => text!("{}", Quantity::from_units(rounded, Notation::BinarySi).to_string()),
    }
}

/// Moves objects into the snapshots of their namespaces.
fn move_by_namespace<T>(
    all: &mut Vec<T>,
    snapshots: &mut BTreeMap<String, ClusterSnapshot>,
    metadata: fn(&T) -> &ObjectMeta,
    place: fn(&mut ClusterSnapshot) -> &mut Vec<T>,
) {
    for object in all.drain(..) {
        let namespace = metadata(&object).namespace.clone().unwrap_or_default();
        place(snapshots.entry(namespace).or_default()).push(object);
    }
}

/// Whether an object belongs to the one with this UID.
pub fn owned_by(metadata: &ObjectMeta, uid: &str) -> bool {
    metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid)
}

pub fn node_named<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a Node> {
    snapshot.nodes.iter().map(|node| &**node).find(|node| node.metadata.name.as_deref() == Some(name))
}

pub fn pvc_named<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a PersistentVolumeClaim> {
    snapshot.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(name)).map(|claim| &**claim)
}

pub fn uses_pvc(pod: &Pod, name: &str) -> bool {
    volumes::pvcs_of(pod).iter().any(|used| used.claim == name)
}

pub fn service_of_slice(slice: &EndpointSlice) -> Option<&str> {
    slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name").map(String::as_str)
}

impl ClusterSnapshot {
    pub(crate) fn has_waiting_pods(&self) -> bool {
        self.pods.iter().any(|pod| status::node_name(pod).is_empty() && !status::is_terminal(pod))
    }

    pub(crate) fn needs_volumes(&self) -> bool {
        let is_bound = |claim: &PersistentVolumeClaim| {
            claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
        };
        self.has_waiting_pods() || !self.claims.iter().all(|claim| is_bound(claim))
    }

    /// Whether a resource was read. If not, an object that is absent here may still exist.
    pub(crate) fn has_listed(&self, plural: &'static str) -> bool {
        !self.unseen.iter().any(|unseen| unseen.what == plural.into())
    }

    /// Counts a related object or a part of one against the limits of this evaluation. A rule calls this before it follows one.
    pub(crate) fn may_examine(&self) -> bool {
        self.evidence.allows(1)
    }

    /// Checks the same limits without counting, for a step that is cheap but may be repeated very often.
    pub(crate) fn has_time(&self) -> bool {
        self.evidence.allows(0)
    }

    /// Whether it is known to be a cluster of `skiff cluster`, for which some advice differs.
    pub(crate) fn is_local_cluster(&self) -> bool {
        self.nodes.iter().any(|node| node_state::is_of_local_cluster(node))
    }

    /// The cluster-scoped part, which all namespaces share.
    pub(crate) fn cluster_scoped(&self) -> ClusterSnapshot {
        ClusterSnapshot {
            classes: self.classes.clone(),
            nodes: self.nodes.clone(),
            evidence: self.evidence.clone(),
            now: self.now,
            unseen: self.unseen.clone(),
            ..ClusterSnapshot::default()
        }
    }

    pub(crate) fn split_by_namespace(&mut self) -> BTreeMap<String, ClusterSnapshot> {
        let everywhere = self.pods.clone();
        let mut snapshots = BTreeMap::new();
        move_by_namespace(&mut self.pods, &mut snapshots, |pod| &pod.metadata, |snapshot| &mut snapshot.pods);
        move_by_namespace(
            &mut self.replica_sets,
            &mut snapshots,
            |set| &set.metadata,
            |snapshot| &mut snapshot.replica_sets,
        );
        move_by_namespace(&mut self.jobs, &mut snapshots, |job| &job.metadata, |snapshot| &mut snapshot.jobs);
        move_by_namespace(
            &mut self.services,
            &mut snapshots,
            |service| &service.metadata,
            |snapshot| &mut snapshot.services,
        );
        move_by_namespace(
            &mut self.slices,
            &mut snapshots,
            |slice| &slice.metadata,
            |snapshot| &mut snapshot.slices,
        );
        move_by_namespace(
            &mut self.claims,
            &mut snapshots,
            |claim| &claim.metadata,
            |snapshot| &mut snapshot.claims,
        );
        for event in self.events.take_all() {
            let namespace = event.metadata.namespace.clone().unwrap_or_default();
            snapshots.entry(namespace).or_default().events.push(event);
        }
        for workload in self.workloads.drain(..) {
            let namespace = workload["metadata"]["namespace"].str_or_empty().to_owned();
            snapshots.entry(namespace).or_default().workloads.push(workload);
        }

        for (namespace, snapshot) in &mut snapshots {
            let shared = self.cluster_scoped();
            snapshot.classes = shared.classes;
            snapshot.nodes = shared.nodes;
            snapshot.evidence = shared.evidence;
            snapshot.now = shared.now;
            snapshot.unseen = shared.unseen;

            if snapshot.needs_volumes() {
                snapshot.volumes.clone_from(&self.volumes);
            }
            if snapshot.has_waiting_pods() {
                snapshot.namespaces.clone_from(&self.namespaces);
                snapshot.dra.clone_from(&self.dra);
                snapshot.scheduler.clone_from(&self.scheduler);
                let others =
                    everywhere.iter().filter(|pod| pod.metadata.namespace.as_ref() != Some(namespace));
                snapshot.others = others.chain(&self.others).cloned().collect();
            }
        }
        snapshots
    }

    /// The latest warning event of an object with a matching reason.
    pub fn latest_warning(&self, uid: &str, wanted: impl Fn(&str) -> bool) -> Option<&Event> {
        self.latest_event(uid, |event| {
            event.type_.as_deref() == Some("Warning") && wanted(event.reason.as_deref().unwrap_or_default())
        })
    }

    /// The latest matching event of an object. Events of the same second are ordered by name.
    pub fn latest_event(&self, uid: &str, wanted: impl Fn(&Event) -> bool) -> Option<&Event> {
        let about = self.events.about(uid).filter(|event| {
            !uid.is_empty() && event.involved_object.uid.as_deref() == Some(uid) && wanted(event)
        });
        about.max_by_key(|event| (event_time(event), &event.metadata.name))
    }

    /// The workloads, pods, PVCs and Services that belong to the object with this UID.
    pub(crate) fn dependents<'a>(&'a self, uid: &'a str) -> impl Iterator<Item = Value> + 'a {
        fn owned<'a, K>(all: impl Iterator<Item = &'a K>, uid: &str) -> impl Iterator<Item = Value>
        where
            K: kube::Resource + serde::Serialize + 'a,
        {
            let owned = all.filter(move |object| owned_by(object.meta(), uid));
            owned.filter_map(|object| to_json_value(object).ok())
        }

        let workloads = self.workloads.iter().filter(move |workload| {
            workload["metadata"]["ownerReferences"].array_or_empty().iter().any(|owner| owner["uid"] == uid)
        });
        workloads
            .cloned()
            .chain(owned(self.replica_sets.iter(), uid))
            .chain(owned(self.jobs.iter(), uid))
            .chain(owned(self.pods.iter().map(|pod| &**pod), uid))
            .chain(owned(self.claims.iter().map(|claim| &**claim), uid))
            .chain(owned(self.services.iter(), uid))
    }

    /// The seconds since a timestamp. One that is missing is long ago.
    pub(crate) fn seconds_since(&self, time: &Value) -> i64 {
        self.age(time.as_str().and_then(|text| text.parse().ok()))
    }

    pub(crate) fn event_age(&self, event: &Event) -> i64 {
        self.age(event_time(event))
    }

    /// The seconds since the first of an event's repetitions.
    pub(crate) fn first_event_age(&self, event: &Event) -> i64 {
        let first = event.first_timestamp.as_ref().map(|time| time.0);
        self.age(first.or(event.event_time.as_ref().map(|time| time.0)).or(event_time(event)))
    }

    fn age(&self, time: Option<Timestamp>) -> i64 {
        time.map_or(i64::MAX, |time| self.now.as_second() - time.as_second())
    }

    pub(crate) fn is_new(&self, object: &Value) -> bool {
        self.seconds_since(&object["metadata"]["creationTimestamp"]) < NEW_SECONDS
    }

    /// The UIDs that own a workload's pods: its own, and those of its ReplicaSets or Jobs.
    pub(crate) fn owners(&self, workload: &Value) -> Vec<String> {
        let own = workload.str_at("/metadata/uid");
        let sets = self
            .replica_sets
            .iter()
            .map(|set| &set.metadata)
            .chain(self.jobs.iter().map(|job| &job.metadata));
        let below =
            sets.filter(|metadata| owned_by(metadata, own)).filter_map(|metadata| metadata.uid.clone());
        std::iter::once(own.to_owned()).chain(below).collect()
    }

    /// The pods that have all these labels.
    pub(crate) fn pods_with(&self, labels: &Value) -> Vec<Arc<Pod>> {
        let has_all = |pod: &&Arc<Pod>| {
            let mut wanted = labels.as_object().into_iter().flatten();
            wanted.all(|(key, value)| {
                pod.metadata.labels.as_ref().and_then(|own| own.get(key)).is_some_and(|own| value == own)
            })
        };
        self.pods.iter().filter(has_all).cloned().collect()
    }

    /// The pods that belong to the one with this UID.
    pub fn pods_of(&self, uid: &str) -> Vec<Arc<Pod>> {
        self.pods.iter().filter(|pod| owned_by(&pod.metadata, uid)).cloned().collect()
    }
}
