//! The objects that servers, agents and the Helm controller take orders from are closed to weaker users.

use serde_json::{Value, json};

use super::{ODD_TEAM, ODD_TEXTS, create, object};
use crate::harness::machine::{Cluster, until};

/// The ConfigMaps and Leases of `kube-system` that no privileged code takes orders from, or that are as open upstream. A new
/// record belongs into the API server's `server_records` instead.
const OPEN_RECORDS: [&str; 2] =
    ["configmap/kube-root-ca.crt", "configmap/kube-apiserver-legacy-service-account-token-tracking"];
const ADD_ON: &str = "--as add-on --namespace kube-system";

pub(super) fn an_add_on_cannot_write_the_servers_records(cluster: &Cluster) {
    let manifest = object("v1", "Namespace", "from-manifest", json!({}));
    std::fs::write(cluster.data().join("server/manifests/one.yaml"), manifest.to_string())
        .expect("a manifest");
    cluster.kubectl("-n kube-system wait --for=create configmap/skiff-addon-one --timeout=60s");

    cluster.kubectl("create clusterrole records --verb '*' --resource configmaps,leases,nodes");
    cluster.kubectl("create clusterrolebinding records --clusterrole records --user add-on");
    until(30, "the role takes effect", || cluster.try_kubectl(&format!("{ADD_ON} get leases")).is_ok());

    let records = cluster.kubectl("-n kube-system get configmaps,leases -o name");
    assert!(records.contains("skiff-cluster-settings"), "{records}");
    for record in records.lines().filter(|record| !OPEN_RECORDS.contains(record)) {
        for command in [format!("annotate {record} example.com/note=1"), format!("delete {record}")] {
            let refusal = cluster.try_kubectl(&format!("{ADD_ON} {command}")).expect_err(&command);
            assert!(refusal.contains("permission to grant cluster-admin"), "{refusal}");
        }
    }
    cluster.kubectl(&format!("{ADD_ON} create configmap skiff-dashboards"));

    // A single server has no Lease, and the add-on cannot announce a second one.
    let labels = json!({"apiserver.kubernetes.io/identity": "kube-apiserver"});
    let lease = object("coordination.k8s.io/v1", "Lease", "mine", json!({"metadata": {"labels": labels}}));
    let file = cluster.state().join("lease.json");
    std::fs::write(&file, lease.to_string()).expect("a manifest");
    let refusal =
        cluster.try_kubectl(&format!("{ADD_ON} create -f {}", file.display())).expect_err("no server");
    assert!(refusal.contains("announces an API server"), "{refusal}");

    // Not even an administrator speaks for the servers' flags.
    let patch = r#"-n kube-system patch configmap skiff-cluster-settings -p '{"data": {"flannel-backend": "host-gw"}}'"#;
    let refusal = cluster.try_kubectl(patch).expect_err("only a server changes the settings");
    assert!(refusal.contains("restart every server"), "{refusal}");

    let replace_key = format!("{ADD_ON} annotate node skiff-node skiff.local/wireguard-public-key=AAAA");
    let refusal = cluster.try_kubectl(&replace_key).expect_err("only the node publishes its key");
    assert!(refusal.contains("only the node itself"), "{refusal}");
}

/// The odd team's HelmCharts all get a report, and an administrator's chart does not act on the team's record.
pub(super) fn the_helm_controller_serves_the_odd_team_with_its_own_rights(cluster: &Cluster) {
    cluster.kubectl("-n odd create role helm --verb '*' --resource helmcharts,helmchartconfigs");
    cluster.kubectl("-n odd create rolebinding helm --role helm --user odd");
    until(30, "the role takes effect", || cluster.try_kubectl(&format!("{ODD_TEAM} get helmcharts")).is_ok());

    let labels = json!({"owner": "helm", "name": "planted", "version": "1", "status": "deployed"});
    let mut objects = vec![object("v1", "Secret", "planted", json!({"metadata": {"labels": labels}}))];
    for (index, text) in ODD_TEXTS.into_iter().enumerate() {
        let mut chart =
            chart(&format!("odd-{index}"), json!({"valuesSecrets": [{"name": text, "keys": [text]}]}));
        chart["metadata"]["annotations"]["skiff.dev/helm-service-account"] = text.into();
        objects.push(chart);
    }
    create(cluster, ODD_TEAM, &objects);
    create(cluster, "--namespace kube-system", &[chart("planted", json!({"targetNamespace": "odd"}))]);

    let reason = ".status.conditions[0].reason";
    cluster.wait_for(60, "-n kube-system helmchart/planted", reason, |reason| reason == "UntrustedRelease");
    cluster.kubectl("-n odd wait --for=condition=Failed helmcharts --all --timeout=60s");
    assert_eq!(cluster.kubectl("get clusterrolebindings -l skiff.dev/helm-chart -o name"), "");
}

fn chart(name: &str, mut spec: Value) -> Value {
    spec["chart"] = "/charts/none".into();
    object("helm.cattle.io/v1", "HelmChart", name, json!({"spec": spec}))
}
