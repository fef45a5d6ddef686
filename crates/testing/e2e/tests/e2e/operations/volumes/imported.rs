//! The volumes that `skiff import` has taken over, which are static and lie in k3s's directory.

use super::{AGENT, COUNTER, REPOSITORY, SERVER, deployment, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const DIRECTORY: &str = "/var/lib/rancher/k3s/storage/pvc-1_shop_db";

fn static_volume(name: &str, claim: &str, path: &str) -> [String; 2] {
    let common = "accessModes: [ReadWriteOnce], storageClassName: local-path";
    let on_server = "{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [server-1]}]}";
    [
        format!(
            "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{{common}, capacity: {{storage: 1Gi}},
               hostPath: {{path: {path}, type: Directory}}, nodeAffinity: {{required: {{nodeSelectorTerms: [{on_server}]}}}}}}}}"
        ),
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {claim}}},
               spec: {{{common}, volumeName: {name}, resources: {{requests: {{storage: 1Gi}}}}}}}}"
        ),
    ]
}

#[test]
fn an_imported_volume_is_backed_up_restored_and_moved() {
    let network = network("volume-imported");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    server.run(&format!("mkdir -p {DIRECTORY} /mnt/photos; echo rows >{DIRECTORY}/only-copy"));
    server.install_server(REPOSITORY);

    // As 0.5 has imported it, from a provisioner that did not name the node.
    server.create(&static_volume("pvc-1", "db", DIRECTORY));
    server.create(&static_volume("photos", "photos", "/mnt/photos"));
    server.create(&[deployment("db", COUNTER)]);
    server.wait_for_counter("server-1");
    server.run("systemctl restart skiff-server");
    server.wait_for("readlink /var/lib/rancher/k3s/storage", "k3s-storage");
    server.wait_for("skiff volume list -n shop", "db … server-1 … none yet");
    assert_shows(&server.volume("list"), "photos … never … not a local-path volume");

    assert_shows(&server.volume("backup db"), "saved backup");
    server.run(&format!("rm {DIRECTORY}/only-copy"));
    assert_shows(&server.volume("restore db"), "restored backup");
    server.wait_for_counter("server-1");
    assert_eq!(server.run(&format!("cat {DIRECTORY}/only-copy")), "rows");

    agent.join(server);
    server.volume("move db --to agent-1");
    server.wait_for_counter("agent-1");

    // It is still retained.
    server.run("skiff kubectl delete -n shop deployment/db pvc/db pv/pvc-1 --timeout=90s");
    assert_eq!(agent.run("cat /var/lib/skiff/storage/pvc-1_shop_db/only-copy"), "rows");
}
