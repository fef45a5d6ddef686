//! The add-on controller against a real API server in this process.

mod helm;
mod helm_authority;
mod traefik_image;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addons::TraefikImage;
use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use apiserver::gate::{GateConfig, cluster_gate};
use apiserver::limits::Limits;
use apiserver::tokens::Tokens;
use apiserver::types::UserInfo;
use apiserver::{ApiServer, Dependencies};
use serde_json::Value;
use store::simdisk::SimDisk;
use store::{EmbeddedStore, Options};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TRAEFIK: &str = "/apis/apps/v1/namespaces/kube-system/deployments/traefik";
const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.com}
spec:
  group: example.com
  names: {kind: Gadget, plural: gadgets}
  scope: Namespaced
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
";

struct Cluster {
    client: kube::Client,
    root: tempfile::TempDir,
    server: Arc<ApiServer>,
}

/// A running controller.
struct Server {
    shutdown: CancellationToken,
    task: JoinSet<anyhow::Result<()>>,
}

impl Server {
    async fn stop(mut self) {
        self.shutdown.cancel();
        self.task.join_next().await.expect("a task").expect("no panic").expect("no error");
    }
}

impl Cluster {
    async fn new() -> Self {
        let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
        let clock = Clock::system();
        let entropy = Entropy::seeded(3);
        let dependencies = Dependencies {
            store: Arc::new(store),
            catalog: apiserver::catalog::Catalog::built_in(),
            clock: clock.clone(),
            entropy: entropy.clone(),
            kubelets: Arc::new(apiserver::proxy::NoKubelets),
        };
        let tokens = Tokens::ephemeral("https://kubernetes.default.svc", entropy.clone()).expect("tokens");
        let gate = GateConfig { clock, entropy, tokens: Arc::new(tokens), limits: Limits::default() };
        let server = ApiServer::start(apiserver::Config::default(), dependencies, cluster_gate(gate)).await;
        let server = server.expect("an API server");
        let client = server.client(UserInfo::new("admin", &["system:masters", "system:authenticated"]));
        Self { client, root: tempfile::tempdir().expect("a temporary directory"), server }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Writes `SERVER/FILE` atomically.
    fn write(&self, name: &str, text: &str) {
        std::fs::create_dir_all(self.path(name).parent().expect("a parent")).expect("created");
        host::files::write_atomic(&self.path(name), text.as_bytes(), 0o600).expect("written");
    }

    fn start(&self, name: &str, disabled: &[&str], traefik_image: Option<&str>) -> Server {
        self.start_with(name, disabled, traefik_image.map(|image| TraefikImage::Pinned(image.to_owned())))
    }

    fn start_with(&self, name: &str, disabled: &[&str], traefik_image: Option<TraefikImage>) -> Server {
        let config = addons::Config {
            directory: self.path(name),
            server_name: name.to_owned(),
            disabled: disabled.iter().map(|name| (*name).to_owned()).collect(),
            traefik_image,
            helm: None,
            acme: None,
            resync_interval: Duration::from_millis(200),
        };
        let shutdown = CancellationToken::new();
        let mut task = JoinSet::new();
        let context = Context {
            client: self.client.clone(),
            clock: Clock::system(),
            entropy: Entropy::from_os(),
            tasks: TaskTracker::new(),
            shutdown: shutdown.clone(),
        };
        task.spawn(addons::run(context, config));
        Server { shutdown, task }
    }

    /// The response, or null for a missing object.
    async fn send(&self, method: &str, path: &str, body: &str) -> Value {
        let request = http::Request::builder().method(method).uri(path);
        let request = if body.is_empty() {
            request
        } else {
            request.header("content-type", "application/merge-patch+json")
        };
        match self.client.request_text(request.body(body.as_bytes().to_vec()).expect("a request")).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Value::Null,
            response => serde_json::from_str(&response.expect(path)).expect("JSON"),
        }
    }

    async fn until(&self, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        for _ in 0..2400 {
            last = self.send("GET", path, "").await;
            if wanted(&last) {
                return last;
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        panic!("{path} is still {last}\n{}", self.send("GET", "/api/v1/events", "").await);
    }

    async fn map_becomes(&self, name: &str, value: &str) -> Value {
        self.until(&format!("{MAPS}/{name}"), |map| map["data"]["key"] == value).await
    }

    async fn has_map(&self, name: &str) -> bool {
        !self.send("GET", &format!("{MAPS}/{name}"), "").await.is_null()
    }

    /// Waits for an event, and returns all events as text.
    async fn event(&self, words: &str) -> String {
        let has = |event: &Value| event["message"].as_str().is_some_and(|message| message.contains(words));
        let is_there = |list: &Value| list["items"].as_array().is_some_and(|events| events.iter().any(has));
        self.until("/api/v1/namespaces/kube-system/events", is_there).await.to_string()
    }
}

/// One document of two lines for each name.
fn maps(names: &[&str], value: &str) -> String {
    let map = |name| {
        format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{key: {value}}}}}\n---\n"
        )
    };
    names.iter().map(map).collect()
}

#[tokio::test]
async fn files_are_applied_in_dependency_order_and_kept_applied() {
    let cluster = Cluster::new().await;
    let gadget = "{apiVersion: example.com/v1, kind: Gadget, metadata: {name: g, namespace: shop}}";
    cluster.write("s/a.yaml", &format!("{}{gadget}", maps(&["kept"], "one")));
    cluster.write("s/z/crds.yml", CRD);
    cluster.write("s/skipped.yaml.skip", "");
    cluster.write("s/skipped.yaml", &maps(&["skipped"], "one"));
    let _server = cluster.start("s", &[], None);
    cluster.until("/apis/example.com/v1/namespaces/shop/gadgets/g", |found| !found.is_null()).await;
    let events = cluster.event("crds.yml").await;
    assert!(!events.contains("Warning") && !cluster.has_map("skipped").await, "{events}");

    let kept = format!("{MAPS}/kept");
    cluster.send("PATCH", &kept, r#"{"data": {"key": "edited", "other": "mine"}}"#).await;
    assert_eq!(cluster.map_becomes("kept", "one").await["data"]["other"], "mine");
    cluster.send("DELETE", &kept, "").await;
    cluster.map_becomes("kept", "one").await;
    std::fs::remove_file(cluster.path("s/skipped.yaml.skip")).expect("removed");
    cluster.map_becomes("skipped", "one").await;
}

#[tokio::test]
async fn only_a_valid_file_deletes_objects() {
    let cluster = Cluster::new().await;
    cluster.write("s/a.yaml", &format!("{}{CRD}", maps(&["first", "dropped", "moved"], "one")));
    let server = cluster.start("s", &[], None);
    let moved = cluster.map_becomes("moved", "one").await;
    let first = maps(&["first"], "two");
    for (text, error) in [
        (format!("{first}a: b: c"), "a.yaml: line 3: mapping values are not allowed"),
        (String::new(), "a.yaml: line 1: the file is empty"),
        ("# a header\n---\n".to_owned(), "a.yaml: the file has only comments"),
        (first.replace("data:", "\u{200b}data:"), "; line 1 contains U+200B (zero-width space)"),
        (
            format!("{first}{{apiVersion: v1, kind: Secret, metadata: {{name: s}}, dat: {{}}}}"),
            "line 3: Secret \"s\": ",
        ),
        (format!("{first}{{apiVersion: v2, kind: Secret, metadata: {{name: s}}}}"), "the kind is not served"),
        (format!("{first}{first}"), "line 3: ConfigMap \"first\": already declared in "),
    ] {
        cluster.write("s/a.yaml", &text);
        cluster.event(error).await;
        assert!(cluster.has_map("dropped").await, "{error}");
    }

    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {pin: [hunter2]}}";
    cluster.write("s/a.yaml", secret);
    assert!(!cluster.event("pin: expected string").await.contains("hunter2"));

    // The record of a file's objects survives a restart.
    server.stop().await;
    cluster.write("s/a.yaml", &first);
    cluster.write("s/b.yaml", &maps(&["moved"], "two"));
    let server = cluster.start("s", &[], None);
    cluster.until(&format!("{MAPS}/dropped"), Value::is_null).await;
    cluster.event("deleted what the file no longer has: ConfigMap \"dropped\"").await;
    assert_eq!(cluster.map_becomes("moved", "two").await["metadata"]["uid"], moved["metadata"]["uid"]);
    assert_eq!(cluster.send("GET", "/api/v1/namespaces/shop", "").await["status"]["phase"], "Active");

    server.stop().await;
    std::fs::remove_file(cluster.path("s/b.yaml")).expect("removed");
    let _server = cluster.start("s", &["a"], None);
    cluster.until("/api/v1/namespaces/kube-system/configmaps/skiff-addon-a", Value::is_null).await;
    assert!(
        !cluster.has_map("first").await
            && cluster.has_map("moved").await
            && cluster.path("s/a.yaml").exists()
    );
}

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";

fn deployment(more_spec: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: web}}, spec: {{{more_spec}, selector: {{matchLabels: {{a: b}}}},
          template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: web}}]}}}}}}}}\n---\n"
    )
}

#[tokio::test]
async fn the_update_strategy_follows_the_file() {
    let cluster = Cluster::new().await;
    let _server = cluster.start("s", &[], None);
    for (spec, expected) in [
        ("replicas: 1", "RollingUpdate"),
        ("strategy: {type: Recreate}", "Recreate"),
        ("replicas: 2", "RollingUpdate"),
    ] {
        cluster.write("s/a.yaml", &deployment(spec));
        cluster.until(WEB, |found| found["spec"]["strategy"]["type"] == expected).await;
    }
}

#[tokio::test]
async fn the_end_of_an_error_in_the_directory_is_reported() {
    let cluster = Cluster::new().await;
    for file in ["s/a.yaml", "s/a.yml"] {
        cluster.write(file, &maps(&["twice"], "one"));
    }
    let _server = cluster.start("s", &[], None);
    cluster.event("has the same add-on name").await;

    cluster.write("s/a.yml.skip", "");
    cluster.event("All manifests can be read again").await;
}

#[tokio::test]
async fn controllers_keep_what_they_change_or_remove() {
    let cluster = Cluster::new().await;
    let job = |image: &str| {
        format!(
            "{{apiVersion: batch/v1, kind: Job, metadata: {{name: seed}}, spec: {{ttlSecondsAfterFinished: 0,
              template: {{spec: {{restartPolicy: Never, containers: [{{name: c, image: {image}}}]}}}}}}}}\n---\n"
        )
    };
    let others = maps(&["placeholder"], "''") + &maps(&["contested", "last"], "one");
    cluster.write("s/a.yaml", &(job("one") + &deployment("replicas: 1") + &others));
    let server = cluster.start("s", &[], None);
    cluster.event("Applied ").await;

    let seed = "/apis/batch/v1/namespaces/default/jobs/seed";
    cluster.send("DELETE", &format!("{seed}?propagationPolicy=Background"), "").await;
    let scale = format!("{WEB}/scale?fieldManager=kube-controller-manager");
    cluster.send("PATCH", &scale, r#"{"spec": {"replicas": 5}}"#).await;
    let set = async |name: &str, manager: &str| {
        cluster
            .send("PATCH", &format!("{MAPS}/{name}?fieldManager={manager}"), r#"{"data": {"key": "theirs"}}"#)
            .await
    };
    set("placeholder", "injector").await;
    for _ in 0..2 {
        set("contested", "operator").await;
        cluster.map_becomes("contested", "one").await;
    }
    set("contested", "operator").await;
    cluster.event("the fields that \"operator\" sets are left to it").await;
    cluster.map_becomes("contested", "theirs").await;

    server.stop().await;
    set("last", "kubectl-edit").await;
    let _server = cluster.start("s", &[], None);
    cluster.map_becomes("last", "one").await;
    assert_eq!(cluster.send("GET", WEB, "").await["spec"]["replicas"], 5);
    assert_eq!(cluster.send("GET", &format!("{MAPS}/placeholder"), "").await["data"]["key"], "theirs");
    assert!(cluster.send("GET", seed, "").await.is_null());

    cluster.write("s/a.yaml", &(job("two") + &deployment("replicas: 2")));
    cluster.until(WEB, |found| found["spec"]["replicas"] == 2).await;
    assert!(!cluster.send("GET", seed, "").await.is_null());
}

#[tokio::test]
async fn of_several_servers_the_newest_file_counts() {
    let cluster = Cluster::new().await;
    let write = |name: &str, text: String, seconds: u64| {
        cluster.write("next", &text);
        let file = std::fs::File::open(cluster.path("next")).expect("opened");
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(seconds)).expect("set");
        std::fs::rename(cluster.path("next"), cluster.path(name)).expect("moved");
    };
    cluster.write("one/own.yaml", &maps(&["only-one"], "a"));
    cluster.write("two/other.yaml", &maps(&["only-two"], "a"));
    write("one/shared.yaml", maps(&["shared", "old"], "old"), 1);
    write("two/shared.yaml", maps(&["shared", "old"], "old"), 2);
    let _one = cluster.start("one", &[], None);
    let two = cluster.start("two", &[], None);
    for (name, value) in [("only-one", "a"), ("only-two", "a"), ("old", "old")] {
        cluster.map_becomes(name, value).await;
    }
    write("two/shared.yaml", maps(&["shared"], "new"), 3);
    cluster.event("one/shared.yaml: not applied, because server \"two\" has a newer version").await;
    cluster.until(&format!("{MAPS}/old"), Value::is_null).await;
    cluster.map_becomes("shared", "new").await;

    two.stop().await;
    cluster.send("DELETE", &format!("{MAPS}/shared"), "").await;
    write("one/shared.yaml", maps(&["shared"], "new"), 1);
    cluster.map_becomes("shared", "new").await;
}

#[tokio::test]
async fn traefik_follows_its_flags() {
    let cluster = Cluster::new().await;
    for image in ["traefik:8", "mirror.example/traefik:9"] {
        let server = cluster.start("s", &[], Some(image));
        cluster
            .until(TRAEFIK, |found| found["spec"]["template"]["spec"]["containers"][0]["image"] == image)
            .await;
        assert!(!cluster.event("Applied ").await.contains("Warning"));
        server.stop().await;
    }
    let _server = cluster.start("s", &[], None);
    cluster.until(TRAEFIK, |found| found.is_null() && !cluster.path("s/traefik.yaml").exists()).await;
    assert!(cluster.send("GET", "/apis/networking.k8s.io/v1/ingressclasses/traefik", "").await.is_null());
}
