//! The conditions of a terminating namespace, and whether it can be finalized. Pure.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::core::ObjectMeta;
use small_code::StableSort;

/// The finalizer that stands for the content.
pub const FINALIZER: &str = "kubernetes";
/// The resource that is deleted first: pods must stop before what they rely on is deleted, especially NetworkPolicies.
pub const DELETED_FIRST: &str = "pods";

/// The content that one reconcile found in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Why discovery failed, as a whole or for some groups.
    pub discovery_failure: Option<String>,
    /// The server's errors for resources that could not be deleted or listed.
    pub failures: Vec<String>,
    /// How many objects are left, by `plural.group`.
    pub remaining: BTreeMap<String, usize>,
    /// In how many of them each finalizer is left.
    pub finalizers: BTreeMap<String, usize>,
}

impl Content {
    /// Notes the objects of a kind that are left.
    pub fn record_remaining<'a>(&mut self, kind: &str, objects: impl Iterator<Item = &'a ObjectMeta>) {
        let mut count = 0;
        for object in objects {
            count += 1;
            for finalizer in object.finalizers.iter().flatten() {
                *self.finalizers.entry(finalizer.clone()).or_default() += 1;
            }
        }
        if count > 0 {
            self.remaining.insert(kind.to_owned(), count);
        }
    }

    /// Whether everything was found and nothing is left.
    pub fn is_empty(&self) -> bool {
        self.discovery_failure.is_none() && self.failures.is_empty() && self.remaining.is_empty()
    }
}

/// Upstream's message for group versions whose discovery failed; `None` if there are none.
pub fn describe_stale_discovery(api_versions: &[String]) -> Option<String> {
    if api_versions.is_empty() {
        return None;
    }

    let mut causes: Vec<String> = api_versions
        .iter()
        .map(|version| format!("{version}: stale GroupVersion discovery: {version}"))
        .collect();
    causes.stable_sort();
    Some(format!(
        "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
        causes.len(),
        causes.join(", ")
    ))
}

/// Whether a background deletion would change an object. It also ends a foreground or orphan deletion that is under way, so a
/// namespace does not wait for the garbage collector.
pub fn needs_deletion(object: &ObjectMeta) -> bool {
    let mut finalizers = object.finalizers.iter().flatten();
    object.deletion_timestamp.is_none()
        || finalizers.any(|name| name == "foregroundDeletion" || name == "orphan")
}

/// Whether a namespace is terminating and still has this controller's finalizer.
pub fn awaits_content_deletion(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_some()
        && finalizers(namespace).iter().any(|name| name == FINALIZER)
}

/// The finalizers of the spec.
pub fn finalizers(namespace: &Namespace) -> &[String] {
    namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default()
}

/// The namespace without our finalizer.
pub fn without_finalizer(namespace: &Namespace) -> Namespace {
    let mut finalized = namespace.clone();
    let spec = finalized.spec.get_or_insert_default();
    spec.finalizers.get_or_insert_default().retain(|name| name != FINALIZER);
    finalized
}

/// A condition's state. Each condition is true while something obstructs the deletion.
struct ConditionState {
    status: &'static str,
    reason: &'static str,
    message: String,
}

impl ConditionState {
    fn clear(reason: &'static str, message: &str) -> Self {
        Self { status: "False", reason, message: message.to_owned() }
    }

    fn obstructed(reason: &'static str, message: String) -> Self {
        Self { status: "True", reason, message }
    }
}

/// The conditions for a reconcile's result; `None` if they are up to date.
pub fn conditions(
    namespace: &Namespace,
    content: &Content,
    now: Timestamp,
) -> Option<Vec<NamespaceCondition>> {
    let status = namespace.status.clone().unwrap_or_default();
    let before = status.conditions.unwrap_or_default();

    let mut after = before.clone();
    for (kind, ConditionState { status, reason, message }) in condition_states(content) {
        let known = after.iter_mut().find(|condition| condition.type_ == kind);
        let since = match &known {
            Some(known) if known.status == status => known.last_transition_time.clone(),
            _ => None,
        };
        let condition = NamespaceCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(since.unwrap_or(Time(now))),
        };

        match known {
            Some(known) => *known = condition,
            None => after.push(condition),
        }
    }

    let is_up_to_date = after == before && status.phase.as_deref() == Some("Terminating");
    if is_up_to_date { None } else { Some(after) }
}

fn describe_counts(counts: &BTreeMap<String, usize>, word: &str) -> String {
    let parts: Vec<String> =
        counts.iter().map(|(name, count)| format!("{name} {word} {count} resource instances")).collect();
    parts.join(", ")
}

fn condition_states(content: &Content) -> [(&'static str, ConditionState); 5] {
    let discovery = match &content.discovery_failure {
        None => ConditionState::clear("ResourcesDiscovered", "All resources successfully discovered"),
        Some(failure) => ConditionState::obstructed("DiscoveryFailed", failure.clone()),
    };

    let deletion = match content.failures.as_slice() {
        [] => {
            let text = "All content successfully deleted, may be waiting on finalization";
            ConditionState::clear("ContentDeleted", text)
        }
        failed => {
            let count = failed.len();
            let mut sorted = failed.to_vec();
            sorted.stable_sort();
            let all = sorted.join(", ");
            ConditionState::obstructed(
                "ContentDeletionFailed",
                format!("Failed to delete all resource types, {count} remaining: {all}"),
            )
        }
    };

    let remaining = if content.remaining.is_empty() {
        ConditionState::clear("ContentRemoved", "All content successfully removed")
    } else {
        let all = describe_counts(&content.remaining, "has");
        ConditionState::obstructed("SomeResourcesRemain", format!("Some resources are remaining: {all}"))
    };

    let finalizers = if content.finalizers.is_empty() {
        ConditionState::clear("ContentHasNoFinalizers", "All content-preserving finalizers finished")
    } else {
        let all = describe_counts(&content.finalizers, "in");
        let text = format!("Some content in the namespace has finalizers remaining: {all}");
        ConditionState::obstructed("SomeFinalizersRemain", text)
    };

    // Group versions of our own discovery are always well formed.
    let parsing = ConditionState::clear("ParsedGroupVersions", "All legacy kube types successfully parsed");
    [
        ("NamespaceDeletionDiscoveryFailure", discovery),
        ("NamespaceDeletionGroupVersionParsingFailure", parsing),
        ("NamespaceDeletionContentFailure", deletion),
        ("NamespaceContentRemaining", remaining),
        ("NamespaceFinalizersRemaining", finalizers),
    ]
}
