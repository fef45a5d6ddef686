//! `skiff what-if` and the real Helm 3 and 4 agree on whether an upgrade succeeds.

use serde_json::Value;

use crate::harness::machine::{Cluster, Form, binary, require_files};

const HELMS: [&str; 2] = ["out/helm-3/bin/helm", "out/helm/bin/helm"];

/// It has no pod, so that only Helm's own steps decide.
const WEB: &str = r#"{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 0, selector: {matchLabels: {app: web}},
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: main, image: app, env: [{name: MODE, value: old}]}]}}}}"#;
const SETTINGS: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {size: small}}";
const SECRET: &str = "{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {user: shop}}";
const KEY: &str = "{apiVersion: v1, kind: Secret, metadata: {name: key}, data: {key: YQ==}}";
const KEPT_HOOK: &str = r#"{apiVersion: v1, kind: ConfigMap, metadata: {name: hook,
    annotations: {helm.sh/hook: "pre-install,pre-upgrade", helm.sh/hook-delete-policy: hook-failed}}}"#;

#[derive(Clone, Copy, Debug)]
enum Expected {
    Succeeds,
    Fails,
    /// Helm ignores a part of the chart, which gives "Cannot tell".
    SucceedsInPart,
    /// So does a failure for what is inside a Secret.
    FailsUnseen,
}
use Expected::{Fails, FailsUnseen, Succeeds, SucceedsInPart};

struct Upgrade {
    name: &'static str,
    before: Vec<String>,
    /// The arguments of kubectl, between the installation and the upgrade.
    meanwhile: &'static str,
    after: Vec<String>,
    /// With Helm 3 and 4.
    expected: [Expected; 2],
}

fn upgrade(
    name: &'static str,
    before: &[&str],
    meanwhile: &'static str,
    after: &[&str],
    expected: [Expected; 2],
) -> Upgrade {
    let [before, after] = [before, after].map(|objects| objects.iter().map(ToString::to_string).collect());
    Upgrade { name, before, meanwhile, after, expected }
}

fn upgrades() -> Vec<Upgrade> {
    const EDIT: &str = "set env deployment/web MODE=hotfix";
    const INTERRUPT: &str = "create -f crates/testing/e2e/fixtures/pending-helm-revision.yaml";
    const ROTATE: &str = r#"patch secret key -p '{"data": {"key": "Yg=="}}'"#;

    let newer = &WEB.replace("value: old", "value: new");
    let reselected = &WEB.replace("app: web", "app: site");
    let recreated = &WEB.replace("replicas: 0", "replicas: 0, strategy: {type: Recreate}");
    let misspelled = &WEB.replace("replicas: 0", "replicas: 0, minReadySecond: 1");
    vec![
        upgrade(
            "ordinary",
            &[WEB, SETTINGS, SECRET, KEY],
            "label deployment web team=a",
            &[newer, SECRET, KEY],
            [Succeeds; 2],
        ),
        upgrade("conflict", &[WEB], EDIT, &[newer], [Succeeds, Fails]),
        upgrade("immutable", &[WEB], "", &[reselected], [Fails; 2]),
        upgrade("strategy", &[WEB], "", &[recreated], [Succeeds, Fails]),
        upgrade("typo", &[WEB], "", &[misspelled], [SucceedsInPart, Fails]),
        upgrade("foreign", &[WEB], "create configmap settings", &[WEB, SETTINGS], [Fails; 2]),
        upgrade("secret", &[WEB], "create secret generic login", &[WEB, SECRET], [Fails; 2]),
        upgrade("rotated", &[WEB, KEY], ROTATE, &[newer, KEY], [Succeeds, FailsUnseen]),
        upgrade("hook", &[WEB, KEPT_HOOK], "", &[newer, KEPT_HOOK], [Fails, Succeeds]),
        upgrade("pending", &[WEB], INTERRUPT, &[newer], [Fails; 2]),
    ]
}

struct Release<'a> {
    cluster: &'a Cluster,
    helm: &'static str,
    namespace: String,
}

impl Release<'_> {
    fn write_chart(&self, objects: &[String]) {
        let chart = self.cluster.state().join("chart");
        std::fs::create_dir_all(chart.join("templates")).expect("a directory");
        std::fs::write(chart.join("Chart.yaml"), "{apiVersion: v2, name: shop, version: 1.0.0}")
            .expect("written");

        // Helm reads a document that begins with a brace as JSON.
        let documents = Vec::from_iter(objects.iter().map(|object| format!("# An object.\n{object}\n")));
        std::fs::write(chart.join("templates/all.yaml"), documents.join("---\n")).expect("written");
    }

    fn helm_line(&self, verb: &str) -> String {
        let state = self.cluster.state().display();
        let kubeconfig = self.cluster.kubeconfig();
        format!(
            "export HOME={state} KUBECONFIG={}; {} {verb} shop {state}/chart -n {}",
            kubeconfig.display(),
            self.helm,
            self.namespace
        )
    }

    fn forecast(&self, flags: &str) -> Value {
        let what_if =
            format!("{} what-if apply -f - -n {} --trials 1 -o json", binary().display(), self.namespace);
        let line = format!("{} | {what_if} {flags} || [ $? -le 2 ]", self.helm_line("template --is-upgrade"));
        serde_json::from_str(&self.cluster.inside(&line)).expect("JSON")
    }

    /// Forecasts the upgrade, and then makes it. Both take the flags.
    fn compare(&self, flags: &str, expected: Expected) {
        let forecast = self.forecast(flags);
        let result = self.cluster.try_inside(&self.helm_line(&format!("upgrade {flags}")));

        let wanted = match expected {
            Succeeds => (true, Some("safe")),
            Fails => (false, Some("unsafe")),
            FailsUnseen => (false, Some("unknown")),
            SucceedsInPart => (true, Some("unknown")),
        };
        let found = (result.is_ok(), forecast["verdict"].as_str());
        assert_eq!(found, wanted, "{}: {result:?}\n{forecast:#}", self.namespace);
    }
}

#[test]
fn forecasts_agree_with_both_helms() {
    require_files(&HELMS);
    let cluster = Cluster::start("what-if-helm", Form::Server);

    for Upgrade { name, before, meanwhile, after, expected } in upgrades() {
        for ((version, helm), expected) in [3, 4].into_iter().zip(HELMS).zip(expected) {
            let release = Release { cluster: &cluster, helm, namespace: format!("{name}-{version}") };
            release.write_chart(&before);
            cluster.inside(&release.helm_line("install --create-namespace"));
            if !meanwhile.is_empty() {
                cluster.kubectl(&format!("-n {} {meanwhile}", release.namespace));
            }

            release.write_chart(&after);
            if release.namespace == "conflict-4" {
                let previous = format!("--from {}/chart/templates", cluster.state().display());
                assert_eq!(release.forecast(&previous)["verdict"], "unsafe");
            }
            release.compare("", expected);
            if release.namespace == "conflict-4" {
                release.compare("--force-conflicts", Succeeds);
            }
        }
    }
}
