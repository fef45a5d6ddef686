//! The snapshots of the cluster in the repository, without which its backups die with the server.

use super::{DIRECTORY, IN_S3, PASSPHRASE, SERVER, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const SNAPSHOTS: &str = "/mnt/backup/volumes/cluster-snapshots";

#[test]
fn a_bucket_and_the_passphrase_bring_back_a_destroyed_data_directory() {
    let network = network("volume-sealed-s3");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.start_s3("bucket");
    server.install_server(&format!("{IN_S3}\n{PASSPHRASE}"));

    // The PVC is younger than the repository's first snapshot.
    server.wait_for(
        "skiff snapshot list",
        "true … <this> … s3:http://127.0.0.1:5000/bucket/cluster/cluster-snapshots/",
    );
    server.start_counter();
    server.run(&format!("echo rows >$(echo {DIRECTORY})/only-copy"));
    assert_shows(&server.volume("backup db"), "saved backup");
    let list = "skiff snapshot list | awk '/cluster-snapshots/ {print $1}'";
    let snapshots = server.run(list);

    // An empty cluster adds nothing to the repository, and so does not become its latest.
    let destroy = "skiff stop; mv /var/lib/skiff/agent/images .; rm -r /var/lib/skiff
                   mkdir -p /var/lib/skiff/agent; mv images /var/lib/skiff/agent";
    server.run(&format!("{destroy}; systemctl start skiff-server"));
    server.wait_for("skiff why", "in the volume repository…another key than this cluster");
    assert_eq!(server.run(list), snapshots);

    server.run(destroy);
    let refusal = server
        .try_run("echo guess >wrong; skiff snapshot restore latest-in-repository --passphrase-file wrong");
    assert_shows(&refusal.expect_err("another passphrase"), "the passphrase is wrong");
    server.run("skiff snapshot restore latest-in-repository; systemctl start skiff-server");
    server.wait_for("skiff volume restore db -n shop", "restored backup");
    server.wait_for_counter("server-1");
    assert_eq!(server.run(&format!("cat {DIRECTORY}/only-copy")), "rows");

    // The snapshot was taken during the backup, which has succeeded all the same.
    let listed = server.volume("list");
    assert!(!listed.contains("failed"), "{listed}");
    assert_eq!(server.run(list), snapshots);
}

#[test]
fn a_backup_is_not_called_saved_until_a_snapshot_has_its_key() {
    let network = network("volume-sealed");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.install_server("etcd-snapshot-retention: 1");
    server.start_counter();

    // The backups of an upgraded server go on, and no snapshot follows them in plain text.
    server.restart_as_after_a_package_upgrade(
        "volume-backup-repository: /mnt/backup/volumes\nvolume-backup-schedule: \"@every 24h\"",
    );
    let said = server.wait_for("skiff volume backup db -n shop", "is in the repository, but its key is not");
    assert!(!said.contains("saved"), "{said}");
    server.wait_for("skiff why", "no passphrase…/mnt/backup/volumes");
    server.run(&format!("test ! -e {SNAPSHOTS}"));

    server.run(&format!(
        "touch {SNAPSHOTS}; echo '{PASSPHRASE}' >>/etc/skiff/config.yaml; systemctl restart skiff-server"
    ));
    server.wait_for("skiff why", "cannot keep snapshots of the cluster");
    server.wait_for("skiff volume backup db -n shop || echo failed", "that a recovery needs is not…failed");

    // The scheduled retry, which the earlier times make due, adds the snapshot and does not repeat the backup.
    let backups = "ls /mnt/backup/volumes/shop_*/db/snapshots";
    let before = server.run(backups);
    server.run(&format!(
        r#"rm {SNAPSHOTS}; pv=$(skiff kubectl get pv -o name)
           record=$(skiff kubectl get $pv -o 'jsonpath={{.metadata.annotations.volume\.skiff\.dev/record}}' |
             sed -E 's/("backedUp":"|"backupFailure":\{{[^}}]*"time":")[0-9]+/\12000/g')
           skiff kubectl annotate --overwrite $pv "volume.skiff.dev/record=$record""#
    ));
    server.wait_for(
        "skiff volume list -n shop | grep -c 'backup failed' | sed 's/^/failures: /'",
        "failures: 0",
    );
    assert_eq!(server.run(backups), before);

    // The retention leaves another cluster's snapshot, whose number the later ones exceed.
    assert_shows(&server.volume("backup db"), "saved backup");
    server.run(&format!("cd {SNAPSHOTS}; cp $(ls | tail -n 1) cluster-0123456789abcdef-9000000000"));
    for _ in 0..2 {
        assert_shows(&server.volume("backup db"), "saved backup");
    }
    let left = server.run(&format!("ls {SNAPSHOTS} | sed 's/.*-//' | sort | xargs"));
    assert!(left.ends_with("9000000000 9000000002") && !left.contains("9000000001"), "{left}");
    assert_shows(
        &server.run("skiff snapshot verify latest-in-repository"),
        "-9000000002\n…, encrypted\nit has",
    );

    server.run("skiff snapshot delete cluster-0123456789abcdef-9000000000");
    let refusal = server.try_run(&format!("skiff snapshot delete $(ls {SNAPSHOTS} | tail -n 1)"));
    assert_shows(&refusal.expect_err("the newest"), "which a recovery of the volumes needs");
}
