//! Workload controllers in situations that need UIDs, custom kinds or status writes, which scenarios cannot express.

use std::future::Future;
use std::time::Duration;

use hollow_node::NodeScript;
use serde_json::{Value, json};
use simulation::cluster::Cluster;
use tokio::time::Instant;

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const BATCH: &str = "/apis/batch/v1/namespaces/default";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
const THINGS: &str = "/apis/test.example/v1/namespaces/default/things";
const TRACKING: &str = "batch.kubernetes.io/job-tracking";

fn simulated(story: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(story);
}

/// A cluster with one node. Each write is followed by some virtual time, in which the controllers react.
struct World(Cluster);

impl World {
    async fn start() -> Self {
        let mut world = Self(Cluster::start(1).await.expect("a cluster"));
        let capacity = [("cpu", "4"), ("memory", "8Gi"), ("pods", "110")];
        world.0.add_node(NodeScript {
            name: "n1".to_owned(),
            capacity: capacity.map(|(name, amount)| (name.to_owned(), amount.to_owned())).into(),
            labels: [].into(),
            start: Duration::from_secs(1),
            stop: Duration::from_secs(1),
            number: 1,
        });
        world.pass(5).await;
        world
    }

    async fn pass(&mut self, seconds: u64) {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        while let Ok(changed) = tokio::time::timeout_at(deadline, self.0.changed()).await {
            changed.expect("the store works");
        }
    }

    async fn send(&mut self, method: &str, path: &str, content_type: Option<&str>, body: &Value) {
        let sent = self.0.request(method, path, content_type, body.to_string().into_bytes()).await;
        sent.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        self.pass(8).await;
    }

    async fn create(&mut self, path: &str, object: Value) {
        self.send("POST", path, None, &object).await;
    }

    async fn patch(&mut self, path: &str, patch: Value) {
        self.send("PATCH", path, Some("application/strategic-merge-patch+json"), &patch).await;
    }

    async fn delete(&mut self, path: &str, policy: &str) {
        self.send("DELETE", path, None, &json!({"propagationPolicy": policy})).await;
    }

    /// The stored objects of a kind, such as `apps/replicasets`.
    fn list(&self, kind: &str) -> Vec<Value> {
        self.0.observe(|observer| observer.of_kind(kind).map(|(_, object)| object.clone()).collect())
    }

    fn get(&self, kind: &str, name: &str) -> Value {
        let found = self.list(kind).into_iter().find(|object| object["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
    }

    fn uids(&self, kind: &str) -> Vec<Value> {
        self.list(kind).iter().map(|object| object["metadata"]["uid"].clone()).collect()
    }

    fn has_event(&self, reason: &str) -> bool {
        self.list("events").iter().any(|event| event["reason"] == reason)
    }

    /// Defines the custom kind Thing, which has a `scale` subresource, and creates one with these replicas.
    async fn add_thing(&mut self, replicas: i32) -> Value {
        let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"scale": scale}});
        let names = json!({"plural": "things", "kind": "Thing"});
        let spec =
            json!({"group": "test.example", "scope": "Namespaced", "names": names, "versions": [version]});
        let crd = json!({"metadata": {"name": "things.test.example"}, "spec": spec});
        self.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await;
        let thing = json!({
            "apiVersion": "test.example/v1", "kind": "Thing", "metadata": {"name": "thing"}, "spec": {"replicas": replicas},
        });
        self.create(THINGS, thing).await;
        controlled_by("test.example/v1", "Thing", &self.get("test.example/things", "thing"))
    }

    async fn add_budget(&mut self, name: &str) {
        let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
        self.create(BUDGETS, json!({"metadata": {"name": name}, "spec": spec})).await;
    }

    fn budget_status(&self) -> Value {
        self.get("policy/poddisruptionbudgets", "web")["status"].clone()
    }
}

fn controlled_by(api_version: &str, kind: &str, owner: &Value) -> Value {
    let metadata = &owner["metadata"];
    json!([{"apiVersion": api_version, "kind": kind, "name": metadata["name"], "uid": metadata["uid"], "controller": true}])
}

fn template(name: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web", "set": name}}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}})
}

fn pod(name: &str, metadata: Value) -> Value {
    let mut pod = template(name);
    pod["metadata"]["name"] = name.into();
    api_machinery::patch::merge::apply(&pod, &json!({"metadata": metadata}))
}

/// A ReplicaSet, StatefulSet or DaemonSet.
fn workload(name: &str, spec: Value) -> Value {
    let selector = json!({"matchLabels": {"set": name}});
    let workload =
        json!({"metadata": {"name": name}, "spec": {"selector": selector, "template": template(name)}});
    api_machinery::patch::merge::apply(&workload, &json!({"spec": spec}))
}

fn job(name: &str, spec: Value) -> Value {
    let mut job = json!({"metadata": {"name": name}, "spec": {"template": template(name)}});
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    api_machinery::patch::merge::apply(&job, &json!({"spec": spec}))
}

#[test]
fn a_budget_adds_up_the_scales_of_all_kinds_of_owners() {
    simulated(async {
        let mut world = World::start().await;
        let thing = world.add_thing(2).await;
        world.add_budget("web").await;
        for (name, replicas) in [("stable", 5), ("canary", 1)] {
            let mut set = workload(name, json!({"replicas": replicas}));
            set["metadata"]["ownerReferences"] = thing.clone();
            world.create(&format!("{APPS}/replicasets"), set).await;
        }
        assert_eq!(world.budget_status()["expectedPods"], 6, "ReplicaSets below a custom resource");

        let controller =
            json!({"metadata": {"name": "old"}, "spec": {"replicas": 3, "template": template("old")}});
        world.create(&format!("{CORE}/replicationcontrollers"), controller).await;
        assert_eq!(world.budget_status()["expectedPods"], 9, "and a ReplicationController");

        world.create(&format!("{CORE}/pods"), pod("direct", json!({"ownerReferences": thing}))).await;
        assert_eq!(world.budget_status()["expectedPods"], 11, "and the custom resource's own scale");
        let merge = Some("application/merge-patch+json");
        world.send("PATCH", &format!("{THINGS}/thing"), merge, &json!({"spec": {"replicas": 1}})).await;
        world.pass(30).await;
        assert_eq!(world.budget_status()["expectedPods"], 10);
        assert_eq!(world.budget_status()["disruptionsAllowed"], 1);

        world.create(&format!("{BATCH}/jobs"), job("work", json!({}))).await;
        let status = world.budget_status();
        assert_eq!(status["disruptionsAllowed"], 0);
        assert_eq!(status["conditions"][0]["message"], "jobs.batch does not implement the scale subresource");
    });
}

#[test]
fn a_pod_with_two_budgets_is_reported() {
    simulated(async {
        let mut world = World::start().await;
        world.add_budget("web").await;
        world.add_budget("other").await;
        world.create(&format!("{CORE}/pods"), pod("p", json!({}))).await;
        assert!(world.has_event("MultiplePodDisruptionBudgets"));
    });
}

#[test]
fn a_disruption_that_never_came_is_withdrawn() {
    simulated(async {
        let mut world = World::start().await;
        // No node takes it, so no kubelet writes its status.
        let mut unscheduled = pod("p", json!({}));
        unscheduled["spec"]["schedulerName"] = "none".into();
        world.create(&format!("{CORE}/pods"), unscheduled).await;
        let since = &world.get("pods", "p")["metadata"]["creationTimestamp"];
        let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "Test", "lastTransitionTime": since});
        world.patch(&format!("{CORE}/pods/p/status"), json!({"status": {"conditions": [condition]}})).await;
        world.pass(90).await;
        assert_eq!(world.get("pods", "p")["status"]["conditions"][0]["status"], "True");
        world.pass(20).await;
        assert_eq!(world.get("pods", "p")["status"]["conditions"][0]["status"], "False");
    });
}

#[test]
fn a_stateful_set_keeps_the_metadata_of_claim_templates_and_the_identity_of_pods() {
    simulated(async {
        let mut world = World::start().await;
        let mut owners = world.add_thing(1).await;
        owners[0]["controller"] = false.into();
        let claim = json!({
            "metadata": {"name": "data", "finalizers": ["test.example/keep"], "ownerReferences": owners},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        let spec = json!({"volumeClaimTemplates": [claim], "podManagementPolicy": "Parallel"});
        world.create(&format!("{APPS}/statefulsets"), workload("db", spec)).await;
        let pvc = world.get("persistentvolumeclaims", "data-db-0");
        assert_eq!(pvc["metadata"]["ownerReferences"], owners);
        assert_eq!(pvc["metadata"]["finalizers"][0], "test.example/keep");

        let label = "statefulset.kubernetes.io/pod-name";
        world.patch(&format!("{CORE}/pods/db-0"), json!({"metadata": {"labels": {label: null}}})).await;
        assert_eq!(world.get("pods", "db-0")["metadata"]["labels"][label], "db-0");
    });
}

#[test]
fn an_orphaned_workload_is_taken_over_without_new_revisions_or_pods() {
    for kind in ["statefulsets", "daemonsets"] {
        simulated(async {
            let mut world = World::start().await;
            let mut set = workload("db", json!({}));
            // Keeps it terminating, and reconciled, after its dependents are orphaned.
            set["metadata"]["finalizers"] = json!(["test.example/hold"]);
            world.create(&format!("{APPS}/{kind}"), set.clone()).await;
            let pods = world.uids("pods");
            let revisions = world.uids("apps/controllerrevisions");
            let path = format!("{APPS}/{kind}/db");
            world.delete(&path, "Orphan").await;
            assert_eq!(world.uids("apps/controllerrevisions"), revisions, "{kind}");
            world.patch(&path, json!({"metadata": {"finalizers": null}})).await;
            world.create(&format!("{APPS}/{kind}"), set).await;
            assert_eq!(world.uids("apps/controllerrevisions"), revisions, "{kind}");
            assert_eq!(world.uids("pods"), pods, "{kind}");
        });
    }
}

#[test]
fn a_duplicate_or_deleted_revision_restarts_no_daemon() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{APPS}/daemonsets"), workload("agent", json!({}))).await;
        let pods = world.uids("pods");
        let original = world.list("apps/controllerrevisions").remove(0);
        let labels = json!({"app": "web", "set": "agent", "controller-revision-hash": "copy"});
        let metadata = json!({"name": "copy", "labels": labels, "ownerReferences": original["metadata"]["ownerReferences"]});
        let copy = json!({"metadata": metadata, "data": original["data"], "revision": 2});
        world.create(&format!("{APPS}/controllerrevisions"), copy).await;
        assert_eq!(world.list("apps/controllerrevisions").len(), 1);
        assert_eq!(world.list("pods")[0]["metadata"]["labels"]["controller-revision-hash"], "copy");

        world.delete(&format!("{APPS}/controllerrevisions/copy"), "Background").await;
        assert_eq!(world.list("apps/controllerrevisions").len(), 1, "it is created again");
        assert_eq!(world.uids("pods"), pods);
    });
}

#[test]
fn a_pod_without_a_job_loses_the_tracking_finalizer() {
    simulated(async {
        let mut world = World::start().await;
        world.create(&format!("{CORE}/pods"), pod("copy", json!({"finalizers": [TRACKING]}))).await;
        assert_eq!(world.get("pods", "copy")["metadata"]["finalizers"], Value::Null);
    });
}

#[test]
fn finished_and_externally_managed_jobs_adopt_nothing() {
    for spec in [json!({"completions": 0}), json!({"managedBy": "test.example/other"})] {
        simulated(async {
            let mut world = World::start().await;
            let mut job = job("work", spec.clone());
            job["spec"]["manualSelector"] = true.into();
            job["spec"]["selector"] = json!({"matchLabels": {"app": "web"}});
            world.create(&format!("{BATCH}/jobs"), job).await;
            world.create(&format!("{CORE}/pods"), pod("p", json!({}))).await;
            assert_eq!(world.list("pods").len(), 1, "{spec}");
            assert_eq!(world.get("pods", "p")["metadata"]["ownerReferences"], Value::Null, "{spec}");
        });
    }
}

#[test]
fn a_changed_schedule_first_runs_at_its_next_time() {
    simulated(async {
        let mut world = World::start().await;
        let template = json!({"spec": job("tick", json!({}))["spec"]});
        let cron = json!({"metadata": {"name": "tick"}, "spec": {"schedule": "@every 24h", "jobTemplate": template}});
        world.create(&format!("{BATCH}/cronjobs"), cron).await;
        world.pass(300).await;
        world.patch(&format!("{BATCH}/cronjobs/tick"), json!({"spec": {"schedule": "@every 4m"}})).await;
        assert_eq!(world.list("batch/jobs").len(), 0);
        world.pass(180).await;
        assert_eq!(world.list("batch/jobs").len(), 1);
    });
}

#[test]
fn the_rollback_annotation_is_acted_on() {
    simulated(async {
        let mut world = World::start().await;
        let path = format!("{APPS}/deployments/web");
        world.create(&format!("{APPS}/deployments"), workload("web", json!({}))).await;
        world.patch(&path, json!({"spec": {"template": {"spec": {"hostname": "second"}}}})).await;
        world
            .patch(&path, json!({"metadata": {"annotations": {"deprecated.deployment.rollback.to": "1"}}}))
            .await;
        let deployment = world.get("apps/deployments", "web");
        assert_eq!(deployment["spec"]["template"]["spec"]["hostname"], Value::Null);
        assert_eq!(deployment["metadata"]["annotations"], json!({"deployment.kubernetes.io/revision": "3"}));
    });
}

#[test]
fn a_deployment_with_a_long_name_gets_pods() {
    simulated(async {
        let mut world = World::start().await;
        let mut deployment = workload("web", json!({}));
        deployment["metadata"]["name"] = "a".repeat(250).into();
        world.create(&format!("{APPS}/deployments"), deployment).await;
        assert_eq!(world.list("pods").len(), 1);
    });
}
