//! The Helm controller and its admission check. No Job runs here; the end-to-end tests run the real `helm`.

use std::time::Duration;

use api_client::Context;
use api_machinery::clock::{Clock, rfc3339_micro};
use api_machinery::entropy::Entropy;
use api_machinery::value_ext::ValueExt;
use apiserver::types::UserInfo;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{Cluster, Server, TRAEFIK, maps};

pub const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub const CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmcharts";
const CONFIGS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmchartconfigs";
pub const SECRETS: &str = "/api/v1/namespaces/default/secrets";
pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
pub const JOBS: &str = "/apis/batch/v1/jobs";
const ACCOUNT: &str = "skiff.dev/helm-service-account";

impl Cluster {
    /// Starts a server's manifests directory and Helm controller, and waits until the directory is applied.
    pub async fn start_helm(&self, has_traefik: bool) -> Server {
        let helm = addons::helm::Config {
            job_image: "helm".to_owned(),
            static_directory: self.path("static"),
            proxy: vec![("HTTPS_PROXY".to_owned(), "http://user:password@proxy.example".to_owned())],
            has_traefik,
        };
        let config = addons::Config {
            directory: self.path("s"),
            server_name: "s".to_owned(),
            disabled: Vec::new(),
            traefik_image: has_traefik.then(|| addons::TraefikImage::Pinned("traefik:1".to_owned())),
            helm: Some(helm.clone()),
            acme: None,
            resync_interval: Duration::from_millis(200),
        };
        let shutdown = CancellationToken::new();
        let context = Context {
            client: self.client.clone(),
            clock: Clock::system(),
            entropy: Entropy::from_os(),
            tasks: TaskTracker::new(),
            shutdown: shutdown.clone(),
        };

        self.write("s/started.yaml", &maps(&["started"], "one"));
        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::join!(addons::run(context.clone(), config), addons::helm::run(context, helm)).0
        });
        self.map_becomes("started", "one").await;
        Server { shutdown, task }
    }

    /// Returns the error, which is empty on success. Only `admin` has rights of its own.
    pub async fn attempt(&self, user: &str, method: &str, path: &str, body: &Value) -> String {
        let client = if user == "admin" {
            self.client.clone()
        } else {
            self.server.client(UserInfo::new(user, &["system:authenticated"]))
        };
        let content_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
        let response =
            client.request_text(request.body(body.to_string().into_bytes()).expect("a request")).await;
        response.err().map(|error| error.to_string()).unwrap_or_default()
    }

    pub async fn create(&self, user: &str, collection: &str, object: Value) {
        self.until(collection, Value::is_object).await;
        assert_eq!(self.attempt(user, "POST", collection, &object).await, "", "{object}");
    }

    /// Lets a user do everything with these resources in the default namespace.
    pub async fn grant(&self, user: &str, resources: &[&str]) {
        let role = json!({"metadata": {"name": user}, "rules": [{"apiGroups": ["*"], "resources": resources, "verbs": ["*"]}]});
        self.create("admin", &format!("{RBAC}/namespaces/default/roles"), role).await;
        let binding = json!({"metadata": {"name": user}, "roleRef": {"kind": "Role", "name": user}, "subjects": [{"kind": "User", "name": user}]});
        self.create("admin", &format!("{RBAC}/namespaces/default/rolebindings"), binding).await;
    }

    pub async fn reports(&self, collection: &str, name: &str, text: &str) -> Value {
        self.until(&format!("{collection}/{name}"), |object| {
            object.str_at("/status/conditions/0/message").contains(text)
        })
        .await
    }

    /// Installs CRDs that have k3s's default for `failurePolicy`.
    async fn install_k3s_crds(&self, labels: Value) {
        for kind in ["HelmChart", "HelmChartConfig"] {
            let policy = json!({"type": "string", "default": "reinstall"});
            let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"failurePolicy": policy}});
            let mut crd = crd("helm.cattle.io", "v1", kind, spec);
            crd["metadata"]["labels"] = labels.clone();
            self.create("admin", CRDS, crd).await;
        }
    }
}

fn crd(group: &str, version: &str, kind: &str, spec: Value) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": {
        "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
        "versions": [{"name": version, "served": true, "storage": true, "schema": schema}],
    }})
}

fn config(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": {"name": name}, "spec": spec})
}

pub fn chart(name: &str, spec: Value) -> Value {
    let mut chart =
        config(name, api_machinery::patch::merge::apply(&json!({"chart": "oci://charts.example/a"}), &spec));
    chart["kind"] = "HelmChart".into();
    chart
}

pub fn confined(mut object: Value) -> Value {
    object["metadata"]["annotations"][ACCOUNT] = "deployer".into();
    object
}

#[tokio::test]
async fn a_namespaces_owner_cannot_influence_a_run_with_cluster_admin() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant("ann", &["*"]).await;
    let named = |name: &str| json!({"metadata": {"name": name}});
    cluster
        .create("admin", SECRETS, json!({"metadata": {"name": "values"}, "stringData": {"a": "b: c"}}))
        .await;
    let secrets = json!([{"name": "values", "keys": ["a"]}, {"name": "optional", "keys": ["a"], "ignoreUpdates": true}]);
    cluster.create("admin", CHARTS, chart("web", json!({"valuesSecrets": secrets}))).await;
    cluster
        .create(
            "admin",
            CHARTS,
            chart("private", json!({"repoCAConfigMap": {"name": "ca"}, "authSecret": {"name": "login"}})),
        )
        .await;
    cluster.create("admin", CONFIGS, config("other", json!({"valuesSecrets": [{"name": "more"}]}))).await;

    let web = format!("{CHARTS}/web");
    let writes = [
        ("POST", CHARTS, chart("own", json!({}))),
        ("POST", CONFIGS, config("web", json!({}))),
        ("PATCH", &web, json!({"spec": {"jobImage": "mine"}})),
        ("PATCH", &format!("{web}/status"), json!({"status": {"releaseNamespace": "kube-system"}})),
        ("DELETE", &web, json!({})),
        ("DELETE", CHARTS, json!({})),
        ("PATCH", &format!("{SECRETS}/values"), json!({"stringData": {"a": "b: d"}})),
        ("DELETE", &format!("{SECRETS}/values"), json!({})),
        ("POST", SECRETS, named("optional")),
        ("POST", SECRETS, named("login")),
        ("POST", SECRETS, named("more")),
        ("POST", crate::MAPS, named("ca")),
    ];
    for (method, path, body) in writes {
        let error = cluster.attempt("ann", method, path, &body).await;
        assert!(error.contains("cluster-admin"), "{method} {path} {body}: {error}");
    }
    assert!(
        cluster
            .attempt("ann", "PATCH", &web, &confined(json!({})))
            .await
            .contains("cannot be added or removed")
    );
    cluster.create("ann", SECRETS, named("web")).await;

    let jobs = cluster.until(JOBS, |jobs| jobs["items"][0].is_object()).await;
    assert_eq!(jobs["items"][0]["metadata"]["namespace"], "kube-system");
    assert!(jobs.to_string().contains("HTTPS_PROXY") && !jobs.to_string().contains("password"));

    cluster.create("ann", CONFIGS, confined(config("web", json!({"valuesContent": "b: d"})))).await;
    cluster.reports(CHARTS, "web", "cannot configure what an administrator installs").await;
    assert_eq!(cluster.attempt("system:kube-controller-manager", "DELETE", &web, &json!({})).await, "");
}

#[tokio::test]
async fn a_users_chart_gets_only_what_a_pod_of_theirs_would() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant("ann", &["helmcharts", "pods"]).await;
    cluster.grant("bob", &["helmcharts"]).await;

    let beyond = [
        ("host", json!({"bootstrap": true})),
        ("elsewhere", json!({"targetNamespace": "kube-system"})),
        ("file", json!({"chart": "https://%{KUBERNETES_API}%/static/charts/a.tgz"})),
    ];
    for (name, spec) in beyond {
        cluster.create("ann", CHARTS, confined(chart(name, spec))).await;
        cluster.reports(CHARTS, name, "is not allowed with the annotation").await;
    }

    let own = confined(chart("own", json!({})));
    assert!(cluster.attempt("bob", "POST", CHARTS, &own).await.contains("permission to create pods"));
    cluster.create("ann", CHARTS, own).await;
    let job =
        cluster.until("/apis/batch/v1/namespaces/default/jobs/helm-install-own", Value::is_object).await;
    assert_eq!(job["spec"]["template"]["spec"]["serviceAccountName"], "deployer");
    assert!(!job.to_string().contains("HTTPS_PROXY") && !job.to_string().contains("priorityClassName"));
    assert!(
        !cluster
            .send("GET", &format!("{RBAC}/clusterrolebindings"), "")
            .await
            .to_string()
            .contains("skiff-helm")
    );
}

#[tokio::test]
async fn mistakes_are_reported_and_start_no_job() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    let cases = [
        (json!({"chart": null}), "chart or chartContent is required"),
        (json!({"chart": "nginx"}), "spec.repo"),
        (json!({"chartContent": "?"}), "base64"),
        (json!({"helmVersion": "v2"}), "spec.helmVersion"),
        (json!({"timeout": "soon"}), "spec.timeout"),
        (json!({"valuesSecrets": [{"name": "absent", "keys": ["a"]}]}), "Secret \"absent\" does not exist"),
        (json!({"valuesContent": "#".repeat(1_100_000)}), "exceed 1 MiB"),
        (json!({"securityContext": {"runAsUsr": 1}}), "runAsUsr"),
        (json!({"chart": "https://%{KUBERNETES_API}%/static/../s/started.yaml"}), "must not leave"),
        (json!({"chart": "https://%{KUBERNETES_API}%/static/a.tgz"}), "static/a.tgz"),
    ];
    for (index, (spec, message)) in cases.into_iter().enumerate() {
        let name = format!("c{index}");
        cluster.create("admin", CHARTS, chart(&name, spec)).await;
        cluster.reports(CHARTS, &name, message).await;
        cluster.send("DELETE", &format!("{CHARTS}/{name}"), "").await;
    }

    cluster.create("admin", CONFIGS, config("alone", json!({}))).await;
    cluster.reports(CONFIGS, "alone", "no HelmChart has this name").await;
    cluster.until(CHARTS, |charts| charts["items"] == json!([])).await;
    assert_eq!(cluster.send("GET", JOBS, "").await["items"], json!([]));
}

#[tokio::test]
async fn a_release_of_k3s_is_adopted_without_running_helm() {
    let cluster = Cluster::new().await;
    cluster.install_k3s_crds(json!({"skiff.dev/helm-controller": "true"})).await;
    let mut web = chart("web", json!({}));
    web["metadata"]["finalizers"] = json!(["wrangler.cattle.io/on-helm-chart-remove"]);
    web["metadata"]["annotations"]["helmcharts.cattle.io/managed-by"] = "helm-controller".into();
    cluster.create("admin", CHARTS, web).await;
    cluster.create("admin", CONFIGS, config("web", json!({}))).await;
    let labels = json!({"owner": "helm", "name": "web", "version": "7", "status": "deployed"});
    cluster
        .create(
            "admin",
            SECRETS,
            json!({"metadata": {"name": "sh.helm.release.v1.web.v7", "labels": labels}}),
        )
        .await;

    let _server = cluster.start_helm(false).await;
    let web = cluster.reports(CHARTS, "web", "revision 7 is deployed").await;
    assert_eq!(web["metadata"]["finalizers"], json!(["skiff.dev/helm-uninstall"]));
    for object in [web, cluster.send("GET", &format!("{CONFIGS}/web"), "").await] {
        assert!(object["spec"]["failurePolicy"].is_null());
    }
    assert_eq!(cluster.send("GET", JOBS, "").await["items"], json!([]));

    let path = format!("{CHARTS}/web");
    cluster.send("PATCH", &path, r#"{"spec": {"targetNamespace": "other"}}"#).await;
    cluster.reports(CHARTS, "web", "cannot move").await;
    cluster.send("PATCH", &path, r#"{"spec": {"targetNamespace": null, "version": "2"}}"#).await;
    cluster
        .until(JOBS, |jobs| jobs.str_at("/items/0/spec/template/spec/containers/0/args/0") == "upgrade")
        .await;

    // No Job can finish here, so the chart would stay if its release were being uninstalled.
    cluster.send("DELETE", &format!("{CRDS}/helmcharts.helm.cattle.io"), "").await;
    cluster.until(JOBS, |jobs| jobs["items"] == json!([])).await;
    cluster.until(&path, Value::is_null).await;
}

#[tokio::test]
async fn the_crds_of_another_controller_are_left_alone() {
    let cluster = Cluster::new().await;
    cluster.install_k3s_crds(json!({})).await;
    cluster.grant("ann", &["helmcharts"]).await;
    cluster.create("ann", CHARTS, chart("before", json!({}))).await;

    let _server = cluster.start_helm(false).await;
    cluster.create("ann", CHARTS, chart("after", json!({}))).await;
    for collection in [CRDS, CHARTS] {
        assert!(!cluster.send("GET", collection, "").await.to_string().contains("skiff.dev/"));
    }
}

#[tokio::test]
async fn there_are_no_helm_charts_while_another_server_would_admit_them_unchecked() {
    let cluster = Cluster::new().await;
    let metadata = json!({"name": "old", "labels": {"apiserver.kubernetes.io/identity": "kube-apiserver"}});
    let lease = json!({"metadata": metadata, "spec": {"renewTime": rfc3339_micro(Clock::system().now())}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    cluster.create("admin", leases, lease).await;
    cluster.start_helm(false).await.stop().await;
    assert_eq!(cluster.send("GET", CRDS, "").await["items"], json!([]));

    cluster.send("DELETE", &format!("{leases}/old"), "").await;
    let _server = cluster.start_helm(false).await;
    cluster.until(CHARTS, Value::is_object).await;
}

#[tokio::test]
async fn traefik_follows_its_helm_chart_config() {
    let cluster = Cluster::new().await;
    cluster
        .create("admin", CRDS, crd("traefik.io", "v1alpha1", "Middleware", json!({"type": "object"})))
        .await;
    let _server = cluster.start_helm(true).await;
    let configs = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmchartconfigs";
    let values = "
        image: {tag: 3.3.5}
        ports: {web: {redirectTo: websecure, forwardedHeaders: {trustedIPs: [10.0.0.0/8, '::1']}}, ssh: {port: 2222, expose: true}}
        persistence: {enabled: true}
        env: [{name: TZ, value: UTC}]
        hub: {token: secret}
        additionalArguments: not-a-list";
    cluster.create("admin", configs, config("traefik", json!({"valuesContent": values}))).await;
    cluster.reports(configs, "traefik", "all values but these: additionalArguments, hub.token").await;

    let expected = [
        "traefik:3.3.5",
        "trustedIPs=10.0.0.0/8,::1",
        "entrypoint.to=:443",
        "ssh.address=:2222/tcp",
        "UTC",
        "claimName",
    ];
    cluster
        .until(TRAEFIK, |found| expected.iter().all(|text| found["spec"].to_string().contains(text)))
        .await;
    cluster.event("raise or remove image.tag").await;
    let own_crd = cluster.send("GET", &format!("{CRDS}/middlewares.traefik.io"), "").await;
    assert!(!own_crd.to_string().contains("stripPrefix"), "a CRD of the user is kept");
    let packaged_crd = cluster.send("GET", &format!("{CRDS}/ingressroutes.traefik.io"), "").await.to_string();
    assert!(
        packaged_crd.contains("entryPoints") && !packaged_crd.contains("f:versions"),
        "anyone can apply over it"
    );

    let image = "/spec/template/spec/containers/0/image";
    cluster.send("PATCH", &format!("{configs}/traefik"), r#"{"spec": {"valuesContent": "a: b: c"}}"#).await;
    cluster.reports(configs, "traefik", "valuesContent: line 1").await;
    assert_eq!(cluster.send("GET", TRAEFIK, "").await.str_at(image), "traefik:3.3.5");

    cluster.send("DELETE", &format!("{configs}/traefik"), "").await;
    cluster.until(TRAEFIK, |found| found.str_at(image) == "traefik:1").await;
    let claim =
        cluster.send("GET", "/api/v1/namespaces/kube-system/persistentvolumeclaims/traefik", "").await;
    assert!(claim.is_object() && claim["metadata"]["deletionTimestamp"].is_null());
}
