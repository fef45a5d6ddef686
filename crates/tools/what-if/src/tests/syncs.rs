//! The steps at which a sync of Argo CD or Flux fails or hangs, although each object by itself is fine.

use api_machinery::meta;
use import::copy::{ClusterCopy, Unread};
use pod_rules::local_path::PROVISIONER;
use serde_json::{Value, json};

use super::fixture::*;
use super::pull_requests::commit;
use crate::deploy::method::LAST_APPLIED;
use crate::gitops::{ARGO_HOOK, Deployer};

const TRACKING_ID: &str = "argocd.argoproj.io/tracking-id";

fn in_wave(object: Value, wave: &str) -> Value {
    annotated(object, "argocd.argoproj.io/sync-wave", wave)
}

fn with_options(object: Value, options: &str) -> Value {
    annotated(object, "argocd.argoproj.io/sync-options", options)
}

fn settings(bytes: usize) -> Value {
    object("v1", "ConfigMap", "settings", json!({"data": {"text": "x".repeat(bytes)}}))
}

#[track_caller]
fn expect_argo(copy: &ClusterCopy, objects: &[Value], texts: &[&str]) {
    expect(copy, commit(copy, Deployer::Argocd, &[], objects), texts);
}

#[track_caller]
fn expect_flux(copy: &ClusterCopy, objects: &[Value], texts: &[&str]) {
    expect(copy, commit(copy, Deployer::Flux, &[], objects), texts);
}

#[test]
fn a_wave_waits_for_the_health_of_each_kind() {
    let [class, _] = database(PROVISIONER);
    let copy = cluster(&[class, job("running", json!({}))]);
    let [pvc, pod] = disk("uploads");
    let app = deployment("web", 1, "100m", pod);
    let before_others = |object: Value| [in_wave(object, "-1"), settings(1)];

    expect_argo(&copy, &[pvc.clone(), app.clone()], &["Safe"]);
    let unchecked = with_options(in_wave(pvc.clone(), "-1"), "SkipHealthCheck=true");
    expect_argo(&copy, &[unchecked, app.clone()], &["Safe"]);
    expect_argo(
        &copy,
        &[in_wave(pvc, "-1"), app],
        &["Not safe: PersistentVolumeClaim default/uploads would block"],
    );

    let paused = with(web(0), "spec.paused", json!(true));
    expect_argo(&copy, &[paused.clone(), settings(1)], &["Safe"]);
    expect_argo(&copy, &before_others(paused.clone()), &["Not safe", "it is paused"]);
    expect_argo(&copy, &[annotated(paused, ARGO_HOOK, "PostSync")], &["Not safe", "waits for this hook"]);

    let migrate = job("migrate", json!({}));
    expect_argo(
        &copy,
        &before_others(migrate.clone()),
        &["Safe", "The program of Job default/migrate succeeds"],
    );
    expect_argo(
        &copy,
        &before_others(with(migrate, "spec.suspend", json!(true))),
        &["Not safe", "suspended"],
    );
    expect_argo(&copy, &before_others(job("running", json!({}))), &["Cannot tell", "is running today"]);

    let balancer = with(service("web"), "spec.type", json!("LoadBalancer"));
    expect_argo(&copy, &[web(1), in_wave(balancer, "-1")], &["Cannot tell", "which the copy cannot show"]);
}

#[test]
fn an_ingress_is_healthy_if_it_has_an_address_today() {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress =
        object("networking.k8s.io/v1", "Ingress", "shop", json!({"spec": {"defaultBackend": backend}}));
    let mut copy = cluster(&[web(1), service("web"), ingress.clone()]);
    let objects = [ingress, annotated(job("notify", json!({})), ARGO_HOOK, "PostSync")];
    expect_argo(&copy, &objects, &["Cannot tell", "waits for Ingress shop"]);

    edit(&mut copy, "ingresses.networking.k8s.io", |ingress| {
        ingress["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    });
    expect_argo(&copy, &objects, &["Safe"]);

    let check = json!({"resource.customizations.health.networking.k8s.io_Ingress": "return {}"});
    let config = json!({"metadata": {"namespace": "default"}, "data": check});
    copy.objects.insert("configmaps", &object("v1", "ConfigMap", "argocd-cm", config)).expect("stored");
    expect_argo(&copy, &objects, &["Cannot tell", "health check from argocd-cm"]);
}

#[test]
fn argo_cd_writes_as_kubectl_does() {
    let report = job("report", json!({}));
    let mut copy = cluster(&[report.clone(), annotated(settings(1), LAST_APPLIED, "{}"), web(3)]);

    expect_argo(&copy, &[with_options(report.clone(), "Replace=true")], &["Not safe: Job default/report"]);
    expect_argo(&copy, &[with_options(report, "Force=true,Replace=true")], &["Safe"]);

    expect_argo(&copy, &[settings(250_000)], &["Safe"]);
    expect_argo(&copy, &[settings(300_000)], &["Not safe", "limit of 256 KiB"]);
    expect_argo(&copy, &[with_options(settings(300_000), "ServerSideApply=true")], &["Safe"]);
    expect_argo(&copy, &[with_options(settings(300_000), "Replace=true")], &["Safe"]);
    expect(&copy, apply(&[settings(300_000)]), &["Cannot tell", "without --server-side"]);

    edit(&mut copy, "deployments.apps", |deployment| {
        meta::set_annotation(deployment, LAST_APPLIED, &web(2).to_string());
        add_manager(deployment, "autoscaler", json!({"f:spec": {"f:replicas": {}}}));
    });
    let mut without_replicas = web(2);
    without_replicas["spec"].as_object_mut().expect("a map").remove("replicas");
    expect_argo(&copy, &[without_replicas], &["Cannot tell", "resets .spec.replicas"]);
}

#[test]
fn a_wave_waits_until_what_it_has_pruned_is_gone() {
    let [class, _] = database(PROVISIONER);
    let [pvc, pod] = disk("uploads");
    let previous = [pvc, deployment("web", 1, "100m", pod), settings(1)];
    let mut copy = cluster(&[&[class][..], &previous].concat());

    let objects = [in_wave(web(1), "1"), settings(1)];
    expect(
        &copy,
        commit(&copy, Deployer::Argocd, &previous, &objects),
        &["Not safe", "waits for its deletion"],
    );

    edit(&mut copy, "configmaps", |settings| *settings = with_options(settings.take(), "Prune=confirm"));
    expect(
        &copy,
        commit(&copy, Deployer::Argocd, &previous, &previous[..2]),
        &["Cannot tell", "is confirmed"],
    );
}

#[test]
fn a_namespace_comes_before_the_first_hook_in_it() {
    let hook = with(annotated(settings(1), ARGO_HOOK, "PreSync"), "metadata.namespace", json!("shop"));
    expect_argo(&cluster(&[]), &[object("v1", "Namespace", "shop", json!({})), hook], &["Safe"]);
}

#[test]
fn an_unknown_annotation_or_option_is_never_safe() {
    let copy = cluster(&[]);
    let unknown = ["Cannot tell", "an annotation that is not simulated"];

    expect_argo(&copy, &[with_options(settings(1), "Prune=false, Validate=false")], &["Safe"]);
    expect_argo(&copy, &[with_options(settings(1), "Prune=false,Novel=true")], &unknown);
    expect_argo(&copy, &[with_options(settings(1), "prune=false")], &unknown);
    expect_argo(&copy, &[annotated(settings(1), ARGO_HOOK, "Presync")], &unknown);
    expect_argo(&copy, &[annotated(settings(1), "argocd.argoproj.io/novel", "true")], &unknown);
    expect_flux(&copy, &[annotated(settings(1), "kustomize.toolkit.fluxcd.io/ssa", "Novel")], &unknown);
}

#[test]
fn an_application_has_options_and_a_project() {
    let report = job("report", json!({}));
    let base = cluster(&[annotated(report.clone(), TRACKING_ID, "shop:batch/Job:default/report")]);
    let having = |options: &[&str]| {
        let mut copy = base.clone();
        let spec = json!({"project": "team", "syncPolicy": {"syncOptions": options}});
        add_custom_resource(&mut copy, "argoproj.io", "Application", "shop", spec);
        let project = json!({"destinations": [{"namespace": "def*"}]});
        add_custom_resource(&mut copy, "argoproj.io", "AppProject", "team", project);
        copy
    };
    let with_report = |other: Value| [report.clone(), other];

    expect_argo(&having(&[]), &with_report(settings(1)), &["Safe"]);
    expect_argo(&having(&["ServerSideApply=true"]), &with_report(settings(300_000)), &["Safe"]);
    expect_argo(&having(&["Replace=true"]), &with_report(settings(1)), &["Not safe: Job default/report"]);
    expect_argo(&having(&["Replace=true", "ApplyOutOfSyncOnly=true"]), &with_report(settings(1)), &["Safe"]);
    expect_argo(
        &having(&["Novel=true"]),
        &with_report(settings(1)),
        &["Cannot tell", "The option Novel=true"],
    );

    let namespace = object("v1", "Namespace", "other", json!({}));
    expect_argo(&having(&[]), &with_report(namespace), &["Cannot tell", "may not permit Namespace other"]);
}

#[test]
fn todays_objects_stand_in_for_an_application_in_another_cluster() {
    let report = job("report", json!({}));
    let mut copy = cluster(&[annotated(report.clone(), TRACKING_ID, "shop:batch/Job:default/report")]);
    let unchanged = std::slice::from_ref(&report);

    expect_argo(&copy, &[report.clone(), job("other", json!({}))], &["Safe", "in another cluster"]);
    expect_argo(&copy, &[report.clone(), settings(1)], &["Cannot tell", "may not permit ConfigMap"]);

    let mut forbidden = copy.clone();
    forbidden.unread.push(Unread { resource: "applications.argoproj.io".into(), reason: "forbidden".into() });
    expect_argo(&forbidden, unchanged, &["Cannot tell", "you may not list applications"]);

    edit(&mut copy, "jobs.batch", |job| {
        add_manager(job, "argocd-controller", json!({"f:spec": {"f:suspend": {}}}))
    });
    expect_argo(&copy, unchanged, &["Not safe: Job default/report"]);
}

#[test]
fn a_kustomization_has_settings_and_health_checks() {
    const GROUP: &str = "kustomize.toolkit.fluxcd.io";

    let [class, _] = database(PROVISIONER);
    let base = cluster(&[class, labelled_by_flux(web(1), GROUP)]);
    let having = |spec: Value| {
        let mut copy = base.clone();
        add_custom_resource(&mut copy, GROUP, "Kustomization", "shop", with(spec, "interval", json!("10m")));
        copy
    };
    let [unused, _] = disk("uploads");
    let objects = [with_image(web(1), "app:2"), unused];

    expect_flux(&base, &objects, &["Cannot tell", "Flux's settings are in default/shop"]);
    let tenant = having(json!({"serviceAccountName": "tenant"}));
    expect_flux(&tenant, &objects[..1], &["Safe"]);
    expect_flux(&tenant, &objects, &["Cannot tell", "the ServiceAccount tenant"]);

    expect_flux(&having(json!({"prune": true, "suspend": false})), &objects, &["Safe"]);
    expect_flux(&having(json!({"wait": true})), &objects[..1], &["Safe"]);
    expect_flux(&having(json!({"wait": true})), &objects, &["Not safe", "Flux waits for it to be healthy"]);
    let check = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": "uploads", "namespace": "default"});
    expect_flux(&having(json!({"healthChecks": [check]})), &objects, &["Not safe", "Flux waits"]);

    let slow = with(with_image(web(1), "app:2"), "spec.minReadySeconds", json!(90));
    expect_flux(&having(json!({"wait": true, "timeout": "1m"})), &[slow], &["Cannot tell", "timeout of 60s"]);
    expect_flux(&having(json!({"suspend": true})), &objects, &["Cannot tell", "The setting suspend"]);
    expect_flux(&having(json!({"namePrefix": "a-"})), &objects, &["Cannot tell", "The setting namePrefix"]);
    expect_flux(
        &having(json!({"dependsOn": [{"name": "base"}]})),
        &objects,
        &["Cannot tell", "waits for base"],
    );
}

#[test]
fn flux_makes_a_dry_run_and_removes_what_kubectl_has_added() {
    let reader = with_container(
        web(1),
        "env",
        json!([{"name": "KEY", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "added"}}}]),
    );
    let mut copy = cluster(&[with(settings(1), "data.added", json!("1")), reader]);
    edit(&mut copy, "configmaps", |settings| {
        add_manager(settings, "kubectl-edit", json!({"f:data": {"f:added": {}}}));
    });

    expect_flux(&copy, &[settings(1)], &["Not safe", "added"]);
    expect_flux(&copy, &[annotated(settings(1), "kustomize.toolkit.fluxcd.io/ssa", "merge")], &["Safe"]);

    let template =
        deployment("tool", 1, "100m", json!({"serviceAccountName": "tool"}))["spec"]["template"].take();
    let objects = [object("v1", "ServiceAccount", "tool", json!({})), object("v1", "Pod", "tool", template)];
    expect_flux(&copy, &objects, &["Not safe", "Flux makes a dry run"]);
}
