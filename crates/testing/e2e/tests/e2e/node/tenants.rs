//! Two teams share a cluster. Whatever one of them writes into its objects, the other's application deploys and stays up.

mod authority;
mod console;
mod controllers;
mod tools;

use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, until};

const IMAGE: &str = "skiff.local/busybox:1.35";
/// The kubectl flags of each team's administrator.
const ODD_TEAM: &str = "--as odd --namespace odd";
const SHOP_TEAM: &str = "--as shop --namespace shop";

/// Text with a meaning in a URL, a selector, a file path or a script. The plain name passes every validation.
const ODD_TEXTS: [&str; 8] = [
    "missing",
    "missing?watch=true&",
    "a#b c",
    "..",
    "../../shop/secrets/token",
    "%2e%2e%2f",
    "a,metadata.namespace=shop",
    "\"; }\n$(ü)",
];

/// Annotations that some component acts on, and whose values the API does not validate.
const ANNOTATIONS: [&str; 21] = [
    "batch.kubernetes.io/job-completion-index",
    "cdi.k8s.io/device",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/revision",
    "endpoints.kubernetes.io/last-change-trigger-time",
    "io.kubernetes.pod.uid",
    "kubernetes.io/config.hash",
    "kubernetes.io/config.source",
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/service-account.name",
    "kubernetes.io/service-account.uid",
    "resource.kubernetes.io/pod-claim-name",
    "service.kubernetes.io/topology-mode",
    "skiff.dev/addon",
    "skiff.dev/devices",
    "skiff.dev/helm-chart",
    "skiff.dev/pod-resources",
    "skiff.dev/resources",
    "skiff.dev/stop-signal",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
];

#[test]
fn one_team_cannot_disturb_the_application_of_another() {
    let cluster = Cluster::start("tenants", Form::Server);
    for team in ["odd", "shop"] {
        cluster.kubectl(&format!("create namespace {team}"));
        cluster.kubectl(&format!("-n {team} create rolebinding admin --clusterrole admin --user {team}"));
        let read = format!("--as {team} -n {team} get serviceaccount default");
        until(30, "the team can use its namespace", || cluster.try_kubectl(&read).is_ok());
    }

    create_odd_objects(&cluster);
    let shop = Shop::deploy(&cluster);

    refer_to_the_shops_objects(&cluster, &shop);
    an_annotation_does_not_make_a_pod_critical(&cluster);
    a_foreign_dependent_does_not_block_a_deletion(&cluster);
    node_annotations_do_not_move_or_remove_volumes(&cluster, &shop);
    controllers::the_controllers_serve_both_teams(&cluster);
    authority::an_add_on_cannot_write_the_servers_records(&cluster);
    authority::the_helm_controller_serves_the_odd_team_with_its_own_rights(&cluster);
    console::the_console_keeps_the_teams_apart(&cluster);
    tools::the_administrators_tools_quote_the_odd_team(&cluster);
    tools::the_odd_teams_tools_show_nothing_of_the_shop(&cluster, &shop);

    shop.assert_undisturbed(&cluster);
    let logs =
        format!("cat {}/server.log {}/agent/agent.log", cluster.state().display(), cluster.data().display());
    let logs = cluster.inside(&logs);
    assert_eq!(logs.lines().find(|line| line.contains("panicked")), None);
}

fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = api_version.into();
    fields["kind"] = kind.into();
    fields["metadata"]["name"] = name.into();
    fields
}

/// A pod that is bound to the node, so that the kubelet sees it whatever the scheduler would decide.
fn pod(name: &str, mut spec: Value) -> Value {
    spec["nodeName"] = "skiff-node".into();
    spec["containers"] = json!([{"name": "main", "image": IMAGE, "command": ["sleep", "1000"]}]);
    if spec.get("volumes").is_some() {
        spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    }
    object("v1", "Pod", name, json!({"spec": spec}))
}

fn pvc(name: &str, size: &str, mut spec: Value) -> Value {
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    spec["resources"] = json!({"requests": {"storage": size}});
    object("v1", "PersistentVolumeClaim", name, json!({"spec": spec}))
}

fn workload(kind: &str, name: &str, pod_spec: &Value) -> Value {
    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": pod_spec});
    object(
        "apps/v1",
        kind,
        name,
        json!({"spec": {"selector": {"matchLabels": labels}, "template": template}}),
    )
}

fn create(cluster: &Cluster, team: &str, objects: &[Value]) {
    let file = cluster.state().join("objects.json");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(&file, list.to_string()).expect("a manifest");
    cluster.kubectl(&format!("{team} create --validate=false -f {}", file.display()));
}

/// Objects with `text` in every reference that the API does not validate as a name.
fn objects_referring_to(text: &str) -> Vec<Value> {
    let owned_by = |api_version: &str, kind: &str| {
        let owner =
            json!({"apiVersion": api_version, "kind": kind, "name": text, "uid": text, "controller": true});
        object("v1", "ConfigMap", "owned", json!({"metadata": {"ownerReferences": [owner]}}))
    };
    let volume_user = |source: &str, fields: Value| {
        pod(
            "volume",
            json!({"volumes": [{"name": "v", source: fields}], "imagePullSecrets": [{"name": text}]}),
        )
    };
    let mut mirror = pod("mirror", json!({}));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": text});
    let unscheduled = json!({"schedulerName": "none", "containers": [{"name": "main", "image": text}]});

    let mut objects = vec![
        owned_by("v1", "ConfigMap"),
        owned_by("v1", "Node"),
        owned_by("apps/v1", text),
        object("v1", "Secret", "token", json!({"type": "kubernetes.io/service-account-token"})),
        object("v1", "ServiceAccount", "account", json!({"secrets": [{"name": text}]})),
        object(
            "v1",
            "Service",
            "service",
            json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}),
        ),
        pvc("selected", "1Mi", json!({})),
        pvc("named", "1Mi", json!({"volumeName": text})),
        pvc("clone", "1Mi", json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": text}})),
        volume_user("persistentVolumeClaim", json!({"claimName": text})),
        volume_user("secret", json!({"secretName": text})),
        volume_user("configMap", json!({"name": text})),
        mirror,
        workload("Deployment", "deployment", &unscheduled),
    ];

    // The references of an autoscaler must be path segments.
    if text != ".." && !text.contains(['/', '%']) {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": text});
        let spec = json!({"scaleTargetRef": target, "maxReplicas": 2});
        objects.push(object("autoscaling/v2", "HorizontalPodAutoscaler", "scaler", json!({"spec": spec})));
    }
    objects
}

fn create_odd_objects(cluster: &Cluster) {
    let mut objects = Vec::new();
    for text in ODD_TEXTS {
        for mut object in objects_referring_to(text) {
            let metadata = &mut object["metadata"];
            metadata["name"] =
                format!("{}-{}", metadata["name"].as_str().expect("a name"), objects.len()).into();
            for key in ANNOTATIONS {
                metadata["annotations"][key] = text.into();
            }
            metadata["labels"]["skiff.dev/helm-chart"] = "yes".into();
            objects.push(object);
        }
    }
    create(cluster, ODD_TEAM, &objects);
}

/// The application of the team that behaves.
struct Shop {
    pod_uid: String,
    volume: String,
    address: String,
}

impl Shop {
    fn deploy(cluster: &Cluster) -> Self {
        let pod_spec = json!({
            "containers": [{
                "name": "main", "image": IMAGE, "resources": {"requests": {"cpu": "100m"}},
                "command": ["sh", "-c", "echo open > /data/index.html; exec httpd -f -p 80 -h /data"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        });
        let token = json!({
            "metadata": {"annotations": {"kubernetes.io/service-account.name": "default"}},
            "type": "kubernetes.io/service-account-token",
        });
        let objects = [
            pvc("data", "1Mi", json!({})),
            workload("Deployment", "web", &pod_spec),
            object(
                "v1",
                "Service",
                "web",
                json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}),
            ),
            object("v1", "Secret", "token", token),
        ];
        create(cluster, SHOP_TEAM, &objects);

        cluster.wait_for(60, "-n shop deployment/web", ".status.availableReplicas", |count| count == "1");
        cluster.wait_for(30, "-n shop secret/token", ".data.token", |token| !token.is_empty());
        let shop = Self {
            pod_uid: shop_field(cluster, "pods", ".items[*].metadata.uid"),
            volume: shop_field(cluster, "pvc/data", ".spec.volumeName"),
            address: shop_field(cluster, "service/web", ".spec.clusterIP"),
        };
        until(30, "the Service responds", || shop.fetch_page(cluster).is_ok());
        shop
    }

    fn fetch_page(&self, cluster: &Cluster) -> Result<String, String> {
        cluster.try_inside(&format!("curl -fsS --noproxy '*' --max-time 10 http://{}/", self.address))
    }

    fn assert_undisturbed(&self, cluster: &Cluster) {
        assert_eq!(shop_field(cluster, "pods", ".items[*].metadata.uid"), self.pod_uid);
        assert_eq!(shop_field(cluster, "pods", ".items[*].status.containerStatuses[*].restartCount"), "0");
        assert_eq!(shop_field(cluster, "pvc/data", ".status.capacity.storage"), "1Mi");
        assert_eq!(self.fetch_page(cluster).as_deref(), Ok("open"));

        // A false mirror pod must not replace the statistics of the pod whose UID it has.
        let metrics = || cluster.kubectl("get --raw /api/v1/nodes/skiff-node/proxy/metrics");
        until(90, "the PVC has statistics", || {
            metrics().contains(r#"namespace="shop",persistentvolumeclaim="data""#)
        });
        assert!(!metrics().contains(r#"namespace="odd",persistentvolumeclaim="data""#));
    }
}

fn shop_field(cluster: &Cluster, object: &str, path: &str) -> String {
    cluster.kubectl(&format!("{SHOP_TEAM} get {object} -o jsonpath='{{{path}}}'"))
}

fn refer_to_the_shops_objects(cluster: &Cluster, shop: &Shop) {
    let mut claim = pvc("taken", "1Pi", json!({"volumeName": shop.volume}));
    claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    let reader =
        pod("reader", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "taken"}}]}));
    let mut mirror = pod("twin", json!({}));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": shop.pod_uid});
    mirror["metadata"]["finalizers"] = json!(["example.com/keep"]);
    create(cluster, ODD_TEAM, &[claim, reader, mirror]);

    cluster.wait_for(30, "-n odd pvc/taken", ".status.phase", |phase| phase == "Lost");
    let events = "-n odd get events --field-selector involvedObject.name=reader";
    until(30, "the kubelet refuses the volume", || {
        cluster.kubectl(events).contains("bound to another claim")
    });
    let refusal =
        cluster.try_kubectl(&format!("{ODD_TEAM} exec twin -- true")).expect_err("it has no container");
    assert!(refusal.contains("container not found"), "{refusal}");
}

fn an_annotation_does_not_make_a_pod_critical(cluster: &Cluster) {
    let node = cluster.get("node skiff-node");
    let mut greedy = pod("greedy", json!({}));
    greedy["metadata"]["annotations"] = json!({"kubernetes.io/config.source": "file"});
    greedy["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": node["status"]["allocatable"]["cpu"]}});
    create(cluster, ODD_TEAM, &[greedy]);

    cluster.wait_for(30, "-n odd pod/greedy", ".status.reason", |reason| reason == "OutOfcpu");
}

fn a_foreign_dependent_does_not_block_a_deletion(cluster: &Cluster) {
    cluster.kubectl(&format!("{SHOP_TEAM} create configmap owner"));
    let uid = shop_field(cluster, "configmap/owner", ".metadata.uid");
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid, "blockOwnerDeletion": true});
    let mut dependent =
        object("v1", "ConfigMap", "dependent", json!({"metadata": {"ownerReferences": [owner]}}));
    create(cluster, SHOP_TEAM, std::slice::from_ref(&dependent));
    dependent["metadata"]["finalizers"] = json!(["example.com/keep"]);
    create(cluster, ODD_TEAM, &[dependent]);

    cluster.kubectl(&format!("{SHOP_TEAM} delete configmap owner --cascade=foreground --timeout=30s"));

    assert_eq!(cluster.kubectl("-n shop get configmap dependent --ignore-not-found"), "");
}

fn node_annotations_do_not_move_or_remove_volumes(cluster: &Cluster, shop: &Shop) {
    cluster.kubectl("create clusterrole cordon --verb get,patch --resource nodes");
    cluster.kubectl("create clusterrolebinding cordon --clusterrole cordon --user on-call");
    let annotate = |pair: &str| {
        cluster.try_kubectl(&format!("--as on-call annotate --overwrite node skiff-node {pair}"))
    };
    until(30, "the role takes effect", || annotate("example.com/note=1").is_ok());

    for pair in [
        "local-path.skiff.dev/folder=/elsewhere",
        "local-path.skiff.dev/usage=false",
        "local-path.skiff.dev/deleted=false",
    ] {
        let refusal = annotate(pair).expect_err("only the node sets it");
        assert!(refusal.contains("nodes/status"), "{refusal}");
    }

    let refusal =
        annotate("purge.local-path.skiff.dev/b2c4d5f6g7=wanted").expect_err("only administrators purge");
    assert!(refusal.contains("grant cluster-admin"), "{refusal}");

    let request = format!("remove.local-path.skiff.dev/{}", shop.volume);
    annotate(&format!("{request}=wanted")).expect("an ordinary annotation");
    cluster.wait_for(30, "node/skiff-node", ".metadata.annotations", |all| !all.contains(&request));
}
