//! A quota counts the objects that admission did not charge to it, and lists none that have not changed.

use std::sync::{Arc, Mutex};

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

/// A cluster whose quota limits a resource of each evaluator.
async fn world_with_broad_quota() -> World {
    let mut world = World::start().await;
    let names =
        ["pods", "services", "persistentvolumeclaims", "secrets", "count/resourceclaims.resource.k8s.io"];
    let hard: serde_json::Map<_, _> = names.into_iter().map(|name| (name.to_owned(), json!("5"))).collect();
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
    world.create(&format!("{CORE}/resourcequotas"), quota).await;
    world
}

/// Records the paths of the collections that components read in the namespace from now on.
fn record_lists(world: &World) -> Arc<Mutex<Vec<String>>> {
    let lists = Arc::new(Mutex::new(Vec::new()));
    let recorded = lists.clone();
    world.intercept(move |call| {
        let rest = call.path.split_once("/namespaces/default/").map(|(_, rest)| rest);
        if call.method == "GET" && rest.is_some_and(|rest| !rest.contains('/') && rest != "resourcequotas") {
            recorded.lock().expect("a lock").push(call.path.to_owned());
        }
        None
    });
    lists
}

#[test]
fn writes_under_a_quota_cause_no_list() {
    simulated(async {
        let mut world = world_with_broad_quota().await;
        let lists = record_lists(&world);

        let resources = json!({"requests": {"storage": "1Gi"}});
        let objects = [
            ("secrets", json!({"metadata": {"name": "first"}})),
            ("pods", pod("first", json!({}))),
            ("services", first_with(json!({"clusterIP": "None"}))),
            (
                "persistentvolumeclaims",
                first_with(json!({"accessModes": ["ReadWriteOnce"], "resources": resources})),
            ),
        ];
        for (plural, object) in objects {
            let before = usage(&world, plural);
            world.create(&format!("{CORE}/{plural}"), object).await;
            assert_eq!(usage(&world, plural), before + 1, "{plural}");

            let path = format!("{CORE}/{plural}/first");
            world.patch(&path, json!({"metadata": {"labels": {"changed": "yes"}}})).await;
            world.delete(&path, "Background").await;
            assert_eq!(usage(&world, plural), before, "{plural}");
        }

        // The PVC's own controller makes sure that no pod uses it before it lets it go.
        assert_eq!(*lists.lock().expect("a lock"), [format!("{CORE}/pods")]);
    });
}

#[test]
fn a_charge_for_another_kind_does_not_cause_a_list_of_pods() {
    simulated(async {
        let mut world = world_with_broad_quota().await;
        let lists = record_lists(&world);

        // The pod stays pending, so the Secret's charge is newer than all that the cache of pods sees.
        let mut gated = pod("first", json!({}));
        gated["spec"]["schedulingGates"] = json!([{"name": "example.com/hold"}]);
        let body = gated.to_string().into_bytes();
        world.0.request("POST", &format!("{CORE}/pods"), None, body).await.expect("created");
        world.create(&format!("{CORE}/secrets"), json!({"metadata": {"name": "first"}})).await;

        // Past the resync, which counts all resources.
        world.pass(400).await;
        assert_eq!([usage(&world, "pods"), usage(&world, "secrets")], [1, 1]);
        assert_eq!(*lists.lock().expect("a lock"), [""; 0]);
    });
}

#[test]
fn changes_of_one_kind_do_not_put_off_the_resync() {
    simulated(async {
        let mut world = world_with_broad_quota().await;
        let wrong = json!({"status": {"used": {"pods": "3"}}});
        world.patch(&format!("{CORE}/resourcequotas/q/status"), wrong).await;

        // Each round takes 16 s, and together they outlast the resync.
        for _ in 0..20 {
            world.create(&format!("{CORE}/secrets"), json!({"metadata": {"name": "first"}})).await;
            world.delete(&format!("{CORE}/secrets/first"), "Background").await;
        }

        assert_eq!(usage(&world, "pods"), 0);
    });
}
