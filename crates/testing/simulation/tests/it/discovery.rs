//! Controllers of all kinds beside an aggregated API server with gaps, which an intercepted custom resource stands in for.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use simulation::interception::Interception;

use crate::world::{CORE, THINGS, World, deleted_owner, simulated};

const KIND: &str = "test.example/things";
const ALL_THINGS: &str = "/apis/test.example/v1/things";
const TEAM: &str = "/api/v1/namespaces/team";
const TEAM_THINGS: &str = "/apis/test.example/v1/namespaces/team/things";
const MIGRATIONS: &str = "storageversionmigrations";

fn thing(metadata: Value) -> Value {
    json!({"apiVersion": "test.example/v1", "kind": "Thing", "metadata": metadata})
}

fn edit_discovery(world: &World, edit: fn(&mut Value)) {
    world.intercept(move |call| (call.path == "/apis").then_some(Interception::Edit(edit)));
}

/// Changes the versions of the group of Things in a discovery document.
fn edit_versions(document: &mut Value, edit: impl Fn(&mut Vec<Value>)) {
    let groups = document["items"].as_array_mut().expect("groups").iter_mut();
    for group in groups.filter(|group| group["metadata"]["name"] == "test.example") {
        edit(group["versions"].as_array_mut().expect("versions"));
    }
}

fn remove_verb(document: &mut Value, verb: &str) {
    edit_versions(document, |versions| {
        versions[0]["resources"][0]["verbs"].as_array_mut().expect("verbs").retain(|known| known != verb);
    });
}

async fn create_garbage(world: &mut World) {
    world.create(THINGS, thing(json!({"name": "garbage", "ownerReferences": deleted_owner()}))).await;
}

async fn team_with(metadata: Value) -> World {
    let mut world = World::start().await;
    world.add_thing(1).await;
    world.create("/api/v1/namespaces", json!({"metadata": {"name": "team"}})).await;
    world.create(TEAM_THINGS, thing(metadata)).await;
    world
}

async fn migrate_things(world: &mut World) {
    let spec = json!({"resource": {"group": "test.example", "resource": "things"}});
    let path = format!("/apis/storagemigration.k8s.io/v1/{MIGRATIONS}");
    world.create(&path, json!({"metadata": {"name": "things"}, "spec": spec})).await;
}

#[test]
fn a_resource_that_appears_without_an_event_is_discovered() {
    simulated(async {
        let mut world = World::start().await;
        edit_discovery(&world, |document| edit_versions(document, Vec::clear));
        world.add_thing(1).await;
        create_garbage(&mut world).await;
        assert!(world.has(KIND, "garbage"));
        world.stop_intercepting();
        world.pass(35).await;
        assert!(!world.has(KIND, "garbage"));
    });
}

#[test]
fn a_stale_version_is_not_used_and_hides_no_other() {
    simulated(async {
        let mut world = World::start().await;
        edit_discovery(&world, |document| {
            edit_versions(document, |versions| {
                let stale =
                    json!({"version": "v2", "freshness": "Stale", "resources": versions[0]["resources"]});
                versions.insert(0, stale);
            });
        });
        world.add_thing(1).await;
        create_garbage(&mut world).await;
        assert!(!world.has(KIND, "garbage"));
    });
}

#[test]
fn a_change_of_verbs_restarts_no_informer() {
    simulated(async {
        let mut world = World::start().await;
        world.add_thing(1).await;
        let reads = Arc::new(AtomicUsize::new(0));
        let counter = reads.clone();
        world.intercept(move |call| {
            counter.fetch_add(usize::from(call.path == ALL_THINGS), Ordering::Relaxed);
            (call.path == "/apis").then_some(Interception::Edit(|document| remove_verb(document, "create")))
        });
        world.pass(35).await;
        create_garbage(&mut world).await;
        assert!(!world.has(KIND, "garbage"));
        assert_eq!(reads.load(Ordering::Relaxed), 0);
    });
}

#[test]
fn a_namespace_is_emptied_despite_verbs_that_are_only_advertised() {
    for (method, code) in [("GET", 404), ("GET", 405), ("DELETE", 404), ("DELETE", 405)] {
        simulated(async {
            let mut world = team_with(json!({"name": "content"})).await;
            world.fail(method, TEAM_THINGS, code);
            world.delete(TEAM, "Background").await;
            assert!(!world.has("namespaces", "team") && !world.has(KIND, "content"), "{method} {code}");
        });
    }
}

#[test]
fn a_namespace_deletes_a_kind_that_cannot_be_listed() {
    simulated(async {
        let mut world = team_with(json!({"name": "content"})).await;
        edit_discovery(&world, |document| remove_verb(document, "list"));
        world.delete(TEAM, "Background").await;
        assert!(!world.has("namespaces", "team") && !world.has(KIND, "content"));
    });
}

#[test]
fn a_namespace_follows_the_finalizers_of_its_content() {
    simulated(async {
        let mut world =
            team_with(json!({"name": "held", "finalizers": ["test.example/first", "test.example/second"]}))
                .await;
        let status = |world: &World| world.get("namespaces", "team")["status"].to_string();
        world.delete(TEAM, "Background").await;
        assert!(status(&world).contains("test.example/first"));
        let patch = json!({"metadata": {"finalizers": ["test.example/second"]}});
        world
            .send("PATCH", &format!("{TEAM_THINGS}/held"), Some("application/merge-patch+json"), &patch)
            .await;
        world.pass(2).await;
        assert!(!status(&world).contains("test.example/first"));
    });
}

#[test]
fn a_quota_counts_a_list_that_does_not_say_how_much_remains() {
    simulated(async {
        let mut world = World::start().await;
        world.intercept(|call| match call.path {
            ALL_THINGS => Some(Interception::Fail(503)),
            THINGS => Some(Interception::Edit(|list| list["metadata"]["remainingItemCount"] = Value::Null)),
            _ => None,
        });
        world.add_thing(1).await;
        for name in ["second", "third"] {
            world.create(THINGS, thing(json!({"name": name}))).await;
        }
        let spec = json!({"hard": {"count/things.test.example": "5"}});
        world
            .create(&format!("{CORE}/resourcequotas"), json!({"metadata": {"name": "q"}, "spec": spec}))
            .await;
        assert_eq!(world.get("resourcequotas", "q")["status"]["used"]["count/things.test.example"], "3");
    });
}

#[test]
fn a_migration_waits_while_its_version_is_not_served() {
    simulated(async {
        let mut world = World::start().await;
        world.add_thing(1).await;
        world.fail("PATCH", "/things/thing", 404);
        migrate_things(&mut world).await;
        assert!(world.is(MIGRATIONS, "things", "Running"));
        world.stop_intercepting();
        world.pass(30).await;
        assert!(world.is(MIGRATIONS, "things", "Succeeded"));
    });
}

#[test]
fn a_migration_waits_while_its_discovery_is_stale() {
    simulated(async {
        let mut world = World::start().await;
        world.add_thing(1).await;
        edit_discovery(&world, |document| {
            edit_versions(document, |versions| versions[0]["freshness"] = "Stale".into());
        });
        migrate_things(&mut world).await;
        world.pass(120).await;
        assert!(!world.is(MIGRATIONS, "things", "Failed"));
        world.stop_intercepting();
        world.pass(60).await;
        assert!(world.is(MIGRATIONS, "things", "Succeeded"));
    });
}
