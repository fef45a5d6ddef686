//! A rendered chart is tried as Helm would install or upgrade it.

use api_machinery::meta;
use import::copy::ClusterCopy;
use pod_rules::local_path::PROVISIONER;
use serde_json::{Value, json};

use super::fixture::*;
use crate::Change;
use crate::finding::Subject;
use crate::release::{self, Manifests, Release, SecretLabels};

fn installed(mut object: Value) -> Value {
    meta::set_label(&mut object, release::MANAGED_BY, "Helm");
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
    let release = Release::plan(manifests, None, "default", &copy.objects, &SecretLabels::default())
        .expect("one release");
    expect(copy, Change::Release(Box::new(release)), texts);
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

/// Renames the manager that has installed the Deployments.
fn write_as(copy: &mut ClusterCopy, manager: &str, operation: &str, version: &str) {
    edit(copy, "deployments.apps", |deployment| {
        let entries = deployment["metadata"]["managedFields"].as_array_mut().into_iter().flatten();
        for entry in entries.filter(|entry| release::owns_name(entry) && entry["subresource"].is_null()) {
            entry["manager"] = manager.into();
            entry["operation"] = operation.into();
            entry["apiVersion"] = version.into();
        }
    });
}

fn share_replicas(copy: &mut ClusterCopy) {
    edit(copy, "deployments.apps", |deployment| {
        add_manager(deployment, "kubectl", json!({"f:spec": {"f:replicas": {}}}));
    });
}

#[test]
fn the_managed_fields_show_how_helm_writes() {
    let mut copy = cluster(&[installed(web(1))]);
    share_replicas(&mut copy);

    write_as(&mut copy, "helm", "Apply", "apps/v1");
    expect_release(&copy, &[with_image(web(1), "app:2")], &["Safe"]);
    expect_release(&copy, &[web(2)], &["Not safe", ".spec.replicas", "--force-conflicts"]);

    write_as(&mut copy, "helm", "Update", "apps/v1");
    expect_release(&copy, &[web(2)], &["Safe"]);
    let unscaled = with(web(1), "spec.replicas", Value::Null);
    expect_release(&copy, &[unscaled], &["Cannot tell", "Helm 3 resets .spec.replicas"]);
    write_as(&mut copy, "helm", "Update", "extensions/v1beta1");
    expect_release(&copy, &[web(2)], &["Cannot tell", "no longer served"]);
    write_as(&mut copy, "kubectl-annotate", "Update", "apps/v1");
    expect_release(&copy, &[web(2)], &["Cannot tell", "Helm adopts the objects"]);
}

#[test]
fn what_helm_may_refuse_is_not_safe() {
    let settings = object("v1", "ConfigMap", "settings", json!({}));
    let copy = cluster(std::slice::from_ref(&settings));
    expect_release(&copy, &[settings], &["Cannot tell", "exists outside a release"]);
    expect_release(&copy, &[annotated(web(1), "helm.sh/novel", "true")], &["Cannot tell", "helm.sh/novel"]);

    let noise = (0..90_000_u64)
        .map(|n| format!("{:08x}", n.wrapping_pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32));
    let large = object("v1", "ConfigMap", "large", json!({"data": {"text": String::from_iter(noise)}}));
    expect_release(&copy, &[large], &["Cannot tell", "too large for the Secret"]);
}

#[test]
fn flux_forces_takes_ownership_and_waits() {
    const GROUP: &str = "helm.toolkit.fluxcd.io";

    let [class, _] = database(PROVISIONER);
    let foreign = object("v1", "ConfigMap", "foreign", json!({}));
    let mut base = cluster(&[class, labelled_by_flux(installed(web(1)), GROUP), foreign.clone()]);
    share_replicas(&mut base);
    write_as(&mut base, "helm-controller", "Apply", "apps/v1");
    let having = |upgrade: Value| {
        let mut copy = base.clone();
        add_custom_resource(&mut copy, GROUP, "HelmRelease", "shop", json!({"upgrade": upgrade}));
        copy
    };
    let [unused, _] = disk("uploads");
    let defaults = having(json!({}));

    expect_release(&base, &[web(2)], &["Cannot tell", "Flux's settings are in default/shop"]);
    expect_release(&defaults, &[web(2), foreign], &["Safe", "Flux upgrades the release"]);
    expect_release(&defaults, &[web(1), unused.clone()], &["Not safe", "waits for it to be healthy"]);
    expect_release(&having(json!({"disableWait": true})), &[web(1), unused], &["Safe"]);
    expect_release(&having(json!({"force": true})), &[web(1)], &["Cannot tell", "The setting force"]);

    let pending = SecretLabels {
        namespaces: vec!["default".to_owned()],
        unfinished: vec![Subject::new("Secret", "default", "sh.helm.release.v1.shop.v2")],
        ..SecretLabels::default()
    };
    let manifests = Manifests { objects: vec![web(1)], ..Manifests::default() };
    let release =
        Release::plan(manifests, None, "default", &defaults.objects, &pending).expect("one release");
    expect(&defaults, Change::Release(Box::new(release)), &["Safe"]);
}

#[test]
fn what_cannot_be_read_of_secrets_is_doubted_on_evidence() {
    let secret = |value: &str| object("v1", "Secret", "tls", json!({"data": {"key": value}}));
    let migrate = annotated(job("migrate", json!({})), release::HOOK, "pre-upgrade");
    let mut copy = cluster(&[installed(web(1)), secret("YQ=="), migrate.clone()]);
    write_as(&mut copy, "helm", "Apply", "apps/v1");

    expect_release(&copy, &[web(1), secret("YQ==")], &["Safe", "nobody else has edited them"]);
    expect_release(&copy, &[web(1), secret("")], &["Cannot tell", "whoever else writes Secret default/tls"]);
    expect_release(&copy, &[secret("YQ==")], &["Cannot tell", "exists already"]);
    expect_release(&copy, &[web(1), migrate], &["Cannot tell", "may be pending"]);

    add_custom_resource(&mut copy, "cert-manager.io", "Certificate", "shop", json!({"secretName": "tls"}));
    expect_release(
        &copy,
        &[web(1), secret("YQ==")],
        &["Cannot tell", "whoever else writes Secret default/tls"],
    );
}
