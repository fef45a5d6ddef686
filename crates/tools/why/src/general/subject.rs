//! A pod or one of its containers, with what rules commonly need to know about it.

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::{Value, json};

use crate::explanation::Cause;
use crate::explanation::hazards;
use crate::explanation::remedy::{self, Effect, Suggestion, Verb};
use crate::general::sources;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Text;

/// An application may take so many seconds to begin serving before that counts as a problem.
pub const START_SECONDS: i64 = 20;

/// A pod that is being examined.
pub struct PodSubject<'a> {
    pub snapshot: &'a ClusterSnapshot,
    pub object: Value,
}

/// One of its containers.
#[derive(Clone, Copy)]
pub struct ContainerSubject<'a> {
    pub pod: &'a PodSubject<'a>,
    pub spec: &'a Value,
    /// Null until the kubelet has reported it.
    pub status: &'a Value,
    pub is_init: bool,
}

impl<'a> PodSubject<'a> {
    pub fn new(snapshot: &'a ClusterSnapshot, pod: &Pod) -> Self {
        PodSubject { snapshot, object: to_json_value(pod).unwrap_or_default() }
    }

    pub fn name(&self) -> &str {
        self.object.str_at("/metadata/name")
    }

    pub fn namespace(&self) -> &str {
        self.object.str_at("/metadata/namespace")
    }

    pub fn uid(&self) -> &str {
        self.object.str_at("/metadata/uid")
    }

    pub fn spec(&self) -> &Value {
        &self.object["spec"]
    }

    pub fn labels(&self) -> &Value {
        &self.object["metadata"]["labels"]
    }

    pub fn is_ready(&self) -> bool {
        let mut conditions = self.object.array_at("/status/conditions").iter();
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }

    /// The init containers, and then the others.
    pub fn containers(&self) -> Vec<ContainerSubject<'_>> {
        let mut all = Vec::new();
        for (field, statuses, is_init) in
            [("initContainers", "initContainerStatuses", true), ("containers", "containerStatuses", false)]
        {
            let statuses = self.object["status"].array_field(statuses);
            for spec in self.spec().array_field(field).iter().take(MAX_PARTS) {
                let status =
                    statuses.iter().find(|status| status["name"] == spec["name"]).unwrap_or(&Value::Null);
                all.push(ContainerSubject { pod: self, spec, status, is_init });
            }
        }
        all
    }

    /// Whether a container started so recently that it need not listen yet.
    pub fn is_starting(&self) -> bool {
        self.containers()
            .iter()
            .any(|container| container.running_seconds().is_some_and(|seconds| seconds < START_SECONDS))
    }

    /// The Deployment, StatefulSet or DaemonSet from whose template it was created.
    pub fn workload(&self) -> Option<&'a Value> {
        let mut uid = self.object.array_at("/metadata/ownerReferences").first()?.str_field("uid");
        if let Some(set) =
            self.snapshot.replica_sets.iter().find(|set| set.metadata.uid.as_deref() == Some(uid))
        {
            uid = &set.metadata.owner_references.as_ref()?.first()?.uid;
        }
        self.snapshot.workloads.iter().find(|workload| workload["metadata"]["uid"] == uid)
    }

    /// Adds a restart as the remedy, if the pod would come back.
    pub fn with_restart(&self, cause: Cause) -> Cause {
        self.restart(cause, "Restart it.")
    }

    /// Completes a remedy that edits a ConfigMap or Secret. Most programs read those once, and a back-off lasts minutes.
    pub fn then_restart(&self, mut cause: Cause) -> Cause {
        let Some(edit) = cause.fix.take() else { return cause };
        let cause = self.restart(cause, "Then restart it.");
        Cause { fix: cause.fix.map(|restart| edit.then(&restart)), ..cause }
    }

    fn restart(&self, cause: Cause, advice: &'static str) -> Cause {
        if !sources::missing_for(self.snapshot, self.namespace(), self.spec()).is_empty() {
            return cause.fix("Restart it only when all that it refers to exists: it would not start now.");
        }
        let Some(workload) = self.workload() else {
            return cause.fix(match self.object.str_at("/metadata/ownerReferences/0/kind") {
                "" => {
                    "Wait for its container's next start, or create the pod again from its manifest. No controller \
                     replaces it if it is deleted."
                }
                "Job" => "Wait for the next start of its container, or the next Job.",
                _ => advice,
            });
        };

        // A rollout would not get to this pod in these cases.
        let strategy = &workload["spec"]["updateStrategy"];
        let is_held = workload["spec"]["paused"] == true
            || strategy["type"] == "OnDelete"
            || strategy["rollingUpdate"]["partition"].as_i64() > Some(0)
            || (workload["kind"] == "StatefulSet" && !self.is_ready());
        let restart = if is_held { self.delete_command() } else { remedy::suggest(Verb::Restart, workload) };
        self.warn_of_replacement(cause.fix(advice), workload).command(Effect::MayFix, restart)
    }

    pub fn delete_command(&self) -> Suggestion {
        self.suggest(Verb::DeletePod)
    }

    /// The items of a list have no kind.
    fn suggest(&self, verb: Verb) -> Suggestion {
        remedy::suggest(
            verb,
            &json!({"kind": "Pod", "metadata": {"namespace": self.namespace(), "name": self.name()}}),
        )
    }

    /// States what it costs if `workload` replaces this pod.
    pub fn warn_of_replacement(&self, mut cause: Cause, workload: &Value) -> Cause {
        let is_single = workload["kind"] == "StatefulSet" && workload["spec"]["replicas"] == 1;
        if self.is_ready() && (is_single || workload["spec"]["strategy"]["type"] == "Recreate") {
            cause = cause.warn("It serves nothing while its pods are replaced.");
        }
        if hazards::has_empty_dir(self.spec()) {
            cause = cause.warn("The data in its emptyDir volumes is lost when the pod is replaced.");
        }
        cause
    }

    /// Adds the command that patches the pod's spec in its workload's template, if it has one.
    pub fn with_patch(&self, mut cause: Cause, mut effect: Effect, spec: &Value) -> Cause {
        let Some(workload) = self.workload() else { return cause };
        let is_stateful = workload["kind"] == "StatefulSet";
        let keeps_pod =
            workload["spec"]["updateStrategy"]["type"] == "OnDelete" || (is_stateful && !self.is_ready());
        if keeps_pod {
            cause = cause
                .warn("Its controller will not replace this pod, so delete the pod after the following.");
        }
        if keeps_pod || is_stateful {
            effect = Effect::MayFix;
        }

        let patch = remedy::patch(workload, &json!({"spec": {"template": {"spec": spec}}}));
        self.warn_of_replacement(cause, workload).edit(workload, effect, patch)
    }
}

impl<'a> ContainerSubject<'a> {
    pub fn name(&self) -> &'a str {
        self.spec.str_field("name")
    }

    pub fn label(&self) -> Text {
        if self.is_init {
            text!("Init container {}", self.name())
        } else {
            text!("Container {}", self.name())
        }
    }

    /// Whether it is an init container that must complete, and not a sidecar.
    pub fn runs_once(&self) -> bool {
        self.is_init && self.spec["restartPolicy"] != "Always"
    }

    pub fn restarts(&self) -> i64 {
        self.status["restartCount"].as_i64().unwrap_or(0)
    }

    /// For how long it has been running; `None` if it is not.
    pub fn running_seconds(&self) -> Option<i64> {
        let running = self.status["state"].get("running")?;
        Some(self.pod.snapshot.seconds_since(&running["startedAt"]))
    }

    /// Its latest exit.
    pub fn termination(&self) -> Option<&'a Value> {
        self.status["state"].get("terminated").or_else(|| self.status["lastState"].get("terminated"))
    }

    /// Its command and arguments.
    pub fn command_line(&self) -> Vec<&'a str> {
        self.spec
            .array_field("command")
            .iter()
            .chain(self.spec.array_field("args"))
            .map(Value::str_or_empty)
            .collect()
    }

    /// A field of its security context, or else of the pod's.
    pub fn security(&self, field: &str) -> &'a Value {
        self.spec["securityContext"].get(field).unwrap_or(&self.pod.spec()["securityContext"][field])
    }

    pub fn mounts(&self) -> &'a [Value] {
        let mounts = self.spec.array_field("volumeMounts");
        &mounts[..mounts.len().min(MAX_PARTS)]
    }

    /// The innermost of its mounts that contains a path.
    pub fn mount_containing(&self, path: &str) -> Option<&'a Value> {
        let path = std::path::Path::new(path);
        let mounts = self.mounts().iter().filter(|mount| path.starts_with(mount.str_field("mountPath")));
        mounts.max_by_key(|mount| mount.str_field("mountPath").len())
    }

    /// The volume of one of its mounts.
    pub fn volume_of(&self, mount: &Value) -> &'a Value {
        let mut volumes = self.pod.spec().array_field("volumes").iter();
        volumes.find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null)
    }

    /// The latest event about it whose message has this text.
    pub fn event(&self, text: &str) -> Option<&'a Event> {
        let suffix = format!("{{{}}}", self.name());
        self.pod.snapshot.latest_event(self.pod.uid(), |event| {
            event.involved_object.field_path.as_ref().is_none_or(|path| path.ends_with(&suffix))
                && event.message.as_ref().is_some_and(|message| message.contains(text))
        })
    }

    /// Like [`PodSubject::with_patch`], for fields of this container.
    pub fn with_patch(&self, cause: Cause, effect: Effect, mut fields: Value) -> Cause {
        fields["name"] = self.name().into();
        let list = if self.is_init { "initContainers" } else { "containers" };
        self.pod.with_patch(cause, effect, &json!({list: [fields]}))
    }

    /// The command that prints the output of its latest run, or of the one before.
    pub fn logs_command(&self, is_previous: bool) -> Suggestion {
        self.pod.suggest(Verb::Logs { container: self.name().to_owned(), is_previous })
    }
}
