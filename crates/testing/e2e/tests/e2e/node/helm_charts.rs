//! HelmCharts, installed by the real `helm` from every kind of source.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, require_files, until};
use crate::node::registries::start_registry;

const IMAGE: &str = "out/images/applications/helm.tar";
const FILES: &str = "crates/testing/e2e/tests/e2e/node/helm_charts";
const STATIC_CHART: &str = "https://%{KUBERNETES_API}%/static/charts/demo-1.0.0.tgz";

/// A machine with Helm's image, and two versions of the chart in the static directory.
fn prepare(name: &str) -> Cluster {
    require_files(&[IMAGE]);
    let cluster = Cluster::machine(name, Form::Server);
    let data = cluster.data();
    for directory in ["agent/images", "server/manifests"] {
        std::fs::create_dir_all(data.join(directory)).expect("a directory");
    }
    std::fs::hard_link(repository().join(IMAGE), data.join("agent/images/helm.tar")).expect("the image");

    for version in ["1.0.0", "2.0.0"] {
        cluster.inside(&format!(
            "out/bin/helm package {FILES}/demo --version {version} -d {}",
            archives(&cluster)
        ));
    }
    cluster
}

fn archives(cluster: &Cluster) -> String {
    format!("{}/server/static/charts", cluster.data().display())
}

fn start(cluster: &Cluster, flags: &str) {
    cluster.start_skiff(
        "server.log",
        &format!("{} --helm-job-image skiff.local/helm:test {flags}", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    until(60, "both kinds are served", || cluster.try_kubectl("get helmcharts,helmchartconfigs").is_ok());
}

fn chart(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": name}, "spec": spec})
}

fn change(cluster: &Cluster, name: &str, spec: Value) {
    cluster.kubectl(&format!("patch helmchart {name} --type=merge -p '{}'", json!({"spec": spec})));
}

/// Waits until the Ready condition is about the present spec, and contains `text`.
fn wait_for_report(cluster: &Cluster, name: &str, text: &str) {
    let object = format!("helmchart/{name}");
    let generation = format!("\"observedGeneration\":{},", cluster.get(&object)["metadata"]["generation"]);
    cluster.wait_for(240, &object, ".status.conditions[0]", |ready| {
        ready.contains(&generation) && ready.contains(text)
    });
}

fn why(cluster: &Cluster, arguments: &str) -> String {
    cluster.inside(&format!(
        "{} why --kubeconfig {} {arguments} || true",
        binary().display(),
        cluster.kubeconfig().display()
    ))
}

#[test]
fn a_bootstrap_chart_needs_no_network_and_survives_failures() {
    let cluster = prepare("helm-bootstrap");
    let flags = "--flannel-backend none --disable-kube-proxy";
    let web = chart(
        "web",
        json!({"chart": STATIC_CHART, "bootstrap": true, "set": {"hangOnce": "true"}, "timeout": "1h"}),
    );
    let manifest = cluster.data().join("server/manifests/web.yaml");
    std::fs::write(&manifest, web.to_string()).expect("a manifest");
    start(&cluster, flags);

    // The server and Helm are killed while the install waits for a hook.
    cluster.api().wait_until_created::<Pod>("web-hook");
    assert!(cluster.kubectl("get nodes").contains("NotReady"));
    let uid = || cluster.get("configmap/web")["metadata"]["uid"].clone();
    let first_uid = uid();
    cluster.kill_control_plane();
    cluster.kill_nine("helm install");
    std::fs::remove_file(manifest).expect("removed");
    start(&cluster, flags);
    wait_for_report(&cluster, "web", "is deployed");

    change(&cluster, "web", json!({"set": {"port": 99999}, "backOffLimit": 0}));
    wait_for_report(&cluster, "web", "BackOffLimitReached");
    for arguments in ["helmchart/web", ""] {
        let text = why(&cluster, arguments);
        assert!(text.contains("99999") && text.contains("backOffLimit is used up"), "{text}");
    }
    assert_eq!(
        cluster.kubectl("get clusterrolebindings,serviceaccounts,secrets -A -l skiff.dev/helm-chart -o name"),
        ""
    );

    change(&cluster, "web", json!({"set": null, "failurePolicy": "abort"}));
    wait_for_report(&cluster, "web", "Aborted");
    change(&cluster, "web", json!({"failurePolicy": null}));
    wait_for_report(&cluster, "web", "is deployed");
    assert_eq!(uid(), first_uid, "nothing was uninstalled");

    change(&cluster, "web", json!({"set": {"port": 99999}}));
    wait_for_report(&cluster, "web", "BackOffLimitReached");
    change(&cluster, "web", json!({"set": null, "failurePolicy": "reinstall"}));
    wait_for_report(&cluster, "web", "revision 1 is deployed");
    assert_ne!(uid(), first_uid);

    cluster.kubectl("delete helmchart web --timeout=240s");
    assert!(!cluster.kubectl("get configmaps,secrets -o name").contains("web"));
    assert_eq!(cluster.kubectl("get jobs -A -o name"), "");
}

#[test]
fn charts_come_from_repositories_registries_and_users() {
    let cluster = prepare("helm-sources");
    let certificates = start_registry(&cluster, &[]).display().to_string();
    let archives = archives(&cluster);
    cluster.inside(&format!("out/bin/helm repo index {archives} && out/bin/helm push --plain-http {archives}/demo-2.0.0.tgz oci://{NODE}:5000/charts"));
    cluster.start_program(
        "repository.log",
        &format!("exec python3 {FILES}/repository.py {NODE} {archives} {certificates}"),
    );
    // The server is reserved for other work, and Helm has nowhere else to go.
    start(&cluster, "--node-taint example.com/reserved=yes:NoSchedule");

    cluster.kubectl(&format!("create configmap ca --from-file={certificates}/server.pem"));
    cluster.kubectl(&format!(
        "create secret tls client --cert={certificates}/client.pem --key={certificates}/client.key"
    ));
    cluster.kubectl(&format!("create secret docker-registry registry --docker-server={NODE}:5443 --docker-username=robot --docker-password=sesame"));
    let content = cluster.inside(&format!("base64 {archives}/demo-1.0.0.tgz"));
    let objects = include_str!("helm_charts/sources.yaml")
        .replace("NODE", NODE)
        .replace("CONTENT", &json!(content).to_string());
    cluster.apply(&objects);

    for name in ["repo", "url", "oci"] {
        wait_for_report(&cluster, name, "is deployed");
    }
    // A chart that runs as a ServiceAccount respects the taint.
    cluster.kubectl("taint nodes --all example.com/reserved-");
    wait_for_report(&cluster, "inline", "is deployed");

    let values = json!({
        "a": "content", "b": "values", "c": "secret", "d": "config", "e": "x,y $(HOME) $$",
        "f": [{"g": "a,b\n"}], "h": {"i": "it's $(HOME)", "l.m=n": [["a"], {"o": "b\\,c"}, 1]},
        "j": 3, "k": "", "p": ["q,r"],
    });
    assert_eq!(
        cluster.get("configmap/repo")["data"],
        json!({"version": "1.0.0", "values": values.to_string()})
    );
    assert_eq!(cluster.get("-n shop configmap/oci")["data"]["version"], "2.0.0");
    assert_eq!(cluster.kubectl("-n shop get secrets -o name"), "", "the driver is configmap");

    cluster.kubectl(r#"patch secret values -p '{"stringData": {"file": "c: changed"}}'"#);
    wait_for_report(&cluster, "powerless", "system:serviceaccount:default:default");

    // A first install that has failed is repeated.
    wait_for_report(&cluster, "broken", "99999");
    let visible = cluster.kubectl("get jobs,pods,events -A -o json");
    assert!(
        !visible.contains(": 99999") && !visible.contains("=99999") && !visible.contains("$(HOME)"),
        "{visible}"
    );
    let uid = cluster.get("configmap/broken")["metadata"]["uid"].clone();
    change(&cluster, "broken", json!({"set": null}));
    wait_for_report(&cluster, "broken", "is deployed");
    assert_eq!(cluster.get("configmap/broken")["metadata"]["uid"], uid);

    cluster.wait_for(240, "configmap/repo", ".data.values", |values| values.contains("changed"));
}
