//! A stored object that cannot be read is isolated, can be deleted, and never looks deleted before that.

use std::sync::Arc;
use std::time::Duration;

use apiserver::Config;
use apiserver::proxy::NoKubelets;
use apiserver::types::UserInfo;
use serde_json::{Value, json};
use store::{Store, Txn};

use crate::fixture::{Events, Fixture, request};
use crate::storable::{THINGS, define_things};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

async fn corrupt(fixture: &Fixture, key: &str) {
    let txn = Txn::new().put(format!("/registry/{key}"), store::unreadable::marker("test"));
    fixture.store.commit(txn).await.expect("written");
    fixture.server.lookup().wait_until_fresh().await.expect("the cache follows");
}

async fn restart(fixture: Fixture) -> Fixture {
    fixture.server.stop().await;
    Fixture::with(Config::default(), Arc::new(NoKubelets), fixture.disk.kill()).await
}

async fn assert_read_error(fixture: &Fixture, method: &str, path: &str, body: Option<&Value>) {
    let (code, status) = fixture.send(method, path, body).await;
    assert_eq!((code, &status["reason"]), (500, &json!("StorageReadError")), "{method} {path}: {status}");
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"a": "b"}}})
}

#[tokio::test]
async fn only_requests_that_need_the_object_fail() {
    let fixture = Fixture::new().await;
    fixture.must("POST", SECRETS, Some(&named("good"))).await;
    corrupt(&fixture, "secrets/default/bad").await;
    let bad = format!("{SECRETS}/bad");
    for rest in ["/bad", "/bad?resourceVersion=0", "", "?labelSelector=a", "?fieldSelector=type%3DOpaque"] {
        assert_read_error(&fixture, "GET", &format!("{SECRETS}{rest}"), None).await;
    }
    assert_eq!(fixture.watch(&format!("{SECRETS}?watch=1")).await.brief().await, "ERROR ");
    assert_read_error(&fixture, "PUT", &bad, Some(&named("bad"))).await;
    assert_read_error(&fixture, "DELETE", &bad, Some(&json!({"preconditions": {"uid": "u"}}))).await;
    fixture.must("GET", &format!("{SECRETS}?fieldSelector=metadata.name%3Dgood"), None).await;
    fixture.must("GET", "/api/v1/namespaces/kube-system/secrets", None).await;
    let ready = fixture.must("GET", "/readyz?verbose", None).await;
    assert!(ready.to_string().contains("unreadable stored objects: 1"), "{ready}");

    let ordinary = UserInfo::new("tenant", &["system:authenticated"]);
    assert_eq!(
        fixture.server.call(ordinary, request("DELETE", &bad, None).map(Into::into)).await.status(),
        403
    );
    fixture.must("DELETE", &format!("{bad}?dryRun=All"), None).await;
    assert_read_error(&fixture, "DELETE", SECRETS, None).await;
    fixture.must("DELETE", &bad, None).await;
    assert_eq!(fixture.must("GET", SECRETS, None).await["items"], json!([]));
}

#[tokio::test]
async fn watchers_see_no_deletion_until_there_is_one() {
    for selector in ["labelSelector=a", "fieldSelector=type%3DOpaque"] {
        let fixture = Fixture::new().await;
        let path = format!("{SECRETS}?watch=1&{selector}");
        let mut accepting = request("GET", &path, None);
        accepting.headers_mut().insert(api_machinery::unreadable::HEADER, "true".parse().expect("a value"));
        let mut ordinary = fixture.watch(&path).await;
        let mut informer = Events::new(fixture.call(accepting).await);
        fixture.must("POST", SECRETS, Some(&named("bad"))).await;
        corrupt(&fixture, "secrets/default/bad").await;
        fixture.must("POST", SECRETS, Some(&named("later"))).await;
        fixture.must("DELETE", &format!("{SECRETS}/bad"), None).await;
        for expected in ["ADDED bad", "MODIFIED bad", "ADDED later", "DELETED bad"] {
            assert_eq!(informer.brief().await, expected);
        }
        assert_eq!([ordinary.brief().await, ordinary.brief().await], ["ADDED bad", "ADDED later"]);
        assert_eq!(ordinary.next().await.expect("an event")["object"]["code"], 410);
    }
}

#[tokio::test]
async fn unreadable_admission_configuration_fails_closed() {
    let fixture = Fixture::new().await;
    for phase in ["mutating", "validating"] {
        for kind in ["webhookconfigurations", "admissionpolicies", "admissionpolicybindings"] {
            let plural = format!("{phase}{kind}");
            corrupt(&fixture, &format!("{plural}/bad")).await;
            assert_read_error(&fixture, "POST", SECRETS, Some(&named(&plural))).await;
            fixture
                .must("DELETE", &format!("/apis/admissionregistration.k8s.io/v1/{plural}/bad"), None)
                .await;
            fixture.server.lookup().wait_until_fresh().await.expect("the cache follows");
            fixture.must("POST", SECRETS, Some(&named(&plural))).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_server_keeps_what_unreadable_objects_hold() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let service = |name: &str, address: &Value, port: u16| {
        json!({"metadata": {"name": name},
            "spec": {"type": "NodePort", "clusterIP": address, "ports": [{"port": 80, "nodePort": port}]}})
    };
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    let created = fixture.must("POST", SERVICES, Some(&service("bad", &Value::Null, 30001))).await;
    corrupt(&fixture, "services/specs/default/bad").await;
    corrupt(&fixture, "namespaces/kube-public").await;
    corrupt(&fixture, "apiextensions.k8s.io/customresourcedefinitions/things.example.com").await;
    fixture.must("GET", THINGS, None).await;
    let fixture = restart(fixture).await;
    assert_read_error(&fixture, "GET", &format!("{THINGS}/a"), None).await;
    // Virtual time for the allocation repair.
    tokio::time::sleep(Duration::from_secs(200)).await;
    for rival in [service("a", &created["spec"]["clusterIP"], 30002), service("b", &Value::Null, 30001)] {
        let (_, status) = fixture.send("POST", SERVICES, Some(&rival)).await;
        assert!(status.to_string().contains("already allocated"), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_whose_cache_is_stuck_is_not_ready() {
    let fixture = Fixture::new().await;
    fixture.must("GET", "/readyz/informer-sync", None).await;
    fixture.server.stop().await;
    fixture.store.commit(Txn::new().put("/unseen", "1")).await.expect("written");
    assert_eq!(fixture.send("GET", "/readyz/informer-sync", None).await.0, 500);
}
