//! No uninstall loses a volume: neither Skiff's own, nor that of k3s after an import.

use crate::harness::machine::{Cluster, Form, repository};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const READ_ROWS: &str = "skiff kubectl exec db -- cat /data/rows";
const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: db}, spec: {terminationGracePeriodSeconds: 1,
    volumes: [{name: v, persistentVolumeClaim: {claimName: db}}],
    containers: [{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '3600'], volumeMounts: [{name: v, mountPath: /data}]}]}}";

fn claim(more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: db}},
           spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}, {more}}}}}"
    )
}

fn install(server: &Host<'_>, flags: &str) {
    server.add_binary();
    server.run(&format!(
        "mkdir -p /var/lib/skiff/agent/images; ln -sf {}/out/images/busybox.tar /var/lib/skiff/agent/images
         skiff install server --disable-self-test {flags}",
        repository().display()
    ));
    server.wait_for("skiff kubectl get serviceaccount default -o name", "serviceaccount/default");
}

fn create(server: &Host<'_>, manifests: &[&str]) {
    server.run(&format!("skiff kubectl create -f - <<'END'\n{}\nEND", manifests.join("\n---\n")));
}

#[test]
fn an_uninstalled_cluster_comes_back_with_its_volumes() {
    let network = Cluster::machine("kept-data", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    server.run("echo made-up-for-this-test >/etc/skiff/passphrase");
    install(
        &server,
        "--etcd-snapshot-passphrase-file /etc/skiff/passphrase --etcd-snapshot-dir /var/lib/skiff/server/db/own",
    );
    create(&server, &[&claim(""), POD]);
    server.wait_for("skiff kubectl exec db -- sh -c 'echo only-copy >/data/rows' && echo written", "written");

    // Without its snapshot, the store is the only copy of the objects.
    server.run("skiff snapshot save --dir /var/lib/skiff/server/snapshots");
    server.run("mv /etc/skiff/passphrase /etc/skiff/away");
    let refusal = server.try_run("skiff uninstall").expect_err("no passphrase");
    assert_shows(&refusal, "nothing was deleted…--no-snapshot");
    server.run("mv /etc/skiff/away /etc/skiff/passphrase");

    let own_files = "agent/pod-manifests/.notes server/manifests/.git agent/images/busybox.tar";
    server.run("cd /var/lib/skiff; mkdir -p agent/pod-manifests server/manifests; touch agent/pod-manifests/.notes server/manifests/.git");
    let report = server.run(&format!("skiff uninstall; cd /var/lib/skiff; ls {own_files}"));
    assert_eq!(report.matches("kept the files in").count(), 3, "{report}");
    assert_shows(
        &report,
        "kept the volumes in /var/lib/skiff/storage…kept the snapshots in /var/lib/skiff/server/db/own",
    );
    let restore = report.lines().find(|line| line.contains("skiff snapshot restore")).expect("the way back");
    server.run("cd /var/lib/skiff; ls server/snapshots/on-demand-* server/db/own/final-*; test ! -e server/tls; test ! -e agent/runtime");

    // A new cluster starts empty, and leaves the files of the old one alone.
    install(&server, "");
    assert_shows(&server.run("skiff kubectl get pv,pvc"), "No resources found");
    server.run("skiff uninstall");

    server.add_binary();
    server.try_run("skiff snapshot restore /var/lib/skiff/server/db/own/final-*").expect_err("it is sealed");
    server.run(&format!("{restore}; rm /usr/local/bin/skiff"));
    install(&server, "");
    server.wait_for(READ_ROWS, "only-copy");

    server.run("skiff uninstall --delete-data; test ! -e /var/lib/skiff");
}

#[test]
fn volumes_of_a_path_pattern_are_named_when_kept_and_erased_on_request() {
    let network = Cluster::machine("kept-patterns", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    install(&server, "--etcd-snapshot-dir /var/lib/skiff/own");

    let volume =
        "{apiVersion: v1, kind: PersistentVolume, metadata: {name: own}, spec: {capacity: {storage: 1Gi},
        accessModes: [ReadWriteOnce], hostPath: {path: /var/lib/static, type: DirectoryOrCreate}}}";
    create(&server, &[volume, &claim("storageClassName: '', volumeName: own"), POD]);
    server.wait_for("skiff kubectl exec db -- touch /data/rows && echo written", "written");

    for (name, base) in [("inside", ""), ("outside", "nodePath: /var/lib/big")] {
        let class = format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: {name}}}, provisioner: rancher.io/local-path,
               volumeBindingMode: WaitForFirstConsumer, parameters: {{pathPattern: 'team/{{{{ .PVC.Name }}}}', {base}}}}}"
        );
        let user = [claim(&format!("storageClassName: {name}")), POD.to_owned()].join("\n---\n");
        create(&server, &[&class, &user.replace(": db", &format!(": {name}"))]);
        server.wait_for(&format!("skiff kubectl exec {name} -- touch /data/rows && echo written"), "written");
    }

    // As on an agent, only the machine's own files tell of the volumes.
    let report = server.run("skiff stop; skiff uninstall; ls /var/lib/skiff/storage/team/inside/rows");
    assert_shows(&report, "kept the static volumes in /var/lib/static");
    assert_eq!(report.matches("static volumes").count(), 1, "{report}");
    assert_shows(&report, "kept the volumes in /var/lib/big…kept the volumes in /var/lib/skiff/storage");

    install(&server, "--etcd-snapshot-dir /var/lib/skiff/own");
    let report = server.run("skiff uninstall --delete-data; ls /var/lib/big/skiff-volumes/team/outside/rows");
    assert_shows(&report, "kept the volumes in /var/lib/big…kept the snapshots in /var/lib/skiff/own");
    server.run("test ! -e /var/lib/skiff/storage");
}

#[test]
fn an_uninstall_finds_the_data_directory_wherever_the_service_has_it_from() {
    let network = Cluster::machine("kept-elsewhere", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    server.run("echo 'data-dir: /var/lib/other' | cat /etc/skiff/config.yaml - >/etc/own.yaml");

    for (variables, flags) in [("SKIFF_DATA_DIR=/var/lib/other", ""), ("", "--config /etc/own.yaml")] {
        server.add_binary();
        // The stand-in for systemd reads no environment file, and so passes on its own variables.
        server.run(&format!("{variables} skiff install server --disable-agent {flags}"));
        server.run("test -d /var/lib/other/server; skiff uninstall --delete-data; test ! -e /var/lib/other");
    }

    // A file that cannot be read does not stand for the default directory.
    server.add_binary();
    server.run("skiff install server --disable-agent --config /etc/own.yaml; mkdir -p /var/lib/skiff /etc/own.yaml.d");
    server.run("echo 'a: [' >/etc/own.yaml.d/broken.yaml");
    assert_shows(
        &server.try_run("skiff stop").expect_err("its directory is unknown"),
        "pass --data-dir…broken.yaml",
    );

    // A drop-in that would stop the next start is not in the way of other commands.
    server.run("mv /etc/own.yaml.d/broken.yaml /etc/own.yaml.d/override.conf");
    server.run("skiff uninstall --delete-data; test ! -e /var/lib/other");
}

#[test]
fn the_uninstall_script_of_k3s_cannot_delete_imported_volumes() {
    let network = Cluster::machine("k3s-uninstall", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    let directory = "/var/lib/rancher/k3s/storage/pvc-1_default_db";
    server.run(&format!(
        "mkdir -p {directory}; echo only-copy >{directory}/rows
         printf '#!/bin/sh\\nrm -rf /var/lib/rancher/k3s\\n' | install /dev/stdin /usr/local/bin/k3s-uninstall.sh"
    ));

    // As an earlier release has imported it: the Node has no mark.
    install(&server, "");
    let volume = format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: pvc-1}}, spec: {{capacity: {{storage: 1Gi}},
           accessModes: [ReadWriteOnce], hostPath: {{path: {directory}, type: Directory}}}}}}"
    );
    create(&server, &[&volume, &claim("storageClassName: '', volumeName: pvc-1"), POD]);
    server.wait_for(READ_ROWS, "only-copy");
    server.run("test ! -L /var/lib/rancher/k3s/storage; systemctl restart skiff-server");

    server.wait_for("readlink /var/lib/rancher/k3s/storage", "/var/lib/rancher/k3s-storage");
    assert_shows(&server.try_run("k3s-uninstall.sh").expect_err("it is guarded"), "would delete the volumes");

    // Its commands may also be typed.
    server.run("rm -rf /var/lib/rancher/k3s");
    server.wait_for("skiff kubectl exec db -- sh -c 'echo later >>/data/rows' && echo written", "written");
    server.run("skiff kubectl delete pod db");
    create(&server, &[POD]);
    server.wait_for(READ_ROWS, "only-copy…later");

    // k3s finds them at their old path. A volume that no pod has is named too.
    server.run("mkdir /var/lib/unused; touch /var/lib/unused/rows");
    create(&server, &[&volume.replace(directory, "/var/lib/unused").replace("pvc-1", "unused")]);
    assert_shows(
        &server.run(&format!("skiff uninstall --delete-data; cat {directory}/rows")),
        "kept the static volumes in /var/lib/rancher/k3s-storage\nkept the static volumes in /var/lib/unused\nonly-copy…later",
    );
}
