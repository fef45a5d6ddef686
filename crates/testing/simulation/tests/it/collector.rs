//! Garbage collection and namespace tests that need UIDs or other namespaces, which scenarios cannot express.

use std::future::Future;
use std::time::Duration;

use hollow_node::NodeScript;
use serde_json::{Value, json};
use simulation::cluster::Cluster;
use tokio::time::Instant;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn simulated(story: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(story);
}

async fn create(cluster: &Cluster, path: &str, object: Value) {
    cluster.request("POST", path, None, object.to_string().into_bytes()).await.expect("created");
}

async fn patch(cluster: &Cluster, path: &str, patch: Value) {
    let content = Some("application/merge-patch+json");
    cluster.request("PATCH", path, content, patch.to_string().into_bytes()).await.expect("patched");
}

async fn delete(cluster: &Cluster, path: &str) {
    cluster.request("DELETE", path, None, Vec::new()).await.expect("deleted");
}

/// An object by its key, `configmaps/default/a`.
fn stored(cluster: &Cluster, key: &str) -> Option<Value> {
    let (kind, _) = key.split_once('/').expect("kind/namespace/name");
    let key = format!("/registry/{key}");
    cluster.observe(|observer| {
        observer.of_kind(kind).find(|(known, _)| *known == key).map(|(_, found)| found.clone())
    })
}

fn uid(cluster: &Cluster, key: &str) -> String {
    let object = stored(cluster, key).expect("it is there");
    object["metadata"]["uid"].as_str().expect("a uid").to_owned()
}

async fn wait(cluster: &mut Cluster, seconds: u64, what: &str, holds: impl Fn(&Cluster) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !holds(cluster) {
        let changed = tokio::time::timeout_at(deadline, cluster.changed()).await;
        changed.unwrap_or_else(|_| panic!("not within {seconds} s: {what}")).expect("the store works");
    }
}

async fn pass(cluster: &mut Cluster, seconds: u64) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while tokio::time::timeout_at(deadline, cluster.changed()).await.is_ok() {}
}

fn owner(name: &str, uid: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid, "blockOwnerDeletion": true})
}

fn map(name: &str, owners: &[Value]) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "ownerReferences": owners}})
}

#[test]
fn foreground_deletion_of_an_ownership_cycle_finishes() {
    simulated(async {
        let mut cluster = Cluster::start(1).await.expect("a cluster");
        create(&cluster, MAPS, map("a", &[])).await;
        pass(&mut cluster, 1).await;
        create(&cluster, MAPS, map("b", &[owner("a", &uid(&cluster, "configmaps/default/a"))])).await;
        pass(&mut cluster, 1).await;
        let back = owner("b", &uid(&cluster, "configmaps/default/b"));
        patch(&cluster, &format!("{MAPS}/a"), json!({"metadata": {"ownerReferences": [back]}})).await;
        pass(&mut cluster, 1).await;
        assert!(stored(&cluster, "configmaps/default/a").is_some(), "a circle alone is no reason to go");
        delete(&cluster, &format!("{MAPS}/a?propagationPolicy=Foreground")).await;
        wait(&mut cluster, 30, "both are gone", |cluster| {
            ["a", "b"].iter().all(|name| stored(cluster, &format!("configmaps/default/{name}")).is_none())
        })
        .await;
    });
}

#[test]
fn cross_namespace_owners_do_not_count_and_one_live_owner_suffices() {
    simulated(async {
        let mut cluster = Cluster::start(2).await.expect("a cluster");
        create(&cluster, MAPS, map("a", &[])).await;
        pass(&mut cluster, 1).await;
        let real = owner("a", &uid(&cluster, "configmaps/default/a"));
        let elsewhere = "/api/v1/namespaces/kube-public/configmaps";
        create(&cluster, elsewhere, map("lost", std::slice::from_ref(&real))).await;
        create(&cluster, MAPS, map("kept", &[real, owner("never", "1-2-3")])).await;
        wait(&mut cluster, 10, "it is gone", |cluster| {
            stored(cluster, "configmaps/kube-public/lost").is_none()
        })
        .await;
        pass(&mut cluster, 5).await;
        let kept = stored(&cluster, "configmaps/default/kept").expect("it has an owner");
        let owners = kept["metadata"]["ownerReferences"].as_array().expect("owners");
        assert_eq!((owners.len(), &owners[0]["name"]), (1, &json!("a")));
        let reported: Vec<String> = cluster.observe(|observer| {
            let invalid = |event: &Value| event["reason"] == "OwnerRefInvalidNamespace";
            let events = observer.of_kind("events").filter(|(_, event)| invalid(event));
            events.map(|(_, event)| event["involvedObject"]["name"].to_string()).collect()
        });
        assert_eq!(reported, ["\"lost\""]);
    });
}

#[test]
fn a_namespace_waits_for_its_pods_first_and_for_the_finalizers_of_others() {
    simulated(async {
        let mut cluster = Cluster::start(3).await.expect("a cluster");
        let capacity = [("cpu", "4"), ("memory", "8Gi"), ("pods", "110")];
        cluster.add_node(NodeScript {
            name: "n1".to_owned(),
            capacity: capacity.map(|(name, amount)| (name.to_owned(), amount.to_owned())).into(),
            labels: [].into(),
            start: Duration::from_secs(1),
            stop: Duration::from_secs(20),
            number: 1,
        });
        create(&cluster, "/api/v1/namespaces", json!({"metadata": {"name": "team"}})).await;
        let account = |cluster: &Cluster| stored(cluster, "serviceaccounts/team/default");
        wait(&mut cluster, 10, "an account", |cluster| account(cluster).is_some()).await;
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
        create(&cluster, "/api/v1/namespaces/team/pods", pod).await;
        let held = json!({"metadata": {"name": "held", "finalizers": ["x.y/z"]}});
        create(&cluster, "/api/v1/namespaces/team/configmaps", held).await;
        let pod = |cluster: &Cluster| stored(cluster, "pods/team/p");
        wait(&mut cluster, 20, "it runs", |cluster| {
            pod(cluster).is_some_and(|pod| pod["status"]["phase"] == "Running")
        })
        .await;

        delete(&cluster, "/api/v1/namespaces/team").await;
        pass(&mut cluster, 10).await;
        assert!(
            pod(&cluster).is_some_and(|pod| pod["metadata"]["deletionTimestamp"].is_string()),
            "it has its grace"
        );
        assert!(account(&cluster).is_some(), "pods go first");
        assert_eq!(conditions(&cluster), ["NamespaceContentRemaining"]);
        pass(&mut cluster, 20).await;
        assert!(pod(&cluster).is_none() && account(&cluster).is_none());
        assert_eq!(conditions(&cluster), ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]);
        let held = "/api/v1/namespaces/team/configmaps/held";
        patch(&cluster, held, json!({"metadata": {"finalizers": null}})).await;
        wait(&mut cluster, 5, "it is gone", |cluster| stored(cluster, "namespaces/team").is_none()).await;
        let left = cluster.observe(|observer| {
            observer.of_kind("configmaps").filter(|(key, _)| key.contains("/team/")).count()
        });
        assert_eq!(left, 0);
    });
}

/// The conditions of the namespace `team` that are true.
fn conditions(cluster: &Cluster) -> Vec<String> {
    let namespace = stored(cluster, "namespaces/team").expect("it is still there");
    let all = namespace["status"]["conditions"].as_array().into_iter().flatten();
    let set = all.filter(|condition| condition["status"] == "True");
    set.filter_map(|condition| condition["type"].as_str().map(str::to_owned)).collect()
}

#[test]
fn default_objects_of_a_namespace_are_recreated() {
    simulated(async {
        let mut cluster = Cluster::start(4).await.expect("a cluster");
        pass(&mut cluster, 2).await;
        let account = "serviceaccounts/default/default";
        let ca = "configmaps/default/kube-root-ca.crt";
        let before = uid(&cluster, account);
        let right = stored(&cluster, ca).expect("it is published")["data"].clone();
        delete(&cluster, "/api/v1/namespaces/default/serviceaccounts/default").await;
        wait(&mut cluster, 5, "another account", |cluster| {
            stored(cluster, account).is_some_and(|account| account["metadata"]["uid"] != before.as_str())
        })
        .await;
        let wrong = json!({"data": {"ca.crt": "of somebody else", "more": "x"}});
        patch(&cluster, &format!("{MAPS}/kube-root-ca.crt"), wrong).await;
        wait(&mut cluster, 5, "the right one", |cluster| {
            stored(cluster, ca).is_some_and(|map| map["data"] == right)
        })
        .await;
    });
}

#[test]
fn a_migration_rewrites_every_object_and_reports_it() {
    const MIGRATIONS: &str = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
    simulated(async {
        let mut cluster = Cluster::start(5).await.expect("a cluster");
        for name in ["a", "b", "c"] {
            create(&cluster, MAPS, map(name, &[])).await;
        }
        let migration = |name: &str, plural: &str| {
            json!({"apiVersion": "storagemigration.k8s.io/v1", "kind": "StorageVersionMigration",
                "metadata": {"name": name}, "spec": {"resource": {"group": "", "resource": plural}}})
        };
        create(&cluster, MIGRATIONS, migration("maps", "configmaps")).await;
        create(&cluster, MIGRATIONS, migration("nothing", "nothings")).await;
        let ended = |cluster: &Cluster, name: &str, kind: &str| {
            let found = stored(cluster, &format!("storageversionmigrations/{name}")).unwrap_or_default();
            let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
            conditions.iter().any(|condition| condition["type"] == kind && condition["status"] == "True")
        };
        wait(&mut cluster, 30, "the migration ends", |cluster| ended(cluster, "maps", "Succeeded")).await;
        let found = stored(&cluster, "storageversionmigrations/maps").expect("it is kept");
        assert!(found["status"]["resourceVersion"].is_string(), "{found}");
        assert!(!ended(&cluster, "nothing", "Failed"), "it is waited for");
        wait(&mut cluster, 120, "the other fails", |cluster| ended(cluster, "nothing", "Failed")).await;
        for name in ["a", "b", "c"] {
            assert!(
                stored(&cluster, &format!("configmaps/default/{name}")).is_some(),
                "{name} is what it was"
            );
        }
    });
}

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "widgets.example.com";

fn definition(storage: &str) -> Value {
    let version = |name: &str| {
        json!({"name": name, "served": true, "storage": name == storage,
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}})
    };
    json!({"metadata": {"name": WIDGETS}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version("v1"), version("v2")]}})
}

async fn define(cluster: &mut Cluster) {
    create(cluster, DEFINITIONS, definition("v1")).await;
    let key = format!("apiextensions.k8s.io/customresourcedefinitions/{WIDGETS}");
    wait(cluster, 5, "the definition is in force", |cluster| {
        let found = stored(cluster, &key).unwrap_or_default();
        let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().any(|one| one["type"] == "Established" && one["status"] == "True")
    })
    .await;
}

fn widget(name: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}})
}

#[test]
fn custom_resources_are_owners_and_are_deleted_with_their_namespace() {
    simulated(async {
        let mut cluster = Cluster::start(6).await.expect("a cluster");
        // Twice, because the informer must stop when the first CRD is deleted.
        for _ in 0..2 {
            define(&mut cluster).await;
            let widgets = |namespace: &str| format!("/apis/example.com/v1/namespaces/{namespace}/widgets");
            create(&cluster, &widgets("default"), widget("a")).await;
            let key = "example.com/widgets/default/a";
            wait(&mut cluster, 5, "it is stored", |cluster| stored(cluster, key).is_some()).await;
            let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "a",
                "uid": uid(&cluster, key)});
            create(&cluster, MAPS, map("owned", &[owner])).await;
            pass(&mut cluster, 5).await;
            assert!(stored(&cluster, "configmaps/default/owned").is_some(), "its owner is there");
            delete(&cluster, &format!("{}/a", widgets("default"))).await;
            wait(&mut cluster, 30, "what it owned goes", |cluster| {
                stored(cluster, "configmaps/default/owned").is_none()
            })
            .await;
            create(&cluster, "/api/v1/namespaces", json!({"metadata": {"name": "team"}})).await;
            create(&cluster, &widgets("team"), widget("b")).await;
            let inner = "example.com/widgets/team/b";
            wait(&mut cluster, 5, "it is stored", |cluster| stored(cluster, inner).is_some()).await;
            delete(&cluster, "/api/v1/namespaces/team").await;
            wait(&mut cluster, 60, "the namespace goes with it", |cluster| {
                stored(cluster, "namespaces/team").is_none() && stored(cluster, inner).is_none()
            })
            .await;
            create(&cluster, &widgets("default"), widget("c")).await;
            delete(&cluster, &format!("{DEFINITIONS}/{WIDGETS}")).await;
            wait(&mut cluster, 30, "the definition goes after its objects", |cluster| {
                let definition = format!("apiextensions.k8s.io/customresourcedefinitions/{WIDGETS}");
                stored(cluster, &definition).is_none()
            })
            .await;
            assert!(stored(&cluster, "example.com/widgets/default/c").is_none(), "nothing is left");
        }
    });
}

#[test]
fn custom_objects_migrate_into_the_version_that_is_stored_now() {
    const MIGRATIONS: &str = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
    simulated(async {
        let mut cluster = Cluster::start(7).await.expect("a cluster");
        define(&mut cluster).await;
        create(&cluster, "/apis/example.com/v1/namespaces/default/widgets", widget("a")).await;
        let versions = definition("v2")["spec"]["versions"].clone();
        let path = format!("{DEFINITIONS}/{WIDGETS}");
        patch(&cluster, &path, json!({"spec": {"versions": versions}})).await;
        let migration = json!({"metadata": {"name": "widgets"},
            "spec": {"resource": {"group": "example.com", "resource": "widgets"}}});
        create(&cluster, MIGRATIONS, migration).await;
        wait(&mut cluster, 60, "it is stored in the new version", |cluster| {
            let found = stored(cluster, "example.com/widgets/default/a").unwrap_or_default();
            found["apiVersion"] == "example.com/v2"
        })
        .await;
    });
}

const WIDGETS_V1: &str = "/apis/example.com/v1/namespaces/default/widgets";
const WIDGETS_V2: &str = "/apis/example.com/v2/namespaces/default/widgets";

/// Creates an object in the namespace `default`, and returns a reference to it.
async fn create_owner(cluster: &Cluster, path: &str, object: Value) -> Value {
    create(cluster, path, object.clone()).await;
    let name = object["metadata"]["name"].as_str().expect("a name");
    let group = if path.starts_with("/apis/example.com/") { "example.com/" } else { "" };
    let plural = path.rsplit('/').next().expect("a plural");
    let item = cluster.store().get(&format!("/registry/{group}{plural}/default/{name}")).await;
    let item = item.expect("read").expect("it is stored");
    let created = api_machinery::encode::parse(&item.value, item.mod_revision).expect("JSON");
    json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "name": name,
        "uid": created["metadata"]["uid"]})
}

fn has_map(cluster: &Cluster, name: &str) -> bool {
    stored(cluster, &format!("configmaps/default/{name}")).is_some()
}

/// Serves Widgets in `v2` only, and waits until `v1` is gone. The controllers have not discovered that yet.
async fn stop_serving_v1(cluster: &Cluster) {
    let mut versions = definition("v2")["spec"]["versions"].clone();
    versions[0]["served"] = false.into();
    patch(cluster, &format!("{DEFINITIONS}/{WIDGETS}"), json!({"spec": {"versions": versions}})).await;
    for _ in 0..100 {
        if cluster.request("GET", WIDGETS_V1, None, Vec::new()).await.is_err() {
            return;
        }
    }
    panic!("v1 is still served");
}

/// Defines Widgets with `v1` as their only version, and lets the controllers discover them.
async fn define_v1(cluster: &mut Cluster) {
    let mut crd = definition("v1");
    crd["spec"]["versions"][1]["served"] = false.into();
    create(cluster, DEFINITIONS, crd).await;
    pass(cluster, 5).await;
}

#[test]
fn a_crd_upgrade_neither_deletes_nor_leaks_dependents() {
    simulated(async {
        let mut cluster = Cluster::start(8).await.expect("a cluster");
        define_v1(&mut cluster).await;
        let doomed = create_owner(&cluster, WIDGETS_V1, widget("doomed")).await;
        create(&cluster, MAPS, map("garbage", &[doomed])).await;
        let parent = create_owner(&cluster, MAPS, map("parent", &[])).await;
        let mut child = widget("child");
        child["metadata"]["ownerReferences"] = json!([parent]);
        create(&cluster, WIDGETS_V1, child).await;
        pass(&mut cluster, 5).await;

        stop_serving_v1(&cluster).await;
        let new = json!({"apiVersion": "example.com/v2", "kind": "Widget", "metadata": {"name": "new"}});
        let new = create_owner(&cluster, WIDGETS_V2, new).await;
        create(&cluster, MAPS, map("owned", &[new])).await;
        delete(&cluster, &format!("{WIDGETS_V2}/doomed")).await;
        delete(&cluster, &format!("{MAPS}/parent?propagationPolicy=Orphan")).await;
        pass(&mut cluster, 60).await;
        assert!(has_map(&cluster, "owned"), "its owner exists");
        assert!(!has_map(&cluster, "garbage"), "its owner was deleted between two informers");
        assert!(!has_map(&cluster, "parent"));
        let child = stored(&cluster, "example.com/widgets/default/child").expect("it was orphaned");
        assert_eq!(child["metadata"]["ownerReferences"], Value::Null);
    });
}

#[test]
fn deleting_a_crd_deletes_the_dependents_of_its_objects() {
    simulated(async {
        let mut cluster = Cluster::start(9).await.expect("a cluster");
        define_v1(&mut cluster).await;
        let owner = create_owner(&cluster, WIDGETS_V1, widget("a")).await;
        // An owner of an unknown kind keeps the dependent until the Widget's kind is long gone.
        let unknown = json!({"apiVersion": "other.example/v1", "kind": "Other", "name": "o", "uid": "o"});
        create(&cluster, MAPS, map("late", &[owner.clone(), unknown])).await;
        create(&cluster, MAPS, map("prompt", std::slice::from_ref(&owner))).await;
        pass(&mut cluster, 5).await;
        delete(&cluster, &format!("{DEFINITIONS}/{WIDGETS}")).await;
        pass(&mut cluster, 10).await;
        assert!(has_map(&cluster, "late") && !has_map(&cluster, "prompt"));
        patch(&cluster, &format!("{MAPS}/late"), json!({"metadata": {"ownerReferences": [owner]}})).await;
        wait(&mut cluster, 10, "it is collected", |cluster| !has_map(cluster, "late")).await;
    });
}

#[test]
fn owner_references_resolve_as_upstream() {
    simulated(async {
        let mut cluster = Cluster::start(10).await.expect("a cluster");
        let cases = [
            ("lower-case", "v1", "configmap", false),
            ("unwatched", "events.k8s.io/v1", "Event", false),
            ("unserved-version", "v2", "ConfigMap", true),
            ("unknown-kind", "v1", "Nothing", true),
        ];
        for (name, api_version, kind, _) in cases {
            let missing = json!({"apiVersion": api_version, "kind": kind, "name": "missing", "uid": name});
            create(&cluster, MAPS, map(name, &[missing])).await;
        }
        pass(&mut cluster, 30).await;
        for (name, _, _, is_kept) in cases {
            assert_eq!(has_map(&cluster, name), is_kept, "{name}");
        }
    });
}

fn quota_usage(cluster: &Cluster) -> Value {
    stored(cluster, "resourcequotas/default/q").unwrap_or_default()["status"]["used"].clone()
}

async fn create_widget_quota(cluster: &Cluster) {
    let hard = json!({"pods": "1", "count/widgets.example.com": "5"});
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
    create(cluster, "/api/v1/namespaces/default/resourcequotas", quota).await;
}

#[test]
fn a_kind_that_cannot_be_listed_holds_up_no_other() {
    simulated(async {
        let mut cluster = Cluster::start(11).await.expect("a cluster");
        define(&mut cluster).await;
        create(&cluster, WIDGETS_V1, widget("a")).await;
        let service = json!({"namespace": "default", "name": "missing"});
        let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": {"service": service}});
        let conversion = json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}}});
        patch(&cluster, &format!("{DEFINITIONS}/{WIDGETS}"), conversion).await;
        pass(&mut cluster, 5).await;
        assert!(cluster.request("GET", WIDGETS_V2, None, Vec::new()).await.is_err());
        cluster.restart("controllers").await.expect("restarted");

        create_widget_quota(&cluster).await;
        create(&cluster, MAPS, map("garbage", &[owner("never", "1-2-3")])).await;
        wait(&mut cluster, 10, "pods are counted", |cluster| quota_usage(cluster) == json!({"pods": "0"}))
            .await;
        wait(&mut cluster, 45, "garbage is collected", |cluster| !has_map(cluster, "garbage")).await;
    });
}

#[test]
fn a_quota_counts_a_kind_that_is_defined_later() {
    simulated(async {
        let mut cluster = Cluster::start(12).await.expect("a cluster");
        create_widget_quota(&cluster).await;
        pass(&mut cluster, 5).await;
        define_v1(&mut cluster).await;
        assert_eq!(quota_usage(&cluster), json!({"pods": "0", "count/widgets.example.com": "0"}));
    });
}

#[test]
fn the_pod_garbage_collector_keeps_the_propagation_policy() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    simulated(async {
        let mut cluster = Cluster::start(13).await.expect("a cluster");
        pass(&mut cluster, 2).await;
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
        let mut reference = create_owner(&cluster, PODS, pod).await;
        reference["blockOwnerDeletion"] = true.into();
        let mut held = map("held", &[reference]);
        held["metadata"]["finalizers"] = json!(["x.y/z"]);
        create(&cluster, MAPS, held).await;
        pass(&mut cluster, 2).await;
        delete(&cluster, &format!("{PODS}/p?propagationPolicy=Foreground")).await;
        pass(&mut cluster, 30).await;
        let pod = stored(&cluster, "pods/default/p").expect("it waits for its dependent");
        assert_eq!(pod["status"]["phase"], "Failed");
        assert_eq!(pod["status"]["observedGeneration"], pod["metadata"]["generation"]);
    });
}

#[test]
fn a_deleted_token_leaves_the_secrets_of_its_account() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    simulated(async {
        let mut cluster = Cluster::start(14).await.expect("a cluster");
        let account =
            json!({"metadata": {"name": "robot"}, "secrets": [{"name": "token"}, {"name": "other"}]});
        create(&cluster, "/api/v1/namespaces/default/serviceaccounts", account).await;
        let metadata =
            json!({"name": "token", "annotations": {"kubernetes.io/service-account.name": "robot"}});
        create(
            &cluster,
            SECRETS,
            json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"}),
        )
        .await;
        pass(&mut cluster, 5).await;
        delete(&cluster, &format!("{SECRETS}/token")).await;
        wait(&mut cluster, 10, "only the other is listed", |cluster| {
            stored(cluster, "serviceaccounts/default/robot").expect("it stays")["secrets"]
                == json!([{"name": "other"}])
        })
        .await;
    });
}
