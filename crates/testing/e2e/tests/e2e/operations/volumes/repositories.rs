//! The schedule, S3, a repository that is full or lost, and a machine without restic.

use managed_runtime::archive::{Content, Image, ImageFile};

use super::{COUNTER, DIRECTORY, REPOSITORY, SERVER, claim, deployment, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

#[test]
fn scheduled_backups_go_to_s3_and_are_pruned() {
    let network = network("volume-s3");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.start_s3("bucket");

    server.install_server(
        "volume-backup-repository: s3:http://127.0.0.1:5000/bucket/cluster
volume-backup-schedule: '@every 5s'
volume-backup-retention: last=2
etcd-snapshot-passphrase-file: /etc/skiff/passphrase
etcd-s3-access-key: key
etcd-s3-secret-key: secret",
    );
    let excluded =
        claim("cache").replace("name: cache", "name: cache, annotations: {volume.skiff.dev/backup: 'false'}");
    server.create(&[excluded, deployment("cache", COUNTER)]);
    server.start_counter();
    server.run(&format!(
        "head -c 20M /dev/urandom >$(echo {DIRECTORY})/large; sha256sum <$(echo {DIRECTORY})/large >sum"
    ));

    let listed = server.wait_for("skiff volume list db -n shop", "BACKUP…MiB");
    let first = listed.lines().nth(1).and_then(|line| line.split(' ').next()).expect("an ID");
    server.wait_for(&format!("skiff volume list db -n shop | grep -q {first} || echo pruned"), "pruned");
    assert_shows(&server.volume("list"), "cache … excluded");

    // A restore does not wait for the schedule's backups to end.
    server.volume("restore db");
    server.wait_for_counter("server-1");
    server.run(&format!("skiff kubectl annotate pvc db -n shop volume.skiff.dev/backup=false; sha256sum <$(echo {DIRECTORY})/large | cmp sum"));

    // restic's own S3 backend finds nothing wrong with what the server has stored.
    let checked = server.wait_for(
        "directory=shop_$(skiff kubectl get namespace shop -o jsonpath={.metadata.uid})/db
         key=$(skiff kubectl get secret skiff-volume-backup -n kube-system -o jsonpath='{.data.key}' | base64 -d)
         export RESTIC_PASSWORD=$(printf '%s %s' $directory $key | sha256sum | cut -c 1-64) AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret
         export RESTIC_REPOSITORY=s3:http://127.0.0.1:5000/bucket/cluster/$directory
         restic check --read-data; restic snapshots",
        "no errors were found",
    );
    assert_shows(&checked, " snapshots");
}

#[test]
fn a_full_or_lost_repository_and_a_full_disk_fail_cleanly() {
    let network = network("volume-full");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.run("mkdir /var/lib/skiff/storage; mount -t tmpfs -o size=48M volumes /var/lib/skiff/storage");
    server.run("mount -t tmpfs -o size=16M backup /mnt/backup");
    server.install_server(REPOSITORY);
    server.start_counter();
    server.volume("backup db");

    server.run(&format!("head -c 30M /dev/urandom >$(echo {DIRECTORY})/large"));
    server.assert_refused("backup db", "No space left on device");
    server.wait_for("skiff why pvc/db -n shop", "No space left on device");
    server.run("mount -o remount,size=128M /mnt/backup");
    server.volume("backup db");
    assert!(!server.volume("list").contains("failed"));

    // The volume's disk has no room for a second copy.
    let pod = server.run("skiff kubectl get pods -n shop -o name");
    server.assert_refused("restore db", "the copy needs");
    server.run("skiff kubectl exec -n shop deployment/db -- sh -c 'busybox rm /data/large; busybox fallocate -l 30M /data/other'");
    server.assert_refused("restore db --force", "no space left on device");
    assert_eq!(server.directories(), "shop_db");
    assert_eq!(server.run("skiff kubectl get pods -n shop -o name"), pod);

    // A directory that is missing is not backed up as an empty one.
    server.run(&format!("mv {DIRECTORY} /var/lib/skiff/storage/away"));
    server.assert_refused("backup db", "cannot read the volume's directory");
    server.run("mv /var/lib/skiff/storage/away $(skiff kubectl get pv -o jsonpath={..local.path})");

    server.run("umount /mnt/backup");
    server.assert_refused("restore db", "does not find the repository");
    let refusal = server.try_run("skiff volume backup db -n shop").expect_err("no repository");
    assert_eq!(server.run("ls -A /mnt/backup"), "");
    let (_, remedy) = refusal.split_once("run: ").expect("a command");
    server.run(&format!("skiff {}", remedy.lines().next().expect("a line")));
    server.volume("backup db");

    // A PVC that is created again shows what its name has in the repository. Its Job is not failed by a restore.
    server.run("skiff kubectl delete -n shop deployment/db pvc/db");
    let job = deployment("db", COUNTER)
        .replace("apps/v1", "batch/v1")
        .replace("Deployment", "Job")
        .replace("selector:", "manualSelector: true, selector:")
        .replace("containers:", "restartPolicy: Never, containers:");
    server.create(&[claim("db"), job]);
    server.wait_for("skiff volume list db -n shop", "of an earlier volume");
    server.wait_for("skiff kubectl get pods -n shop", "Running");
    server.assert_refused("restore db", "its Job counts as a failure");
}

#[test]
fn restic_comes_from_its_image_and_a_long_pause_is_cut_short() {
    let network = network("volume-image");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.run("cp /usr/bin/restic real-restic; mount --bind /dev/null /usr/bin/restic");
    // Only there does restic itself run during the pause of so small a volume.
    server.run("mkdir -p /var/lib/skiff/storage; mount -t tmpfs tmpfs /var/lib/skiff/storage");
    server.install_server(REPOSITORY);
    let probe = "livenessProbe: {exec: {command: [busybox, 'true']}, periodSeconds: 1, timeoutSeconds: 4, failureThreshold: 1}";
    server.create(&[claim("db"), deployment("db", &format!("{COUNTER}, {probe}"))]);
    server.wait_for_counter("server-1");
    server.assert_refused("backup db", "restic is not in PATH. Install it");

    // It is slow once the test says so.
    let state = network.state().display();
    let script = format!(
        "#!/bin/sh\n[ $2 != backup ] || [ ! -e {state}/slow ] || sleep 6\nexec {state}/real-restic \"$@\"\n"
    );
    let image = Image {
        name: "docker.io/restic/restic:0.18.1".to_owned(),
        files: vec![ImageFile {
            path: "usr/bin/restic".to_owned(),
            content: Content::File { bytes: script.into_bytes(), mode: 0o755 },
        }],
        entrypoint: Vec::new(),
        env: Vec::new(),
    };
    std::fs::write(network.state().join("restic.tar"), image.pack("amd64").expect("packed"))
        .expect("written");
    server.run("cp restic.tar /var/lib/skiff/agent/images");
    server.volume("backup db");

    server.run("touch slow; skiff kubectl annotate pvc db -n shop volume.skiff.dev/max-pause=5s");
    server.assert_refused("backup db", "longer to read than the 5 s for which the pods may be paused");
    server.assert_probes_have_not_failed();
    server.wait_for_counter("server-1");
    assert_eq!(
        server.run("cd /mnt/backup/volumes/shop_*/db; ls snapshots | wc -l; ls locks | wc -l"),
        "1\n0"
    );
}
