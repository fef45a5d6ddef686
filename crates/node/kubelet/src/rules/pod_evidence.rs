//! What the failures of real pods say about their node. Pod workers record them, and the node's monitor reads them.
//!
//! A failure is blamed by its type and by the step that failed, never by its message. What a pod's spec can cause is at most a
//! symptom, which asks for a self-test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSecurityContext};
use node_files::io_error::NodeIoError;
use offload::Mutex;
use tokio::time::Instant;

use crate::rules::pod::{all_containers, full_name, is_host_network, namespace, spec, uid};
use crate::rules::podspec::{pod_limits, qos_class};

/// A step that has failed over this time keeps failing.
const PERSISTENCE: Duration = Duration::from_secs(10);

/// A sandbox's process starts within these limits, of bytes and of microseconds per period.
const SUFFICIENT_MEMORY: i64 = 32 << 20;
const SUFFICIENT_CPU_QUOTA: i64 = 10_000;
/// Every user namespace in which a node runs maps these IDs.
const MAPPED_IDS: std::ops::Range<i64> = 0..65_535;
/// Annotations that mean nothing to runtimes and CNI plugins.
const INERT_ANNOTATIONS: [&str; 4] =
    ["kubectl.kubernetes.io/", "kubernetes.io/config.", "prometheus.io/", "checksum/"];

/// Who may have caused a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// The node's own disk or cgroups.
    Node,
    /// The runtime refuses a sandbox on the host's network that has no unusual setting.
    Runtime,
    /// The same for a sandbox with a network of its own, so it may also be a CNI plugin.
    RuntimeOrNetwork,
    /// The pod itself, or anything else.
    Unknown,
}

impl Blame {
    pub(crate) fn of(pod: &Pod, error: &anyhow::Error) -> Self {
        if error.downcast_ref().is_some_and(NodeIoError::is_fault_of_node) {
            return Self::Node;
        }

        // A runtime that is down makes the node NotReady.
        let is_refused =
            matches!(error.downcast_ref(), Some(cri::Error::Failed { .. } | cri::Error::Deadline(_)));
        match (is_refused && has_ordinary_sandbox(pod), is_host_network(pod)) {
            (true, true) => Self::Runtime,
            (true, false) => Self::RuntimeOrNetwork,
            (false, _) => Self::Unknown,
        }
    }
}

/// Whether nothing in the pod's spec can make a runtime refuse its sandbox.
fn has_ordinary_sandbox(pod: &Pod) -> bool {
    let pod_spec = spec(pod);
    let is_isolated_as_usual = pod_spec.runtime_class_name.is_none()
        && pod_spec.host_users != Some(false)
        && pod_spec.host_pid != Some(true)
        && pod_spec.host_ipc != Some(true)
        && pod_spec.dns_config.is_none()
        && pod_spec.security_context.as_ref().is_none_or(is_ordinary_context);

    let has_unusual_container = all_containers(pod).any(|container| {
        let has_host_port = container.ports.iter().flatten().any(|port| port.host_port.is_some());
        has_host_port || container.security_context.as_ref().is_some_and(|own| own.privileged == Some(true))
    });

    let limits = pod_limits(pod);
    let has_enough = limits.memory.is_none_or(|bytes| bytes >= SUFFICIENT_MEMORY)
        && limits.cpu_quota.is_none_or(|quota| quota >= SUFFICIENT_CPU_QUOTA);

    let is_inert = |key: &String| INERT_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix));
    let has_inert_metadata = pod.metadata.annotations.iter().flatten().all(|(key, _)| is_inert(key))
        && !pod.metadata.labels.iter().flatten().any(|(key, _)| key.contains("containerd"));

    is_isolated_as_usual && !has_unusual_container && has_enough && has_inert_metadata
}

fn is_ordinary_context(context: &PodSecurityContext) -> bool {
    let ids = [context.run_as_user, context.run_as_group, context.fs_group];
    ids.iter().flatten().all(|id| MAPPED_IDS.contains(id))
        && context.sysctls.is_none()
        && context.se_linux_options.is_none()
        && context.supplemental_groups.is_none()
        && context.supplemental_groups_policy.is_none()
}

/// The steps before a pod's containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Its directories, cgroup and volumes.
    SetUp,
    Sandbox,
}

/// A pod that keeps failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodFailure {
    /// Its namespace.
    pub namespace: String,
    /// Its name, as in the kubelet's log.
    pub pod: String,
    /// Who may have caused it.
    pub blame: Blame,
    /// The first error. Later ones differ in their IDs.
    pub error: String,
    /// Its number, if it is one of the node's own disk or cgroups.
    pub errno: Option<i32>,
    /// The pod's QoS class, if pods of another class have started since.
    pub only_class: Option<&'static str>,
    /// The latest attempt.
    pub failed_at: Instant,
}

/// What the pods that have started since a failure say about it. Each QoS class has a cgroup of its own, which can be broken alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Unchallenged,
    /// A pod of another class has started, and this one has not been tried since.
    Doubted,
    /// It has failed again after that.
    OnlyItsClass,
    /// A pod of its class has started.
    Refuted,
}

#[derive(Debug)]
struct Record {
    failure: PodFailure,
    since: Instant,
    keeps_failing: bool,
    class: &'static str,
    standing: Standing,
}

#[derive(Debug, Default)]
struct State {
    /// By pod UID.
    records: BTreeMap<(String, Step), Record>,
    symptoms: u64,
    started_pods: u64,
}

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PodEvidence(Arc<Mutex<State>>);

impl PodEvidence {
    /// The pods that keep failing, while no other of their QoS class has started.
    pub fn failures(&self) -> Vec<PodFailure> {
        let standing = |record: &Record| {
            let only_class = match record.standing {
                Standing::Unchallenged => None,
                Standing::OnlyItsClass => Some(record.class),
                Standing::Doubted | Standing::Refuted => return None,
            };
            record.keeps_failing.then(|| PodFailure { only_class, ..record.failure.clone() })
        };
        self.0.lock().records.values().filter_map(standing).collect()
    }

    /// Counts the events that a broken node would cause, among other things.
    pub fn symptoms(&self) -> u64 {
        self.0.lock().symptoms
    }

    /// Counts the sandboxes with a network of their own that were created.
    pub fn started_pods(&self) -> u64 {
        self.0.lock().started_pods
    }

    pub(crate) fn record_symptom(&self) {
        self.0.lock().symptoms += 1;
    }

    /// `error` is what the pod's event says, and `cause` the part of it that is blamed.
    pub(crate) fn record_failure(&self, pod: &Pod, step: Step, cause: &anyhow::Error, error: String) {
        let blame = Blame::of(pod, cause);
        let key = (uid(pod).to_owned(), step);
        let State { records, symptoms, .. } = &mut *self.0.lock();
        if records.get(&key).is_some_and(|record| record.failure.blame != blame) {
            records.remove(&key);
        }

        let record = records.entry(key).or_insert_with(|| Record {
            failure: PodFailure {
                namespace: namespace(pod).to_owned(),
                pod: full_name(pod),
                blame,
                error,
                errno: cause.downcast_ref::<NodeIoError>().and_then(NodeIoError::errno),
                only_class: None,
                failed_at: Instant::now(),
            },
            since: Instant::now(),
            keeps_failing: false,
            class: qos_class(pod),
            standing: Standing::Unchallenged,
        });
        record.failure.failed_at = Instant::now();
        if record.standing == Standing::Doubted {
            record.standing = Standing::OnlyItsClass;
        }

        // A request that has timed out has already failed for minutes.
        let has_timed_out = matches!(cause.downcast_ref(), Some(cri::Error::Deadline(_)));
        if !record.keeps_failing && (has_timed_out || record.since.elapsed() >= PERSISTENCE) {
            record.keeps_failing = true;
            *symptoms += 1;
        }
    }

    /// A new sandbox shows that the node can do everything that the failing pods of its class lack.
    pub(crate) fn record_sandbox(&self, pod: &Pod) {
        if is_host_network(pod) {
            return;
        }

        let class = qos_class(pod);
        let mut state = self.0.lock();
        state.started_pods += 1;
        for record in state.records.values_mut() {
            if record.class == class {
                record.standing = Standing::Refuted;
            } else if record.standing == Standing::Unchallenged {
                record.standing = Standing::Doubted;
            }
        }
    }

    /// The step has succeeded, or is no longer tried.
    pub(crate) fn forget(&self, pod: &Pod, step: Step) {
        self.0.lock().records.remove(&(uid(pod).to_owned(), step));
    }

    pub(crate) fn forget_pod(&self, pod: &Pod) {
        self.forget(pod, Step::SetUp);
        self.forget(pod, Step::Sandbox);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, ErrorKind};

    use serde_json::{Value, json};

    use super::*;

    fn pod(uid: &str, spec: &Value) -> Pod {
        let metadata = json!({"name": uid, "namespace": "team", "uid": uid});
        let mut pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "main"}]}});
        for (field, value) in spec.as_object().into_iter().flatten() {
            pod["spec"][field] = value.clone();
        }
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn only_errors_that_no_spec_causes_are_blamed_on_the_node() {
        const ENOSPC: i32 = 28;
        const EIO: i32 = 5;
        const EROFS: i32 = 30;
        const EINVAL: i32 = 22;
        const ENAMETOOLONG: i32 = 36;
        let plain = pod("a", &json!({}));

        for (errno, expected) in [
            (ENOSPC, Blame::Node),
            (EROFS, Blame::Node),
            (EIO, Blame::Node),
            (EINVAL, Blame::Unknown),
            (ENAMETOOLONG, Blame::Unknown),
        ] {
            let error = NodeIoError::during("create", "/var/log/pods/a")(io::Error::from_raw_os_error(errno));
            assert!(error.to_string().starts_with("failed to create /var/log/pods/a: "), "{error}");
            assert_eq!(Blame::of(&plain, &error.into()), expected, "{errno}");
        }

        let in_host_path = io::Error::from_raw_os_error(EROFS).into();
        assert_eq!(Blame::of(&plain, &in_host_path), Blame::Unknown);
    }

    #[test]
    fn a_refused_sandbox_counts_only_without_unusual_settings() {
        let refusal = cri::Error::Failed { code: "Unknown", message: "no".to_owned() }.into();
        let blame = |spec: Value| Blame::of(&pod("a", &spec), &refusal);
        assert_eq!(blame(json!({"securityContext": {"runAsUser": 1000}})), Blame::RuntimeOrNetwork);
        assert_eq!(blame(json!({"hostNetwork": true})), Blame::Runtime);

        for unusual in [
            json!({"runtimeClassName": "missing"}),
            json!({"hostUsers": false}),
            json!({"securityContext": {"sysctls": [{"name": "kernel.shm_rmid_forced", "value": "x"}]}}),
            json!({"securityContext": {"runAsUser": 2_000_000_000}}),
            json!({"containers": [{"name": "main", "ports": [{"containerPort": 1, "hostPort": 1}]}]}),
            json!({"containers": [{"name": "main", "resources": {"limits": {"memory": "4Ki"}}}]}),
        ] {
            assert_eq!(blame(unusual.clone()), Blame::Unknown, "{unusual}");
        }

        let outage = cri::Error::Unavailable("restarting".to_owned()).into();
        assert_eq!(Blame::of(&pod("a", &json!({})), &outage), Blame::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_counts_once_it_lasts_and_until_another_pod_of_its_class_starts() {
        let evidence = PodEvidence::default();
        let failing = pod("a", &json!({}));
        let full = NodeIoError::during("create", "/a")(ErrorKind::StorageFull.into()).into();
        let fail = || evidence.record_failure(&failing, Step::SetUp, &full, "full".to_owned());

        fail();
        fail();
        assert_eq!((evidence.failures().len(), evidence.symptoms()), (0, 0));

        tokio::time::advance(PERSISTENCE).await;
        fail();
        fail();
        assert_eq!((evidence.failures().len(), evidence.symptoms()), (1, 1));
        assert_eq!(evidence.failures()[0].failed_at, Instant::now());

        evidence.record_sandbox(&pod("b", &json!({"hostNetwork": true})));
        assert_eq!(evidence.failures().len(), 1);

        let burstable = json!({"containers": [{"name": "main", "resources": {"requests": {"cpu": "1"}}}]});
        evidence.record_sandbox(&pod("c", &burstable));
        assert!(evidence.failures().is_empty());
        fail();
        assert_eq!(evidence.failures()[0].only_class, Some("BestEffort"));

        evidence.record_sandbox(&pod("d", &json!({})));
        fail();
        assert!(evidence.failures().is_empty());
    }
}
