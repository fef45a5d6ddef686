//! Beta APIs that `--runtime-config` enables, and the version that a server reports.

use crate::harness::machine::{Cluster, Form, binary};
use crate::setup::tutorial::assert_shows;

const POLICY: &str = r#"
{apiVersion: admissionregistration.k8s.io/v1beta1, kind: MutatingAdmissionPolicy, metadata: {name: label}, spec: {reinvocationPolicy: Never,
  matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]},
  mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: 'Object{metadata: Object.metadata{labels: {"by": "beta"}}}'}}]}}
---
{apiVersion: admissionregistration.k8s.io/v1beta1, kind: MutatingAdmissionPolicyBinding, metadata: {name: label}, spec: {policyName: label}}
"#;

#[test]
fn a_server_serves_beta_versions_and_reports_another_version_on_request() {
    let cluster = Cluster::machine("beta-versions", Form::Server);
    let state = cluster.state().display();
    let start = |flags: &str| {
        cluster.start_skiff("server.log", &format!("{} --disable-agent {flags}", cluster.server_arguments()));
        cluster.wait_for_server();
    };
    start(
        "--reported-version 1.35.4 --kube-apiserver-arg runtime-config=admissionregistration.k8s.io/v1beta1,certificates.k8s.io/v1beta1=true",
    );

    std::fs::write(cluster.state().join("policy.yaml"), POLICY).expect("written");
    assert_shows(
        &cluster.kubectl(&format!("apply --server-side -f {state}/policy.yaml 2>&1")),
        "deprecated in v1.37+…serverside-applied",
    );
    cluster.kubectl(&format!("apply -f {state}/policy.yaml"));
    crate::harness::machine::until(60, "the policy applies", || {
        cluster.kubectl("create configmap tried --dry-run=server -o jsonpath={.metadata.labels.by}") == "beta"
    });
    assert_shows(
        &cluster.kubectl(
            "explain mutatingadmissionpolicy.spec --api-version admissionregistration.k8s.io/v1beta1",
        ),
        "mutations",
    );

    let authority =
        serde_json::json!(cluster.inside(&format!("openssl x509 -in {}", cluster.authority().display())));
    cluster.apply(&format!("{{apiVersion: certificates.k8s.io/v1, kind: ClusterTrustBundle, metadata: {{name: own}}, spec: {{trustBundle: {authority}}}}}"));
    assert_eq!(
        cluster.get("clustertrustbundles.v1beta1.certificates.k8s.io own")["apiVersion"],
        "certificates.k8s.io/v1beta1"
    );
    cluster.kubectl("get podcertificaterequests.v1beta1.certificates.k8s.io");

    cluster.inside(&format!(
        "mkdir {state}/chart; echo '{{apiVersion: v2, name: bounded, version: 1.0.0, kubeVersion: < 1.37.0-0}}' >{state}/chart/Chart.yaml"
    ));
    let install = |name: &str| {
        cluster.try_inside(&format!(
            "helm --kubeconfig {} install {name} {state}/chart 2>&1",
            cluster.kubeconfig().display()
        ))
    };
    install("first").expect("the chart installs");

    // By the reported version, the server would be too old for this agent.
    let token = cluster.inside(&format!("cat {}/server/node-token", cluster.data().display()));
    cluster.start_program(
        "agent.log",
        &format!(
            "exec {} agent --server https://127.0.0.1:6443 --token {token} --data-dir {state}/agent --node-ip 172.30.0.2 \
             --cgroup-root /skiff-{} --disable-self-test",
            binary().display(),
            cluster.name()
        ),
    );
    cluster.wait_for(90, "nodes", "..kubeletVersion", |version| version == api_machinery::VERSION);

    // Without the flags, the objects are still there as v1.
    cluster.kill_control_plane();
    start("");
    cluster.kubectl("get mutatingadmissionpolicy label");
    assert_shows(
        &cluster.try_kubectl("get --raw /apis/certificates.k8s.io/v1beta1").expect_err("not served"),
        "NotFound",
    );
    assert_shows(&install("second").expect_err("too new"), "chart requires kubeVersion");
}
