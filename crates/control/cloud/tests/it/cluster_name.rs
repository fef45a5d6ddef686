//! The name that marks a cluster's resources.

use api_client::Context;
use apiserver::types::UserInfo;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use serde_json::{Value, json};

use crate::cluster::Cluster;

const RECORD: &str = "skiff-cloud-cluster-name";

async fn resolve_as(cluster: &Cluster, user: UserInfo, given: Option<&str>) -> anyhow::Result<String> {
    let context = Context { client: cluster.client_of(user), ..cluster.context() };
    cloud::cluster_name::resolve(&context, given).await
}

async fn resolve(cluster: &Cluster) -> String {
    resolve_as(cluster, apiserver::gate::cloud_controller_manager(), None).await.expect("a name")
}

async fn create(cluster: &Cluster, path: &str, object: &Value) {
    let request = http::Request::post(path).header("content-type", "application/json");
    let request = request.body(object.to_string().into_bytes()).expect("a request");
    cluster.client.request_text(request).await.expect("created");
}

fn brought_disk() -> Value {
    json!({"metadata": {"name": "brought"}, "spec": {"capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"], "csi": {"driver": "ebs.aws.skiff.dev", "volumeHandle": "vol-1"}}})
}

/// What shows that a manager has created a load balancer, a disk or a route, or may do so, each with its collection.
fn traces_of_resources() -> [(&'static str, Value); 4] {
    let finalizers = ["service.kubernetes.io/load-balancer-cleanup"];
    let service = json!({"metadata": {"name": "web", "finalizers": finalizers},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    let mut volume = brought_disk();
    volume["metadata"] =
        json!({"name": "new", "annotations": {"pv.kubernetes.io/provisioned-by": "ebs.aws.skiff.dev"}});
    let lease =
        json!({"metadata": {"name": "cloud-controller-manager"}, "spec": {"holderIdentity": "earlier"}});
    let routed = json!({"type": "NetworkUnavailable", "status": "False", "reason": "RouteCreated"});
    let node = json!({"metadata": {"name": "a"}, "status": {"conditions": [routed]}});

    [
        ("/api/v1/namespaces/default/services", service),
        ("/api/v1/persistentvolumes", volume),
        ("/api/v1/nodes", node),
        ("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases", lease),
    ]
}

#[tokio::test]
async fn a_new_cluster_gets_a_name_of_its_own_and_keeps_it() {
    let cluster = Cluster::without_manager().await;
    let system = Api::<Namespace>::all(cluster.client.clone()).get("kube-system").await.expect("a namespace");
    let uid = system.metadata.uid.expect("a UID").replace('-', "");
    create(&cluster, "/api/v1/persistentvolumes", &brought_disk()).await;

    let name = resolve(&cluster).await;
    assert_eq!(name, format!("kubernetes-{}", &uid[..12]));

    for (path, object) in traces_of_resources() {
        create(&cluster, path, &object).await;
    }
    assert_eq!(resolve(&cluster).await, name);
    cluster.stop().await;
}

#[tokio::test]
async fn a_cluster_that_has_resources_keeps_the_name_on_them() {
    for (path, object) in traces_of_resources() {
        let cluster = Cluster::without_manager().await;
        create(&cluster, path, &object).await;

        assert_eq!(resolve(&cluster).await, "kubernetes", "{path}");
        cluster.stop().await;
    }
}

#[tokio::test]
async fn a_given_name_outlasts_its_flag_and_refuses_another() {
    let cluster = Cluster::without_manager().await;
    let with_flag = |name| resolve_as(&cluster, apiserver::gate::cloud_controller_manager(), Some(name));
    assert_eq!(with_flag("shop").await.expect("recorded"), "shop");

    assert_eq!(resolve(&cluster).await, "shop");
    let error = with_flag("shpo").await.expect_err("another name");
    assert!(error.to_string().contains("recorded name is \"shop\""), "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_writer_of_config_maps_cannot_choose_the_name() {
    let cluster = Cluster::without_manager().await;
    let binding = json!({"metadata": {"name": "add-on"}, "roleRef": {"kind": "Role", "name": "add-on"},
        "subjects": [{"kind": "User", "name": "add-on"}]});
    let role = json!({"metadata": {"name": "add-on"},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["*"]}]});
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system";
    create(&cluster, &format!("{rbac}/roles"), &role).await;
    create(&cluster, &format!("{rbac}/rolebindings"), &binding).await;
    let add_on = UserInfo::new("add-on", &["system:authenticated"]);

    let error = resolve_as(&cluster, add_on.clone(), None).await.expect_err("too few rights");
    assert!(error.to_string().contains("pass --cluster-name"), "{error}");
    assert_eq!(resolve_as(&cluster, add_on.clone(), Some("neighbour")).await.expect("its flag"), "neighbour");

    let records = Api::<ConfigMap>::namespaced(cluster.client_of(add_on), "kube-system");
    let forged = json!({"metadata": {"name": RECORD}, "data": {"format": "1", "name": "neighbour"}});
    let forged = serde_json::from_value(forged).expect("a ConfigMap");
    let error = records.create(&PostParams::default(), &forged).await.expect_err("refused");
    assert!(error.to_string().contains("cloud resources"), "{error}");

    resolve(&cluster).await;
    records.delete(RECORD, &DeleteParams::default()).await.expect_err("refused");
    cluster.stop().await;
}
