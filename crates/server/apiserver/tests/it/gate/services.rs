//! Who may have a Service take external IPs and the ports of the hosts' programs.

use serde_json::{Value, json};

use super::{Cluster, RBAC, admin, user};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const TAKE: &str = "skiff.dev/take-host-ports";

fn service(name: &str, external_ips: &[&str], taken: &str) -> Value {
    json!({
        "metadata": {"name": name, "annotations": {TAKE: taken}},
        "spec": {"ports": [{"port": 22}], "externalIPs": external_ips},
    })
}

/// `ann` may do everything in the namespace.
async fn cluster_with_team() -> Cluster {
    let cluster = Cluster::new().await;
    let binding = json!({
        "metadata": {"name": "ann"}, "subjects": [{"kind": "User", "name": "ann"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
    });
    cluster.must(&admin(), "POST", &format!("{RBAC}/namespaces/default/rolebindings"), Some(&binding)).await;
    cluster
}

#[tokio::test]
async fn external_ips_and_host_ports_need_a_permission_for_the_whole_cluster() {
    let cluster = cluster_with_team().await;
    let ann = user("ann");
    for (wanted, resource) in
        [(service("a", &["192.0.2.1"], ""), "externalips"), (service("a", &[], "22"), "hostports")]
    {
        let message = cluster.refused(&ann, 403, "POST", SERVICES, Some(&wanted)).await;
        assert!(message.contains("requires an administrator") && message.contains(resource), "{message}");
    }

    cluster.grant_rule("ann", "use network.skiff.dev externalips,hostports 192.0.2.1,22/TCP").await;
    cluster.must(&ann, "POST", SERVICES, Some(&service("a", &["192.0.2.1"], "22"))).await;
    cluster.refused(&ann, 403, "POST", SERVICES, Some(&service("b", &["192.0.2.2"], ""))).await;
    cluster.refused(&ann, 403, "POST", SERVICES, Some(&service("b", &[], "22/UDP"))).await;

    // As a Helm Job has it.
    cluster.grant("helm", "cluster-admin").await;
    cluster.must(&user("helm"), "POST", SERVICES, Some(&service("b", &["192.0.2.2"], "53/UDP"))).await;

    let message = cluster.refused(&admin(), 403, "POST", SERVICES, Some(&service("c", &[], "true"))).await;
    assert!(message.contains("\"true\" is not a port"), "{message}");
}

#[tokio::test]
async fn a_service_keeps_what_it_has_and_stays_editable() {
    let cluster = cluster_with_team().await;
    let ann = user("ann");
    let path = format!("{SERVICES}/a");
    cluster.must(&admin(), "POST", SERVICES, Some(&service("a", &["192.0.2.1", "192.0.2.2"], "22,80"))).await;

    let mut edited = service("a", &["192.0.2.2"], "22/TCP");
    edited["spec"]["selector"] = json!({"app": "git"});
    edited["spec"]["ports"] = json!([{"name": "ssh", "port": 22, "targetPort": 2222}]);
    cluster.must(&ann, "PUT", &path, Some(&edited)).await;

    for port in [json!({"port": 443}), json!({"port": 22, "protocol": "UDP"})] {
        edited["spec"]["ports"] = json!([port]);
        let message = cluster.refused(&ann, 403, "PUT", &path, Some(&edited)).await;
        assert!(message.contains("a new port would capture"), "{message}");
    }

    cluster.refused(&ann, 403, "PUT", &path, Some(&service("a", &["192.0.2.1"], "22"))).await;
    for path in [path.clone(), format!("{path}/status")] {
        cluster.refused(&ann, 403, "PUT", &path, Some(&service("a", &["192.0.2.2"], "22,80"))).await;
    }
}
