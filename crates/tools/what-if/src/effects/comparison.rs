//! The states before and after a change, with their pods grouped by workload.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use import::copy::Objects;
use pod_rules::{volume_status, volume_usage};
use serde_json::Value;

use crate::actions::ActionLog;
use crate::change::Change;
use crate::finding::Subject;
use crate::objects::{Location, fields, is_custom_resource, locate};
use crate::pods::PodFacts;
use crate::prepare::PreparedCluster;
use crate::prepare::isolation::OPERATOR_FINALIZERS;
use crate::sandbox::{HeldPods, Outages};
use crate::state::{Samples, State, WORKLOADS};

/// Everything that a trial has seen.
pub struct Comparison<'a> {
    pub cluster: &'a PreparedCluster,
    pub change: &'a Change,
    pub before: &'a State,
    pub after: &'a State,
    pub log: &'a ActionLog,
    pub outages: &'a Outages,
    /// The UIDs of pods.
    pub preempted: &'a BTreeSet<String>,
    pub held: HeldPods,
    pub edits: Vec<Edit>,
    pub old_pods: Samples,
    pub new_pods: Samples,
}

/// The pods of one workload.
#[derive(Default)]
pub struct Pods<'a> {
    pub before: Vec<&'a PodFacts>,
    pub after: Vec<&'a PodFacts>,
    /// Those that ran before, and no longer do.
    pub stopped: Vec<&'a PodFacts>,
    /// Those that run, and did not before.
    pub started: Vec<&'a PodFacts>,
}

pub type Workloads<'a> = BTreeMap<Subject, Pods<'a>>;

impl<'a> Comparison<'a> {
    /// The workloads that have pods, or that have changed.
    pub fn workloads(&self) -> Workloads<'a> {
        let Comparison { before, after, .. } = *self;
        let mut workloads = Workloads::new();
        for (key, pod) in &before.pods {
            let pods = workloads.entry(pod.workload.clone()).or_default();
            pods.before.push(pod);
            if before.is_running(pod) && !after.same_pod(key, pod).is_some_and(|now| after.is_running(now)) {
                pods.stopped.push(pod);
            }
        }

        for (key, pod) in &after.pods {
            let pods = workloads.entry(pod.workload.clone()).or_default();
            pods.after.push(pod);
            if after.is_running(pod) && !before.same_pod(key, pod).is_some_and(|then| before.is_running(then))
            {
                pods.started.push(pod);
            }
        }

        for object in WORKLOADS.iter().flat_map(|(resource, _)| self.changed(resource)) {
            if meta::controller(&object).is_none_or(|owner| owner["kind"] != "Deployment") {
                workloads.entry(Subject::of(&object)).or_default();
            }
        }
        workloads
    }

    /// The namespaces in which the change writes, or that it writes.
    pub fn namespaces(&self) -> BTreeSet<&str> {
        let mut namespaces = BTreeSet::new();
        for Edit { subject, .. } in &self.edits {
            namespaces.insert(if subject.kind == "Namespace" {
                subject.name.as_str()
            } else {
                &subject.namespace
            });
        }
        namespaces.remove("");
        namespaces
    }

    pub fn writes(&self, kind: &str) -> bool {
        self.edits.iter().any(|edit| edit.subject.kind == kind)
    }

    /// Whether the change itself writes or deletes the object.
    pub fn edits_object(&self, subject: &Subject) -> bool {
        self.edits.iter().any(|edit| edit.subject == *subject)
    }

    /// If it does, an operator may react in ways that the copy does not show.
    pub fn changes_custom_resource(&self) -> bool {
        self.edits.iter().any(|edit| is_custom_resource(&edit.new) && edit.changes_contents())
    }

    /// Whether it takes nodes away, or writes something that is not limited to namespaces.
    pub fn is_cluster_wide(&self) -> bool {
        let mut subjects = self.edits.iter().map(|edit| &edit.subject);
        !self.change.nodes().is_empty()
            || subjects.any(|subject| subject.namespace.is_empty() && subject.kind != "Namespace")
    }

    /// The objects of a resource that are new or different.
    pub fn changed(&self, resource: &str) -> Vec<Value> {
        let entries = self.after.objects.entries(resource);
        let changed = entries.filter(|(key, stored)| self.before.objects.0.get(*key) != Some(stored));
        changed.map(|(_, stored)| Objects::decode(stored)).collect()
    }
}

/// An object that the change itself has written. Either version may be null.
pub struct Edit {
    pub subject: Subject,
    pub resource: String,
    pub old: Value,
    pub new: Value,
}

impl Edit {
    /// Leaves out what exists only meanwhile, as Helm's hooks do.
    pub fn all(log: &ActionLog, before: &State, after: &State) -> Vec<Edit> {
        let mut edits = Vec::new();
        let mut keys = BTreeSet::new();
        for object in &log.written {
            let location = locate(&after.objects, object, "").or_else(|| locate(&before.objects, object, ""));
            let Some(Location { resource, key, .. }) = location else { continue };

            let old = before.objects.at(&key).unwrap_or_default();
            let new = after.objects.at(&key).unwrap_or_default();
            if old != new && keys.insert(key) {
                edits.push(Edit { subject: Subject::of(object), resource, old, new });
            }
        }
        edits
    }

    /// The new version, or the old one of a deleted object.
    pub fn object(&self) -> &Value {
        if self.new.is_null() { &self.old } else { &self.new }
    }

    pub fn is_update(&self) -> bool {
        !self.old.is_null() && !self.new.is_null()
    }

    /// Whether more than its metadata and its status differs.
    pub fn changes_contents(&self) -> bool {
        let mut names = fields(&self.old).chain(fields(&self.new)).map(|(name, _)| name.as_str());
        names.any(|name| !matches!(name, "metadata" | "status") && self.old[name] != self.new[name])
    }

    /// The keys of the annotations that differ, apart from the records of kubectl, Helm, local-path volumes and the copy itself.
    pub fn changed_annotations(&self) -> Vec<&str> {
        let [old, new] = [&self.old, &self.new].map(|object| &object["metadata"]["annotations"]);
        let mut keys = Vec::from_iter(fields(old).chain(fields(new)).map(|(key, _)| key.as_str()));
        keys.retain(|key| {
            old[key] != new[key] && !key.starts_with("kubectl.kubernetes.io/") && !key.contains("helm.sh/")
        });
        keys.retain(|key| {
            ![
                OPERATOR_FINALIZERS,
                volume_status::STATUS,
                volume_usage::USAGE,
                pod_rules::deleted_volumes::DELETED,
            ]
            .contains(key)
        });
        keys
    }
}
