//! A repository that loses files, damages them or runs full, and what its maintenance does about that.

use super::{DIRECTORY, REPOSITORY, SERVER, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const BACKUPS: &str = "/mnt/backup/volumes/shop_*/db";
const LARGEST_PACK: &str = "$(ls -S /mnt/backup/volumes/shop_*/db/data/*/* | head -n 1)";

impl Host<'_> {
    fn assert_restores_its_files(&self) {
        assert_shows(&self.volume("restore db"), "restored backup");
        self.run(&format!("cd {DIRECTORY}; sha256sum -c sum"));
        self.volume("discard db");
    }
}

#[test]
fn damage_is_found_and_the_next_backup_is_whole() {
    let network = network("volume-damage");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.install_server(REPOSITORY);
    server.start_idle();
    server.run("skiff kubectl annotate pvc db -n shop volume.skiff.dev/backup=false");
    server.write_table("3M");
    server.volume("backup db");

    // restic alone would trust its index, and store nothing of the unchanged file.
    server.run(&format!("rm {LARGEST_PACK}"));
    assert_shows(&server.volume("backup db"), "saved backup");
    server.assert_restores_its_files();

    server.run(&format!("printf rot | dd of={LARGEST_PACK} bs=1 seek=1000 conv=notrunc status=none"));
    server.assert_refused("check db", "these backups are damaged");
    server.wait_for("skiff volume list db -n shop", "damaged…has other contents than were written");
    server.assert_refused("restore db", "is damaged");

    // It stores again what the earlier ones lack.
    server.volume("backup db");
    assert_shows(&server.volume("check db"), "all 3 backups can be restored");
    server.assert_restores_its_files();

    // The order outlasts its catalog, and a restore finds damage that no check has.
    server.write_table("4M");
    server.volume("backup db");
    server.run(&format!("echo torn >$(echo {BACKUPS})/skiff-backups.json"));
    server.assert_restores_its_files();
    server.run(&format!("cp {LARGEST_PACK} /mnt/backup/pack"));
    server.run(&format!("printf rot | dd of={LARGEST_PACK} bs=1 seek=1000 conv=notrunc status=none"));
    server.assert_refused("restore db", "is damaged. The newest that is not is");

    // A file that is brought back mends its backups.
    server.run(&format!("cp /mnt/backup/pack {LARGEST_PACK}"));
    assert_shows(&server.volume("check db"), "backups can be restored");

    // An earlier backup does not silently take the place of the latest.
    server.run(&format!("rm $(ls -t {BACKUPS}/snapshots/* | head -n 1)"));
    server.assert_refused("restore db", "is damaged. The newest that is not is");

    server.run("umount /mnt/backup; systemctl restart skiff-server");
    server.wait_for("skiff volume list -n shop", "the repository cannot be read");
}

#[test]
fn a_full_repository_recovers_and_is_maintained_without_new_backups() {
    let network = network("volume-maintenance");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.run("mount -t tmpfs -o size=26M backup /mnt/backup");
    server.install_server(&format!("{REPOSITORY}\nvolume-backup-retention: last=1"));
    server.start_idle();

    // The third has space only once the first is pruned, and not a byte is left to do that with.
    for round in 0..3 {
        if round == 2 {
            server.run("cat /dev/zero >/mnt/backup/other 2>/dev/null || true");
        }
        server.write_table(if round == 0 { "10M" } else { "8M" });
        assert_shows(&server.volume("backup db"), "saved backup");
    }
    server.assert_restores_its_files();

    // A backup that does not fit leaves the reserve.
    server.write_table("20M");
    server.assert_refused("backup db", "the repository takes no more");
    server.run("test -s /mnt/backup/volumes/skiff-reserve");

    server.run(&format!(
        "rm /mnt/backup/other; cd {BACKUPS}; lock=locks/$(echo dead | sha256sum | cut -c 1-64); echo dead >$lock; touch -d -1hour $lock
         echo 'volume-backup-check-schedule: \"@every 5s\"' >>/etc/skiff/config.yaml; systemctl restart skiff-server"
    ));
    server.wait_for("skiff volume list db -n shop", "last check:");
    server.wait_for(&format!("du -sm {BACKUPS}/data | sed 's/^/size /'"), "size 9");
}
