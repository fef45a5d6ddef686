//! Tests of the namespace controller.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::core::ObjectMeta;
use serde_json::{Value, json};

use super::plan::{self, Content};

fn namespace(value: Value) -> Namespace {
    serde_json::from_value(value).unwrap()
}

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

#[test]
fn only_a_terminating_namespace_with_the_finalizer_is_processed() {
    let cases = [
        (json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}}), false),
        (
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"finalizers": ["kubernetes"]}}),
            true,
        ),
        (
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"finalizers": ["x/y"]}}),
            false,
        ),
        (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), false),
    ];
    for (value, expected) in cases {
        assert_eq!(plan::awaits_content_deletion(&namespace(value.clone())), expected, "{value}");
    }
    let both = namespace(json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes", "x/y"]}}));
    assert_eq!(plan::finalizers(&plan::without_finalizer(&both)), ["x/y"], "those of others stay");
}

#[test]
fn conditions_report_remaining_content() {
    let held = ObjectMeta { finalizers: Some(vec!["x/y".to_owned()]), ..ObjectMeta::default() };
    let mut left = Content::default();
    left.record_remaining("pods.", [&ObjectMeta::default(), &held].into_iter());
    left.record_remaining("deployments.apps", [&held].into_iter());
    left.record_remaining("secrets.", [].into_iter());
    let undiscovered = Content {
        discovery_failure: plan::describe_stale_discovery(&["b/v1".to_owned()]),
        ..Content::default()
    };
    let failed = Content { failures: vec!["pods: no".to_owned()], ..Content::default() };
    // The remaining content, and the type, reason and message of each true condition.
    type ConditionText = &'static [(&'static str, &'static str, &'static str)];
    let cases: [(&Content, ConditionText); 4] = [
        (&Content::default(), &[]),
        (
            &left,
            &[
                (
                    "NamespaceContentRemaining",
                    "SomeResourcesRemain",
                    "Some resources are remaining: deployments.apps has 1 resource instances, pods. has 2 resource instances",
                ),
                (
                    "NamespaceFinalizersRemaining",
                    "SomeFinalizersRemain",
                    "Some content in the namespace has finalizers remaining: x/y in 2 resource instances",
                ),
            ],
        ),
        (
            &undiscovered,
            &[(
                "NamespaceDeletionDiscoveryFailure",
                "DiscoveryFailed",
                "Discovery failed for some groups, 1 failing: unable to retrieve the complete list of server APIs: \
                 b/v1: stale GroupVersion discovery: b/v1",
            )],
        ),
        (
            &failed,
            &[(
                "NamespaceDeletionContentFailure",
                "ContentDeletionFailed",
                "Failed to delete all resource types, 1 remaining: pods: no",
            )],
        ),
    ];
    for (content, expected) in cases {
        assert_eq!(content.is_empty(), expected.is_empty());
        let actual =
            plan::conditions(&namespace(json!({"metadata": {}})), content, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(actual.len(), 5, "every condition is always there");
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let set: Vec<[String; 3]> = actual
            .iter()
            .filter(|condition| condition.status == "True")
            .map(|actual| [actual.type_.clone(), text(&actual.reason), text(&actual.message)])
            .collect();
        let expected: Vec<[String; 3]> =
            expected.iter().map(|(a, b, c)| [a, b, c].map(|text| text.to_string())).collect();
        assert_eq!(set, expected, "{content:?}");
    }
}

#[test]
fn unchanged_conditions_are_not_written() {
    let first = time("2026-01-01T00:00:00Z");
    let later = time("2026-01-01T00:01:00Z");
    let mut one = Content::default();
    one.record_remaining("pods.", [&ObjectMeta::default()].into_iter());
    let mut two = Content::default();
    two.record_remaining("pods.", [&ObjectMeta::default(), &ObjectMeta::default()].into_iter());
    let actual = plan::conditions(&namespace(json!({"metadata": {}})), &two, first).unwrap();
    let reported =
        namespace(json!({"metadata": {}, "status": {"phase": "Terminating", "conditions": actual}}));
    assert_eq!(plan::conditions(&reported, &two, later), None);
    // Another message, the same status since the same time.
    let changed = plan::conditions(&reported, &one, later).unwrap();
    assert!(changed.iter().all(|condition| condition.last_transition_time.as_ref().unwrap().0 == first));
    let done = plan::conditions(&reported, &Content::default(), later).unwrap();
    let moved: Vec<&str> = done
        .iter()
        .filter(|condition| condition.last_transition_time.as_ref().unwrap().0 == later)
        .map(|condition| condition.type_.as_str())
        .collect();
    assert_eq!(moved, ["NamespaceContentRemaining"]);
}

#[test]
fn terminating_content_is_deleted_again_only_if_it_waits_for_the_garbage_collector() {
    let terminating =
        |finalizer: &str| json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [finalizer]});
    for (metadata, expected) in [
        (json!({}), true),
        (terminating("x/y"), false),
        (terminating("foregroundDeletion"), true),
        (terminating("orphan"), true),
    ] {
        let object: ObjectMeta = serde_json::from_value(metadata).unwrap();
        assert_eq!(plan::needs_deletion(&object), expected, "{object:?}");
    }
}
