//! Table tests of the EndpointSlice mirroring controller.

use std::sync::Arc;

use api_machinery::patch::merge;
use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use super::plan;
use crate::network::slices::Plan;

fn endpoints(changes: &Value) -> Endpoints {
    let whole = json!({
        "metadata": {"name": "db", "namespace": "n", "uid": "e", "labels": {"team": "a"}},
        "subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "sql", "port": 5432, "protocol": "TCP"}]}],
    });
    serde_json::from_value(merge::apply(&whole, changes)).expect("Endpoints")
}

fn subset(ready: &[&str], waiting: &[&str], port: u16) -> Value {
    let all = |addresses: &[&str]| addresses.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>();
    json!({"addresses": all(ready), "notReadyAddresses": all(waiting), "ports": [{"port": port}]})
}

/// Created slices as the API server returns them.
fn stored(plan: Plan) -> Vec<Arc<EndpointSlice>> {
    let named = plan.create.into_iter().enumerate().map(|(number, mut slice)| {
        slice.metadata.name = Some(format!("db-{number}"));
        Arc::new(slice)
    });
    named.collect()
}

/// `db-0 IPv4 5432 192.0.2.1 !192.0.2.2`, where `!` marks an endpoint that is not ready.
fn reported(slice: &EndpointSlice) -> String {
    let mut words = vec![slice.metadata.name.clone().unwrap_or_default(), slice.address_type.clone()];
    words.extend(slice.ports.iter().flatten().map(|port| port.port.unwrap_or(0).to_string()));
    words.extend(slice.endpoints.iter().flatten().map(|endpoint| {
        let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) == Some(true);
        format!("{}{}", if ready { "" } else { "!" }, endpoint.addresses.join("+"))
    }));
    words.join(" ").trim().to_owned()
}

#[test]
fn which_endpoints_are_mirrored() {
    let service =
        |spec: Value| -> Service { serde_json::from_value(json!({"spec": spec})).expect("a Service") };
    let plain = service(json!({}));
    let selective = service(json!({"selector": {"app": "db"}}));
    let labelled =
        |value: &str| json!({"metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": value}}});
    let leader = json!({"metadata": {"annotations": {"control-plane.alpha.kubernetes.io/leader": "{}"}}});
    let table = [
        (json!({}), Some(&plain), true),
        (json!({}), Some(&selective), false),
        (json!({}), None, false),
        (labelled("true"), Some(&plain), false),
        (labelled("false"), Some(&plain), true),
        (leader, Some(&plain), false),
    ];
    for (changes, service, expected) in table {
        assert_eq!(plan::is_mirrored(&endpoints(&changes), service), expected, "{changes}");
    }
}

#[test]
fn slices_mirror_endpoints() {
    let table = [
        (vec![subset(&["192.0.2.1"], &["192.0.2.2"], 80)], vec!["IPv4 80 192.0.2.1 !192.0.2.2"], 0),
        (
            vec![subset(&["192.0.2.1", "2001:db8::1"], &[], 80)],
            vec!["IPv4 80 192.0.2.1", "IPv6 80 2001:db8::1"],
            0,
        ),
        (
            vec![subset(&["192.0.2.1"], &[], 80), subset(&["192.0.2.1"], &[], 81)],
            vec!["IPv4 80 192.0.2.1", "IPv4 81 192.0.2.1"],
            0,
        ),
        (
            vec![subset(&["192.0.2.1", "192.0.2.2", "192.0.2.3"], &["192.0.2.4"], 80)],
            vec!["IPv4 80 192.0.2.1 192.0.2.2"],
            2,
        ),
        (vec![subset(&["192.0.2.1"], &["192.0.2.1"], 80)], vec!["IPv4 80 !192.0.2.1"], 0),
        (vec![subset(&["2001:DB8:0::1"], &[], 80)], vec!["IPv6 80 2001:db8::1"], 0),
        (vec![], vec![], 0),
    ];
    for (subsets, expected, left_out) in table {
        let (plan, skipped) = plan::plan(&endpoints(&json!({"subsets": subsets})), &[], 2);
        let made: Vec<String> = plan.create.iter().map(reported).collect();
        assert_eq!((made, skipped), (expected.into_iter().map(str::to_owned).collect(), left_out));
    }
}

#[test]
fn labels_and_annotations_are_copied_but_for_those_about_the_object() {
    let changes = json!({"metadata": {"annotations": {
        "a": "b", "kubectl.kubernetes.io/last-applied-configuration": "{}",
        "endpoints.kubernetes.io/last-change-trigger-time": "now",
    }}});
    let (plan, _) = plan::plan(&endpoints(&changes), &[], 1000);
    let meta = serde_json::to_value(&plan.create[0].metadata).expect("metadata");
    assert_eq!(meta["annotations"], json!({"a": "b"}));
    let labels = json!({
        "team": "a", "kubernetes.io/service-name": "db",
        "endpointslice.kubernetes.io/managed-by": "endpointslicemirroring-controller.k8s.io",
    });
    assert_eq!(meta["labels"], labels);
    assert_eq!(meta["generateName"], "db-");
    assert_eq!(
        (&meta["ownerReferences"][0]["kind"], &meta["ownerReferences"][0]["uid"]),
        (&json!("Endpoints"), &json!("e"))
    );
}

#[test]
fn writes_are_minimal_and_slices_are_reused() {
    let before =
        endpoints(&json!({"subsets": [subset(&["192.0.2.1"], &[], 80), subset(&["192.0.2.2"], &[], 81)]}));
    let slices = stored(plan::plan(&before, &[], 1000).0);
    assert_eq!(plan::plan(&before, &slices, 1000).0, Plan::default());
    let after =
        endpoints(&json!({"subsets": [subset(&["192.0.2.2"], &[], 81), subset(&["192.0.2.3"], &[], 82)]}));
    let (plan, _) = plan::plan(&after, &slices, 1000);
    assert_eq!(plan.update.iter().map(reported).collect::<Vec<_>>(), ["db-0 IPv4 82 192.0.2.3"]);
    assert!(plan.create.is_empty() && plan.delete.is_empty());
    let (plan, _) = plan::plan(&endpoints(&json!({"subsets": null})), &slices, 1000);
    assert_eq!(plan.delete.len(), 2);
    assert_eq!(plan::delete_all(&slices).delete.len(), 2);
}

#[test]
fn terminating_endpoints_keep_their_slices_current_but_get_no_new_ones() {
    let slices = stored(plan::plan(&endpoints(&json!({})), &[], 1000).0);
    let terminating = endpoints(&json!({
        "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"},
        "subsets": [subset(&["192.0.2.2", "2001:db8::1"], &[], 80)],
    }));
    assert!(plan::is_mirrored(&terminating, Some(&Service::default())));
    let (plan, _) = plan::plan(&terminating, &slices, 1000);
    assert_eq!(plan.update.iter().map(reported).collect::<Vec<_>>(), ["db-0 IPv4 80 192.0.2.2"]);
    assert!(plan.create.is_empty() && plan.delete.is_empty());
}
