//! What one team writes neither takes from the other what the controllers gave it, nor stops them or fills the log.

use serde_json::{Value, json};

use super::{IMAGE, ODD_TEAM, ODD_TEXTS, SHOP_TEAM, create, object, pvc, shop_field};
use crate::harness::machine::{Cluster, until};

const DEVICE_CLASS: &str = "{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: card}, \
    spec: {extendedResourceName: example.com/card}}";
const DEVICES: &str = "{apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: cards}, \
    spec: {driver: example.com, nodeName: skiff-node, pool: {name: cards, resourceSliceCount: 1}, devices: [{name: a}]}}";

pub(super) fn the_controllers_serve_both_teams(cluster: &Cluster) {
    a_load_balancer_keeps_its_port(cluster);
    a_device_stays_with_its_pod(cluster);
    odd_pvcs_do_not_stop_the_provisioner(cluster);
    failing_references_add_little_to_the_log(cluster);
}

fn load_balancer(name: &str, port: usize) -> Value {
    let spec = json!({
        "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false,
        "selector": {"app": "web"}, "ports": [{"port": port, "targetPort": 80}],
    });
    object("v1", "Service", name, json!({"spec": spec}))
}

fn a_load_balancer_keeps_its_port(cluster: &Cluster) {
    let address = ".status.loadBalancer.ingress[0].ip";
    create(cluster, SHOP_TEAM, &[load_balancer("public", 8080)]);
    let granted = cluster.wait_for(60, "-n shop service/public", address, |address| !address.is_empty());

    // More than one sync writes for a namespace.
    let mut services: Vec<Value> =
        (0..40).map(|number| load_balancer(&format!("many-{number:02}"), 9000 + number)).collect();
    for (number, text) in ODD_TEXTS.iter().enumerate() {
        let mut service = load_balancer(&format!("address-{number}"), 9100 + number);
        service["spec"]["loadBalancerIP"] = (*text).into();
        services.push(service);
    }
    services.push(load_balancer("rival", 8080));
    create(cluster, ODD_TEAM, &services);

    cluster.wait_for(60, "-n odd service/rival", ".status.conditions[0].reason", |reason| {
        reason == "PortConflict"
    });
    cluster.wait_for(60, "-n odd service/many-39", address, |address| address == granted);
    let page = format!("curl -fsS --noproxy '*' --max-time 10 http://{granted}:8080/");
    until(60, "the shop has its port", || cluster.try_inside(&page).as_deref() == Ok("open"));
}

fn requesting(name: &str, resources: &Value) -> Value {
    let container = json!({"name": "main", "image": IMAGE, "command": ["sleep", "1000"], "resources": {"limits": resources}});
    object(
        "v1",
        "Pod",
        name,
        json!({"spec": {"containers": [container], "terminationGracePeriodSeconds": 0}}),
    )
}

/// No driver runs, so the pods are scheduled but never start.
fn a_device_stays_with_its_pod(cluster: &Cluster) {
    cluster.apply(DEVICE_CLASS);
    cluster.apply(DEVICES);
    create(cluster, SHOP_TEAM, &[requesting("trainer", &json!({"example.com/card": 1}))]);
    cluster.wait_for(60, "-n shop pod/trainer", ".spec.nodeName", |node| node == "skiff-node");
    let claim_name =
        shop_field(cluster, "pod/trainer", ".status.extendedResourceClaimStatus.resourceClaimName");

    // It looks like the ResourceClaim that the scheduler created for the shop's pod.
    let uid = shop_field(cluster, "pod/trainer", ".metadata.uid");
    let metadata = json!({
        "annotations": {"resource.kubernetes.io/extended-resource-claim": "true"},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "trainer", "uid": uid, "controller": true}],
        "finalizers": ["example.com/keep"],
    });
    let spec = json!({"devices": {"requests": [{"name": "card", "exactly": {"deviceClassName": "card"}}]}});
    let claim = object(
        "resource.k8s.io/v1",
        "ResourceClaim",
        &claim_name,
        json!({"metadata": metadata, "spec": spec}),
    );
    let unknown: Value = (0..1000).map(|number| (format!("example.com/r{number}"), 1)).collect();
    let pods = [
        requesting("trainer", &json!({"example.com/card": 1})),
        requesting("all-cards", &json!({"example.com/card": "9e15"})),
        requesting("by-class", &json!({"deviceclass.resource.kubernetes.io/card": 1})),
        requesting("unknown", &unknown),
    ];
    create(cluster, ODD_TEAM, &[claim]);
    create(cluster, ODD_TEAM, &pods);

    for pod in ["trainer", "all-cards", "by-class", "unknown"] {
        let scheduled = r#".status.conditions[?(@.type=="PodScheduled")].status"#;
        cluster.wait_for(60, &format!("-n odd pod/{pod}"), scheduled, |status| status == "False");
    }
    let holder = shop_field(cluster, &format!("resourceclaim/{claim_name}"), ".status.reservedFor[*].uid");
    assert_eq!(holder, uid);

    // The device is free again when the shop says so.
    cluster.kubectl(&format!("{ODD_TEAM} delete pod by-class"));
    cluster.kubectl(&format!("{SHOP_TEAM} delete pod trainer"));
    cluster.wait_for(60, "-n odd pod/trainer", ".spec.nodeName", |node| node == "skiff-node");
}

fn odd_pvcs_do_not_stop_the_provisioner(cluster: &Cluster) {
    let selected = |name: &str, volume_type: &str| {
        let mut claim = pvc(name, "1Mi", json!({}));
        claim["metadata"]["annotations"] =
            json!({"volume.kubernetes.io/selected-node": "skiff-node", "volumeType": volume_type});
        claim
    };
    let claims: Vec<Value> = ODD_TEXTS
        .iter()
        .enumerate()
        .map(|(number, text)| selected(&format!("type-{number}"), text))
        .collect();
    create(cluster, ODD_TEAM, &claims);
    create(cluster, SHOP_TEAM, &[selected("spare", "local")]);

    // The other team's pod names a PVC that only the shop has.
    let mut user = requesting("spare-user", &json!({}));
    user["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "spare"}}]);
    create(cluster, ODD_TEAM, &[user]);

    cluster.wait_for(60, "-n shop pvc/spare", ".status.phase", |phase| phase == "Bound");
    let unused = r#".status.conditions[?(@.type=="Unused")].status"#;
    cluster.wait_for(60, "-n shop pvc/spare", unused, |status| status == "True");
    let owners = cluster.kubectl("get pv -o jsonpath='{.items[*].spec.claimRef.name}'");
    assert!(!owners.contains("type-"), "{owners}");
}

/// The garbage collector cannot resolve an owner of an unknown kind, and retries with a message that quotes it.
fn failing_references_add_little_to_the_log(cluster: &Cluster) {
    let kind = format!("Forged\nERROR {}", "x".repeat(5000));
    let owned_by = |name: &str, kind: &str| {
        let owner = json!({"apiVersion": "v1", "kind": kind, "name": "gone", "uid": "gone"});
        object("v1", "ConfigMap", name, json!({"metadata": {"ownerReferences": [owner]}}))
    };
    let failing: Vec<Value> = (0..50).map(|number| owned_by(&format!("failing-{number}"), &kind)).collect();
    create(cluster, ODD_TEAM, &failing);
    create(cluster, SHOP_TEAM, &[owned_by("garbage", "ConfigMap")]);

    until(60, "the shop's garbage is collected", || {
        cluster.kubectl("-n shop get configmap garbage --ignore-not-found").is_empty()
    });
    let read_log = || std::fs::read_to_string(cluster.state().join("server.log")).expect("the server's log");
    until(60, "the log counts what it leaves out", || {
        read_log().lines().any(|line| line.contains("garbage-collector") && line.contains(" omitted="))
    });
    assert_eq!(read_log().lines().find(|line| line.len() > 4200 || line.starts_with("ERROR x")), None);
}
