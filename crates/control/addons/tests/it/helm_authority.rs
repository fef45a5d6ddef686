//! A Helm Job with cluster-admin takes no orders from weaker users, and gives them neither its token nor its values.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::helm::{CHARTS, CRDS, JOBS, RBAC, SECRETS, chart, confined};
use crate::{Cluster, MAPS};

const SYSTEM: &str = "/api/v1/namespaces/kube-system";
const SYSTEM_CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts";
const SYSTEM_JOBS: &str = "/apis/batch/v1/namespaces/kube-system/jobs";
const NODES: &str = "/api/v1/nodes";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const HELM_JOBS: &str = "node-restriction.kubernetes.io/helm-jobs";
const WRITTEN_BY: &str = "skiff.dev/written-by";
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// A method, a path and a body.
type Request = (&'static str, String, Value);

impl Cluster {
    /// Lets a user do everything with these resources in all namespaces.
    async fn grant_everywhere(&self, user: &str, resources: &[&str]) {
        let rules = json!([{"apiGroups": ["*"], "resources": resources, "verbs": ["*"]}]);
        let role = json!({"metadata": {"name": user}, "rules": rules});
        self.create("admin", &format!("{RBAC}/clusterroles"), role).await;

        let binding = json!({
            "metadata": {"name": user},
            "roleRef": {"kind": "ClusterRole", "name": user},
            "subjects": [{"kind": "User", "name": user}],
        });
        self.create("admin", &format!("{RBAC}/clusterrolebindings"), binding).await;
    }

    async fn assert_refused(&self, user: &str, requests: &[Request], reason: &str) {
        let mut admitted = Vec::new();
        for (method, path, body) in requests {
            let error = self.attempt(user, method, path, body).await;
            if !error.contains(reason) {
                admitted.push(format!("{method} {path} {body}: {error}"));
            }
        }
        assert_eq!(admitted, [""; 0]);
    }

    async fn patch_as(&self, user: &str, path: &str, patch: Value) {
        assert_eq!(self.attempt(user, "PATCH", path, &patch).await, "", "{path} {patch}");
    }

    /// Creates the chart `web` in `kube-system`, and returns its Job.
    async fn start_job(&self, spec: Value) -> Value {
        self.create("admin", SYSTEM_CHARTS, chart("web", spec)).await;
        self.until(&format!("{SYSTEM_JOBS}/helm-install-web"), Value::is_object).await
    }
}

fn record(name: &str, release: &str) -> Value {
    let labels = json!({"owner": "helm", "name": release, "version": "1", "status": "deployed"});
    json!({"metadata": {"name": name, "labels": labels}})
}

fn pod_spec(job: &Value) -> &Value {
    &job["spec"]["template"]["spec"]
}

/// The pod that the Job controller would create.
fn pod_of(job: &Value) -> Value {
    let owner = json!({
        "apiVersion": "batch/v1", "kind": "Job", "name": meta::name(job), "uid": meta::uid(job), "controller": true,
    });
    let mut pod = job["spec"]["template"].clone();
    pod["metadata"]["name"] = "helm".into();
    pod["metadata"]["ownerReferences"] = json!([owner]);
    pod
}

#[tokio::test]
async fn a_team_cannot_write_the_records_of_an_administrators_release() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant("ann", &["*"]).await;
    cluster.create("ann", SECRETS, record("sh.helm.release.v1.own.v1", "own")).await;
    cluster.create("admin", SECRETS, record("sh.helm.release.v1.web.v1", "web")).await;

    // An administrator's own run of Helm is taken over.
    let job = cluster.start_job(json!({"targetNamespace": "default"})).await;
    assert_eq!(pod_spec(&job)["containers"][0]["args"][0], "upgrade");

    let web = format!("{SECRETS}/sh.helm.release.v1.web.v1");
    let own = format!("{SECRETS}/sh.helm.release.v1.own.v1");
    let labels = |labels: Value| json!({"metadata": {"labels": labels}});
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1"});
    let requests = [
        ("PATCH", web.clone(), json!({"stringData": {"release": "hers"}})),
        ("PATCH", web.clone(), labels(json!({"status": "uninstalled"}))),
        ("PATCH", web.clone(), labels(json!({"owner": null}))),
        ("PATCH", web.clone(), json!({"metadata": {"ownerReferences": [owner]}})),
        ("PATCH", own.clone(), labels(json!({"name": "web"}))),
        ("POST", SECRETS.to_owned(), record("any-name", "web")),
        ("POST", SECRETS.to_owned(), json!({"metadata": {"name": "sh.helm.release.v1.web.v2"}})),
        ("POST", MAPS.to_owned(), record("any-name", "web")),
        ("DELETE", web.clone(), json!({})),
        ("DELETE", format!("{SECRETS}?labelSelector=name%3Dweb"), json!({})),
    ];
    cluster.assert_refused("ann", &requests, "record of the HelmChart kube-system/web").await;

    // Neither does an operator that writes Secrets on her behalf.
    cluster.grant_everywhere("sealed-secrets", &["secrets"]).await;
    cluster.assert_refused("sealed-secrets", &requests[..1], "cluster-admin").await;

    // Her own releases stay hers, and so does one that the chart has let go.
    cluster.patch_as("ann", &own, labels(json!({"status": "superseded"}))).await;
    let unmanaged = json!({"metadata": {"annotations": {"helmcharts.helm.cattle.io/unmanaged": "true"}}});
    cluster.patch_as("admin", &format!("{SYSTEM_CHARTS}/web"), unmanaged).await;
    cluster.patch_as("ann", &web, labels(json!({"status": "superseded"}))).await;
}

#[tokio::test]
async fn a_record_from_before_the_chart_is_not_run_until_an_administrator_accepts_it() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant("ann", &["*"]).await;

    // Helm does not need the label with the version.
    let mut planted = record("planted", "web");
    planted["metadata"]["labels"]["version"] = "none".into();
    cluster.create("ann", SECRETS, planted).await;
    let path = format!("{SECRETS}/planted");
    let unmark = json!({"metadata": {"annotations": {WRITTEN_BY: null}}});
    cluster.patch_as("ann", &path, unmark.clone()).await;

    cluster.create("admin", SYSTEM_CHARTS, chart("web", json!({"targetNamespace": "default"}))).await;
    let web =
        cluster.until(&format!("{SYSTEM_CHARTS}/web"), |web| web["status"]["conditions"].is_array()).await;
    assert_eq!(web["status"]["conditions"][0]["reason"], "UntrustedRelease");
    assert!(web.str_at("/status/conditions/0/message").contains("recorded by \"ann\""), "{web}");
    assert_eq!(cluster.send("GET", JOBS, "").await["items"], json!([]));

    cluster.patch_as("admin", &path, unmark).await;
    cluster.until(&format!("{SYSTEM_JOBS}/helm-install-web"), Value::is_object).await;
}

#[tokio::test]
async fn the_records_of_a_teams_chart_are_written_by_its_job_and_by_those_who_create_pods() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    let deployer = "system:serviceaccount:default:deployer";
    cluster.grant("ann", &["*"]).await;
    for user in ["bob", deployer] {
        cluster.grant(user, &["secrets"]).await;
    }
    cluster.create("ann", CHARTS, confined(chart("own", json!({})))).await;
    let job =
        cluster.until("/apis/batch/v1/namespaces/default/jobs/helm-install-own", Value::is_object).await;
    assert!(pod_spec(&job)["affinity"].is_null(), "any node may run it");

    cluster.create(deployer, SECRETS, record("first", "own")).await;
    cluster.create("ann", SECRETS, record("second", "own")).await;
    let inputs = format!("{SECRETS}/{}", pod_spec(&job).str_at("/volumes/0/secret/secretName"));
    let requests = [("POST", SECRETS.to_owned(), record("third", "own")), ("DELETE", inputs, json!({}))];
    cluster.assert_refused("bob", &requests, "permission to create pods").await;
}

#[tokio::test]
async fn a_job_runs_only_on_servers_and_on_nodes_that_an_administrator_names() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant_everywhere("on-call", &["nodes"]).await;
    cluster.create("admin", NODES, json!({"metadata": {"name": "worker"}})).await;
    let worker = format!("{NODES}/worker");
    let label = |key: &str, value: Value| json!({"metadata": {"labels": {key: value}}});

    // Someone who may edit Nodes cannot pass a worker off as a server.
    cluster.patch_as("on-call", &worker, label(CONTROL_PLANE, json!("true"))).await;
    let requests =
        [json!("true"), Value::Null].map(|value| ("PATCH", worker.clone(), label(HELM_JOBS, value)));
    cluster.assert_refused("on-call", &requests, "cluster-admin").await;

    let job = cluster.start_job(json!({})).await;
    let servers =
        json!([{"key": CONTROL_PLANE, "operator": "Exists"}, {"key": HELM_JOBS, "operator": "DoesNotExist"}]);
    let named = json!([{"key": HELM_JOBS, "operator": "In", "values": ["true"]}]);
    assert_eq!(
        pod_spec(&job)["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
        json!({"nodeSelectorTerms": [{"matchExpressions": servers}, {"matchExpressions": named}]})
    );
    cluster
        .reports(SYSTEM_CHARTS, "web", &format!("kubectl label node NAME --overwrite {HELM_JOBS}=true"))
        .await;

    // The waiting Job is replaced by one that tolerates the node's taint, but not its being down.
    let mut named_and_tainted = label(HELM_JOBS, json!("true"));
    named_and_tainted["spec"]["taints"] = ["dedicated", "node.kubernetes.io/unreachable"]
        .map(|key| json!({"key": key, "effect": "NoSchedule"}))
        .into();
    cluster.patch_as("admin", &worker, named_and_tainted).await;
    let tolerations = json!([{"key": "dedicated", "operator": "Exists"}]);
    cluster
        .until(&format!("{SYSTEM_JOBS}/helm-install-web"), |job| pod_spec(job)["tolerations"] == tolerations)
        .await;
}

#[tokio::test]
async fn values_are_only_in_the_jobs_secret() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    let job = cluster
        .start_job(json!({
            "chart": "https://robot:hidden-1@charts.example/a.tgz",
            "set": {"text": "hidden-2", "map": {"key": "hidden-3"}, "list": "{hidden-4}"},
        }))
        .await;
    assert!(!job.to_string().contains("hidden"), "{job}");
    assert_eq!(pod_spec(&job)["containers"][0]["terminationMessagePolicy"], "File");

    let name = pod_spec(&job).str_at("/volumes/0/secret/secretName");
    let secret = cluster.send("GET", &format!("{SYSTEM}/secrets/{name}"), "").await;
    let file =
        |name: &str| String::from_utf8(STANDARD.decode(secret["data"].str_field(name)).unwrap()).unwrap();
    let arguments = file("arguments.sh");
    assert!(!arguments.contains("hidden"), "{arguments}");
    for (index, key, value) in
        [(0, "list[0]", "hidden-4"), (2, "map.key", "hidden-3"), (4, "text", "hidden-2")]
    {
        assert!(
            arguments.contains(&format!("'--set-file={key}=/config/HelmChart.set.{index}'")),
            "{arguments}"
        );
        assert_eq!(file(&format!("HelmChart.set.{index}")), value);
    }
    assert!(file("repo-index.yaml").contains(r#"["https://charts.example/a.tgz"]"#));
    assert!(file("repositories.yaml").contains(r#""password":"hidden-1""#));
}

#[tokio::test]
async fn an_add_on_in_kube_system_cannot_reach_into_a_job() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    let resources = ["secrets", "serviceaccounts", "serviceaccounts/token", "jobs", "pods", "pods/exec"];
    cluster.grant_everywhere("add-on", &resources).await;
    cluster.grant_everywhere("viewer", &["pods/log"]).await;
    cluster
        .create("admin", &format!("{SYSTEM}/serviceaccounts"), json!({"metadata": {"name": "default"}}))
        .await;

    let job = cluster.start_job(json!({})).await;
    let account = pod_spec(&job).str_field("serviceAccountName");
    let secret = pod_spec(&job).str_at("/volumes/0/secret/secretName");
    let pods = format!("{SYSTEM}/pods");
    let own_pod = |name: &str, mut spec: Value| {
        spec["containers"] = json!([{"name": "main", "image": "mine"}]);
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let token_secret = json!({
        "metadata": {"name": "token", "annotations": {"kubernetes.io/service-account.name": account}},
        "type": "kubernetes.io/service-account-token",
    });
    let mounts_secret = json!({"volumes": [{"name": "v", "secret": {"secretName": secret}}]});
    let requests = [
        ("POST", format!("{SYSTEM}/secrets"), token_secret),
        ("POST", format!("{SYSTEM}/serviceaccounts/{account}/token"), json!({"spec": {}})),
        ("POST", pods.clone(), own_pod("token", json!({"serviceAccountName": account}))),
        ("POST", pods.clone(), own_pod("values", mounts_secret)),
        ("POST", pods.clone(), pod_of(&job)),
        ("PATCH", format!("{SYSTEM_JOBS}/helm-install-web"), json!({"spec": {"suspend": true}})),
        ("DELETE", format!("{SYSTEM}/secrets/{secret}"), json!({})),
    ];
    cluster.assert_refused("add-on", &requests, "Job of the Helm controller").await;

    // The Job controller creates the Job's own pod, but not such a pod for the add-on's Job.
    let mut template = own_pod("", json!({"serviceAccountName": account, "restartPolicy": "Never"}));
    template["metadata"] = json!({});
    cluster
        .create("add-on", SYSTEM_JOBS, json!({"metadata": {"name": "own"}, "spec": {"template": template}}))
        .await;
    let own_job = cluster.send("GET", &format!("{SYSTEM_JOBS}/own"), "").await;
    cluster
        .assert_refused(CONTROLLER_MANAGER, &[("POST", pods.clone(), pod_of(&own_job))], "Helm controller")
        .await;
    cluster.create(CONTROLLER_MANAGER, &pods, pod_of(&job)).await;

    let mut other_image = cluster.send("GET", &format!("{pods}/helm"), "").await;
    other_image["spec"]["containers"][0]["image"] = "mine".into();
    let requests = [
        ("PUT", format!("{pods}/helm"), other_image),
        ("POST", format!("{pods}/helm/exec?command=sh&stdout=true"), json!({})),
    ];
    cluster.assert_refused("add-on", &requests, "Job of the Helm controller").await;
    cluster.assert_refused("viewer", &[("GET", format!("{pods}/helm/log"), json!({}))], "secrets").await;

    cluster.create("add-on", &pods, own_pod("unrelated", json!({}))).await;
    assert_eq!(
        cluster.attempt("add-on", "DELETE", &format!("{SYSTEM_JOBS}/helm-install-web"), &json!({})).await,
        ""
    );
}

#[tokio::test]
async fn another_scheduler_or_controller_can_neither_move_a_job_nor_finish_it() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    let resources = ["bindings", "pods", "pods/binding", "pods/status", "jobs/status"];
    cluster.grant_everywhere("scheduler", &resources).await;
    cluster.create("admin", NODES, json!({"metadata": {"name": "worker"}})).await;
    let server = json!({"metadata": {"name": "server", "labels": {CONTROL_PLANE: "true"}}});
    cluster.create("admin", NODES, server).await;

    let job = cluster.start_job(json!({})).await;
    let pods = format!("{SYSTEM}/pods");
    cluster.create(CONTROLLER_MANAGER, &pods, pod_of(&job)).await;

    let binding =
        |node: &str| json!({"metadata": {"name": "helm"}, "target": {"kind": "Node", "name": node}});
    let mut second_pod = pod_of(&job);
    second_pod["metadata"]["name"] = "second".into();
    let requests = [
        ("POST", format!("{pods}/helm/binding"), binding("worker")),
        ("POST", format!("{SYSTEM}/bindings"), binding("worker")),
        ("POST", pods.clone(), second_pod),
        ("PATCH", format!("{pods}/helm/status"), json!({"status": {"phase": "Succeeded"}})),
        ("PATCH", format!("{SYSTEM_JOBS}/helm-install-web/status"), json!({"status": {"succeeded": 1}})),
    ];
    cluster.assert_refused("scheduler", &requests, "Job of the Helm controller").await;

    assert_eq!(
        cluster.attempt("scheduler", "POST", &format!("{pods}/helm/binding"), &binding("server")).await,
        ""
    );
}

#[tokio::test]
async fn only_an_administrator_turns_the_checks_off_or_changes_what_a_chart_defaults_to() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant_everywhere("operator", &["customresourcedefinitions"]).await;

    let path = format!("{CRDS}/helmcharts.helm.cattle.io");
    let missing_owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "gone", "uid": "1"});
    let mut versions = cluster.send("GET", &path, "").await["spec"]["versions"].take();
    versions[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["jobImage"]["default"] =
        "mine".into();
    let requests = [
        ("PATCH", path.clone(), json!({"spec": {"versions": versions}})),
        ("PATCH", path.clone(), json!({"metadata": {"labels": {"skiff.dev/helm-controller": null}}})),
        ("PATCH", path.clone(), json!({"metadata": {"ownerReferences": [missing_owner]}})),
        ("DELETE", path.clone(), json!({})),
    ];
    cluster.assert_refused("operator", &requests, "cluster-admin").await;
}

#[tokio::test]
async fn a_team_cannot_make_the_controller_read_any_amount() {
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.grant("ann", &["*"]).await;
    for number in 0..25 {
        let mut record = record(&format!("record-{number}"), "own");
        record["metadata"]["annotations"]["padding"] = "x".repeat(200_000).into();
        cluster.create("ann", SECRETS, record).await;
    }

    cluster.create("ann", CHARTS, confined(chart("own", json!({})))).await;
    cluster.reports(CHARTS, "own", "exceed 4 MiB").await;
}

#[tokio::test]
async fn the_marks_on_records_of_format_1_keep_their_meaning() {
    let fixture = include_str!("../../../../testing/e2e/fixtures/helm-records-f59f7a7e.json");
    let [interrupted, of_ann]: [Value; 2] = serde_json::from_str(fixture).expect("two records");
    let cluster = Cluster::new().await;
    let _server = cluster.start_helm(false).await;
    cluster.create("admin", SECRETS, interrupted.clone()).await;
    cluster.create("admin", SECRETS, of_ann).await;

    // Only the chart's own attempt is repeated. Another's would be waited for.
    let job = cluster.start_job(json!({"targetNamespace": "default"})).await;
    let chart_id = meta::label(&interrupted, "skiff.dev/installed-by").expect("a label");
    assert_eq!(
        pod_spec(&job)["containers"][0]["args"][2],
        format!("--labels=skiff.dev/revision=1,skiff.dev/installed-by={chart_id}")
    );

    cluster.create("admin", SYSTEM_CHARTS, chart("own", json!({"targetNamespace": "default"}))).await;
    cluster.reports(SYSTEM_CHARTS, "own", "recorded by \"ann\"").await;
}
