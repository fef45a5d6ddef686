//! Table tests of the legacy token cleaner.

use api_machinery::patch::merge;
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{from_value, json};

use super::plan::{Action, INVALID_SINCE, plan, refers_to_secret};

#[test]
fn an_unused_generated_token_is_invalidated_and_later_deleted() {
    let cutoff = "2026-03-01T12:00:00Z".parse().expect("a literal");
    let account = json!({"metadata": {"uid": "1"}, "secrets": [{"name": "token"}]});
    let account: ServiceAccount = from_value(account).expect("a ServiceAccount");
    let used = |day: &str| json!({"labels": {"kubernetes.io/legacy-token-last-used": day}});
    let invalid = |day: &str| json!({"labels": {INVALID_SINCE: day}});
    for (changes, expected) in [
        (json!({}), Some(Action::Invalidate)),
        (json!({"name": "manual"}), None),
        (json!({"creationTimestamp": "2026-03-01T12:00:00Z"}), None),
        (json!({"deletionTimestamp": "2026-03-01T12:00:00Z"}), None),
        (json!({"annotations": {"kubernetes.io/service-account.uid": "2"}}), None),
        (used("2026-02-28"), Some(Action::Invalidate)),
        (used("2026-03-01"), None),
        (used("unknown"), None),
        (invalid("2026-02-28"), Some(Action::Delete)),
        (invalid("2026-03-01"), None),
        (invalid("unknown"), Some(Action::Invalidate)),
    ] {
        let metadata = json!({"name": "token", "creationTimestamp": "2020-01-01T00:00:00Z"});
        let secret = from_value(json!({"metadata": merge::apply(&metadata, &changes)})).expect("a Secret");
        assert_eq!(plan(&secret, Some(&account), cutoff), expected, "{changes}");
        assert_eq!(plan(&secret, None, cutoff), None, "{changes}");
    }
}

#[test]
fn every_reference_of_a_pod_counts() {
    let reference = json!({"name": "token"});
    for (spec, expected) in [
        (json!({"imagePullSecrets": [reference]}), true),
        (json!({"containers": [{"envFrom": [{"secretRef": reference}]}]}), true),
        (json!({"initContainers": [{"env": [{"valueFrom": {"secretKeyRef": reference}}]}]}), true),
        (json!({"volumes": [{"secret": {"secretName": "token"}}]}), true),
        (json!({"volumes": [{"projected": {"sources": [{"secret": reference}]}}]}), true),
        (json!({"volumes": [{"csi": {"nodePublishSecretRef": reference}}]}), true),
        (json!({"volumes": [{"name": "token", "secret": {"secretName": "other"}}]}), false),
        (json!({"volumes": [{"configMap": reference}]}), false),
    ] {
        assert_eq!(refers_to_secret(&spec, "token"), expected, "{spec}");
    }
}
