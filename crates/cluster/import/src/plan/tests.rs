//! Plans for clusters of other shapes than the k3s layout of the end-to-end test.

use serde_json::{Value, json};

use super::{Plan, plan};
use crate::copy::ClusterCopy;

/// An object whose UID is its name. `rest` is merged in one level deep.
fn object(api_version: &str, kind: &str, namespace: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = api_version.into();
    rest["kind"] = kind.into();
    rest["metadata"]["namespace"] = namespace.into();
    rest["metadata"]["name"] = name.into();
    rest["metadata"]["uid"] = name.into();
    rest
}

fn plan_of(objects: &[Value]) -> anyhow::Result<Plan> {
    let mut copy = ClusterCopy::default();
    for object in objects {
        let plural = api_machinery::meta::kind(object).to_lowercase() + "s";
        copy.objects.insert(&plural, object)?;
    }
    plan(&copy)
}

fn owned_by(uid: &str) -> Value {
    json!({"metadata": {"ownerReferences": [{"uid": uid}]}})
}

#[test]
fn dependents_of_a_component_are_left_out_but_its_pvc_stays_without_an_owner() {
    let plan = plan_of(&[
        object("apps/v1", "Deployment", "kube-system", "coredns", json!({})),
        object("apps/v1", "ReplicaSet", "kube-system", "dns-1", owned_by("coredns")),
        object("v1", "Pod", "kube-system", "dns-1-a", owned_by("dns-1")),
        object("v1", "PersistentVolumeClaim", "kube-system", "cache", owned_by("dns-1-a")),
    ])
    .expect("a plan");

    assert_eq!(Vec::from_iter(plan.counts.keys()), ["PersistentVolumeClaim"]);
    let pvc = plan.objects.get("persistentvolumeclaims", "kube-system", "cache").expect("imported");
    assert!(api_machinery::meta::owner_references(&pvc).is_empty());
}

#[test]
fn users_objects_with_the_name_or_kind_of_a_component_are_imported() {
    let from_helm = json!({"metadata": {"annotations": {"meta.helm.sh/release-name": "dns"}}});
    let own_traefik = json!({"spec": {"chart": "traefik"}});
    let storage_node = object("longhorn.io/v1beta2", "Node", "storage", "a", json!({"status": "fine"}));
    let plan = plan_of(&[
        object("apps/v1", "Deployment", "kube-system", "coredns", from_helm),
        object("v1", "ConfigMap", "shop", "kube-proxy", json!({})),
        object("helm.cattle.io/v1", "HelmChart", "kube-system", "traefik", own_traefik),
        storage_node.clone(),
    ])
    .expect("a plan");

    assert!(plan.left_out.is_empty(), "{:?}", plan.left_out);
    assert_eq!(plan.objects.get("nodes", "storage", "a"), Some(storage_node));
}

#[test]
fn networks_are_inferred_from_addresses_or_read_from_static_pods() {
    let spec = json!({"spec": {"clusterIPs": ["10.108.3.4", "fd00:43::7"], "ports": [{"nodePort": 8080}]}});
    let mut objects = vec![
        object("v1", "Service", "default", "kubernetes", json!({"spec": {"clusterIPs": ["10.96.0.1"]}})),
        object("v1", "Service", "default", "web", spec),
        object("v1", "Node", "", "a", json!({"spec": {"podCIDRs": ["10.244.3.0/24"]}})),
    ];
    assert_eq!(
        plan_of(&objects).expect("a plan").flags.join(" "),
        "--cluster-cidr 10.244.0.0/16 --service-cidr 10.96.0.0/12,fd00:43::/112 --service-node-port-range 8080-32767"
    );

    let manager = json!({"spec": {"containers": [{"command": ["manager", "--cluster-cidr=10.244.0.0/20"]}]}});
    objects.push(object("v1", "Pod", "kube-system", "kube-controller-manager-a", manager));
    assert_eq!(plan_of(&objects).expect("a plan").cidrs["cluster-cidr"], "10.244.0.0/20");
}

#[test]
fn a_pvc_that_was_bound_during_the_read_stops_the_import() {
    let bound = json!({"spec": {"volumeName": "new"}, "status": {"phase": "Bound"}});
    let error =
        plan_of(&[object("v1", "PersistentVolumeClaim", "shop", "data", bound)]).err().expect("refused");
    assert!(error.to_string().contains("PersistentVolumeClaim shop/data is bound"), "{error}");
}

#[test]
fn k3s_default_of_reinstalling_a_failed_release_is_dropped() {
    let config = |policy| {
        object(
            "helm.cattle.io/v1",
            "HelmChartConfig",
            "shop",
            policy,
            json!({"spec": {"failurePolicy": policy}}),
        )
    };
    let plan = plan_of(&[config("abort"), config("reinstall")]).expect("a plan");
    let specs = Vec::from_iter(plan.objects.list("helmchartconfigs").map(|config| config["spec"].clone()));
    assert_eq!(specs, [json!({"failurePolicy": "abort"}), json!({})]);
}
