//! Which image the packaged Traefik runs after an upgrade, an import or a pin.

use addons::{DEFAULT_TRAEFIK_IMAGE, TraefikImage};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::{Cluster, Server, TRAEFIK};

const PODS: &str = "/api/v1/namespaces/kube-system/pods";
const IMAGE: &str = "/spec/template/spec/containers/0/image";
const OLDER: &str = "traefik:v3.7.1";
const NEWER: &str = "rancher/mirrored-library-traefik:3.99.0";

impl Cluster {
    fn start_with_default(&self, name: &str) -> Server {
        self.start_with(name, &[], Some(TraefikImage::Default))
    }

    async fn runs(&self, image: &str) {
        self.until(TRAEFIK, |found| found.str_at(IMAGE) == image).await;
    }

    /// Leaves the cluster and the server's directory as a release with this default would.
    async fn install(&self, server: &str, image: &str) {
        let server = self.start(server, &[], Some(image));
        self.runs(image).await;
        server.stop().await;
    }

    async fn manifest_has(&self, server: &str, image: &str) {
        let path = self.path(&format!("{server}/traefik.yaml"));
        let quoted = format!("{image:?}");
        self.until(TRAEFIK, |_| std::fs::read_to_string(&path).is_ok_and(|text| text.contains(&quoted)))
            .await;
    }
}

#[tokio::test]
async fn the_default_replaces_only_an_older_version() {
    let cluster = Cluster::new().await;
    cluster.install("s", OLDER).await;
    let server = cluster.start_with_default("s");
    cluster.runs(DEFAULT_TRAEFIK_IMAGE).await;
    server.stop().await;

    // A server with an older default, beside one that has been upgraded.
    cluster.install("s", NEWER).await;
    let _older = cluster.start_with_default("older");
    cluster.manifest_has("older", NEWER).await;
    cluster.event("which is newer than the default").await;

    cluster.send("DELETE", TRAEFIK, "").await;
    assert_eq!(cluster.until(TRAEFIK, Value::is_object).await.str_at(IMAGE), NEWER);
}

#[tokio::test]
async fn a_pin_lowers_the_version_and_is_reported() {
    let cluster = Cluster::new().await;
    cluster.install("s", NEWER).await;

    let _server = cluster.start("s", &[], Some("traefik:3.6"));
    cluster.runs("traefik:3.6").await;
    cluster.event("traefik:3.6 is older than the default").await;
}

#[tokio::test]
async fn a_manifest_of_the_user_with_an_old_image_is_reported() {
    let cluster = Cluster::new().await;
    cluster.install("s", OLDER).await;
    let manifest = std::fs::read_to_string(cluster.path("s/traefik.yaml")).expect("the manifest");
    cluster.write("s/traefik.yaml", manifest.split_once('\n').expect("a first line").1);

    let _server = cluster.start_with_default("s");
    cluster.event("change it in your own traefik.yaml").await;
}

#[tokio::test]
async fn the_first_server_keeps_the_imported_image() {
    let cluster = Cluster::new().await;
    let namespace = include_str!("../../../../testing/e2e/fixtures/imported-traefik.json");
    cluster.send("PATCH", "/api/v1/namespaces/kube-system", namespace).await;

    let _server = cluster.start_with_default("s");
    assert_eq!(cluster.until(TRAEFIK, Value::is_object).await.str_at(IMAGE), NEWER);
}

#[tokio::test]
async fn an_upgrade_stops_no_pod_before_its_node_has_the_new_image() {
    let cluster = Cluster::new().await;
    cluster.install("s", OLDER).await;
    cluster.send("PATCH", &format!("{TRAEFIK}/scale"), r#"{"spec": {"replicas": 4}}"#).await;

    let spec = json!({"nodeName": "a", "serviceAccountName": "traefik", "containers": [{"name": "c", "image": "i"}]});
    let pod =
        json!({"metadata": {"name": "old", "labels": {"app.kubernetes.io/name": "traefik"}}, "spec": spec});
    cluster.create("admin", PODS, pod).await;
    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    cluster.send("PATCH", &format!("{PODS}/old/status"), &ready.to_string()).await;

    let _server = cluster.start_with_default("s");
    cluster.event("until these nodes have that image: a;").await;
    assert_eq!(cluster.send("GET", TRAEFIK, "").await.str_at(IMAGE), OLDER);

    let pullers = format!("{PODS}?labelSelector=app.kubernetes.io%2Fname%3Dtraefik-pull");
    let puller = cluster.send("GET", &pullers, "").await["items"][0].take();
    assert_eq!(puller["spec"]["nodeName"], "a");
    let container =
        json!({"name": "pull", "image": "i", "imageID": "sha256:1", "ready": false, "restartCount": 0});
    let pulled = json!({"status": {"phase": "Succeeded", "containerStatuses": [container]}});
    cluster.send("PATCH", &format!("{PODS}/{}/status", meta::name(&puller)), &pulled.to_string()).await;

    cluster.runs(DEFAULT_TRAEFIK_IMAGE).await;
    cluster.until(&pullers, |list| list.array_field("items").is_empty()).await;
}
