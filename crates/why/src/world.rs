//! What the API shows, as far as explanations need it.

use std::collections::BTreeMap;
use std::sync::Arc;

use component::api::Decode;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::status;
use serde_json::Value;

/// Objects of one namespace, and those of the cluster that matter to its pods.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// Pods of the namespace.
    pub pods: Vec<Arc<Pod>>,
    /// Pods of other namespaces; only read if it matters who takes room on nodes.
    pub others: Vec<Arc<Pod>>,
    /// ReplicaSets of the namespace.
    pub replica_sets: Vec<ReplicaSet>,
    /// Its Jobs.
    pub jobs: Vec<Job>,
    /// Its Services.
    pub services: Vec<Service>,
    /// Its EndpointSlices.
    pub slices: Vec<EndpointSlice>,
    /// Its claims.
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    /// Its Events.
    pub events: Vec<Event>,
    /// All nodes.
    pub nodes: Vec<Arc<Node>>,
    /// All namespaces.
    pub namespaces: Vec<Arc<Namespace>>,
    /// All volumes.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// All classes of volumes.
    pub classes: Vec<Arc<StorageClass>>,
    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub dra: crate::DraView,
    /// NetworkPolicies and what they refer to.
    pub network: crate::NetworkView,
    /// What the asker may not see.
    pub unseen: Vec<String>,
}

/// An object of a kind that is known here; `None` if it is none.
pub fn typed<K: Decode>(object: &Value) -> Option<K> {
    K::decode(&object.to_string()).ok()
}

/// What an event says.
pub fn said(event: &Event) -> String {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    format!("{}: {}", text(&event.reason), text(&event.message).trim())
}

/// Puts objects into the worlds of their namespaces.
fn sort<T>(
    all: &mut Vec<T>,
    worlds: &mut BTreeMap<String, World>,
    metadata: fn(&T) -> &ObjectMeta,
    place: fn(&mut World) -> &mut Vec<T>,
) {
    for object in all.drain(..) {
        let namespace = metadata(&object).namespace.clone().unwrap_or_default();
        place(worlds.entry(namespace).or_default()).push(object);
    }
}

/// Whether an object belongs to the one with this UID.
pub fn owned_by(metadata: &ObjectMeta, uid: &str) -> bool {
    metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid)
}

impl World {
    /// Whether pods of it have no node yet.
    pub(crate) fn has_waiting_pods(&self) -> bool {
        self.pods.iter().any(|pod| status::node_name(pod).is_empty() && !status::is_terminal(pod))
    }

    /// What is no namespace's, for all namespaces to share.
    pub(crate) fn around(&self) -> World {
        World {
            classes: self.classes.clone(),
            nodes: self.nodes.clone(),
            unseen: self.unseen.clone(),
            ..World::default()
        }
    }

    /// Each namespace by itself, out of a world with the objects of one or of all.
    pub(crate) fn apart(&mut self) -> BTreeMap<String, World> {
        let everywhere = self.pods.clone();
        let mut worlds = BTreeMap::new();
        sort(&mut self.pods, &mut worlds, |pod| &pod.metadata, |world| &mut world.pods);
        sort(&mut self.replica_sets, &mut worlds, |set| &set.metadata, |world| &mut world.replica_sets);
        sort(&mut self.jobs, &mut worlds, |job| &job.metadata, |world| &mut world.jobs);
        sort(&mut self.services, &mut worlds, |service| &service.metadata, |world| &mut world.services);
        sort(&mut self.slices, &mut worlds, |slice| &slice.metadata, |world| &mut world.slices);
        sort(&mut self.claims, &mut worlds, |claim| &claim.metadata, |world| &mut world.claims);
        sort(&mut self.events, &mut worlds, |event| &event.metadata, |world| &mut world.events);
        for (namespace, world) in &mut worlds {
            let shared = self.around();
            (world.classes, world.nodes, world.unseen) = (shared.classes, shared.nodes, shared.unseen);
            if world.has_waiting_pods() {
                world.namespaces.clone_from(&self.namespaces);
                world.volumes.clone_from(&self.volumes);
                world.dra.clone_from(&self.dra);
                let others =
                    everywhere.iter().filter(|pod| pod.metadata.namespace.as_ref() != Some(namespace));
                world.others = others.chain(&self.others).cloned().collect();
            }
        }
        worlds
    }

    /// The latest warning about an object that is of a kind.
    pub fn warning(&self, uid: &str, wanted: impl Fn(&str) -> bool) -> Option<&Event> {
        self.latest(uid, |event| {
            event.type_.as_deref() == Some("Warning") && wanted(event.reason.as_deref().unwrap_or_default())
        })
    }

    /// The latest event about an object that is of a kind; of several in one second the one that was made last, by its name.
    pub fn latest(&self, uid: &str, wanted: impl Fn(&Event) -> bool) -> Option<&Event> {
        let about = self.events.iter().filter(|event| {
            !uid.is_empty() && event.involved_object.uid.as_deref() == Some(uid) && wanted(event)
        });
        about.max_by_key(|event| {
            let last = event.last_timestamp.as_ref().map(|time| time.0);
            let time = last
                .or(event.event_time.as_ref().map(|time| time.0))
                .or(event.first_timestamp.as_ref().map(|time| time.0));
            (time, &event.metadata.name)
        })
    }

    /// The pods that belong to the one with this UID.
    pub fn pods_of(&self, uid: &str) -> Vec<Arc<Pod>> {
        self.pods.iter().filter(|pod| owned_by(&pod.metadata, uid)).cloned().collect()
    }
}
