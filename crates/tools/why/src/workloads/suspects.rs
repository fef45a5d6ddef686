//! Which recent changes may have caused a failure. Only those are offered for undoing: any other may be the user's fix.

use std::sync::Arc;

use api_client::api::to_json_value;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{Event, Pod};
use pod_rules::status;
use serde_json::{Value, json};
use small_code::StableSort;

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::{self, Effect, Verb};
use crate::general::changes::{self, Change, RECENT_SECONDS};
use crate::general::conditions;
use crate::general::sources::{self, Source};
use crate::general::subject::{ContainerSubject, PodSubject, START_SECONDS};
use crate::pods::{self, nodes};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, format_seconds, owned_by};

/// The kubelet's longest back-off, with a margin.
const MAX_BACKOFF_SECONDS: i64 = 330;

/// How a change relates to a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The failure began after it.
    Suspect,
    /// A container failed before it, and has not been started since. The number is its pod's index.
    Untried(usize),
    /// All failures are older, and what started since has not failed.
    NoFailureSince,
    /// There were failures before it, and after it.
    FailedBefore,
    /// Nothing shows that it has to do with the failure.
    Unrelated,
}

/// A recent change, as it relates to the failure.
struct Judged {
    verdict: Verdict,
    note: Cause,
    /// `None` if the history lacks it, as for an object that was deleted and created again.
    change: Option<Change>,
}

impl Judged {
    fn new(verdict: Verdict, change: Change) -> Judged {
        Judged { verdict, note: change.to_note(), change: Some(change) }
    }

    fn may_cure(&self) -> bool {
        matches!(self.verdict, Verdict::Untried(_) | Verdict::NoFailureSince)
    }
}

/// An object that has a problem, with its pods.
struct Failure<'a> {
    snapshot: &'a ClusterSnapshot,
    object: &'a Value,
    pods: Vec<Arc<Pod>>,
}

/// The recent changes of an object that has a problem, and of its pods' configuration.
pub fn recent_changes(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let (resource, pod_spec) = match meta::kind(object) {
        "Deployment" => ("apps/v1/deployments", "/spec/template/spec"),
        "StatefulSet" => ("apps/v1/statefulsets", "/spec/template/spec"),
        "DaemonSet" => ("apps/v1/daemonsets", "/spec/template/spec"),
        "CronJob" => ("batch/v1/cronjobs", "/spec/jobTemplate/spec/template/spec"),
        "Pod" if object["spec"]["nodeName"].is_string() => ("v1/pods", "/spec"),
        "Service" => return routing_change(snapshot, object, "v1/services"),
        "HTTPRoute" => return routing_change(snapshot, object, "gateway.networking.k8s.io/v1/httproutes"),
        "Ingress" => return routing_change(snapshot, object, "networking.k8s.io/v1/ingresses"),
        _ => return Vec::new(),
    };

    let failure = Failure::of(snapshot, object);
    let unready = Vec::from_iter(failure.pods.iter().filter(|pod| !status::is_ready(pod)));
    if !unready.is_empty() && unready.iter().all(|pod| nodes::has_lost_node(snapshot, pod)) {
        return Vec::new();
    }

    let mut judged = failure.configuration_changes(object.pointer(pod_spec).unwrap_or(&Value::Null));

    // If the failure followed a change of the configuration, earlier changes of the object itself had worked.
    let suspects = judged.iter().filter(|one| one.verdict == Verdict::Suspect);
    let newest = suspects.filter_map(|one| Some(one.change.as_ref()?.seconds_ago)).min();
    let max_age = newest.map_or(i64::MAX, |seconds| seconds.saturating_add(1));
    if let Some(own) = changes::last_change(snapshot, resource, meta::namespace(object), meta::name(object)) {
        let verdict = match failure.judge_own(&own) {
            Verdict::Suspect if own.seconds_ago > max_age => Verdict::Unrelated,
            verdict => verdict,
        };
        judged.insert(0, Judged::new(verdict, own));
    }

    let may_be_cured = judged.iter().any(Judged::may_cure);
    let mut causes = Vec::from_iter(judged.into_iter().map(|one| failure.explain(one, may_be_cured)));

    if !may_be_cured && let Some(mut rollout) = failure.failed_rollout(max_age) {
        // The history knows who it was, and a rollback is the usual remedy.
        if causes.first().is_some_and(|own| described_fields(own) == described_fields(&rollout)) {
            rollout.what = causes.remove(0).what;
        }
        causes.insert(0, rollout);
    }
    causes
}

/// The lines of a statement that [`changes::describe`] has written.
fn described_fields(cause: &Cause) -> Option<String> {
    Some(cause.what.verbatim().split_once('\n')?.1.to_owned())
}

/// The last change of a Service, Ingress or route. Their past state is not known, so the reader has to judge.
fn routing_change(snapshot: &ClusterSnapshot, object: &Value, resource: &str) -> Vec<Cause> {
    let Some(change) = changes::last_change(snapshot, resource, meta::namespace(object), meta::name(object))
    else {
        return Vec::new();
    };

    let old_selector = &change.before()["spec"]["selector"];
    let had_ready_pods =
        old_selector.is_null() || snapshot.pods_with(old_selector).iter().any(status::is_ready);
    vec![if had_ready_pods {
        change.offer_undo("If it worked before that change, undo it.")
    } else {
        change.to_note()
    }]
}

impl<'a> Failure<'a> {
    fn of(snapshot: &'a ClusterSnapshot, object: &'a Value) -> Failure<'a> {
        let owners = snapshot.owners(object);
        let is_own = |pod: &&Arc<Pod>| {
            pod.metadata.uid.as_deref() == Some(meta::uid(object))
                || owners.iter().any(|owner| owned_by(&pod.metadata, owner))
        };

        let mut pods = Vec::from_iter(snapshot.pods.iter().filter(is_own).cloned());
        // The pods that a workload has replaced say nothing about its present failure.
        let has_replacements = matches!(meta::kind(object), "Deployment" | "StatefulSet" | "DaemonSet");
        pods.retain(|pod| if has_replacements { status::is_active(pod) } else { !status::is_deleting(pod) });
        pods.stable_sort_by_key(status::is_ready);
        Failure { snapshot, object, pods }
    }

    fn explain(&self, Judged { verdict, note, change }: Judged, may_be_cured: bool) -> Cause {
        let remark = |what: &'static str| note.clone().because(vec![Cause::new(what).note()]);
        match (verdict, change) {
            // While one change may yet cure the failure, undoing another is premature too.
            (Verdict::Suspect, Some(change)) if !may_be_cured || change.is_deletion() => {
                change.offer_undo("To undo that")
            }
            (Verdict::Untried(index), _) => {
                let cause = remark("the container has not run since, so its failure is older than that");
                PodSubject::new(self.snapshot, &self.pods[index]).with_restart(cause)
            }
            (Verdict::NoFailureSince, _) => {
                remark("the failure is older than that: what has the change has not run since, or not failed")
            }
            (Verdict::FailedBefore, _) => {
                remark("it failed before that too, so undoing it is unlikely to help")
            }
            (Verdict::Suspect | Verdict::Unrelated, _) => note,
        }
    }

    fn configuration_changes(&self, pod_spec: &Value) -> Vec<Judged> {
        let sources = sources::of_pod(pod_spec);
        let mut judged = Vec::new();
        for (index, source) in sources.iter().enumerate().take_while(|_| self.snapshot.has_time()) {
            let is_same = |other: &Source<'_>| other.kind == source.kind && other.name == source.name;
            if !sources[..index].iter().any(is_same) {
                let uses = Vec::from_iter(sources.iter().copied().filter(is_same));
                judged.extend(self.judge_source(source, &uses));
            }
        }
        judged
    }

    /// `uses` are all references of the pod to the object of `source`.
    fn judge_source(&self, source: &Source<'_>, uses: &[Source<'_>]) -> Option<Judged> {
        let snapshot = self.snapshot;
        let namespace = meta::namespace(self.object);
        let updated = changes::seconds_since_update(snapshot, namespace, source);
        let may_have_changed = match updated {
            Some(seconds) => seconds <= RECENT_SECONDS,
            None => source.kind.is_missing(snapshot, namespace, source.name),
        };
        if !may_have_changed {
            return None;
        }

        let Some(change) = changes::last_change_of_values(snapshot, namespace, source) else {
            let note = Cause::new(text!("{} was written {} ago", source.label(), format_seconds(updated?)));
            let judged =
                Judged { verdict: self.judge_by_containers(updated?), note: note.note(), change: None };
            return judged.may_cure().then_some(judged);
        };

        let is_required = uses.iter().any(|source| change.breaks(source));
        let verdict =
            if is_required { Verdict::Suspect } else { self.judge_by_containers(change.seconds_ago) };
        Some(Judged::new(verdict, change))
    }

    fn judge_own(&self, change: &Change) -> Verdict {
        if meta::kind(self.object) == "Pod" {
            return self.judge_by_containers(change.seconds_ago);
        }

        // Undoing a start from zero replicas would only stop it again.
        let was_stopped = change.before()["spec"]["replicas"] == 0;
        if was_stopped || change.is_of_metadata() {
            return Verdict::Unrelated;
        }

        let age = |pod: &Arc<Pod>| self.snapshot.seconds_since(&json!(pod.metadata.creation_timestamp));
        let (older, newer): (Vec<_>, Vec<_>) =
            self.pods.iter().cloned().partition(|pod| age(pod) > change.seconds_ago);
        // A CronJob that has not run since may have lost the pods of its last Job.
        let last_run = &self.object["status"]["lastScheduleTime"];
        let has_older_failure = self.have_problem(&older)
            || (self.has_failed_job() && self.snapshot.seconds_since(last_run) > change.seconds_ago);

        match (has_older_failure, self.have_problem(&newer)) {
            (true, false) => Verdict::NoFailureSince,
            (true, true) => Verdict::FailedBefore,
            (false, _) => self.judge_later_failure(change.seconds_ago),
        }
    }

    fn has_failed_job(&self) -> bool {
        let jobs = self.snapshot.jobs.iter().filter(|job| owned_by(&job.metadata, meta::uid(self.object)));
        let newest = jobs.max_by_key(|job| job.metadata.creation_timestamp.as_ref().map(|time| time.0));
        let newest = newest.and_then(|job| to_json_value(job).ok()).unwrap_or_default();
        conditions::condition(&newest, "Failed", "True").is_some()
    }

    fn have_problem(&self, pods: &[Arc<Pod>]) -> bool {
        pods::problems(self.snapshot, pods).iter().any(Cause::is_problem)
    }

    /// Compares a change that containers get when they start with the runs that have failed.
    fn judge_by_containers(&self, seconds_ago: i64) -> Verdict {
        let mut untried = None;
        let mut has_older_failure = false;
        let mut has_started_since = false;

        for (index, pod) in self.pods.iter().take(MAX_PARTS).enumerate() {
            let pod = PodSubject::new(self.snapshot, pod);
            // Times have whole seconds. Of a run that began in the same second, only a new pod's has surely seen it.
            let is_new_pod =
                self.snapshot.seconds_since(&pod.object["metadata"]["creationTimestamp"]) <= seconds_ago;
            let is_later = |seconds: i64| is_new_pod || seconds < seconds_ago;

            for container in pod.containers() {
                let runs_with_change = container.running_seconds().is_some_and(is_later);
                has_started_since |= runs_with_change;
                match seconds_since_failed_start(&container, seconds_ago) {
                    Some(seconds) if is_later(seconds) => return self.judge_later_failure(seconds_ago),
                    Some(_) if runs_with_change => has_older_failure = true,
                    Some(_) => untried = untried.or(Some(index)),
                    None => {}
                }
            }
        }

        match untried {
            Some(index) if !has_started_since => Verdict::Untried(index),
            Some(_) => Verdict::NoFailureSince,
            None if has_older_failure => Verdict::NoFailureSince,
            // Its containers are ready, and only their logs or connections show a problem.
            None if has_started_since && self.pods.iter().all(status::is_ready) => {
                self.judge_later_failure(seconds_ago)
            }
            None => Verdict::Unrelated,
        }
    }

    /// For a failure after a change: whether a pod was backing off when it was made. That pod may be gone by now.
    fn judge_later_failure(&self, seconds_ago: i64) -> Verdict {
        let snapshot = self.snapshot;
        let sets = snapshot.replica_sets.iter().map(|set| &set.metadata);
        let owned = sets.filter(|set| owned_by(set, meta::uid(self.object)));
        let mut parents = Vec::from_iter(owned.filter_map(|set| set.name.as_deref()));
        parents.push(meta::name(self.object));

        let is_own = |event: &Event| {
            let pod = event.involved_object.name.as_deref().unwrap_or_default();
            if meta::kind(self.object) == "Pod" {
                return event.involved_object.uid.as_deref() == Some(meta::uid(self.object));
            }
            pod.rsplit_once('-').is_some_and(|(parent, _)| parents.contains(&parent))
        };
        let mut backoffs = snapshot.events.with_reason("BackOff");
        let was_backing_off = backoffs.any(|event| {
            is_own(event)
                && snapshot.first_event_age(event) > seconds_ago
                && snapshot.event_age(event) <= seconds_ago.saturating_add(MAX_BACKOFF_SECONDS)
        });
        if was_backing_off { Verdict::FailedBefore } else { Verdict::Suspect }
    }

    /// What a Deployment's newest ReplicaSet has changed, if it fails and the one before did not. This needs no history.
    /// A rollout that has ended counts only up to `max_age` seconds.
    fn failed_rollout(&self, max_age: i64) -> Option<Cause> {
        let Failure { snapshot, object: deployment, .. } = *self;
        let revision =
            |set: &Value| meta::annotation(set, "deployment.kubernetes.io/revision")?.parse::<u64>().ok();
        let is_available = |set: &Value| set["status"]["availableReplicas"].as_i64() > Some(0);
        let owned = snapshot.replica_sets.iter().filter(|set| owned_by(&set.metadata, meta::uid(deployment)));
        let mut sets: Vec<Value> = owned.filter_map(|set| to_json_value(set).ok()).collect();
        sets.stable_sort_by_key(revision);

        let (new, earlier) = sets.split_last()?;
        let old = earlier.iter().rfind(|set| is_available(set)).or(earlier.last())?;
        let seconds_ago = snapshot.seconds_since(&new["metadata"]["creationTimestamp"]);
        let [before, after] = [old, new].map(|set| json!({"spec": {"template": set["spec"]["template"]}}));
        let fields = changes::differences(&before, &after, false);
        if is_available(new)
            || fields.is_empty()
            || (seconds_ago > max_age.min(RECENT_SECONDS) && !is_available(old))
        {
            return None;
        }

        let [old_pods, new_pods] = [old, new].map(|set| snapshot.pods_of(meta::uid(set)));
        let is_starting = !new_pods.is_empty() && !self.have_problem(&new_pods);
        let was_broken = self.have_problem(&old_pods)
            || (!is_available(old) && self.judge_later_failure(seconds_ago) == Verdict::FailedBefore);
        if is_starting || was_broken {
            return None;
        }

        let undo = remedy::suggest(Verb::RollBack(revision(old)?), deployment);
        let cause = Cause::new(text!(
            "its last rollout began {} ago, and changed:\n{}",
            format_seconds(seconds_ago),
            changes::describe(&fields)
        ));
        let effect = if is_available(old) { Effect::Fixes } else { Effect::MayFix };
        Some(cause.of_kind(CauseKind::Rollout).note().fix("To roll back").edit(deployment, effect, undo))
    }
}

/// The seconds since the start of the attempt whose failure a container shows, if it shows one.
fn seconds_since_failed_start(container: &ContainerSubject<'_>, change_seconds_ago: i64) -> Option<i64> {
    let pod = container.pod;
    let since = |time: &Value| pod.snapshot.seconds_since(time);

    if let Some(seconds) = container.running_seconds() {
        if container.status["ready"] != true && seconds >= START_SECONDS {
            // A program may read a mounted file again at any time, so the loss of readiness counts as an attempt.
            let mut conditions = pod.object.array_at("/status/conditions").iter();
            let ready = conditions.find(|condition| condition["type"] == "Ready").unwrap_or(&Value::Null);
            return Some(seconds.min(since(&ready["lastTransitionTime"])));
        }
        // It had recovered from any earlier exit when the change came.
        if seconds > change_seconds_ago {
            return None;
        }
    }

    let exit = container.termination()?;
    let has_completed =
        exit["exitCode"] == 0 && (container.runs_once() || pod.spec()["restartPolicy"] != "Always");
    // In these cases no process ran, so the attempt that failed came with or after the exit.
    let cannot_start = exit["reason"] == "StartError"
        || !matches!(container.status.str_at("/state/waiting/reason"), "" | "CrashLoopBackOff");
    if has_completed {
        return None;
    }
    Some(since(&exit[if cannot_start { "finishedAt" } else { "startedAt" }]))
}
