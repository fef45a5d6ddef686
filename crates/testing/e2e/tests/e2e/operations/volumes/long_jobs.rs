//! Backups and restores that outlast an outage of S3 and a restart, and that do not keep other teams waiting.

use super::faults::{NODE_PROCESSES, SERVER_PROCESS};
use super::{DIRECTORY, IN_S3, PASSPHRASE, REPOSITORY, SERVER, claim, deployment, network};
use crate::setup::procedures::Host;
use crate::setup::tutorial::assert_shows;

impl Host<'_> {
    /// Has restic run these lines first, in the machine's working directory.
    pub(super) fn wrap_restic(&self, lines: &str) {
        self.run(&format!(
            "cp /usr/bin/restic real-restic
             (echo '#!/bin/sh'; echo \"here=$PWD\"; cat <<'END'\n{lines}\nexec $here/real-restic \"$@\"\nEND\n) >wrapper
             chmod +x wrapper; mount --bind wrapper /usr/bin/restic"
        ));
    }

    /// Its output goes to `said`.
    pub(super) fn start_volume_command(&self, arguments: &str) {
        self.run(&format!(
            "rm -f said; setsid --fork skiff volume {arguments} -n shop >said 2>&1 </dev/null"
        ));
    }
}

#[test]
fn a_backup_and_a_restore_wait_for_s3() {
    let network = network("volume-outage");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.start_s3("bucket");
    server.wrap_restic(
        "case $2 in backup|restore) [ -e $here/calm ] || nft 'add table ip outage; add chain ip outage out { type filter hook output priority 0; }
           add rule ip outage out tcp dport 5000 reject with tcp reset' ;; esac",
    );
    server.install_server(&format!("{IN_S3}\n{PASSPHRASE}"));
    server.start_idle();
    server.write_table("1M");

    for (action, outcome) in [("backup", "saved backup"), ("restore", "restored backup")] {
        server.start_volume_command(&format!("{action} db"));
        server.wait_for("cat said", "waiting for the repository");
        if action == "restore" {
            server.run(&format!("touch calm; {SERVER_PROCESS}"));
            server.wait_for("cat said", "interrupted; waiting for the repository");
        }
        server.run("nft delete table ip outage");
        server.wait_for("cat said", outcome);
    }
    server.run(&format!("cd {DIRECTORY}; sha256sum -c sum"));
}

#[test]
fn a_backup_and_a_restore_go_on_after_a_restart() {
    let network = network("volume-resume");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.wrap_restic(r#"[ ! -e $here/slow ] || set -- --limit-upload 2000 --limit-download 500 "$@""#);
    server.install_server(REPOSITORY);
    server.start_idle();
    server.write_table("64M");

    server.run("touch slow");
    server.start_volume_command("backup db");
    server.wait_for("cat said", "MiB of at most 64.0 MiB");
    server.wait_for("ls /mnt/backup/volumes/shop_*/db/data/*/* >/dev/null && echo uploaded", "uploaded");
    server.run(&format!("rm slow; {SERVER_PROCESS}"));
    server.wait_for("cat said", "saved backup");
    let size: u32 = server.run("du -sm /mnt/backup/volumes/shop_*/db/data | cut -f 1").parse().expect("MiB");
    assert!(size < 70, "what was uploaded before the restart is stored twice: {size} MiB");
    assert_eq!(
        server.run("cd /mnt/backup/volumes/shop_*/db; ls snapshots | wc -l; ls locks | wc -l"),
        "1\n0"
    );

    for fault in [SERVER_PROCESS, NODE_PROCESSES] {
        server.run(&format!("touch slow; echo lost >$(echo {DIRECTORY})/table"));
        server.start_volume_command("restore db");
        server.wait_for("cat said", "restoring beside the volume");
        server.run(&format!("rm slow; {fault}"));
        server.wait_for("cat said", "restored backup");
        server.run(&format!("cd {DIRECTORY}; sha256sum -c sum"));
    }
}

#[test]
fn a_backup_that_never_ends_does_not_hold_up_another_team() {
    let network = network("volume-turns");
    let server = Host::start(&network, SERVER.0, SERVER.1);
    server.equip(&["busybox"]);
    server.wrap_restic("[ $2 != backup ] || [ ! -e data/endless ] || exec sleep 600");
    server.install_server(&format!("{REPOSITORY}\nvolume-backup-schedule: '@every 5s'"));
    server.start_idle();
    server.run(&format!("touch $(echo {DIRECTORY})/endless"));
    server.wait_for("pgrep -fx 'sleep 600' >/dev/null && echo stuck", "stuck");

    server.run(&format!(
        "skiff kubectl create namespace other; skiff kubectl apply -n other -f - <<'END'\n{}\n---\n{}\nEND",
        claim("db"),
        deployment("db", super::IDLE)
    ));
    server.wait_for("skiff volume list db -n other", "BACKUP");
    assert_shows(&server.volume("list"), "backup: backing up");
}
