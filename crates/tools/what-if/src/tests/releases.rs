//! A rendered chart is tried as Helm would install or upgrade it.

use api_machinery::meta;
use import::copy::ClusterCopy;
use pod_rules::local_path::PROVISIONER;
use serde_json::{Value, json};

use super::fixture::*;
use crate::Change;
use crate::release::{self, Manifests, Release};

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    meta::set_annotation(&mut object, key, value);
    object
}

fn installed(object: Value) -> Value {
    annotated(annotated(object, release::NAME, "shop"), release::NAMESPACE, "default")
}

/// The CRD of Widgets is in the chart's `crds` directory.
#[track_caller]
fn expect_release(copy: &ClusterCopy, objects: &[Value], texts: &[&str]) {
    let manifests = Manifests {
        objects: objects.to_vec(),
        chart: Some("chart".to_owned()),
        chart_crds: vec!["widgets.example.com".to_owned()],
        previous: None,
    };
    let release = Release::plan(manifests, None, "default", &copy.objects).expect("one release");
    expect(copy, Change::Release(release), texts);
}

#[test]
fn an_upgrade_deletes_what_the_chart_has_dropped() {
    let [class, _] = database(PROVISIONER);
    let [pvc, pod] = disk("uploads");
    let app = deployment("web", 1, "100m", pod);
    let foreign = object("v1", "ConfigMap", "foreign", json!({}));
    let mut copy = cluster(&[class, installed(pvc.clone()), installed(app.clone()), foreign.clone()]);

    expect_release(
        &copy,
        &[pvc.clone(), with_image(app.clone(), "app:2")],
        &["Safe: upgrading the release shop"],
    );
    expect_release(&copy, &[web(1)], &["Not safe: PersistentVolume pvc-", "with its data"]);
    expect_release(&copy, &[pvc, app.clone(), foreign], &["Not safe", "it exists outside the release"]);

    edit(&mut copy, "persistentvolumeclaims", |pvc| {
        meta::set_annotation(pvc, "helm.sh/resource-policy", "keep")
    });
    expect_release(&copy, &[app], &["Safe"]);
}

#[test]
fn hooks_run_in_order_before_the_objects_exist() {
    let copy = cluster(&[]);
    let hook = |object| annotated(object, release::HOOK, "pre-install, pre-upgrade");
    let account = object("v1", "ServiceAccount", "signer", json!({}));
    let sign = hook(with_container(
        job("sign", json!({"serviceAccountName": "signer"})),
        "args",
        json!(["--secret=tls"]),
    ));
    let app = with_container(web(1), "envFrom", json!([{"secretRef": {"name": "tls"}}]));

    let blocked = ["Not safe", "Job default/sign would block the release"];
    expect_release(&copy, &[account.clone(), sign.clone(), app.clone()], &blocked);
    expect_release(&copy, &[hook(account.clone()), sign.clone(), app.clone()], &blocked);

    let first = annotated(hook(account), "helm.sh/hook-weight", "-1");
    let test = annotated(job("test", json!({"serviceAccountName": "absent"})), release::HOOK, "test");
    let reader = with_container(sign.clone(), "envFrom", json!([{"secretRef": {"name": "tls"}}]));
    expect_release(&copy, &[reader, first.clone(), app.clone()], &blocked);
    expect_release(&copy, &[sign, first, app, test], &["Safe", "The hook sign creates the Secret tls"]);
}

#[test]
fn only_an_installation_creates_the_crds_of_a_chart() {
    let chart = [crd("Widget"), object("example.com/v1", "Widget", "one", json!({})), web(1)];
    let empty = cluster(&[]);

    expect_release(&empty, &chart, &["Cannot tell", "the operator of Widget default/one"]);
    expect_release(&empty, &chart[1..], &["Cannot tell", "--include-crds"]);
    expect_release(&cluster(&[installed(web(1))]), &chart, &["Not safe", "no matches for kind"]);
}

#[test]
fn an_operator_may_create_the_secret_that_its_chart_needs() {
    let rule = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["*"]});
    let role = object("rbac.authorization.k8s.io/v1", "Role", "operator", json!({"rules": [rule]}));
    let app = with_container(web(1), "envFrom", json!([{"secretRef": {"name": "tls"}}]));
    expect_release(&cluster(&[]), &[role, app, service("web")], &["Cannot tell", "waits for the Secret tls"]);
}

#[test]
fn an_upgrade_that_does_not_say_so_is_suspected() {
    let [a, b, c, new] = ["a", "b", "c", "new"].map(|name| object("v1", "ConfigMap", name, json!({})));
    let copy = cluster(&[a.clone(), b.clone(), c].map(installed));
    let suspect = |objects, chart: Option<&str>| {
        let manifests = Manifests { objects, chart: chart.map(str::to_owned), ..Manifests::default() };
        manifests.suspected_release("default", &copy.objects)
    };

    assert_eq!(suspect(vec![a.clone(), b], None).as_deref(), Some("shop"));
    assert_eq!(suspect(vec![new.clone()], Some("shop")).as_deref(), Some("shop"));
    assert_eq!(suspect(vec![a], None), None);
    assert_eq!(suspect(vec![new], Some("other")), None);
}
