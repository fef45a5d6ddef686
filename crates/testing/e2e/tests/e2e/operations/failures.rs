//! The agent, the control plane and the container runtime are killed. Containers keep running, and everything recovers.

use k8s_openapi::api::core::v1::{Node, Pod};

use crate::harness::machine::{Cluster, Form, in_each_form, until};
use crate::harness::runtime::TASKS;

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
    cluster.api().wait_until_all_ready::<Pod>();
    let process = cluster.container_process("steady");
    let began =
        cluster.get("pod steady")["status"]["containerStatuses"][0]["state"]["running"]["startedAt"].clone();
    let restarts = ".status.containerStatuses[0].restartCount";
    let tasks = cluster.runtime().tasks_of(2);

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
    cluster.wait_for_end(&doomed);
    until(60, "the crashed container runs again", || cluster.inside(TASKS).lines().count() == tasks);
    cluster.start_control_plane();
    cluster.wait_for(60, "pod mortal", restarts, |count| count == "2");

    // The runtime is killed and restarted.
    let daemon = cluster.runtime().daemon();
    let killed = cluster.process(daemon).expect("the runtime");
    cluster.kill_nine(daemon);
    cluster.wait_for_successor(daemon, &killed);
    let images = format!(
        "{} images --data-dir {}",
        crate::harness::machine::binary().display(),
        cluster.data().display()
    );
    until(60, "the runtime responds again", || cluster.try_inside(&images).is_ok());
    until(60, "all containers run", || cluster.inside(TASKS).lines().count() == tasks);
    cluster.api().wait_until_all_ready::<Node>();

    assert_eq!(cluster.container_process("steady"), process, "the same process through all of it");
    let steady = &cluster.get("pod steady")["status"]["containerStatuses"][0];
    assert_eq!(steady["restartCount"], 0);
    assert_eq!(steady["state"]["running"]["startedAt"], began);
    cluster.kubectl("delete pod --all --grace-period=1 --timeout=60s");
}

/// It has no pods in the cluster, so not even the server's own writes pass it.
const DEAD_WEBHOOK: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: dead}
webhooks:
  - name: dead.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {url: "https://127.0.0.1:1/"}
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
