//! A local-path volume that fills its node's disk.

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};

use crate::harness::machine::{Cluster, Form, binary, until};

const USAGE: &str = "local-path.skiff.dev/usage";
const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: photos},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}";
const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: gallery}, spec: {terminationGracePeriodSeconds: 1,
    volumes: [{name: v, persistentVolumeClaim: {claimName: photos}}],
    containers: [{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '5003'], volumeMounts: [{name: v, mountPath: /data}]}]}}";

fn usage(cluster: &Cluster) -> Option<String> {
    cluster.get("node/skiff-node")["metadata"]["annotations"][USAGE].as_str().map(str::to_owned)
}

fn skiff(cluster: &Cluster, arguments: &str) -> String {
    let kubeconfig = cluster.kubeconfig();
    cluster.inside(&format!("{} {arguments} --kubeconfig {}", binary().display(), kubeconfig.display()))
}

#[test]
fn why_names_the_volume_that_fills_the_disk() {
    let cluster = Cluster::machine("full-volume", Form::Server);
    let data = cluster.data().display().to_string();
    cluster.inside(&format!(
        "mkdir -p {data} && mount -t tmpfs -o size=300m disk {data} && mkdir -p {data}/agent/images && \
         cp out/images/busybox.tar {data}/agent/images"
    ));
    cluster.start_control_plane();
    cluster.api().wait_until_ready::<Node>("skiff-node");
    cluster.api().wait_until_created::<ServiceAccount>("default");
    assert_eq!(usage(&cluster), None, "it has no volume");

    cluster.apply(&[CLAIM, POD].join("\n---\n"));
    cluster.api().wait_until_ready::<Pod>("gallery");
    let volume = cluster.kubectl("get pvc photos -o 'jsonpath={.spec.volumeName}'");
    until(60, "the new volume is measured", || usage(&cluster).is_some_and(|usage| usage.contains(&volume)));

    let free = cluster.inside(&format!("df --output=avail -m {data} | tail -n 1"));
    let written = free.trim().parse::<u64>().expect("a number") - 12;
    cluster.kubectl(&format!("exec gallery -- busybox dd if=/dev/zero of=/data/all bs=1M count={written}"));
    cluster.wait_for(90, "pod/gallery", ".status.reason", |reason| reason == "Evicted");
    cluster.wait_for(30, "node/skiff-node", ".spec.taints", |taints| taints.contains("disk-pressure"));

    for object in ["node/skiff-node", "pod/gallery", "pvc/photos"] {
        let explanation = skiff(&cluster, &format!("why {object}"));
        for expected in ["default/photos", "has claimed 1Mi and holds 2", "% of the disk", "Delete data"] {
            assert!(explanation.contains(expected), "{expected}: {explanation}");
        }
        assert!(!explanation.contains("requests"), "{explanation}");
    }
    let history = skiff(&cluster, "history node/skiff-node");
    assert!(!history.contains(USAGE), "{history}");

    cluster.kubectl("delete pod/gallery pvc/photos");
    until(60, "the last volume is gone from the Node", || usage(&cluster).is_none());
}
