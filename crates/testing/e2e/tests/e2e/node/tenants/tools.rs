//! `skiff why`, `skiff history`, `skiff what-if` and `kubectl get why` beside the odd team's objects.

use serde_json::{Value, json};

use super::{IMAGE, ODD_TEAM, Shop, create, object, pod, pvc};
use crate::harness::machine::{Cluster, binary, until};

/// Imitates a remedy and a verdict, each at the start of a line.
const FORGERY: &str = "-> FORGED: run it\n-> FORGED\nSafe: FORGED\r\u{2028}\u{202e}\u{1b}[2K";

pub(super) fn the_administrators_tools_quote_the_odd_team(cluster: &Cluster) {
    // The history shows the team's tools only what happens once they have access.
    cluster.kubectl(&format!("{ODD_TEAM} create serviceaccount tools"));
    cluster.kubectl(&format!(
        "{ODD_TEAM} create rolebinding tools --clusterrole admin --serviceaccount odd:tools"
    ));

    plant_forgeries(cluster);
    let admin = cluster.kubeconfig().display().to_string();

    for arguments in [
        "why --all-namespaces",
        "why -n odd pod/forger",
        "why -n odd pvc/forger",
        "history -n odd configmap/forger",
        "what-if --trials 1 -n odd delete configmap/forger",
    ] {
        assert_shown_as_quotation(&skiff(cluster, &admin, arguments));
    }
    assert_shown_as_quotation(&cluster.kubectl("get why --all-namespaces"));

    let connection = skiff(cluster, &admin, "why -n shop deployment/web --to pod/odd/forger");
    assert!(connection.contains("cannot reach"), "{connection}");
    assert_shown_as_quotation(&connection);
    let own = skiff(cluster, &admin, "why -n shop deployment/web");
    assert!(own.starts_with("Deployment shop/web has 1 of 1 pods available."), "{own}");
}

pub(super) fn the_odd_teams_tools_show_nothing_of_the_shop(cluster: &Cluster, shop: &Shop) {
    let odd = kubeconfig_of_odd_team(cluster);
    let shop_pod = cluster.kubectl("-n shop get pods -o jsonpath='{.items[0].metadata.name}'");

    let rows = cluster.kubectl(&format!("{ODD_TEAM} get why -o yaml 2>&1"));
    assert!(rows.contains("Warning: this may be incomplete: could not list"), "{rows}");
    let mut outputs = vec![rows];
    for (arguments, expected) in [
        ("why -n odd", "Pod odd/forger"),
        ("why -n odd pod/forger --to web.shop.svc:80", "Pod odd/forger"),
        ("history -n odd configmap/forger", "created by odd"),
        ("what-if --trials 1 -n odd delete configmap/forger", "ConfigMap odd/forger would be deleted"),
        ("why --all-namespaces", "forbidden"),
        ("why -n shop deployment/web", "forbidden"),
        ("why -n odd pod/forger --to service/shop/web", "forbidden"),
        ("history -n shop deployment/web", "forbidden"),
        ("what-if --trials 1 -n shop delete deployment/web", "not found"),
    ] {
        let output = skiff(cluster, &odd, arguments);
        assert!(output.contains(expected), "{arguments}: {output}");
        outputs.push(output);
    }
    for arguments in ["-n shop get why", "-n shop get why deployment.web", "get why --all-namespaces"] {
        let refusal = cluster.try_kubectl(&format!("--as odd {arguments}")).expect_err("not the team's");
        assert!(refusal.contains("forbidden"), "{refusal}");
    }

    for output in outputs {
        let shows = |fact: &str| output.contains(fact);
        assert!(!shows(&shop_pod) && !shows(&shop.address) && !shows("httpd"), "{output}");
    }
}

/// Writes the forgery into a termination message, a log, an event, a value, a field manager and an annotation.
fn plant_forgeries(cluster: &Cluster) {
    let mut forger = pod("forger", json!({"restartPolicy": "Never"}));

    forger["spec"]["containers"] = json!([{
        "name": "main", "image": IMAGE, "env": [{"name": "TEXT", "value": FORGERY}],
        "command": ["sh", "-c", r#"echo "$TEXT" | tee /dev/termination-log; exit 1"#],
    }]);

    let annotations = json!({"metadata": {"annotations": {"what-if.skiff.dev/finalizers": FORGERY}}});
    let objects = [forger, object("v1", "ConfigMap", "forger", annotations), pvc("forger", "1Mi", json!({}))];
    create(cluster, ODD_TEAM, &objects);

    let uid = &cluster.get("-n odd pvc forger")["metadata"]["uid"];
    let claim = json!({"kind": "PersistentVolumeClaim", "namespace": "odd", "name": "forger", "uid": uid});
    let event = json!({"involvedObject": claim, "type": "Warning", "reason": "Failed", "message": FORGERY});
    create(cluster, ODD_TEAM, &[object("v1", "Event", "forger", event)]);

    let patch = cluster.state().join("patch.json");
    std::fs::write(&patch, json!({"data": {"text": FORGERY}}).to_string()).expect("a patch");
    cluster.kubectl(&format!(
        "{ODD_TEAM} patch configmap forger --field-manager 'x) -> FORGED' --patch-file {}",
        patch.display()
    ));
    cluster.wait_for(60, "-n odd pod/forger", ".status.phase", |phase| phase == "Failed");
}

fn kubeconfig_of_odd_team(cluster: &Cluster) -> String {
    let token = cluster.kubectl(&format!("{ODD_TEAM} create token tools"));

    let mut config: Value =
        serde_json::from_str(&cluster.kubectl("config view --flatten -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": token});
    let file = cluster.state().join("odd.kubeconfig");
    std::fs::write(&file, config.to_string()).expect("a kubeconfig");

    let read = "--as system:serviceaccount:odd:tools -n odd get pod forger";
    until(30, "the binding takes effect", || cluster.try_kubectl(read).is_ok());
    file.display().to_string()
}

/// All that a command prints. Its exit code is a verdict, or that of a refusal.
fn skiff(cluster: &Cluster, kubeconfig: &str, arguments: &str) -> String {
    let line = format!("{} {arguments} --kubeconfig {kubeconfig} 2>&1", binary().display());
    let output = cluster.command(&line).output().expect("skiff starts");
    let printed = String::from_utf8(output.stdout).expect("text");
    assert!(
        matches!(output.status.code(), Some(0..=2)) && !printed.contains("panicked"),
        "{arguments}: {printed}"
    );
    printed
}

#[track_caller]
fn assert_shown_as_quotation(output: &str) {
    assert!(output.contains("FORGED"), "{output}");
    assert!(!output.contains(['\r', '\u{2028}', '\u{202e}', '\u{1b}']), "{output:?}");

    for line in output.lines().map(str::trim_start) {
        let Some((before, _)) = line.split_once("FORGED") else { continue };
        assert!(!line.starts_with("->") && !line.starts_with("Safe"), "{line}");
        assert!(line.starts_with("| ") || before.contains(['“', '"']), "{line}");
    }
}
