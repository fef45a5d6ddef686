//! The recent changes of an object, and changes that have not reached a pod.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::StableSort;

use crate::explanation::Cause;
use crate::explanation::diff::{self, FieldChange};
use crate::explanation::hazards::Hazard;
use crate::explanation::remedy::{self, Effect, Verb};
use crate::explanation::similar;
use crate::explanation::users::is_component;
use crate::general::sources::{self, Source};
use crate::general::subject::ContainerSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, format_seconds};
use crate::text::{Quoted, Text};

/// An older change is unlikely to be the cause. Pods notice one of their configuration only when they restart.
pub const RECENT_SECONDS: i64 = 3600;
const MAX_FIELDS: usize = 4;
const MAX_VALUE_CHARACTERS: usize = 100;
/// Fields that change only as a side effect of other changes.
const BOOKKEEPING: [&str; 4] =
    ["restartedAt", "pod-template-hash", "last-applied-configuration", "deployment.kubernetes.io/revision"];

/// A user's change, from the server's history.
pub struct Change {
    pub seconds_ago: i64,
    /// Empty for a deletion.
    pub fields: Vec<FieldChange>,
    /// The history, and the position of this change in it.
    page: Arc<Value>,
    index: usize,
}

impl Change {
    fn entry(&self) -> &Value {
        &self.page.array_field("items")[self.index]
    }

    /// The object as it was.
    pub fn before(&self) -> &Value {
        &self.entry()["before"]
    }

    pub fn is_deletion(&self) -> bool {
        self.fields.is_empty()
    }

    pub fn is_of_metadata(&self) -> bool {
        !self.is_deletion() && self.fields.iter().all(|field| field.path.starts_with("metadata."))
    }

    /// Whether it has removed a ConfigMap, Secret or key without which a pod cannot start.
    pub fn breaks(&self, source: &Source<'_>) -> bool {
        let has_key = |object: &Value| sources::keys(object).contains(&source.key);
        let removes_key = has_key(self.before()) && !has_key(&self.entry()["after"]);
        !source.is_optional && (self.is_deletion() || removes_key)
    }

    pub fn to_note(&self) -> Cause {
        let kind = meta::kind(self.before());
        let name = meta::name(self.before());
        let user = self.entry().str_field("user");
        let ago = format_seconds(self.seconds_ago);

        let what = match self.fields.as_slice() {
            [] => text!("{} {} was deleted {} ago by {}", kind, name, ago, user),
            fields => text!("{} {} was changed {} ago by {}:\n{}", kind, name, ago, user, describe(fields)),
        };
        Cause::new(what).note()
    }

    /// The note with the command that undoes the change, unless that would do damage.
    pub fn offer_undo(&self, advice: &'static str) -> Cause {
        let entry = self.entry();
        let hazard = if self.is_deletion() {
            Hazard::of_recreation(self.before())
        } else {
            Hazard::of_revert(&entry["after"], self.before(), entry["user"].as_str())
        };
        let (None, Some(revision)) = (hazard, entry["revision"].as_u64()) else { return self.to_note() };

        // Without the revision, it would undo whichever change is the last by then, even the undoing itself.
        let verb = if self.is_deletion() { Verb::Recreate(revision) } else { Verb::Revert(revision) };
        let revert = remedy::suggest(verb, self.before());
        self.to_note().fix(advice).edit(self.before(), Effect::MayFix, revert)
    }
}

/// The changes since an object's creation, newest first. Only Skiff's API server has a history.
fn read_changes(snapshot: &ClusterSnapshot, resource: &str, namespace: &str, name: &str) -> Vec<Change> {
    let page = Request::get(resource, namespace, name)
        .and_then(|request| snapshot.evidence.get(request.with("history", "true")));
    let Some(page) = page.filter(|page| page["kind"] == "History") else { return Vec::new() };

    let mut changes = Vec::new();
    let items = page.array_field("items").iter().take_while(|item| item["before"].is_object());
    for (index, item) in items.enumerate() {
        let is_deletion = !item["after"].is_object();
        let fields = if is_deletion {
            Vec::new()
        } else {
            differences(&item["before"], &item["after"], page["confidential"] != false)
        };
        if (is_deletion || !fields.is_empty()) && !is_component(item.str_field("user")) {
            let seconds_ago = snapshot.seconds_since(&item["time"]);
            changes.push(Change { seconds_ago, fields, page: page.clone(), index });
        }
    }
    changes
}

pub fn differences(before: &Value, after: &Value, is_confidential: bool) -> Vec<FieldChange> {
    let mut fields = diff::changes(before, after, is_confidential);
    fields.retain(|field| !BOOKKEEPING.iter().any(|name| field.path.contains(name)));
    fields
}

/// One line for each field.
pub fn describe(fields: &[FieldChange]) -> Text {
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

/// The last change of an object, if it is recent.
pub fn last_change(
    snapshot: &ClusterSnapshot,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Option<Change> {
    let change = read_changes(snapshot, resource, namespace, name).into_iter().next()?;
    (change.seconds_ago <= RECENT_SECONDS).then_some(change)
}

/// Like [`last_change`], for a ConfigMap or Secret, whose metadata does not reach its pods.
pub fn last_change_of_values(
    snapshot: &ClusterSnapshot,
    namespace: &str,
    source: &Source<'_>,
) -> Option<Change> {
    let changes = read_changes(snapshot, source.kind.resource, namespace, source.name);
    changes.into_iter().find(|change| !change.is_of_metadata() && change.seconds_ago <= RECENT_SECONDS)
}

/// Goes by the managed fields, which avoids reading the history, and with it the values of a Secret.
pub fn seconds_since_update(snapshot: &ClusterSnapshot, namespace: &str, source: &Source<'_>) -> Option<i64> {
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

        if changes.first().is_some_and(|change| change.breaks(&source)) {
            let missing = Vec::from_iter(sources::unresolved(pod.snapshot, pod.namespace(), &source));
            return Some(Cause::summary(
                "it runs with a value that is gone, and would not start again",
                missing,
            ));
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
