//! Stored objects that a create would refuse stay updatable.

use api_machinery::encode;
use serde_json::json;
use store::{Store, Txn};

use crate::fixture::Fixture;

#[tokio::test(start_paused = true)]
async fn only_new_violations_refuse_an_update() {
    let fixture = Fixture::new().await;
    let path = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let mut pod = fixture.must("POST", &format!("{path}?dryRun=All"), Some(&pod)).await;
    pod["spec"]["securityContext"] = json!({"windowsOptions": {"hostProcess": true}});
    pod["spec"]["terminationGracePeriodSeconds"] = (-1).into();
    let txn = Txn::new().put("/registry/pods/default/p", encode::stored(&pod).expect("encoded"));
    fixture.store.commit(txn).await.expect("written");
    for (patch, expected) in [
        (json!({"metadata": {"labels": {"a": "b"}}}), 200),
        (json!({"spec": {"tolerations": [{"operator": "Nonsense"}]}}), 422),
    ] {
        let (code, status) = fixture
            .send_as("PATCH", &format!("{path}/p"), "application/merge-patch+json", patch.to_string())
            .await;
        assert_eq!(code, expected, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn subresources_ignore_stored_violations_too() {
    let fixture = Fixture::new().await;
    let path = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let mut pod = fixture.must("POST", &format!("{path}?dryRun=All"), Some(&pod)).await;
    pod["spec"]["containers"][0]["securityContext"] = json!({"procMount": "Unmasked"});
    pod["status"]["hostIPs"] = json!([{"ip": "10.0.0.1"}]);
    let txn = Txn::new().put("/registry/pods/default/p", encode::stored(&pod).expect("encoded"));
    fixture.store.commit(txn).await.expect("written");
    for (subresource, patch, expected) in [
        ("ephemeralcontainers", json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "i"}]}}), 200),
        ("status", json!({"status": {"message": "m"}}), 200),
        ("status", json!({"status": {"observedGeneration": -1}}), 422),
    ] {
        let path = format!("{path}/p/{subresource}");
        let (code, status) =
            fixture.send_as("PATCH", &path, "application/merge-patch+json", patch.to_string()).await;
        assert_eq!(code, expected, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_empty_list_that_is_sent_back_is_no_change() {
    let fixture = Fixture::new().await;
    let path = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let policy = json!({"metadata": {"name": "p"}, "spec": {"ingress": [{}]}});
    let mut policy = fixture.must("POST", &format!("{path}?dryRun=All"), Some(&policy)).await;
    policy["spec"]["ingress"][0]["ports"] = json!([]);
    let txn =
        Txn::new().put("/registry/networkpolicies/default/p", encode::stored(&policy).expect("encoded"));
    fixture.store.commit(txn).await.expect("written");
    let path = format!("{path}/p");
    let stored = fixture.must("GET", &path, None).await;
    assert_eq!(fixture.must("PUT", &path, Some(&stored)).await, stored);
}
