//! A quota counts the objects that admission did not charge to it.

use api_machinery::encode;
use serde_json::{Value, json};
use store::Txn;

use crate::world::{CORE, World, pod, simulated};

/// Stores a copy of the object named `first` as a write does that was admitted before the quota's first count.
async fn store_uncharged_copy(world: &mut World, directory: &str) {
    let store = world.0.store();
    let item = store.get(&format!("/registry/{directory}/default/first")).await.expect("read");
    let item = item.expect("the first object is stored");

    let mut copy = encode::parse(&item.value, item.mod_revision).expect("JSON");
    copy["metadata"]["name"] = "second".into();
    copy["metadata"]["uid"] = "second".into();
    let key = format!("/registry/{directory}/default/second");
    store.commit(Txn::new().put(key, encode::stored(&copy).expect("encoded"))).await.expect("written");

    // Much less than the five minutes after which every quota is counted again.
    world.pass(5).await;
}

fn usage(world: &World, resource: &str) -> u32 {
    let quota = world.get("resourcequotas", "q");
    quota["status"]["used"][resource].as_str().expect("it is counted").parse().expect("a number")
}

fn assert_is_counted(path: &str, directory: &str, resource: &str, first: Value) {
    simulated(async {
        let mut world = World::start().await;
        world.create(path, first).await;
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {resource: "5"}}});
        world.create(&format!("{CORE}/resourcequotas"), quota).await;
        let before = usage(&world, resource);

        store_uncharged_copy(&mut world, directory).await;
        assert_eq!(usage(&world, resource), before + 1);
    });
}

fn first_with(spec: Value) -> Value {
    json!({"metadata": {"name": "first"}, "spec": spec})
}

#[test]
fn an_uncharged_pod_is_counted() {
    assert_is_counted(&format!("{CORE}/pods"), "pods", "pods", pod("first", json!({})));
}

#[test]
fn an_uncharged_service_is_counted() {
    let service = first_with(json!({"clusterIP": "None"}));
    assert_is_counted(&format!("{CORE}/services"), "services/specs", "services", service);
}

#[test]
fn an_uncharged_pvc_is_counted() {
    const PVCS: &str = "persistentvolumeclaims";
    let resources = json!({"requests": {"storage": "1Gi"}});
    let pvc = first_with(json!({"accessModes": ["ReadWriteOnce"], "resources": resources}));
    assert_is_counted(&format!("{CORE}/{PVCS}"), PVCS, PVCS, pvc);
}

#[test]
fn an_uncharged_resource_claim_is_counted() {
    assert_is_counted(
        "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims",
        "resourceclaims",
        "count/resourceclaims.resource.k8s.io",
        first_with(
            json!({"devices": {"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]}}),
        ),
    );
}

#[test]
fn an_uncharged_object_of_another_kind_is_counted() {
    let secret = json!({"metadata": {"name": "first"}});
    assert_is_counted(&format!("{CORE}/secrets"), "secrets", "secrets", secret);
}
