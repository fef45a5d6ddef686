//! What is stored, which is also what the API server is sent. Times are seconds since the Unix epoch.
//!
//! A revision is one that the cluster's store is known to have reached. The API server compares it with the revisions of
//! namespaces and role bindings, so that no node's clock decides who may read a record.

use k8s_openapi::api::core::v1::Pod;
use pod_rules::helm::CHART_KEY;
use serde::{Deserialize, Serialize};

use crate::rules::pod::{name, namespace, uid};

/// A CronJob names its Jobs after the minutes since the Unix epoch.
const MIN_SCHEDULE_DIGITS: usize = 8;
/// A generated name keeps so much of its prefix.
const MAX_NAME_PREFIX: usize = 58;
/// The end of a longer run is not like the quick failures that may follow it.
const SHORT_RUN_SECONDS: i64 = 120;
/// The reasons that all containers of a node get at once: after a power cut, and at the two kinds of shutdown.
const NODE_WIDE_REASONS: [&str; 3] = ["Unknown", "NodeShutdown", "Terminated"];

/// A pod. All fields are empty for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Subject {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Its resourceVersion; 0 if the node has never seen it in the API.
    pub revision: u64,
    /// The workloads above it, as `Kind/name`.
    pub owners: Vec<String>,
    /// Whether it may belong to a HelmChart, whose logs need a further permission.
    pub may_run_helm: bool,
}

impl Subject {
    pub fn of(pod: &Pod) -> Subject {
        let revision = pod.metadata.resource_version.as_deref().and_then(|version| version.parse().ok());
        Subject {
            namespace: namespace(pod).to_owned(),
            name: name(pod).to_owned(),
            uid: uid(pod).to_owned(),
            revision: revision.unwrap_or(0),
            owners: owners(pod),
            // Of a pod that was deleted while the kubelet did not run, not even the labels are known.
            may_run_helm: revision.is_none() || label(pod, CHART_KEY).is_some(),
        }
    }
}

fn label<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// A node may not read ReplicaSets and Jobs, so their own owners are derived from their names.
fn owners(pod: &Pod) -> Vec<String> {
    let mut references = pod.metadata.owner_references.iter().flatten();
    let Some(owner) = references.find(|owner| owner.controller == Some(true)) else { return Vec::new() };
    // The API does not limit the length of a reference.
    let mut owners = vec![format!("{:.63}/{:.253}", owner.kind, owner.name)];

    let Some((parent, suffix)) = owner.name.rsplit_once('-') else { return owners };
    let is_schedule = suffix.len() >= MIN_SCHEDULE_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_digit());
    match owner.kind.as_str() {
        "ReplicaSet" if label(pod, "pod-template-hash") == Some(suffix) => {
            owners.push(format!("Deployment/{parent:.253}"));
        }
        "Job" if is_schedule => owners.push(format!("CronJob/{parent:.253}")),
        _ => {}
    }
    owners
}

/// The end of one instance of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Exit {
    pub pod: Subject,
    pub revision: u64,
    pub recorded: i64,
    pub container: String,
    pub id: String,
    pub started: i64,
    pub finished: i64,
    pub code: i32,
    /// The runtime's, or the kubelet's if that has stopped it for a cause.
    pub reason: String,
    pub message: String,
    /// Whether it has failed or was evicted, as opposed to having completed or been stopped with its pod.
    pub failed: bool,
    /// As in the spec; empty without one.
    pub memory_limit: String,
    /// Its last lines; `None` if they could not or may not be read.
    pub log: Option<String>,
    /// The same for exits that are alike. It is not stored.
    #[serde(skip_deserializing, skip_serializing_if = "String::is_empty")]
    pub group: String,
}

impl Exit {
    pub fn derive_group(&self) -> String {
        let Exit { pod, container, code, reason, failed, .. } = self;
        if NODE_WIDE_REASONS.contains(&reason.as_str()) {
            return format!("{reason} {failed}");
        }

        let workload = pod.owners.last().unwrap_or(&pod.name);
        let run = if self.finished - self.started < SHORT_RUN_SECONDS { "short" } else { "long" };
        format!("{workload} {container} {run} {code} {reason} {failed}")
    }
}

/// The time, the revision, thousandths of a CPU since the previous sample, and the working set in KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sample(pub i64, pub u64, pub u64, pub u64);

/// Samples of one pod or of the node, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Usage {
    pub pod: Subject,
    /// In KiB; 0 without one.
    pub memory_limit: u64,
    pub samples: Vec<Sample>,
}

/// The object whose records are read or erased: a pod, a workload, a Namespace or the Node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selector {
    /// Empty for the Node. A Namespace is in itself.
    pub namespace: String,
    pub kind: String,
    pub name: String,
}

impl Selector {
    /// Whether it selects a subject of its namespace.
    pub fn matches(&self, subject: &Subject) -> bool {
        match self.kind.as_str() {
            "Node" | "Namespace" => true,
            "Pod" => subject.name == self.name,
            kind => {
                subject.owners.iter().any(|owner| owner.split_once('/') == Some((kind, self.name.as_str())))
            }
        }
    }

    /// Like `matches`, but a pod whose owners are unknown counts as a workload's if it is named like one of its pods.
    pub fn may_match(&self, subject: &Subject) -> bool {
        let prefix = format!("{}-", self.name);
        let prefix = &prefix[..prefix.floor_char_boundary(MAX_NAME_PREFIX)];
        self.matches(subject)
            || (self.kind != "Pod" && subject.revision == 0 && subject.name.starts_with(prefix))
    }

    /// Text that every line with a selected record has, so that few others are decoded.
    pub fn hint(&self) -> &str {
        if matches!(self.kind.as_str(), "Node" | "Namespace") { "" } else { &self.name }
    }
}
