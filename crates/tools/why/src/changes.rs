//! The change that came just before a failure, and changes that have not reached a pod.

use api_client::api::to_json_value;
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};
use small_code::StableSort;

use crate::diff::{self, FieldChange};
use crate::evidence::Request;
use crate::explanation::Cause;
use crate::remedy::{self, Effect};
use crate::similar;
use crate::snapshot::{ClusterSnapshot, format_seconds, owned_by};
use crate::sources::{self, Source};
use crate::subject::ContainerSubject;
use crate::text::{Quoted, Text};
use crate::users::is_component;

/// An older change is unlikely to be the cause. Pods notice one of their configuration only when they restart.
const RECENT_SECONDS: i64 = 3600;
const MAX_FIELDS: usize = 4;
const MAX_VALUE_CHARACTERS: usize = 100;
/// Fields that change only as a side effect of other changes.
const BOOKKEEPING: [&str; 4] =
    ["restartedAt", "pod-template-hash", "last-applied-configuration", "deployment.kubernetes.io/revision"];

/// A user's change, from the server's history.
struct Change {
    seconds_ago: i64,
    user: String,
    /// Empty for a deletion.
    fields: Vec<FieldChange>,
}

/// The changes since an object's creation, newest first. Only Skiff's API server has a history.
fn read_changes(snapshot: &ClusterSnapshot, resource: &str, namespace: &str, name: &str) -> Vec<Change> {
    let page = Request::get(resource, namespace, name)
        .and_then(|request| snapshot.evidence.get(request.with("history", "true")));
    let Some(page) = page.filter(|page| page["kind"] == "History") else { return Vec::new() };

    let mut changes = Vec::new();
    for item in page.array_field("items").iter().take_while(|item| item["before"].is_object()) {
        let is_deletion = !item["after"].is_object();
        let fields = if is_deletion {
            Vec::new()
        } else {
            differences(&item["before"], &item["after"], page["confidential"] != false)
        };
        let user = item.str_field("user");
        if (is_deletion || !fields.is_empty()) && !is_component(user) {
            changes.push(Change {
                seconds_ago: snapshot.seconds_since(&item["time"]),
                user: user.to_owned(),
                fields,
            });
        }
    }
    changes
}

fn differences(before: &Value, after: &Value, is_confidential: bool) -> Vec<FieldChange> {
    let mut fields = diff::changes(before, after, is_confidential);
    fields.retain(|field| !BOOKKEEPING.iter().any(|name| field.path.contains(name)));
    fields
}

/// One line for each field.
fn describe(fields: &[FieldChange]) -> Text {
    let mut lines = Vec::new();
    for field in fields.iter().take(MAX_FIELDS) {
        let path = field.path.trim_start_matches("spec.template.spec.");
        if field.is_hidden {
            lines.push(text!("{}", path));
        } else {
            let before = field.before.as_ref();
            let after = field.after.as_ref();
            lines.push(text!("{}: {} -> {}", path, shorten(before, after), shorten(after, before)));
        }
    }
    if fields.len() > MAX_FIELDS {
        lines.push(text!("and {} more", fields.len() - MAX_FIELDS));
    }
    Text::join(&lines, "\n")
}

/// A value on one line. Of a file, that is the first line that the other version lacks.
fn shorten(value: Option<&Value>, other: Option<&Value>) -> Text {
    let shown = match (value, other) {
        (None, _) => return "(none)".into(),
        (Some(Value::String(text)), Some(Value::String(other))) if text.contains('\n') => {
            let mut other_lines = other.lines();
            &Value::from(
                text.lines().find(|line| other_lines.next() != Some(line)).unwrap_or_default().trim(),
            )
        }
        (Some(value), _) => value,
    };

    let json = shown.to_string();
    let start: String = json.chars().take(MAX_VALUE_CHARACTERS).collect();
    if start.len() < json.len() { Quoted::new(&(start + "...")).into() } else { text!("{}", shown) }
}

/// The lines of a statement that [`describe`] has written.
fn described_fields(cause: &Cause) -> Option<String> {
    Some(cause.what.verbatim().split_once('\n')?.1.to_owned())
}

/// The last change of an object, if it is recent.
pub fn last_change(
    snapshot: &ClusterSnapshot,
    kind: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Option<Cause> {
    let change = read_changes(snapshot, resource, namespace, name).into_iter().next()?;
    if change.seconds_ago > RECENT_SECONDS {
        return None;
    }

    let user = &change.user;
    let ago = format_seconds(change.seconds_ago);
    let what = match change.fields.as_slice() {
        [] => text!("{} {} was deleted {} ago by {}", kind, name, ago, user),
        fields => text!("{} {} was changed {} ago by {}:\n{}", kind, name, ago, user, describe(fields)),
    };

    let object = format!("{}/{name}", kind.to_lowercase());
    let revert = ShellCommand::new("skiff history").operand(&object).in_namespace(namespace).flag("--revert");
    Some(Cause::new(what).note().fix("To undo that").command(Effect::MayFix, revert))
}

/// The recent changes of an object that has a problem, and of its pods' configuration.
pub fn before_failure(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let kind = object.str_field("kind");
    let (resource, pod_spec) = match kind {
        "Deployment" => ("apps/v1/deployments", "/spec/template/spec"),
        "StatefulSet" => ("apps/v1/statefulsets", "/spec/template/spec"),
        "DaemonSet" => ("apps/v1/daemonsets", "/spec/template/spec"),
        "CronJob" => ("batch/v1/cronjobs", "/spec/jobTemplate/spec/template/spec"),
        "Service" => ("v1/services", ""),
        "HTTPRoute" => ("gateway.networking.k8s.io/v1/httproutes", ""),
        "Ingress" => ("networking.k8s.io/v1/ingresses", ""),
        "Pod" if object["spec"]["nodeName"].is_string() => ("v1/pods", "/spec"),
        _ => return Vec::new(),
    };

    let namespace = object.str_at("/metadata/namespace");
    let own = last_change(snapshot, kind, resource, namespace, object.str_at("/metadata/name"));
    let mut causes = match (own, failed_rollout(snapshot, object)) {
        // The history knows who it was, and a rollback is the usual remedy.
        (Some(own), Some(rollout)) if described_fields(&own) == described_fields(&rollout) => {
            vec![Cause { what: own.what, ..rollout }]
        }
        (own, rollout) => rollout.into_iter().chain(own).collect(),
    };

    for source in object.pointer(pod_spec).map(sources::of_pod).unwrap_or_default() {
        let may_have_changed = match seconds_since_update(snapshot, namespace, &source) {
            Some(seconds) => seconds <= RECENT_SECONDS,
            None => source.kind.is_missing(snapshot, namespace, source.name),
        };
        if may_have_changed
            && let Some(cause) =
                last_change(snapshot, source.kind.name, source.kind.resource, namespace, source.name)
            && !causes.contains(&cause)
        {
            causes.push(cause);
        }
    }
    causes
}

/// What a Deployment's newest ReplicaSet has changed, if none of its pods is available. This needs no history.
fn failed_rollout(snapshot: &ClusterSnapshot, deployment: &Value) -> Option<Cause> {
    let revision = |set: &Value| {
        set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].as_str()?.parse::<u64>().ok()
    };
    let is_available = |set: &Value| set["status"]["availableReplicas"].as_i64() > Some(0);
    let owned = snapshot
        .replica_sets
        .iter()
        .filter(|set| owned_by(&set.metadata, deployment.str_at("/metadata/uid")));
    let mut sets: Vec<Value> = owned.filter_map(|set| to_json_value(set).ok()).collect();
    sets.stable_sort_by_key(revision);

    let (new, earlier) = sets.split_last()?;
    let old = earlier.iter().rfind(|set| is_available(set)).or(earlier.last())?;
    let seconds_ago = snapshot.seconds_since(&new["metadata"]["creationTimestamp"]);
    let [before, after] = [old, new].map(|set| json!({"spec": {"template": set["spec"]["template"]}}));
    let fields = differences(&before, &after, false);
    if is_available(new) || fields.is_empty() || (seconds_ago > RECENT_SECONDS && !is_available(old)) {
        return None;
    }

    let undo =
        remedy::on("kubectl rollout undo", deployment).flag(&format!("--to-revision={}", revision(old)?));
    let cause = Cause::new(text!(
        "its last rollout began {} ago, and changed:\n{}",
        format_seconds(seconds_ago),
        describe(&fields)
    ));
    let effect = if is_available(old) { Effect::Fixes } else { Effect::MayFix };
    Some(cause.note().fix("To roll back").command(effect, undo))
}

/// Goes by the managed fields, which avoids reading the history, and with it the values of a Secret.
fn seconds_since_update(snapshot: &ClusterSnapshot, namespace: &str, source: &Source<'_>) -> Option<i64> {
    let list = source.kind.list(snapshot, namespace)?;
    let object = list.array_field("items").iter().find(|item| item["metadata"]["name"] == source.name)?;
    object
        .array_at("/metadata/managedFields")
        .iter()
        .map(|entry| snapshot.seconds_since(&entry["time"]))
        .min()
}

/// The values that have changed since a container started, and that it does not get before a restart.
pub fn stale_configuration(container: &ContainerSubject<'_>) -> Option<Cause> {
    let pod = container.pod;
    let running_seconds = container.running_seconds()?;
    let mut fixed = sources::of_environment(container.spec);
    for mount in container.mounts() {
        if let Some(key) = mount["subPath"].as_str() {
            let mounted = sources::of_volume(container.volume_of(mount));
            fixed.extend(mounted.into_iter().map(|source| Source { key, ..source }));
        }
    }

    for source in fixed.into_iter().take_while(|_| pod.snapshot.has_time()) {
        let updated = seconds_since_update(pod.snapshot, pod.namespace(), &source);
        if updated.is_none_or(|seconds| seconds >= running_seconds) {
            continue;
        }

        let changes = read_changes(pod.snapshot, source.kind.resource, pod.namespace(), source.name);
        let keys = keys_changed_within(&changes, &source, running_seconds);
        if keys.is_empty() {
            continue;
        }

        let reason = Text::from(if source.variable.is_some() {
            "environment variables are"
        } else {
            "a subPath mount is"
        });
        let cause = Cause::new(text!(
            "it still has the old value of {}: {} was changed after it started, and {} not updated",
            similar::list(&keys),
            source.label(),
            reason
        ));
        return Some(pod.with_restart(cause.pending_change()));
    }
    None
}

/// The keys that `source` uses and that have changed in the last `seconds`, sorted.
fn keys_changed_within<'a>(changes: &'a [Change], source: &Source<'_>, seconds: i64) -> Vec<&'a str> {
    let recent = changes.iter().filter(|change| change.seconds_ago < seconds);
    let mut keys = Vec::new();
    for field in recent.flat_map(|change| &change.fields) {
        let Some(key) = field.path.strip_prefix("data") else { continue };
        keys.push(key.trim_matches(['.', '[', '"', ']']));
    }

    keys.retain(|key| source.uses_key(key));
    keys.stable_sort();
    keys.dedup();
    keys
}
