//! Two clusters with one repository: the original, and a copy that was restored from its snapshot.

use super::{AGENT, DIRECTORY, REPOSITORY, SERVER, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

const CONTENTS: &str = "cd /mnt/backup; find . -type f | sort | xargs sha256sum";

#[test]
fn a_restored_copy_only_reads_the_repository_until_it_takes_over() {
    let network = network("volume-rehearsal");
    let hosts = [SERVER, AGENT].map(|(name, address)| Host::start(&network, name, address));
    let [original, spare] = &hosts;
    hosts.iter().for_each(|host| host.equip(&["busybox"]));
    let settings = format!("{REPOSITORY}\nvolume-backup-retention: last=1\nnode-name: server-1");
    original.install_server(&settings);
    original.start_idle();
    original.write_table("1M");
    original.volume("backup db");
    let before = original.run(CONTENTS);

    let restored = spare.run(&format!(
        "echo \"{settings}\nvolume-backup-schedule: '@every 5s'\nvolume-backup-check-schedule: '@every 5s'\" >>/etc/skiff/config.yaml
         skiff snapshot restore latest-in-repository; skiff install server"
    ));
    assert_shows(&restored, "only reads a volume repository");
    spare.wait_for("skiff volume restore db -n shop", "restored backup");
    spare.run(&format!("cd {DIRECTORY}; sha256sum -c sum"));
    spare.wait_for(
        "skiff volume backup db -n shop || true",
        "restored from a snapshot…skiff volume take-over",
    );
    spare.wait_for("skiff why", "skiff volume take-over");
    assert_eq!(original.run(CONTENTS), before);

    // A restore over its only server has ended the original, so that needs no word.
    original
        .run("skiff stop; skiff snapshot restore latest-in-repository --force; systemctl start skiff-server");
    original.wait_for("skiff volume backup db -n shop", "saved backup");

    assert_shows(&spare.run("skiff volume take-over"), "this cluster now writes");
    spare.wait_for("skiff volume backup db -n shop", "saved backup");
    original.assert_refused("backup db", "another cluster, on server");
}
