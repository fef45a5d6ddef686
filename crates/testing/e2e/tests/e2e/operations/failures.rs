//! The agent, the control plane and containerd are killed. Containers keep running, and everything recovers.

use crate::harness::machine::{Cluster, Form, in_each_form, until};

in_each_form!(containers_outlive_every_skiff_process);

const STEADY: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: steady}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sh, -c, "while :; do sleep 1; done"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: mortal}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sh, -c, "while :; do sleep 1; done"]}]
"#;

fn containers_outlive_every_skiff_process(form: Form) {
    let cluster = Cluster::start("failures", form);
    cluster.apply(STEADY);
    cluster.kubectl("wait --for=condition=Ready pod --all --timeout=60s");
    let process = cluster.container_process("steady");
    let began =
        cluster.get("pod steady")["status"]["containerStatuses"][0]["state"]["running"]["startedAt"].clone();
    let restarts = ".status.containerStatuses[0].restartCount";

    // The agent is killed three times; each restart leaves the containers alone.
    for _ in 0..3 {
        cluster.replace_node();
    }
    cluster.inside(&format!("kill -9 {}", cluster.container_process("mortal")));
    cluster.wait_for(60, "pod mortal", restarts, |count| count == "1");

    // A crashed container is restarted while the control plane is down.
    let doomed = cluster.container_process("mortal");
    cluster.kill_control_plane();
    cluster.inside(&format!("kill -9 {doomed}"));
    let socket = cluster.data().join("agent/containerd/containerd.sock");
    let running =
        format!("ctr --address {} --namespace k8s.io tasks list | grep -c RUNNING", socket.display());
    until(60, "the crashed container runs again", || cluster.inside(&running) == "4");
    cluster.start_control_plane();
    cluster.wait_for(60, "pod mortal", restarts, |count| count == "2");

    // The runtime is killed and restarted.
    cluster.kill_nine("containerd --config");
    until(60, "containerd responds again", || cluster.try_inside(&running).is_ok_and(|count| count == "4"));
    cluster.kubectl("wait --for=condition=Ready node --all --timeout=60s");

    assert_eq!(cluster.container_process("steady"), process, "the same process through all of it");
    let steady = &cluster.get("pod steady")["status"]["containerStatuses"][0];
    assert_eq!(steady["restartCount"], 0);
    assert_eq!(steady["state"]["running"]["startedAt"], began);
    cluster.kubectl("delete pod --all --grace-period=1 --timeout=60s");
}

const DEAD_WEBHOOK: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: dead}
webhooks:
  - name: dead.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: absent}}
    rules: [{operations: ["*"], apiGroups: ["*"], apiVersions: ["*"], resources: ["*"]}]
"#;

#[test]
fn a_server_starts_although_a_webhook_refuses_every_write() {
    let cluster = Cluster::start("dead-webhook", Form::Server);
    cluster.kubectl("delete storageclass/local-path clusterrole/skiff:network-policy");
    cluster.apply(DEAD_WEBHOOK);
    let server = cluster.process("skiff server").expect("a server");
    cluster.kill_control_plane();
    cluster.wait_for_end(&server);
    cluster.start_control_plane();
    cluster.replace_node();
    cluster.kubectl("delete validatingwebhookconfiguration dead");
    cluster.kubectl("wait --for=create storageclass/local-path --timeout=90s");
    cluster.kubectl("wait --for=create clusterrole/skiff:network-policy --timeout=60s");
}
