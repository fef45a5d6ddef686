//! Typed decoding tolerates what Go does, and its errors quote no values.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Secret, Service};

use api_client::api::Decode;

#[test]
fn conditions_need_no_time() {
    let json = r#"{"status":{"conditions":[{"type":"A"},{"type":"B","lastTransitionTime":null}]}}"#;
    let status = Service::decode(json).expect("a Service").status.expect("a status");
    assert_eq!(status.conditions.map(|all| all.len()), Some(2));
}

#[test]
fn errors_quote_no_values() {
    for json in [r#"{"data":"987654"}"#, r#"{"data":{"pin":987654}}"#] {
        let error = Secret::decode(json).expect_err(json).to_string();
        assert!(error.contains("expected") && !error.contains("987654"), "{error}");
    }
}

#[test]
fn the_kind_of_a_pvc_template_is_ignored() {
    let json = r#"{"spec":{"volumeClaimTemplates":[{"apiVersion":"core/v1","kind":"PVC"}]}}"#;
    let set = StatefulSet::decode(json).expect("a StatefulSet");
    assert_eq!(set.spec.volume_claim_templates.map(|all| all.len()), Some(1));
}
