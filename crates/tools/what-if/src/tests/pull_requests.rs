//! What a check of a pull request meets: new images, a token without Secrets, GitOps tools, and the owner's choices.

use std::sync::Arc;

use api_machinery::meta;
use image_store::lookup::Offer;
use import::copy::{ClusterCopy, Unread};
use pod_rules::local_path::PROVISIONER;
use serde_json::{Value, json};
use why::Quoted;

use super::fixture::*;
use crate::finding::Subject;
use crate::gitops::{ARGO_HOOK, Deployer, Sync};
use crate::images::Lookup;
use crate::{Change, Choice, Options, PreparedCluster, report};

fn secret(name: &str) -> Value {
    object("v1", "Secret", name, json!({}))
}

/// As the manual's token sees it.
fn without_secrets(mut copy: ClusterCopy) -> ClusterCopy {
    let keys = Vec::from_iter(copy.objects.entries("secrets").map(|(key, _)| key.clone()));
    copy.objects.0.retain(|key, _| !keys.contains(key));
    copy.unread.push(Unread { resource: "secrets".to_owned(), reason: "forbidden".to_owned() });
    copy
}

pub fn commit(copy: &ClusterCopy, deployer: Deployer, previous: &[Value], objects: &[Value]) -> Change {
    let cluster = PreparedCluster::new(copy.clone(), Options::default()).expect("prepared");
    let has_read = |resource: &str, namespace: &str| cluster.has_read(resource, namespace);
    Change::Sync(Sync::plan(
        objects.to_vec(),
        Some(previous.to_vec()),
        Some(deployer),
        "default",
        &cluster.state.objects,
        &has_read,
    ))
}

#[track_caller]
fn expect_with_image(copy: &ClusterCopy, objects: &[Value], lookup: Lookup, texts: &[&str]) {
    let mut cluster = PreparedCluster::new(copy.clone(), Options::default()).expect("prepared");
    cluster.images.insert("app:2".to_owned(), lookup);
    assert_says(&report::to_text(&forecast(cluster, &apply(objects), 1).outline()), texts);
}

#[track_caller]
fn expect_accepting(copy: &ClusterCopy, change: Change, texts: &[&str]) {
    let options = Options { accepted: vec![Choice::Gaps, Choice::Removals], ..Options::default() };
    assert_says(&report_with(copy, &change, options, 1), texts);
}

#[test]
fn a_new_image_must_exist_for_the_nodes() {
    let mut copy = cluster(&[web(1)]);
    edit(&mut copy, "nodes", |node| {
        let architecture = if meta::name(node) == "c" { "arm64" } else { "amd64" };
        meta::set_label(node, "kubernetes.io/arch", architecture);
    });
    let new = [with_image(web(1), "app:2")];
    let built_for = |architectures| Lookup::Found(Offer::new(architectures, true));
    let missing = || Lookup::Missing(Quoted::new("not found"));

    expect_with_image(
        &copy,
        &new,
        built_for(&["amd64", "arm64"]),
        &["Safe", "The registries have 1 new image"],
    );
    expect_with_image(&copy, &new, missing(), &["Not safe", "cannot pull its image app:2"]);
    expect_with_image(&copy, &new, built_for(&["s390x"]), &["Not safe", "not built for linux/a"]);
    expect_with_image(
        &copy,
        &new,
        Lookup::Unknown("refused".into()),
        &["Cannot tell", "could not be checked"],
    );
    expect_with_image(
        &copy,
        &[with_image(web(0), "app:2")],
        missing(),
        &["Cannot tell", "its registry lacks"],
    );

    let on = |selector| [with_image(deployment("web", 1, "100m", selector), "app:2")];
    let on_amd64 = on(json!({"nodeSelector": {"kubernetes.io/arch": "amd64"}}));
    expect_with_image(&copy, &on_amd64, built_for(&["amd64"]), &["Safe"]);
    let preferred = json!([{"weight": 100, "preference": {"matchExpressions": [{"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]}]}}]);
    let mostly_on_amd64 = on(
        json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}}),
    );
    expect_with_image(
        &copy,
        &mostly_on_amd64,
        built_for(&["amd64"]),
        &["Cannot tell", "may run on linux/arm64"],
    );
}

#[test]
fn secrets_that_were_not_read_make_no_verdict_better() {
    let pulling = |name: &str, secrets: Value| {
        with_image(
            deployment(name, 1, "100m", json!({"imagePullSecrets": secrets})),
            "registry.example/team/app:1",
        )
    };
    let registry = json!([{"name": "registry"}]);
    let reader = with_container(
        deployment("reader", 1, "100m", json!({})),
        "envFrom",
        json!([{"secretRef": {"name": "login"}}]),
    );
    let objects =
        [secret("registry"), secret("login"), secret("spare"), pulling("web", registry.clone()), reader];
    let whole = cluster(&objects);

    for copy in [whole.clone(), without_secrets(whole)] {
        expect(&copy, apply(&[pulling("web", json!([]))]), &["Cannot tell", "without the Secret registry"]);
        expect(
            &copy,
            apply(&[pulling("web", json!([{"name": "typo"}]))]),
            &["Cannot tell", "without the Secret registry"],
        );
        expect(
            &copy,
            apply(&[pulling("new", json!([]))]),
            &["Cannot tell", "no pull secret that is known to exist"],
        );
        expect(&copy, apply(&[pulling("new", registry.clone())]), &["Safe"]);

        let pruning = |name| commit(&copy, Deployer::Flux, &[secret(name)], &[]);
        expect(&copy, pruning("spare"), &["Safe", "Secret default/spare would be deleted"]);
        assert!(!report_with(&copy, &pruning("login"), Options::default(), 1).starts_with("Safe"));
    }
}

#[test]
fn a_commit_creates_and_prunes_together() {
    let [class, _] = database(PROVISIONER);
    let [pvc, pod] = disk("uploads");
    let settings = |name| object("v1", "ConfigMap", name, json!({}));
    let app = |name| {
        with_container(
            deployment("web", 1, "100m", pod.clone()),
            "envFrom",
            json!([{"configMapRef": {"name": name}}]),
        )
    };
    let previous = [pvc.clone(), settings("old"), app("old")];
    let mut copy = cluster(&[&[class][..], &previous].concat());

    for deployer in [Deployer::Argocd, Deployer::Flux] {
        let renamed = commit(&copy, deployer, &previous, &[pvc.clone(), settings("new"), app("new")]);
        expect(
            &copy,
            renamed,
            &["Safe: applying 3 objects and pruning 1", "ConfigMap default/old would be deleted"],
        );
        let half_renamed = commit(&copy, deployer, &previous, &[pvc.clone(), settings("new"), app("old")]);
        expect(&copy, half_renamed, &["Not safe", "there is no ConfigMap old"]);
        expect(&copy, commit(&copy, deployer, &previous, &[]), &["Not safe", "with its data"]);
    }

    edit(&mut copy, "persistentvolumeclaims", |pvc| {
        meta::set_annotation(pvc, "argocd.argoproj.io/sync-options", "Prune=false")
    });
    expect(&copy, commit(&copy, Deployer::Argocd, &previous, &[]), &["Safe"]);
    expect(&copy, commit(&copy, Deployer::Flux, &previous, &[]), &["Not safe", "with its data"]);
}

#[test]
fn hooks_waves_and_forced_updates_follow_their_annotations() {
    let migration = |image| with_image(job("migrate", json!({})), image);
    let copy = cluster(&[migration("app:1"), web(1)]);
    let argo = |objects: &[Value]| commit(&copy, Deployer::Argocd, &[], objects);
    let hook = |object| annotated(object, ARGO_HOOK, "PreSync");

    expect(&copy, argo(&[migration("app:2")]), &["Not safe", "field is immutable"]);
    expect(
        &copy,
        argo(&[hook(migration("app:2")), with_image(web(1), "app:2")]),
        &["Safe", "the hook migrate succeeds"],
    );
    let forced = annotated(migration("app:2"), "kustomize.toolkit.fluxcd.io/force", "enabled");
    expect(&copy, commit(&copy, Deployer::Flux, &[], &[forced]), &["Safe"]);

    // What a hook or an early wave needs must come before it.
    let settings = object("v1", "ConfigMap", "settings", json!({}));
    let reading = |object| with_container(object, "envFrom", json!([{"configMapRef": {"name": "settings"}}]));
    let in_wave = |object, wave| annotated(object, "argocd.argoproj.io/sync-wave", wave);
    expect(
        &copy,
        argo(&[settings.clone(), hook(reading(migration("app:2")))]),
        &["Not safe", "Argo CD waits for this hook"],
    );
    expect(
        &copy,
        argo(&[in_wave(settings.clone(), "1"), reading(web(1))]),
        &["Not safe", "waits for it to be healthy"],
    );
    expect(&copy, argo(&[in_wave(settings, "-1"), reading(web(1))]), &["Safe"]);
}

#[test]
fn the_gap_of_a_rollout_is_the_owners_choice() {
    let recreated = with(web(2), "spec.strategy", json!({"type": "Recreate"}));
    let [class, set] = database(PROVISIONER);
    let copy = cluster(&[recreated.clone(), service("web"), class, set.clone(), service("db")]);

    for workload in [recreated.clone(), set] {
        let rollout = || apply(&[with_image(workload.clone(), "app:2")]);
        expect(&copy, rollout(), &["Not safe", "The owner's choice, which --accept gaps accepts:"]);
        expect_accepting(&copy, rollout(), &["Safe", "apart from 1 accepted effect", "Accepted:\n  Service"]);
    }

    let never_ready = with_container(recreated, "envFrom", json!([{"configMapRef": {"name": "absent"}}]));
    expect_accepting(&copy, apply(&[never_ready]), &["Not safe", "from then on"]);
    expect_accepting(&copy, delete("pod", "db-0"), &["Not safe", "no ready endpoint for about"]);
}

#[test]
fn a_removal_is_the_owners_choice_unless_others_depend_on_it() {
    let ingress = |hosts: &[&str]| {
        let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        let rules =
            Value::from_iter(hosts.iter().map(|host| json!({"host": host, "http": {"paths": [path]}})));
        object("networking.k8s.io/v1", "Ingress", "shop", json!({"spec": {"rules": rules}}))
    };
    let copy = cluster(&[web(1), service("web"), ingress(&["shop.example", "old.example"])]);

    expect(&copy, apply(&[ingress(&["shop.example"])]), &["Not safe", "--accept removals"]);
    expect_accepting(&copy, apply(&[ingress(&["shop.example"])]), &["Safe", "no longer serve old.example/"]);
    expect_accepting(&copy, delete("ingress", "shop"), &["Safe"]);
    expect_accepting(&copy, apply(&[ingress(&["shop.exmaple", "old.example"])]), &["Not safe"]);
    expect_accepting(&copy, delete("service", "web"), &["Not safe: Ingress default/shop"]);
}

#[test]
fn a_pod_that_is_not_restarted_still_needs_the_service_of_its_old_variable() {
    let settings = |address| object("v1", "ConfigMap", "settings", json!({"data": {"URL": address}}));
    let client = with_container(
        deployment("client", 1, "100m", json!({})),
        "envFrom",
        json!([{"configMapRef": {"name": "settings"}}]),
    );
    let renamed = with(service("web"), "metadata.name", json!("site"));
    let previous = [web(1), service("web"), settings("http://web:80"), client.clone()];
    let copy = cluster(&previous);
    let renaming = |client| {
        commit(
            &copy,
            Deployer::Flux,
            &previous,
            &[web(1), renamed.clone(), settings("http://site:80"), client],
        )
    };

    expect_accepting(&copy, renaming(client.clone()), &["Not safe", "would not reach web:80"]);
    expect_accepting(&copy, renaming(with_image(client.clone(), "app:2")), &["Safe"]);
    expect_accepting(&copy, renaming(annotated(client, "reloader.stakater.com/auto", "true")), &["Safe"]);
}

#[test]
fn a_port_that_moves_in_the_arguments_is_not_safe_without_the_sockets() {
    let server = |port: &str, workers: &str| {
        with_container(web(1), "args", json!(["--port", port, "--workers", workers]))
    };
    let copy = cluster(&[server("80", "2"), service("web")]);

    for (new, verdict) in [(server("81", "2"), "Cannot tell"), (server("80", "4"), "Safe")] {
        let mut cluster = PreparedCluster::new(copy.clone(), Options::default()).expect("prepared");
        Arc::make_mut(&mut cluster.precedents).unread_sockets.insert(Subject::new(
            "Deployment",
            "default",
            "web",
        ));
        assert_says(&report::to_text(&forecast(cluster, &apply(&[new]), 1).outline()), &[verdict]);
    }
}
