//! Disks that are not mounted, a data directory that moves, and a machine that is replaced. Nothing starts afresh unasked.

use crate::harness::machine::{Cluster, Form, repository};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

/// A Deployment that records each database that it begins, with the volume `source`.
fn database(name: &str, source: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{app: {name}}}}},
           template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{terminationGracePeriodSeconds: 1, volumes: [{{name: v, {source}}}],
           containers: [{{name: c, image: 'skiff.local/busybox:1.35', volumeMounts: [{{name: v, mountPath: /data}}],
             command: [sh, -c, '[ -e /data/table ] || echo new >/data/table; exec sleep 5003']}}]}}}}}}}}"
    )
}

/// The same with a PVC of its name.
fn database_with_claim(name: &str, class: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}},
           spec: {{storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}\n---\n{}",
        database(name, &format!("persistentVolumeClaim: {{claimName: {name}}}"))
    )
}

impl Host<'_> {
    fn add_busybox(&self) {
        self.run(&format!(
            "install -D -t /var/lib/skiff/agent/images {}/out/images/busybox.tar",
            repository().display()
        ));
    }

    /// Mounts a disk at /mnt/big. Its files are in the directory `big` of the test's state.
    fn mount_disk(&self) {
        self.run("mkdir -p big mnt; mountpoint -q /mnt || mount --bind mnt /mnt; mkdir -p /mnt/big; mount --bind big /mnt/big");
    }

    fn apply(&self, manifests: &[String]) {
        self.run(&format!("skiff kubectl apply -f - <<'END'\n{}\nEND", manifests.join("\n---\n")));
    }

    fn wait_for_table(&self, name: &str, expected: &str) {
        self.wait_for(
            &format!("skiff kubectl exec deployment/{name} -- busybox sed 's/^/table: /' /data/table"),
            &format!("table: {expected}"),
        );
    }

    fn fill_table(&self, name: &str) {
        self.wait_for_table(name, "new");
        self.run(&format!("skiff kubectl exec deployment/{name} -- sh -c 'echo rows >/data/table'"));
    }
}

#[test]
fn nothing_is_created_in_the_place_of_a_disk_that_is_not_mounted() {
    let network = Cluster::machine("missing-disk", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    server.add_binary();
    server.add_busybox();
    server.mount_disk();
    server.run("echo 'etcd-snapshot-dir: /mnt/big/snapshots' >>/etc/skiff/config.yaml; skiff install server --disable-self-test");

    // The static volume's path is the mount point itself, so it exists without the disk too.
    let volumes = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: big}, provisioner: rancher.io/local-path,
          volumeBindingMode: WaitForFirstConsumer, parameters: {nodePath: /mnt/big/volumes}}\n---
        {apiVersion: v1, kind: PersistentVolume, metadata: {name: whole}, spec: {storageClassName: static, capacity: {storage: 1Mi},
          accessModes: [ReadWriteOnce], local: {path: /mnt/big}, nodeAffinity: {required: {nodeSelectorTerms: [
          {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [server-1]}]}]}}}}";
    let inline = database("inline", "hostPath: {path: /mnt/big/inline, type: DirectoryOrCreate}");
    server.apply(&[
        volumes.to_owned(),
        database_with_claim("db", "big"),
        database_with_claim("whole", "static"),
        inline,
    ]);
    let names = ["db", "whole", "inline"];
    names.iter().for_each(|name| server.fill_table(name));
    server.run("skiff snapshot save");

    // A tmpfs is known only to the pod that uses it.
    server.run("mkdir /mnt/memory; mount -t tmpfs memory /mnt/memory");
    server.apply(&[database("cache", "hostPath: {path: /mnt/memory/cache, type: DirectoryOrCreate}")]);
    server.wait_for_table("cache", "new");
    server.run("cd /var/lib/skiff/agent; grep -q /mnt/memory pods/*/known-mounts/* && ! grep /mnt/memory known-mounts/*");

    server.run("skiff stop; umount /mnt/big; systemctl start skiff-server");
    server.wait_for("skiff kubectl get --raw /readyz", "ok");
    server.apply(&[database_with_claim("later", "big")]);
    for name in names.iter().chain(&["later"]) {
        server.wait_for(&format!("skiff why deployment/{name}"), "nothing is mounted at /mnt/big");
    }
    assert_shows(
        &server.try_run("skiff snapshot save").expect_err("no disk"),
        "nothing is mounted at /mnt/big",
    );
    assert_eq!(server.run("ls -A /mnt/big"), "");

    // One volume goes on without the disk, by the command that `why` prints.
    let advice = server.wait_for("skiff why pvc/later", "Bring the data back…kubectl annotate");
    let (_, command) = advice.split_once(": kubectl ").expect("a command");
    server.run(&format!("skiff kubectl {}", command.lines().next().expect("a line")));
    server.wait_for_table("later", "new");
    assert_eq!(
        server.run("ls /mnt/big /mnt/big/volumes/skiff-volumes | grep -cE 'table|inline|_db' || true"),
        "0"
    );

    server.mount_disk();
    names.iter().for_each(|name| server.wait_for_table(name, "rows"));
    server.wait_for("skiff why pvc/db", "is bound");

    // Once the volume has been on its disk, the acceptance does not cover the next loss.
    server.run("skiff stop; cp -a mnt/big/volumes/skiff-volumes/*_later big/volumes/skiff-volumes; systemctl start skiff-server");
    server.wait_for_table("later", "new");
    server.run("skiff stop; umount /mnt/big; systemctl start skiff-server");
    server.wait_for("skiff why deployment/later", "nothing is mounted at /mnt/big");
}

#[test]
fn a_disk_that_has_only_the_directories_counts_as_missing_data() {
    let network = Cluster::machine("half-copied", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    server.add_binary();
    server.add_busybox();
    server.mount_disk();
    server.run("skiff install server --disable-self-test --default-local-storage-path /mnt/big/volumes");

    let names = ["kept", "recreated", "copied", "partial"];
    server.apply(&names.map(|name| database_with_claim(name, "local-path")));
    for name in names {
        server.fill_table(name);
        server.run(&format!("skiff kubectl exec deployment/{name} -- busybox mkdir -p /data/base/1"));
    }

    server.run("skiff kubectl exec deployment/partial -- sh -c 'echo rows >/data/base/1/index'");

    // One pod outlasts the change of disks, one is new, one volume is copied in part and one completely. Birth times have whole seconds.
    server.run("skiff kubectl scale deployment recreated --replicas 0; skiff kubectl wait --for delete pod -l app=recreated");
    server.run(
        "skiff stop; umount /mnt/big; sleep 1; mv big old; mkdir big; (cd old; find . -type d) | (cd big; xargs mkdir -p); \
         cp -a old/volumes/skiff-volumes/*_copied big/volumes/skiff-volumes; cp -a old/volumes/skiff-volumes/*_partial/base big/volumes/skiff-volumes/*_partial",
    );
    server.mount_disk();
    server.run("systemctl start skiff-server");
    server.wait_for("skiff kubectl scale deployment recreated --replicas 1", "scaled");
    for name in ["kept", "recreated"] {
        server.wait_for(
            &format!("skiff why deployment/{name}"),
            "is another directory than before, and has no files",
        );
    }
    server.wait_for("skiff why deployment/partial", "has 1 of 2 entries");
    server.wait_for_table("copied", "rows");
    assert_eq!(server.run("find big -name table | wc -l"), "1");

    // The data comes back for one, and the other starts afresh by the command that `why` prints.
    server.run("cp -a old/volumes/skiff-volumes/*_kept next; mv big/volumes/skiff-volumes/*_kept half; mv next big/volumes/skiff-volumes/$(basename old/volumes/skiff-volumes/*_kept)");
    server.wait_for_table("kept", "rows");
    let advice = server.wait_for("skiff why pvc/recreated", "Bring the data back…kubectl annotate");
    let (_, command) = advice.split_once(": kubectl ").expect("a command");
    server.run(&format!("skiff kubectl {}", command.lines().next().expect("a line")));
    server.wait_for_table("recreated", "new");

    // The copy is now the volume, which its pod may empty.
    server.run(
        "skiff kubectl exec deployment/copied -- busybox rm /data/table; skiff kubectl delete pod -l app=copied",
    );
    server.wait_for_table("copied", "new");
}

#[test]
fn a_server_starts_neither_on_an_outdated_copy_nor_on_another_disk() {
    let network = Cluster::machine("other-disk", Form::Server);
    network.prepare();
    let server = Host::start(&network, "server-1", "172.30.0.11");
    server.add_binary();
    let start = || {
        server.run("systemctl start skiff-server");
        server.wait_for("skiff kubectl get --raw /readyz", "ok");
    };
    let start_and_wait_for = |message: &str| {
        server.run("systemctl start skiff-server");
        server.wait_for("cat /var/log/skiff-server.log", message);
        server.run("systemctl stop skiff-server");
    };

    // The copy stays beneath the mount point.
    server.run("skiff install server --disable-agent");
    server.run("skiff stop; cp -a /var/lib/skiff disk; mount --bind disk /var/lib/skiff");
    start();
    server.run("skiff kubectl create configmap newer; skiff stop; umount /var/lib/skiff");
    start_and_wait_for("nothing is mounted at /var/lib/skiff");

    server.run("truncate --size 64M blank; mke2fs -q -t ext4 blank; mount -o loop blank /var/lib/skiff");
    start_and_wait_for("another disk is mounted at /var/lib/skiff");

    // A current copy needs no disk.
    server.run("umount /var/lib/skiff; rm -r /var/lib/skiff; cp -a disk /var/lib/skiff");
    start();
    server.run("skiff kubectl get configmap newer");
}

#[test]
fn a_data_directory_is_moved_and_its_cluster_is_restored_on_a_new_machine() {
    let network = Cluster::machine("moved-data", Form::Server);
    network.prepare();
    let hosts = [Host::start(&network, "server-1", "172.30.0.11")];
    let [server] = &hosts;
    server.add_binary();
    server.add_busybox();
    server.mount_disk();
    server.run("echo 'disable-self-test: true' >>/etc/skiff/config.yaml; skiff install server");
    server.apply(&[database_with_claim("db", "local-path"), database_with_claim("cache", "local-path")]);
    server.fill_table("db");
    server.fill_table("cache");

    follow(&hosts, "docs/reference/data-directory.md", "Moving it to another disk");
    server.wait_for_table("db", "rows");
    follow(&hosts, "docs/operations/backup.md", "Take a snapshot");

    // Without its disk, the directory looks like that of a first start.
    server.run("skiff stop; mkdir volumes; cp -a /var/lib/skiff/storage/*_db volumes; umount /mnt/big");
    server.run("mkdir /mnt/big/skiff; systemctl start skiff-server");
    server.wait_for(
        "cat /var/log/skiff-server.log",
        "waiting for the disk of /var/lib/skiff/server: nothing is mounted at /mnt/big",
    );
    assert_eq!(server.run("ls -A /mnt/big/skiff"), "");

    server.machine.switch_off();
    server.boot_with_empty_disk();
    server.add_binary();
    server.add_busybox();
    follow(&hosts, "docs/operations/restore.md", "On a new machine");
    server.wait_for_table("db", "rows");
    server.wait_for_table("cache", "new");
}
