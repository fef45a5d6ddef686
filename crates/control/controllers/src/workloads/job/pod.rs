//! Job pods: their annotations, their outcome, and new pods. Pure.

use std::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::{PartialContainerStatus, PartialPod};
use pod_rules::status;

use crate::framework::controller_ref;
use crate::workloads::replica_set::{Restarts, phase_rank, sidecar_statuses};

/// The finalizer of pods that are not counted yet.
pub(crate) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// The longest `generateName`: the server appends five characters.
const MAX_PREFIX_LEN: usize = 63 - 5;

pub(crate) fn is_tracked(pod: &PartialPod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

pub(crate) fn uid(pod: &PartialPod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn annotation<'a>(pod: &'a PartialPod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

pub(crate) fn index(pod: &PartialPod) -> Option<i32> {
    annotation(pod, INDEX)?.parse().ok().filter(|index| *index >= 0)
}

/// The failures of an index before this pod was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Failures {
    pub counted: i32,
    pub ignored: i32,
}

impl Failures {
    pub(crate) fn of(pod: &PartialPod) -> Self {
        let number = |key| annotation(pod, key).and_then(|text| text.parse::<i32>().ok()).unwrap_or(0).max(0);
        Self { counted: number(FAILURES), ignored: number(IGNORED) }
    }

    pub(crate) fn all(self) -> i32 {
        self.counted.saturating_add(self.ignored)
    }
}

/// The statuses of the regular containers, then those of the init containers.
pub(crate) fn containers(pod: &PartialPod) -> impl Iterator<Item = &PartialContainerStatus> {
    pod.status.iter().flat_map(|status| {
        let regular = status.container_statuses.iter().flatten();
        regular.chain(status.init_container_statuses.iter().flatten())
    })
}

pub(crate) fn restarts(pod: &PartialPod) -> i32 {
    containers(pod).map(|container| container.restart_count).sum()
}

/// The best known time at which a pod finished (upstream's `getFinishedTime`). Unlike the current time, each source is the
/// same whenever it is read.
pub(crate) fn finished_at(pod: &PartialPod) -> Timestamp {
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    last_container_exit(pod)
        .or_else(|| unready_since(pod))
        .or_else(|| deletion_requested_at(&pod.metadata))
        .or(created)
        .unwrap_or_default()
}

fn unready_since(pod: &PartialPod) -> Option<Timestamp> {
    let ready = status::condition(pod, "Ready").filter(|ready| ready.status == "False")?;
    Some(ready.last_transition_time.as_ref()?.0)
}

fn deletion_requested_at(meta: &ObjectMeta) -> Option<Timestamp> {
    // `deletionTimestamp` is the end of the grace period.
    let grace = SignedDuration::from_secs(meta.deletion_grace_period_seconds.unwrap_or(0));
    meta.deletion_timestamp.as_ref()?.0.checked_sub(grace).ok()
}

/// `None` while a container or sidecar has not terminated.
fn last_container_exit(pod: &PartialPod) -> Option<Timestamp> {
    let regular = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let mut last = None;
    for container in regular.chain(sidecar_statuses(pod)) {
        let exit = container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?;
        last = last.max(Some(exit.0));
    }
    last
}

/// How far an active pod has come: the lower, the less work its deletion wastes. Fields are in the order of their weight.
/// Unlike a ReplicaSet, a Job ignores the deletion cost, and compares exact times.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Progress {
    assigned: bool,
    phase: u8,
    ready: bool,
    ready_since: Option<Reverse<Timestamp>>,
    restarts: Reverse<Restarts>,
    created: Option<Reverse<Timestamp>>,
}

impl Progress {
    pub(crate) fn of(pod: &PartialPod) -> Self {
        Self {
            assigned: !status::node_name(pod).is_empty(),
            phase: phase_rank(pod),
            ready: status::is_ready(pod),
            ready_since: status::ready_since(pod).map(Reverse),
            restarts: Reverse(Restarts::of(pod)),
            created: pod.metadata.creation_timestamp.as_ref().map(|time| Reverse(time.0)),
        }
    }
}

/// What distinguishes a pod to create from the Job's others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewPod {
    pub index: Option<i32>,
    /// With `backoffLimitPerIndex`, the earlier failures of that index.
    pub failures: Option<Failures>,
}

pub(crate) fn new_pod(job: &Job, NewPod { index, failures }: NewPod) -> Pod {
    let spec = job.spec.as_ref();
    let template = spec.map(|spec| spec.template.clone()).unwrap_or_default();
    let from = template.metadata.unwrap_or_default();
    let name = job.metadata.name.as_deref().unwrap_or_default();

    let mut finalizers = from.finalizers.unwrap_or_default();
    // A template that was copied from a Job's pod has it already.
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }

    let mut pod = Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: job.metadata.namespace.clone(),
            labels: from.labels,
            annotations: from.annotations,
            finalizers: Some(finalizers),
            owner_references: Some(vec![controller_ref::owner_reference(job)]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    };
    if let Some(index) = index {
        assign_index(&mut pod, name, index, failures);
    }
    pod
}

fn assign_index(pod: &mut Pod, job: &str, index: i32, failures: Option<Failures>) {
    // A long name is cut before the index, so that the index stays visible (upstream's `podGenerateNameWithIndex`).
    let suffix = format!("-{index}-");
    let mut prefix = job.to_owned();
    prefix.truncate(MAX_PREFIX_LEN - suffix.len());
    pod.metadata.generate_name = Some(prefix + &suffix);

    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), index.to_string());
    if let Some(failures) = failures {
        annotations.insert(FAILURES.to_owned(), failures.counted.to_string());
        if failures.ignored > 0 {
            annotations.insert(IGNORED.to_owned(), failures.ignored.to_string());
        }
    }
    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), index.to_string());

    let Some(spec) = pod.spec.as_mut() else { return };
    spec.hostname = Some(format!("{job}-{index}"));
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        add_index_env_var(container);
    }
}

fn add_index_env_var(container: &mut Container) {
    const NAME: &str = "JOB_COMPLETION_INDEX";
    let env = container.env.get_or_insert_default();
    if env.iter().any(|known| known.name == NAME) {
        return;
    }

    let field = ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{INDEX}']") };
    env.push(EnvVar {
        name: NAME.to_owned(),
        value: None,
        value_from: Some(EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() }),
    });
}
