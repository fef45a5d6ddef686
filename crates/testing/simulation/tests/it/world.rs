//! A cluster with short ways to write and inspect objects, and manifests for it.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use hollow_node::NodeScript;
use serde_json::{Value, json};
use simulation::cluster::Cluster;
use simulation::interception::{Call, Interception};
use tokio::time::Instant;

pub const CORE: &str = "/api/v1/namespaces/default";
pub const APPS: &str = "/apis/apps/v1/namespaces/default";
pub const BATCH: &str = "/apis/batch/v1/namespaces/default";
pub const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
pub const THINGS: &str = "/apis/test.example/v1/namespaces/default/things";
pub const TRACKING: &str = "batch.kubernetes.io/job-tracking";

pub fn simulated(story: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(story);
}

/// A cluster with one node. Each write is followed by some virtual time, in which the controllers react.
pub struct World(pub Cluster);

impl World {
    pub async fn start() -> Self {
        let mut world = Self(Cluster::start(1).await.expect("a cluster"));
        world.add_node(1);
        world.pass(5).await;
        world
    }

    pub fn add_node(&mut self, number: u8) {
        let capacity = [("cpu", "4"), ("memory", "8Gi"), ("pods", "110")];
        self.0.add_node(NodeScript {
            name: format!("n{number}"),
            capacity: capacity.map(|(name, amount)| (name.to_owned(), amount.to_owned())).into(),
            labels: [].into(),
            start: Duration::from_secs(1),
            stop: Duration::from_secs(1),
            number: number.into(),
        });
    }

    pub fn intercept(&self, decide: impl Fn(Call<'_>) -> Option<Interception> + Send + Sync + 'static) {
        self.0.intercept(Some(Arc::new(decide)));
    }

    /// From now on, the components' requests with this method fail if their path ends like this.
    pub fn fail(&self, method: &'static str, path_end: &'static str, code: u16) {
        self.intercept(move |call| {
            (call.method == method && call.path.ends_with(path_end)).then_some(Interception::Fail(code))
        });
    }

    pub fn stop_intercepting(&self) {
        self.0.intercept(None);
    }

    pub async fn pass(&mut self, seconds: u64) {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        while let Ok(changed) = tokio::time::timeout_at(deadline, self.0.changed()).await {
            changed.expect("the store works");
        }
    }

    pub async fn send(&mut self, method: &str, path: &str, content_type: Option<&str>, body: &Value) {
        let sent = self.0.request(method, path, content_type, body.to_string().into_bytes()).await;
        sent.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
        self.pass(8).await;
    }

    pub async fn create(&mut self, path: &str, object: Value) {
        self.send("POST", path, None, &object).await;
    }

    pub async fn patch(&mut self, path: &str, patch: Value) {
        self.send("PATCH", path, Some("application/strategic-merge-patch+json"), &patch).await;
    }

    pub async fn delete(&mut self, path: &str, policy: &str) {
        self.send("DELETE", path, None, &json!({"propagationPolicy": policy})).await;
    }

    /// The stored objects of a kind, such as `apps/replicasets`.
    pub fn list(&self, kind: &str) -> Vec<Value> {
        self.0.observe(|observer| observer.of_kind(kind).map(|(_, object)| object.clone()).collect())
    }

    pub fn get(&self, kind: &str, name: &str) -> Value {
        let found = self.list(kind).into_iter().find(|object| object["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
    }

    pub fn has(&self, kind: &str, name: &str) -> bool {
        self.list(kind).iter().any(|object| object["metadata"]["name"] == name)
    }

    pub fn names(&self, kind: &str) -> Vec<Value> {
        self.list(kind).iter().map(|object| object["metadata"]["name"].clone()).collect()
    }

    /// Whether an object has a condition that is true.
    pub fn is(&self, kind: &str, name: &str, condition_type: &str) -> bool {
        let object = self.get(kind, name);
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == condition_type && condition["status"] == "True")
    }

    pub fn uids(&self, kind: &str) -> Vec<Value> {
        self.list(kind).iter().map(|object| object["metadata"]["uid"].clone()).collect()
    }

    pub fn has_event(&self, reason: &str) -> bool {
        self.list("events").iter().any(|event| event["reason"] == reason)
    }

    /// Defines the custom kind Thing, which has a `scale` subresource, and creates one with these replicas.
    pub async fn add_thing(&mut self, replicas: i32) -> Value {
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

    pub async fn add_budget(&mut self, name: &str) {
        let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
        self.create(BUDGETS, json!({"metadata": {"name": name}, "spec": spec})).await;
    }

    pub fn budget_status(&self) -> Value {
        self.get("policy/poddisruptionbudgets", "web")["status"].clone()
    }
}

pub fn controlled_by(api_version: &str, kind: &str, owner: &Value) -> Value {
    let metadata = &owner["metadata"];
    json!([{"apiVersion": api_version, "kind": kind, "name": metadata["name"], "uid": metadata["uid"], "controller": true}])
}

pub fn template(name: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web", "set": name}}, "spec": {"containers": [{"name": "c", "image": "web:1"}]}})
}

pub fn pod(name: &str, metadata: Value) -> Value {
    let mut pod = template(name);
    pod["metadata"]["name"] = name.into();
    api_machinery::patch::merge::apply(&pod, &json!({"metadata": metadata}))
}

/// A ReplicaSet, StatefulSet or DaemonSet.
pub fn workload(name: &str, spec: Value) -> Value {
    let selector = json!({"matchLabels": {"set": name}});
    let workload =
        json!({"metadata": {"name": name}, "spec": {"selector": selector, "template": template(name)}});
    api_machinery::patch::merge::apply(&workload, &json!({"spec": spec}))
}

pub fn job(name: &str, spec: Value) -> Value {
    let mut job = json!({"metadata": {"name": name}, "spec": {"template": template(name)}});
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    api_machinery::patch::merge::apply(&job, &json!({"spec": spec}))
}

/// A CronJob named `tick` that runs every two minutes, counted from the start of the simulation.
pub fn cron_job(spec: Value) -> Value {
    let template = json!({"spec": job("tick", json!({}))["spec"]});
    let cron =
        json!({"metadata": {"name": "tick"}, "spec": {"schedule": "*/2 * * * *", "jobTemplate": template}});
    api_machinery::patch::merge::apply(&cron, &json!({"spec": spec}))
}

/// Owner references to a kind that is not served, whose dependents the garbage collector keeps.
pub fn unknown_controller(kind: &str) -> Value {
    controlled_by("unknown.example/v1", kind, &json!({"metadata": {"name": "owner", "uid": "unknown"}}))
}

/// Owner references to a ConfigMap that does not exist.
pub fn deleted_owner() -> Value {
    controlled_by("v1", "ConfigMap", &json!({"metadata": {"name": "deleted", "uid": "deleted"}}))
}
