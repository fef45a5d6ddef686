//! PostgreSQL and SQLite, backed up while they are written, and the manual's procedures.

use super::{DIRECTORY, PAGE, REPOSITORY, SERVER, claim, deployment, network};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

/// Each transaction of pgbench, and of the SQLite writer, changes several tables by the same amount.
const DATABASES: &str = r#"image: 'skiff.local/patroni:4.1', env: [{name: PGHOST, value: /dev/shm}, {name: PGDATA, value: /data/pg}],
    livenessProbe: {exec: {command: [busybox, 'true']}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 1},
    command: [sh, -c, '[ -e /data/pg ] || initdb --no-sync >/dev/null; busybox rm -f /data/pg/postmaster.pid;
      exec postgres -k /dev/shm -c checkpoint_timeout=30 -c max_wal_size=32MB -c shared_buffers=1MB']"#;

const SQLITE_WRITER: &str = r#"
import itertools, sqlite3, time
db = sqlite3.connect("/data/app.sqlite")
db.executescript("pragma journal_mode=wal; pragma wal_autocheckpoint=20; create table a(n, pad); create table b(n)")
for n in itertools.count():
    with db:
        db.execute("insert into a values (?, randomblob(2000))", (n,))
        db.execute("insert into b values (?)", (n,))
    time.sleep(0.005)
"#;

const SQLITE_CHECK: &str = r#"
import sqlite3
db = sqlite3.connect("/data/app.sqlite")
print("sqlite", *db.execute("pragma integrity_check").fetchone(),
      *db.execute("select count(*) > 0, sum(n) = (select sum(n) from b) from a").fetchone())
"#;

const POSTGRES_CHECK: &str = "select 'postgres', count(*) > 0, sum(delta) = (select sum(abalance) from pgbench_accounts), \
    sum(delta) = (select sum(bbalance) from pgbench_branches) from pgbench_history";

impl Host<'_> {
    fn exec_in_database(&self, command: &str) -> String {
        self.run(&format!("skiff kubectl exec -i -n shop deployment/db -- {command}"))
    }

    fn start_databases_and_writers(&self) {
        self.create(&[claim("db"), deployment("db", DATABASES)]);
        self.wait_for("skiff kubectl exec -n shop deployment/db -- pg_isready", "accepting connections");

        self.exec_in_database("pgbench --initialize --quiet");
        self.exec_in_database(&format!("busybox tee /dev/shm/writer.py <<'END'{SQLITE_WRITER}END"));
        self.exec_in_database("sh -c '(pgbench --client 2 --rate 200 --time 600 & python3.11 /dev/shm/writer.py &) >/dev/null 2>&1 </dev/null'");
        self.wait_for_consistent_databases();
    }

    fn wait_for_consistent_databases(&self) {
        let exec = "skiff kubectl exec -i -n shop deployment/db --";
        self.wait_for(&format!("{exec} psql -Atc \"{POSTGRES_CHECK}\""), "postgres|t|t|t");
        self.wait_for(&format!("{exec} python3.11 - <<'END'{SQLITE_CHECK}END"), "sqlite ok 1 1");
    }

    pub(super) fn assert_probes_have_not_failed(&self) {
        assert_eq!(self.run("skiff kubectl get pods -n shop -o jsonpath='{..restartCount}'"), "0");
        assert_eq!(
            self.run("skiff kubectl get events -n shop --field-selector reason=Unhealthy -o name"),
            ""
        );
    }
}

#[test]
fn an_empty_machine_gets_the_cluster_and_the_rows_of_a_lost_one() {
    let network = network("volume-recovery");
    let hosts = [Host::start(&network, SERVER.0, SERVER.1)];
    let [server] = &hosts;
    server.equip(&["applications/patroni"]);
    server.install_server("");
    server.start_databases_and_writers();
    server.create_odd_files();
    let odd_files = server.describe_odd_files(DIRECTORY);
    server.assert_refused("backup db", "--volume-backup-repository");

    follow(&hosts, "docs/operations/backup.md", "Encryption");
    follow(&hosts, PAGE, "Turn backups on");

    server.exec_in_database("psql -c 'create table later as select 42 as answer'");
    assert_shows(&server.volume("backup db"), "its pods were paused for");
    server.assert_probes_have_not_failed();
    server.wait_for("skiff volume list", "shop … db … server-1 … MiB … 1Gi … ago");
    assert_shows(
        &server.run("skiff kubectl get --raw /metrics | grep ^skiff_volume_backup_failing"),
        r#"{namespace="shop",persistentvolumeclaim="db"} 0"#,
    );

    follow(&hosts, PAGE, "Check the backups");
    follow(&hosts, PAGE, "With restic alone");
    server.run(
        "test -s restored/data/pg/PG_VERSION; test $(ls /mnt/backup/volumes/shop_*/db/snapshots | wc -l) = 2",
    );

    server.machine.switch_off();
    let hosts = [Host::start(&network, "new-1", "172.30.0.15")];
    let [server] = &hosts;
    server.equip(&["applications/patroni"]);
    follow(&hosts, "docs/operations/recovery.md", "One server");

    server.wait_for_consistent_databases();
    assert_eq!(server.exec_in_database("psql -Atc 'table later'"), "42");
    assert_eq!(server.describe_odd_files(DIRECTORY), odd_files);
}

#[test]
fn databases_on_a_file_system_with_reflinks_are_backed_up_from_a_clone() {
    let network = network("volume-reflinks");
    let hosts = [Host::start(&network, SERVER.0, SERVER.1)];
    let [server] = &hosts;
    server.equip(&["applications/patroni"]);
    server.run("truncate --size 2G xfs; mkfs.xfs -q -m reflink=1 xfs; mkdir /var/lib/skiff/storage; mount -o loop xfs /var/lib/skiff/storage");
    server.install_server(REPOSITORY);
    server.start_databases_and_writers();
    server.create_odd_files();
    assert_shows(&server.volume("backup db"), "its pods were paused for");

    // Neither its size nor its modification time tells restic of this change.
    server.run(&format!("cd {DIRECTORY}/odd; echo two | dd of=first conv=notrunc status=none; touch -d 2001-02-03T04:05:06.123456789 first"));
    let odd_files = server.describe_odd_files(DIRECTORY);
    server.volume("backup db");
    server.assert_probes_have_not_failed();
    server.wait_for_directories("shop_db");
    assert_eq!(server.run("grep -c 'failed to clone' /var/lib/skiff/agent/agent.log || true"), "0");

    server.exec_in_database("psql -c 'drop table pgbench_history'");
    follow(&hosts, PAGE, "Restore a volume");
    server.wait_for_consistent_databases();
    assert_eq!(server.describe_odd_files(DIRECTORY), odd_files);
    assert_eq!(server.directories(), "shop_db");
}
